//! Fuzz targets for what the diagnostic commands read from containers, the wire and other nodes.

use overlay_api::Time;
use overlay_diagnostics::{
    connectivity::{
        summary::{NodeResults, count, find_causes},
        wire::{WirePacket, classify},
    },
    history::{HistoryReport, merge::merge},
    lookup::{Lookup, decode_response, encode_query},
    redaction::Redactor,
};
use overlay_syscalls::proc_net::find_counter;

pub fn lookup_response(bytes: &[u8]) -> bool {
    let lookup = decode_response(7, bytes);
    assert_ne!(lookup, Some(Lookup::Found(Vec::new())));
    lookup.is_some()
}

pub fn wire_packet(bytes: &[u8]) -> bool {
    let marker = [0xa5; 16];
    assert_eq!(
        classify(&[bytes, &marker].concat(), &marker),
        WirePacket::Cleartext
    );
    classify(bytes, &marker) != WirePacket::Other
}

pub fn proc_counter(bytes: &[u8]) -> bool {
    let table = String::from_utf8_lossy(bytes);
    let found = find_counter(&table, "Tcp", "AttemptFails");
    assert!(found.is_none_or(|it| table.contains(&it.to_string())));
    found.is_some()
}

/// A token and a label's value must disappear in any context.
pub fn bundle_text(bytes: &[u8]) -> bool {
    const TOKEN: &str = "OVL1-W-Q7PLANTED";
    let text = String::from_utf8_lossy(bytes).replace("PLANTED", "");
    let mut redactor = Redactor::numbered();
    redactor.learn(&serde_json::json!({"labels": {"note": "Q8PLANTED"}}));
    for secret in [TOKEN, "Q8PLANTED"] {
        let redacted = redactor.message(&format!("{text}{secret}{text}"));
        assert!(!redacted.contains("Q7PLANTED") && !redacted.contains("Q8PLANTED"));
    }
    for name in ["a.json", "a.toml", "a.log"] {
        redactor.file(name, &text);
    }
    redactor.message(&text) != text
}

pub fn history_report(bytes: &[u8]) -> bool {
    let Ok(report) = serde_json::from_slice::<HistoryReport>(bytes) else {
        return false;
    };
    let reports = vec![("a".into(), report.clone()), ("b".into(), report)];
    assert_eq!(merge(30, Time::from_secs(9), reports).points.len(), 3);
    true
}

pub fn check_results(bytes: &[u8]) -> bool {
    let Ok(results) = serde_json::from_slice::<NodeResults>(bytes) else {
        return false;
    };
    let failed: usize = count(&results).iter().map(|it| it.failed).sum();
    let causes = find_causes(&results).len();
    assert!(causes <= failed && (causes == 0) == (failed == 0));
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let mut response = encode_query(7, "db", false).expect("a valid name");
    // Sets the response flag, and appends one address.
    (response[2], response[7]) = (0x81, 1);
    response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 10, 0, 0, 3]);
    let esp = [
        0x45, 0, 0, 24, 0, 0, 0, 0, 64, 50, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2, 0, 0, 1, 0,
    ];
    let history = r#"{"points":[null,{"dropped":18446744073709551615}],"covered_seconds":10,"total":{},"containers":[],
"failures":[{"key":{"kind":"denied","text":"x"},"count":1,"age_seconds":4294967295}],"omits_failures":true}"#;
    let results = r#"{"a":[{"check":"connection","peer":"b","outcome":{"failed":{"message":"m","remedy":"r"}}}],
"b":[{"check":"names","outcome":"passed"}]}"#;
    vec![
        ("lookup_response", response),
        ("wire_packet", esp.into()),
        (
            "proc_counter",
            "Tcp: MaxConn AttemptFails\nTcp: -1 12\n".into(),
        ),
        (
            "bundle_text",
            "key=OVLKEY-1-EXAMPLE é https://a:b@c/".into(),
        ),
        ("history_report", history.into()),
        ("check_results", results.into()),
    ]
}
