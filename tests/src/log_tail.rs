//! What a message quotes of a log.

/// Lines of it, unless `OVERLAY_LOG_LINES` says how many.
const DEFAULT_LINE_COUNT: usize = 40;

/// The last lines of a log.
pub fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let count = std::env::var("OVERLAY_LOG_LINES").ok();
    let count = count
        .and_then(|lines| lines.parse().ok())
        .unwrap_or(DEFAULT_LINE_COUNT);
    lines[lines.len().saturating_sub(count)..].join("\n")
}
