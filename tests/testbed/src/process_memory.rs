//! Reads the memory use of a process from procfs.

use std::{fmt::Display, fs};

use anyhow::{Context as _, Result};

/// Returns the field `name` of `/proc/PROCESS/status`, such as `VmRSS`, in KiB. `process` is a PID
/// or `self`.
pub fn kib(process: impl Display, name: &str) -> Result<u64> {
    let path = format!("/proc/{process}/status");
    let status = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .and_then(|rest| rest.trim().strip_suffix(" kB")?.parse().ok())
        .with_context(|| format!("no {name} in {path}: {status}"))
}
