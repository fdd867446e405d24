//! Sets up the daemon's logging to the systemd journal or to standard error.

use std::{
    env,
    io::{self, IsTerminal as _},
    os::fd::AsFd,
};

use overlay_config::{Log, LogFormat, LogLevel};
use overlay_environment::{log_layer::EscapingLayer, log_targets::TargetFilter};
use tracing::Subscriber;
use tracing_subscriber::{
    Layer, Registry,
    filter::{LevelFilter, Targets},
    fmt,
    layer::SubscriberExt as _,
    registry::LookupSpan,
    reload::{self, Handle},
    util::SubscriberInitExt as _,
};

use super::recent_log;

/// An error that prevents logging from being initialized.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error(
        "cannot connect to the systemd journal: {0}; set `format` in [log] to `json` or `text`, \
         or start journald"
    )]
    Journal(#[source] io::Error),
    #[error("logging is already initialized")]
    AlreadyInitialized,
}

/// A handle for changing the process's log level at run time.
#[derive(Debug, Clone)]
pub struct Logging {
    level: Handle<Targets, Registry>,
}

impl Logging {
    /// Installs the global tracing subscriber. Fails if it is called twice in one process.
    pub fn start(log: &Log) -> Result<Self, LogError> {
        let (level, handle) = reload::Layer::new(targets(&log.level));
        let format = resolve_format(log.format, &StderrInfo::detect());
        let output = output_layer(format)?;
        let output = match format {
            // Include the fields in the message, because `journalctl` does not show them by
            // default.
            LogFormat::Journal => EscapingLayer::with_fields_in_message(output),
            _ => EscapingLayer::new(output),
        };
        tracing_subscriber::registry()
            .with(TargetFilter(level))
            .with(output)
            .with(EscapingLayer::new(
                fmt::layer()
                    .with_ansi(false)
                    .with_writer(|| recent_log::Writer),
            ))
            .try_init()
            .map_err(|_| LogError::AlreadyInitialized)?;
        Ok(Self { level: handle })
    }

    /// Creates a handle that is not connected to any subscriber. The handle works only while the
    /// returned layer is alive.
    #[cfg(any(test, feature = "testing"))]
    pub fn unattached() -> (Self, reload::Layer<Targets, Registry>) {
        let (layer, level) = reload::Layer::new(Targets::new());
        (Self { level }, layer)
    }

    pub fn set_level(&self, level: &LogLevel) {
        if self.level.reload(targets(level)).is_err() {
            tracing::error!("failed to change the log level, because logging has shut down");
        }
    }
}

/// Builds the log filter for `level`. Unless `level` mentions `netlink_proto`, suppresses that
/// crate's harmless warnings about replies to cancelled requests.
fn targets(level: &LogLevel) -> Targets {
    const LIBRARY: &str = "netlink_proto";
    let targets = level.targets().clone();
    match targets.iter().any(|(target, _)| target == LIBRARY) {
        true => targets,
        false => targets.with_target(LIBRARY, LevelFilter::ERROR),
    }
}

/// The properties of standard error from which [`LogFormat::Auto`] selects a format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct StderrInfo {
    /// The value of `$JOURNAL_STREAM`: the device and inode of the stream that systemd connected to
    /// the journal.
    journal_stream: Option<String>,
    /// The device and inode numbers of standard error.
    stderr: Option<(u64, u64)>,
    terminal: bool,
}

impl StderrInfo {
    fn detect() -> Self {
        let stderr = io::stderr();
        Self {
            journal_stream: env::var("JOURNAL_STREAM").ok(),
            stderr: rustix::fs::fstat(stderr.as_fd())
                .ok()
                .map(|stat| (stat.st_dev, stat.st_ino)),
            terminal: stderr.is_terminal(),
        }
    }

    /// Returns whether standard error is connected to the journal. See `$JOURNAL_STREAM` in
    /// systemd.exec(5).
    fn is_journal(&self) -> bool {
        let stream = self.journal_stream.as_deref().and_then(|stream| {
            let (device, inode) = stream.split_once(':')?;
            Some((device.parse().ok()?, inode.parse().ok()?))
        });
        stream.is_some() && stream == self.stderr
    }
}

fn resolve_format(format: LogFormat, stderr_info: &StderrInfo) -> LogFormat {
    match format {
        LogFormat::Auto if stderr_info.is_journal() => LogFormat::Journal,
        LogFormat::Auto if stderr_info.terminal => LogFormat::Text,
        LogFormat::Auto => LogFormat::Json,
        format => format,
    }
}

fn output_layer<S>(format: LogFormat) -> Result<Box<dyn Layer<S> + Send + Sync>, LogError>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    Ok(match format {
        LogFormat::Journal => tracing_journald::layer()
            .map_err(LogError::Journal)?
            .with_syslog_identifier("overlay-agent".to_owned())
            .boxed(),
        LogFormat::Json => fmt::layer()
            .json()
            .flatten_event(true)
            .with_writer(io::stderr)
            .boxed(),
        LogFormat::Text | LogFormat::Auto => fmt::layer()
            .with_ansi(io::stderr().is_terminal())
            .with_writer(io::stderr)
            .boxed(),
    })
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Seek as _},
        sync::Arc,
    };

    use overlay_dataplane::{
        reconcile::reconcile,
        testing::{SimulatedKernel, example, expect_ready},
    };

    use super::*;

    fn auto_format(journal_stream: Option<&str>, terminal: bool) -> LogFormat {
        let stderr_info = StderrInfo {
            journal_stream: journal_stream.map(str::to_owned),
            stderr: Some((9, 1234)),
            terminal,
        };
        resolve_format(LogFormat::Auto, &stderr_info)
    }

    #[test]
    fn auto_format_uses_journal_only_if_stderr_is_the_journal_stream() {
        assert_eq!(auto_format(Some("9:1234"), false), LogFormat::Journal);
        // A process can inherit `JOURNAL_STREAM` even though its standard error is redirected.
        assert_eq!(auto_format(Some("9:1235"), false), LogFormat::Json);
        assert_eq!(auto_format(Some("9:1235"), true), LogFormat::Text);
        assert_eq!(auto_format(Some("no numbers"), true), LogFormat::Text);
        assert_eq!(auto_format(None, false), LogFormat::Json);
    }

    #[test]
    fn configured_log_format_overrides_auto_detection() {
        let anywhere = StderrInfo::default();
        for format in [LogFormat::Journal, LogFormat::Json, LogFormat::Text] {
            assert_eq!(resolve_format(format, &anywhere), format);
        }
    }

    #[test]
    fn reconciler_keeps_log_target_of_earlier_releases() {
        let log = Arc::new(tempfile::tempfile().expect("a file"));
        let level: Targets = "overlay_agent::dataplane=debug".parse().expect("a level");
        let subscriber = tracing_subscriber::registry()
            .with(TargetFilter(level))
            .with(EscapingLayer::new(
                fmt::layer().with_ansi(false).with_writer(log.clone()),
            ));
        let mut kernel = SimulatedKernel::default();
        tracing::subscriber::with_default(subscriber, || {
            expect_ready(reconcile(&mut kernel, &example(), || false)).expect("applies");
        });
        let (mut log, mut text) = (log.as_ref(), String::new());
        log.rewind().expect("rewinds");
        log.read_to_string(&mut text).expect("text");
        let steps = text
            .matches("overlay_agent::dataplane::reconcile: reconcile step completed")
            .count();
        assert_eq!(steps, kernel.log.len(), "{text}");
    }
}
