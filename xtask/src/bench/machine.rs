//! Describes the machine on which a benchmark runs.

use std::fs;
use std::process::Command;

use anyhow::Result;

use crate::command;
use crate::workspace::Workspace;

/// The hardware, software versions and source revision that produced a set of benchmark results.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct MachineInfo {
    #[serde(rename = "processor")]
    pub cpu_model: String,
    pub cpus: usize,
    pub memory_gib: u64,
    /// The host's kernel release, as printed by `uname -r`.
    pub kernel: String,
    pub qemu: String,
    /// The abbreviated commit hash, followed by `+` if the working tree has uncommitted changes.
    pub commit: String,
    /// The one-minute load average when the benchmark started. A nonzero value means that other
    /// processes were using the CPUs.
    pub load_average: f64,
    /// The start time in UTC, as `YYYY-MM-DD HH:MM`.
    pub date: String,
}

/// Collects information about this machine. A value that cannot be read is left empty or zero.
pub fn describe(workspace: &Workspace) -> Result<MachineInfo> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let first_line = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(&workspace.root);
        let text = command::capture(&mut command).unwrap_or_default();
        text.lines().next().unwrap_or_default().trim().to_owned()
    };
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.split_once(':'));
        value.map_or(String::new(), |(_, value)| value.trim().to_owned())
    };
    let memory = field(&read("/proc/meminfo"), "MemTotal");
    let kib: u64 = memory
        .split_whitespace()
        .next()
        .and_then(|number| number.parse().ok())
        .unwrap_or(0);
    let changed = if first_line("git", &["status", "--porcelain"]).is_empty() {
        ""
    } else {
        "+"
    };
    Ok(MachineInfo {
        cpu_model: field(&read("/proc/cpuinfo"), "model name"),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        memory_gib: kib.div_ceil(1 << 20),
        kernel: first_line("uname", &["-r"]),
        qemu: first_line("qemu-system-x86_64", &["--version"]),
        commit: format!(
            "{}{changed}",
            first_line("git", &["rev-parse", "--short=12", "HEAD"])
        ),
        load_average: read("/proc/loadavg")
            .split_whitespace()
            .next()
            .and_then(|number| number.parse().ok())
            .unwrap_or(0.0),
        date: first_line("date", &["--utc", "+%Y-%m-%d %H:%M"]),
    })
}
