//! The harness shared by the end-to-end tests and the benchmarks. It extends `overlay-testbed`.

pub mod ansible;
pub mod browser;
pub mod container_hosts;
pub mod contracts;
pub mod debian;
pub mod docs;
pub mod etcd;
pub mod express_lanes;
pub mod hostile;
pub mod image;
pub mod kubernetes;
pub mod load_path;
pub mod manual;
pub mod many_queues;
mod new_root;
pub mod process_cpu;
pub mod quick_start;
pub mod reconciler;
mod repeater;
mod shared_fixture;
pub mod testrun;

pub use docs::crate_directory;
pub use overlay_testbed::{
    cluster, demo, ensure_invariant, http, lab, log_tail, process_memory, supervise,
};
pub use shared_fixture::{PerFamily, SharedFixture};

/// Whether the agent under test is an optimized build, which can run more hosts on the same CPUs.
pub fn is_optimized() -> bool {
    std::env::var_os("OVERLAY_OPTIMIZED").is_some()
}

/// Returns the full path of a file, given its path relative to `overlay-agent/packaging`.
pub fn packaging_path(name: &str) -> std::path::PathBuf {
    crate_directory()
        .join("../overlay-agent/packaging")
        .join(name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn build_without_the_kernel_tests_says_so() {
        let script = r#"out=$(mktemp) && rustc build.rs -o "$out" && env -i "$out"; rm "$out""#;
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", script])
            .current_dir(crate::crate_directory());
        let output = shell.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.contains("cargo:warning=the kernel tests"),
            "{output:?}"
        );
    }

    /// The compiler silently ignores a test file that no `mod` declaration includes.
    #[test]
    fn every_test_file_belongs_to_a_test_binary() {
        let crate_directory = crate::crate_directory();
        let read = |name: &str| fs::read_to_string(crate_directory.join(name)).unwrap();
        let (manifest, modules) = (read("Cargo.toml"), read("tests/main.rs"));
        for entry in fs::read_dir(crate_directory.join("tests")).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_string_lossy();
            assert!(
                manifest.contains(&format!("path = \"tests/{name}"))
                    || modules.contains(&format!("\nmod {name};\n")),
                "{}",
                path.display()
            );
        }
    }
}
