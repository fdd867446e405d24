//! The program that has all targets: how it is built and started.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::list::Target;
use crate::workspace::Workspace;
use crate::{command, say};

/// What libFuzzer needs to see which code an input reaches, as `-fsanitize=fuzzer` of clang asks for it. There is no
/// sanitizer: what is fuzzed is safe Rust, and one would make its stack frames several times as large, so that no limit of
/// the stack could be that of an agent.
const FLAGS: &[&str] = &[
    "--cfg=fuzzing",
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

/// The stack that tokio gives the agent's threads.
const STACK_KIB: u32 = 2048;
/// Far above what any input needs: an allocation beyond it fails at once.
const MEMORY_KIB: u32 = 2 << 20;

/// Builds it with the compiler that is there: a stable one takes the flags of the fuzzer if it is told so.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    let _timed = say::timed("building the fuzz targets (the first build takes a few minutes)");
    let version = command::capture(Command::new("rustc").arg("-vV"))?;
    let host = version
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .context("`rustc -vV` did not report a host triple")?;
    let target = workspace.target.join("fuzz");
    let mut cargo = command::plain_cargo();
    cargo
        .args(["build", "--release", "--target", host])
        .arg("--manifest-path")
        .arg(workspace.root.join("tests/fuzz/Cargo.toml"))
        .arg("--target-dir")
        .arg(&target)
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_ENCODED_RUSTFLAGS", FLAGS.join("\u{1f}"));
    command::run(&mut cargo).context("failed to build the fuzz targets")?;
    Ok(target.join(host).join("release/overlay-fuzz"))
}

/// The program with one target, in the limits of an agent.
pub fn start(program: &Path, target: &Target) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "sh", "-c"])
        .arg(format!(
            "ulimit -c 0 && ulimit -s {STACK_KIB} && ulimit -v {MEMORY_KIB} && exec \"$0\" \"$@\""
        ))
        .arg(program)
        .arg(format!("-max_len={}", target.longest))
        // The program itself sees to it that inputs grow slowly.
        .args(["-len_control=0", "-timeout=10", "-rss_limit_mb=1024"])
        .env("OVERLAY_FUZZ_TARGET", target.name);
    command
}

/// Options for a run of this length.
pub fn run_for(time: Duration) -> [String; 2] {
    let seconds = time.as_secs().max(1);
    [
        format!("-max_total_time={seconds}"),
        "-print_final_stats=1".to_owned(),
    ]
}
