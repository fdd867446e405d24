//! Checks that no binary embeds the path of the clone. `.ci/run` reuses cached test binaries for
//! clones in other directories.

use super::threat_model::append_sources;

#[test]
fn sources_read_the_crate_directory_at_run_time() {
    let root = crate::workspace::root_in_tests();
    for directory in ["overlay-agent", "overlay-ebpf", "tests", "xtask"] {
        let mut sources = String::new();
        append_sources(&root.join(directory), &mut sources);
        for variable in ["CARGO_MANIFEST_", "CARGO_BIN_EXE_"] {
            let pattern = format!("env!(\"{variable}");
            let line = sources.lines().find(|it| it.contains(&pattern));
            assert_eq!(line, None, "use `std::env::var` in {directory}");
        }
    }
}
