//! The fuzz target for the HTTP `Accept` header of a metrics request.

use overlay_handlers::metrics::format::TextFormat;

/// Returns whether OpenMetrics is selected, and checks that this happens only if the header lists it.
pub fn accept(bytes: &[u8]) -> bool {
    let header = String::from_utf8_lossy(bytes);
    let is_open_metrics = TextFormat::negotiate(&header) == TextFormat::OpenMetrics;
    let lowercase = header.to_ascii_lowercase();
    assert!(
        !is_open_metrics || lowercase.contains("application/openmetrics-text"),
        "{header}"
    );
    is_open_metrics
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let header =
        "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    vec![("metrics_accept", header.into())]
}
