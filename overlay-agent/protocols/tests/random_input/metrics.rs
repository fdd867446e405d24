//! What is done to bytes that claim to be a header `Accept`.

use overlay_protocols::metrics::TextFormat;

/// Whether the header asks for OpenMetrics, which only one can that names it.
pub fn accept(bytes: &[u8]) -> bool {
    let header = String::from_utf8_lossy(bytes);
    let is_open = TextFormat::accepted(&header) == TextFormat::OpenMetrics;
    let named = header.to_ascii_lowercase();
    assert!(
        !is_open || named.contains("application/openmetrics-text"),
        "{header}"
    );
    is_open
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let header =
        "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    vec![("metrics_accept", header.into())]
}
