//! Formats durations, byte counts and rates for people, in the style of the Docker CLI.

use std::time::Duration;

/// Formats an approximate duration such as `3 hours`, with the same thresholds as `docker ps`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".into(),
        (1, ..) => "1 second".into(),
        (2..60, ..) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".into(),
        (_, 2..60, _) => format!("{minutes} minutes"),
        (_, _, 1) => "About an hour".into(),
        (_, _, 2..48) => format!("{hours} hours"),
        (_, _, 48..336) => format!("{} days", hours / 24),
        (_, _, 336..1440) => format!("{} weeks", hours / 24 / 7),
        (_, _, 1440..17520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

/// Like [`duration`], but starts with a lowercase letter for use inside a sentence.
pub fn duration_lowercase(time: Duration) -> String {
    let mut text = duration(time);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_lowercase();
    }
    text
}

/// Formats a byte count with three significant digits and a decimal unit, such as `1.23GB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    // Switch units at 999.5, so that rounding never produces `1000kB`.
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let decimals = match value {
        _ if unit == 0 => 0,
        ..9.995 => 2,
        ..99.95 => 1,
        _ => 0,
    };
    let text = format!("{value:.decimals$}");
    let text = if decimals > 0 {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        &text
    };
    format!("{text}{}", UNITS[unit])
}

/// Formats a byte rate in bits per second, the usual unit of link speeds, such as `1.23Gbit/s`.
pub fn rate(bytes_per_second: u64) -> String {
    bytes(bytes_per_second.saturating_mul(8)).replace('B', "bit/s")
}

/// Formats a latency, such as `1.250 ms`.
pub fn millis(microseconds: u64) -> String {
    format!("{}.{:03} ms", microseconds / 1000, microseconds % 1000)
}

/// Formats a fraction between 0 and 1 as a percentage. Values below 1% get more decimal places.
pub fn percent(share: f64) -> String {
    let percent = share * 100.0;
    if percent == 0.0 {
        "0%".into()
    } else if percent < 0.001 {
        "<0.001%".into()
    } else if percent < 1.0 {
        format!("{percent:.3}%")
    } else {
        format!("{percent:.1}%")
    }
}

/// Formats a count followed by the singular or plural form of its noun.
pub fn pluralize(number: usize, one: &str, many: &str) -> String {
    pluralize_u64(number as u64, one, many)
}

/// Like [`pluralize`], for a `u64` counter.
pub fn pluralize_u64(number: u64, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pluralize_uses_singular_only_for_a_count_of_one() {
        assert_eq!(pluralize(0, "change", "changes"), "0 changes");
        assert_eq!(pluralize(1, "change", "changes"), "1 change");
        assert_eq!(pluralize_u64(2, "event", "events"), "2 events");
    }

    #[test]
    fn durations_match_docker_format() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (45, "45 seconds"),
            (60, "About a minute"),
            (119, "About a minute"),
            (120, "2 minutes"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (2 * 3600, "2 hours"),
            (47 * 3600, "47 hours"),
            (48 * 3600, "2 days"),
            (13 * 86_400, "13 days"),
            (14 * 86_400, "2 weeks"),
            (59 * 86_400, "8 weeks"),
            (60 * 86_400, "2 months"),
            (729 * 86_400, "24 months"),
            (730 * 86_400, "2 years"),
        ] {
            assert_eq!(duration(Duration::from_secs(seconds)), text, "{seconds}");
        }
        assert_eq!(
            duration_lowercase(Duration::from_secs(60)),
            "about a minute"
        );
    }

    #[test]
    fn bytes_match_docker_stats_format() {
        for (number, text) in [
            (0, "0B"),
            (999, "999B"),
            (1000, "1kB"),
            (1_234, "1.23kB"),
            (9_999, "10kB"),
            (12_345_678, "12.3MB"),
            (123_456_789_012, "123GB"),
            (999_999, "1MB"),
            (u64::MAX, "18.4EB"),
        ] {
            assert_eq!(bytes(number), text, "{number}");
        }
    }

    #[test]
    fn percent_keeps_significant_digits() {
        for (part, text) in [
            (0.0, "0%"),
            (1e-9, "<0.001%"),
            (0.0005, "0.050%"),
            (0.5, "50.0%"),
        ] {
            assert_eq!(percent(part), text);
        }
    }
}
