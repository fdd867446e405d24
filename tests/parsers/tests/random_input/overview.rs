//! The fuzz target for the requests and responses of cluster-wide queries.

use overlay_api::{flow::FlowFilters, overview::HostReport};
use overlay_diagnostics::overview::{FlowList, OverviewRequest, flows};

/// Parses a request, a flow list or a host report. Selecting and merging flows must work with any counter values, and
/// must not increase the number of flows.
pub fn message(bytes: &[u8]) -> bool {
    let (mut filters, mut reported) = (
        FlowFilters::default(),
        parse_flow_list(FLOW_LIST.as_bytes()).unwrap_or_default(),
    );
    if let Ok(request) = serde_json::from_slice(bytes) {
        if let OverviewRequest::Flows {
            filters: requested, ..
        } = request
        {
            filters = *requested;
        }
    } else if let Some(list) = parse_flow_list(bytes) {
        reported = list;
    } else {
        return serde_json::from_slice::<HostReport>(bytes).is_ok();
    }
    let (selected, _) = filters.select(reported.flows.iter(), "a", 10);
    let from_both_hosts = ["a", "b"]
        .into_iter()
        .flat_map(|host| selected.iter().map(move |flow| (host, flow.clone())));
    assert!(flows::merge(from_both_hosts).len() <= selected.len());
    true
}

fn parse_flow_list(bytes: &[u8]) -> Option<FlowList> {
    serde_json::from_slice(bytes).ok()
}

const FLOW_LIST: &str = r#"{"left_out":0,"missed_per_second":0,"flows":[{"network":"n","protocol":"tcp","guessed":false,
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
        FLOW_LIST,
        r#"{"diagnostic":{"trace":{"network":"n","address":"10.0.0.2","action":{"probe":{"to":"10.0.0.3","port":{"number":80}}}}}}"#,
    ];
    seeds.map(|seed| ("overview_message", seed.into())).into()
}
