//! Checks that no binary embeds the path of the clone or a file from `docs/`. `.ci/run` reuses
//! cached test binaries for clones in other directories, and after edits of the manual.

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

#[test]
fn sources_read_the_docs_at_run_time() {
    let root = crate::workspace::root_in_tests();
    let mut sources = String::new();
    for directory in ["overlay-agent", "overlay-ebpf", "tests", "xtask"] {
        append_sources(&root.join(directory), &mut sources);
    }
    let macros = ["str", "bytes"].map(|kind| format!("include_{kind}!("));
    let calls = macros
        .iter()
        .flat_map(|it| sources.split(it.as_str()).skip(1));
    let arguments = calls.filter_map(|it| it.split(')').next());
    let embedded = arguments.filter_map(|it| it.split_once("docs/")?.1.split('"').next());
    let embedded = Vec::from_iter(embedded);
    assert!(embedded.is_empty(), "read {embedded:?} with `docs::read`");
}
