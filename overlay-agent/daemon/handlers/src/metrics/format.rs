//! Selects the metrics text format from a scraper's `Accept` header (RFC 9110 section 12.5.1).

use prometheus_client::encoding::prometheus_text;

/// A text exposition format for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextFormat {
    /// The OpenMetrics text format, version 1.0.
    OpenMetrics,
    /// The Prometheus text format, version 0.0.4.
    Prometheus,
}

impl TextFormat {
    /// Selects the format for an `Accept` header. OpenMetrics is chosen only if the header lists it
    /// with a weight at least as high as that of `text/plain`.
    pub fn negotiate(accept: &str) -> Self {
        let mut open = 0;
        let mut plain = 0;
        for range in accept.split(',') {
            let mut parts = range.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default();
            let quality = parts.find_map(parse_quality).unwrap_or(1000);
            let best = match media_type.to_ascii_lowercase().as_str() {
                "application/openmetrics-text" => &mut open,
                "text/plain" => &mut plain,
                _ => continue,
            };
            *best = quality.max(*best);
        }
        match open > 0 && open >= plain {
            true => Self::OpenMetrics,
            false => Self::Prometheus,
        }
    }

    pub const fn media_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => prometheus_text::CONTENT_TYPE,
        }
    }
}

/// Parses a weight parameter such as `q=0.5` into thousandths. An invalid weight counts as 0, so
/// the client falls back to the universally supported Prometheus format.
fn parse_quality(parameter: &str) -> Option<u16> {
    let (name, value) = parameter.split_once('=')?;
    if !name.trim().eq_ignore_ascii_case("q") {
        return None;
    }
    let weight = value.trim().parse::<f32>().unwrap_or(0.0);
    let is_valid = (0.0..=1.0).contains(&weight);
    Some(if is_valid {
        (weight * 1000.0) as u16
    } else {
        0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_metrics_is_chosen_only_when_preferred() {
        for (accept, expected) in [
            ("", TextFormat::Prometheus),
            ("*/*", TextFormat::Prometheus),
            ("text/html, */*;q=0.1", TextFormat::Prometheus),
            // The header that Prometheus 2.42 sends.
            (
                "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                TextFormat::OpenMetrics,
            ),
            (
                "Application/OpenMetrics-Text ; Q=0.3",
                TextFormat::OpenMetrics,
            ),
            (
                "application/openmetrics-text;q=0.3, text/plain;q=0.4",
                TextFormat::Prometheus,
            ),
            ("application/openmetrics-text;q=0", TextFormat::Prometheus),
            (
                "application/openmetrics-text;q=much",
                TextFormat::Prometheus,
            ),
            ("application/openmetrics-text;q=NaN", TextFormat::Prometheus),
        ] {
            assert_eq!(TextFormat::negotiate(accept), expected, "{accept}");
        }
    }
}
