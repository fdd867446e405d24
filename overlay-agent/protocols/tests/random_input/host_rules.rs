//! Fuzz targets for the host's firewall listings and modprobe rules.

use overlay_core::{
    dataplane::objects::AcceptedTraffic,
    firewall::{
        Rule, Table, Verdict, accept,
        egress::{self, EgressPath},
        placement,
    },
};
use overlay_protocols::{
    firewall::{iptables, nftables},
    modprobe,
};
use serde_json::{Value, json};

pub fn iptables_listing(bytes: &[u8]) -> bool {
    check_decisions(iptables::parse(&String::from_utf8_lossy(bytes)))
}

pub fn nftables_listing(bytes: &[u8]) -> bool {
    let Ok(listing) = serde_json::from_slice::<Vec<Value>>(bytes) else {
        return false;
    };
    nftables::hides_iptables_matches(&listing);
    check_decisions(Table {
        chains: [("FORWARD".to_owned(), nftables::parse(&listing))].into(),
        complete: true,
    })
}

/// Inserts the agent's accept rules at their computed positions, and checks that they then count as
/// correctly placed. Otherwise the agent would move them endlessly. Returns whether the chain
/// `FORWARD` has rules.
fn check_decisions(mut table: Table) -> bool {
    let path = EgressPath {
        gateway: "ovlg7".into(),
        subnet: "10.7.0.0/24".parse().unwrap(),
        uplink: Some("eth0".into()),
    };
    egress::find_drop(&table, "FORWARD", &path, true).unwrap();
    let chain = table.chains.entry("FORWARD".into()).or_default();
    chain.rules.retain(|rule| rule.as_agent_rule().is_none());
    let has_rules = !chain.rules.is_empty();
    for passing in [
        AcceptedTraffic::FromGateway,
        AcceptedTraffic::ReplyFromGateway,
    ] {
        let Some(index) = placement::position(&table, "FORWARD", passing).unwrap() else {
            continue;
        };
        let rule = Rule {
            handle: None,
            comment: Some(accept::comment(passing).into()),
            conditions: accept::conditions(passing),
            verdict: Verdict::Accept,
        };
        let chain = table.chains.get_mut("FORWARD").unwrap();
        chain.rules.insert(index, rule);
        assert_eq!(placement::is_in_place(&table, "FORWARD", passing), Ok(true));
    }
    has_rules
}

/// Returns whether the text forbids `esp4`, as a file or as the kernel command line.
pub fn modprobe_rules(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let rules = [
        modprobe::parse_file("file", &text),
        modprobe::parse_command_line(&text),
    ]
    .concat();
    assert!(rules.iter().all(|rule| !rule.text.contains('\n')));
    let mut rules = rules.iter();
    rules.any(|rule| rule.forbids("esp4", "xfrm-type-2-50"))
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let iptables = "-P FORWARD DROP\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n\
        -A FORWARD -m conntrack --ctstate INVALID -m comment --comment \"a \\\"b\" -j DROP\n\
        -A FORWARD -g last\n-A DOCKER-USER -s 10.7.0.0/25 ! -o eth+ -j RETURN\n-A last -j REJECT\n";
    let source = json!({ "payload": { "protocol": "ip", "field": "saddr" } });
    let set = json!({ "set": [{ "prefix": { "addr": "10.7.0.0", "len": 16 } }, "192.0.2.1"] });
    let map = json!({ "set": [["new", { "jump": { "target": "a" } }]] });
    let nftables = json!([
        { "chain": { "hook": "forward", "policy": "drop" } },
        { "rule": { "expr": [{ "vmap": { "key": { "ct": { "key": "state" } }, "data": map } }] } },
        { "rule": { "expr": [{ "match": { "op": "==", "left": source, "right": set } }, { "drop": null }] } },
    ]);
    let modprobe =
        "alias a-* off\nblacklist rxrpc\ninstall esp[46] \\\n/bin/false\nmodule_blacklist=a,b\n";
    vec![
        ("iptables_listing", iptables.into()),
        ("nftables_listing", nftables.to_string().into()),
        ("modprobe_rules", modprobe.into()),
    ]
}
