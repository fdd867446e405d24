//! `overlay dataplane log`: prints the `aya-log` output of the BPF programs.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use log::{Log, Metadata, Record};
use overlay_environment::output;
use overlay_kernel::bpf::LogReader;
use overlay_storage::Directories;

use crate::{CliError, Outcome, open_pinned};

/// How often the command checks whether the BPF programs have been replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints every log record to stdout, and sets `closed` when a write fails.
#[derive(Clone, Default)]
struct StdoutLogger {
    closed: Arc<AtomicBool>,
}

impl Log for StdoutLogger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let text = format_record(record);
        if output::write_escaped(&mut io::stdout(), format_args!("{text}\n")).is_err() {
            self.closed.store(true, Ordering::Relaxed);
        }
    }

    fn flush(&self) {}
}

fn format_record(record: &Record<'_>) -> String {
    let location = match (record.file(), record.line()) {
        (Some(file), Some(line)) => format!("{file}:{line}"),
        _ => record.target().to_owned(),
    };
    format!("{:<5} {location}: {}", record.level(), record.args())
}

pub async fn run(directories: &Directories) -> Result<Outcome, CliError> {
    let logger = StdoutLogger::default();
    let mut logs = LogReader::open(&open_pinned(directories)?, logger.clone())?;
    let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
    while !logger.closed.load(Ordering::Relaxed) {
        tokio::select! {
            more = logs.flush_and_wait() => more?,
            interrupted = tokio::signal::ctrl_c() => {
                interrupted?;
                return Ok(Outcome::Success);
            }
            _ = poll_timer.tick() => {
                let pinned = open_pinned(directories)?;
                if !logs.belongs_to(&pinned) {
                    tracing::warn!("the BPF programs were replaced; reopening their log");
                    logs = LogReader::open(&pinned, logger.clone())?;
                }
            }
        }
    }
    Ok(Outcome::Success)
}

#[cfg(test)]
mod tests {
    use log::Level;

    use super::*;

    #[test]
    fn log_line_includes_bpf_source_location() {
        let mut record = Record::builder();
        record.level(Level::Info).target("overlay_ebpf");
        record.args(format_args!("drop reason=12"));
        assert_eq!(
            format_record(&record.build()),
            "INFO  overlay_ebpf: drop reason=12"
        );
        record.file(Some("report.rs")).line(Some(71));
        assert_eq!(
            format_record(&record.build()),
            "INFO  report.rs:71: drop reason=12"
        );
    }
}
