//! What is done to bytes that claim to be a member's question about this node, or its answer.

use overlay_protocols::{
    api::{flow::FlowFilters, overview::HostReport},
    overview::{FlowList, Question, flows},
};

/// Whether it is one of them. Flows of any figures can be chosen and merged, and become no more by that.
pub fn message(bytes: &[u8]) -> bool {
    let (mut filters, mut told) = (
        FlowFilters::default(),
        list(FLOWS.as_bytes()).unwrap_or_default(),
    );
    if let Ok(question) = serde_json::from_slice(bytes) {
        if let Question::Flows { filters: asked, .. } = question {
            filters = *asked;
        }
    } else if let Some(list) = list(bytes) {
        told = list;
    } else {
        return serde_json::from_slice::<HostReport>(bytes).is_ok();
    }
    let (chosen, _) = filters.choose(told.flows.iter(), "a", 10);
    let of_both = ["a", "b"]
        .into_iter()
        .flat_map(|host| chosen.iter().map(move |flow| (host, flow.clone())));
    assert!(flows::merge(of_both).len() <= chosen.len());
    true
}

fn list(bytes: &[u8]) -> Option<FlowList> {
    serde_json::from_slice(bytes).ok()
}

const FLOWS: &str = r#"{"left_out":0,"missed_per_second":0,"flows":[{"network":"n","protocol":"tcp","guessed":false,
"client":{"node":"a","address":"10.0.0.2","port":9,"packets":18446744073709551615,"bytes":18446744073709551615,
"dropped":18446744073709551615,"bytes_per_second":18446744073709551615,"dropped_per_second":18446744073709551615},
"server":{"name":"db","node":"b","address":"10.0.0.3","port":80,"packets":1,"bytes":1,"dropped":1,"bytes_per_second":1,
"dropped_per_second":1},"encryption":"encrypted","verdict":"partial","closed":false}]}"#;

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let seeds = [
        r#"{"report":{"traffic":true,"most":8}}"#,
        r#"{"flows":{"filters":{"name":["db"],"protocol":["tcp 80"]},"most":8}}"#,
        r#"{"state":"member","epoch":1,"endpoints":0,"peers":0,"open":0,"plain_networks":0,"problems":[],
"events":[],"load":{"soft_interrupts_percent":3}}"#,
        FLOWS,
    ];
    seeds.map(|seed| ("survey_message", seed.into())).into()
}
