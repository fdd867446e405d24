//! Extracts the end of a log for failure messages.

/// Number of lines to return if `OVERLAY_LOG_LINES` is not set.
const DEFAULT_LINE_COUNT: usize = 40;

/// Returns the last lines of `log`. The environment variable `OVERLAY_LOG_LINES` overrides their
/// number.
pub fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let count = std::env::var("OVERLAY_LOG_LINES").ok();
    let count = count
        .and_then(|lines| lines.parse().ok())
        .unwrap_or(DEFAULT_LINE_COUNT);
    lines[lines.len().saturating_sub(count)..].join("\n")
}
