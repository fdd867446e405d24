//! Reads the CPU time of a process from procfs.

use std::{fmt::Display, fs, time::Duration};

use anyhow::{Context as _, Result};

/// The unit of the times in `/proc/PROCESS/stat` (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Returns the user and the system CPU time of a process. `process` is a PID or `self`.
pub fn times(process: impl Display) -> Result<(Duration, Duration)> {
    let path = format!("/proc/{process}/stat");
    let stat = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    // Skip the process name, which may contain spaces and parentheses.
    let rest = stat.rsplit_once(") ").context(path)?.1;
    let mut ticks = rest.split(' ').skip(11).map(str::parse::<u32>);
    let mut next =
        || -> Result<Duration> { Ok(CLOCK_TICK * ticks.next().context("utime, stime")??) };
    Ok((next()?, next()?))
}
