//! Builds the fuzzer binary, and creates the commands that run it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::list::Target;
use crate::workspace::Workspace;
use crate::{command, ui};

/// The coverage instrumentation that libFuzzer needs, equivalent to clang's `-fsanitize=fuzzer`.
///
/// No sanitizer is enabled. The fuzzed code is safe Rust, and a sanitizer would enlarge stack
/// frames so much that the agent's stack limit could not be tested.
const COVERAGE_FLAGS: &[&str] = &[
    "--cfg=fuzzing",
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

/// The stack size of the agent's tokio threads.
const STACK_LIMIT_KIB: u32 = 2048;
/// The address space limit. It is far above what any input needs, and makes a huge allocation fail
/// immediately.
const MEMORY_LIMIT_KIB: u32 = 2 << 20;

/// Builds the fuzzer with the installed compiler. `RUSTC_BOOTSTRAP` lets a stable compiler accept
/// the flags.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    let _timed = ui::timed("building the fuzz targets (the first build compiles the whole agent)");
    let version = command::capture(Command::new("rustc").arg("-vV"))?;
    let host = version
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .context("`rustc -vV` did not report a host triple")?;
    let target = workspace.target.join("fuzz");
    let mut cargo = command::cargo_without_wrapper();
    cargo
        .args(["build", "--release", "--target", host])
        .arg("--manifest-path")
        .arg(workspace.root.join("tests/fuzz/Cargo.toml"))
        .arg("--target-dir")
        .arg(&target)
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_ENCODED_RUSTFLAGS", COVERAGE_FLAGS.join("\u{1f}"));
    command::run(&mut cargo).context("failed to build the fuzz targets")?;
    Ok(target.join(host).join("release/overlay-fuzz"))
}

/// Returns a command that runs one target under the resource limits.
pub fn command(program: &Path, target: &Target) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "sh", "-c"])
        .arg(format!(
            "ulimit -c 0 && ulimit -s {STACK_LIMIT_KIB} && ulimit -v {MEMORY_LIMIT_KIB} && exec \"$0\" \"$@\""
        ))
        .arg(program)
        .arg(format!("-max_len={}", target.max_len))
        // The fuzzer's custom mutator already limits how fast inputs grow.
        .args(["-len_control=0", "-timeout=10", "-rss_limit_mb=1024"])
        .env("OVERLAY_FUZZ_TARGET", target.name);
    command
}

/// Returns the libFuzzer options for a run of the given duration.
pub fn duration_options(time: Duration) -> [String; 2] {
    let seconds = time.as_secs().max(1);
    [
        format!("-max_total_time={seconds}"),
        "-print_final_stats=1".to_owned(),
    ]
}
