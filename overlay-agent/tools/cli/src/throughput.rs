//! Formats the results of `overlay connectivity-test --throughput`.

use std::fmt::Write as _;

use overlay_api::throughput::{Measurement, Throughput, ThroughputLoad};
use overlay_primitives::text::visible::escape_line;

use super::{human, table};

/// Returns an empty string if no load has finished.
pub fn render(results: &Throughput) -> String {
    let Some(path) = results.path.filter(|_| !results.encrypted.is_empty()) else {
        return String::new();
    };
    let rows = results.encrypted.iter().map(|it| {
        let bare = results.bare.iter().find(|bare| bare.load == it.load);
        [
            it.load.name().replace('_', " "),
            format_value(it),
            table::or_dash(bare.map(format_value)),
            format!("{}%", it.sender_cpus.busiest_percent),
            format!("{}%", it.receiver_cpus.busiest_percent),
        ]
    });
    let mut text = format!(
        "From {} to {}, transport {}, MTU {}\n{}\n",
        escape_line(&results.sender),
        escape_line(&results.receiver),
        path.transport.name(),
        path.mtu
            .map_or_else(|| "unknown".to_owned(), |it| it.to_string()),
        table::render_columns(
            [
                "LOAD",
                "ENCRYPTED",
                "BARE LINK",
                "SENDER CPU",
                "RECEIVER CPU"
            ],
            rows,
        )
    );
    for limit in &results.limits {
        let load = limit.load.name().replace('_', " ");
        let _ = writeln!(text, "With {load}, {}", escape_line(&limit.message));
        if !limit.remedy.is_empty() {
            let _ = writeln!(text, "  remedy: {}", escape_line(&limit.remedy));
        }
    }
    text
}

fn format_value(measurement: &Measurement) -> String {
    let value = measurement.value;
    match measurement.load {
        ThroughputLoad::Latency => human::millis(value),
        ThroughputLoad::OneStream | ThroughputLoad::ManyStreams => human::rate(value),
        ThroughputLoad::SmallPackets => format!("{value} packets/s"),
        ThroughputLoad::Unknown => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn table_shows_the_encrypted_results_without_the_bare_link() {
        let cpus = json!({"online": 2, "saturated": 1, "busiest_percent": 97});
        let results = json!({
            "sender": "n1", "receiver": "n2", "bare": [],
            "path": {"address": "192.0.2.2", "transport": "esp", "spreads_lanes": false, "crosses_nat": false},
            "encrypted": [{"load": "latency", "value": 1042, "sender_cpus": cpus, "receiver_cpus": cpus}],
            "limits": [{"load": "one_stream", "kind": "link", "message": "full", "remedy": "buy"}],
        });
        let text = render(&from_value(results).unwrap());
        for part in [
            "From n1 to n2",
            "1.042 ms",
            "–",
            "97%",
            "With one stream, full\n  remedy: buy\n",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(render(&Throughput::default()), "");
    }
}
