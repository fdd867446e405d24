//! The fake backend's canned responses about network policies.

use std::net::IpAddr;

use overlay_api::{
    flow::{FlowFilters, Flows},
    policy::{
        AddressIdentity, Explanation, PolicyAction, PolicyChange, PolicyChanges, PolicyDetail,
        PolicyModeEntry,
    },
};
use overlay_policy::Identity;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

fn from_json<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid response")
}

pub fn policy() -> PolicyDetail {
    from_json(json!({
        "namespace": "default", "name": "db", "source": "cluster", "network": null,
        "mode": "enforce", "audit_networks": ["lab"], "endpoints": 2, "selector": "all endpoints",
        "ingress": ["from any address on 5432/tcp"], "egress": null, "undecodable": false,
        "manifest": {"kind": "NetworkPolicy"},
    }))
}

pub fn applied() -> PolicyChanges {
    from_json(json!({
        "changes": [{"policy": "default/db", "action": "created"}],
        "warnings": ["policy default/db selects no endpoint"],
    }))
}

pub fn removed(policies: Vec<String>) -> PolicyChanges {
    let action = PolicyAction::Removed;
    let changes = policies.into_iter();
    PolicyChanges {
        changes: changes
            .map(|policy| PolicyChange { policy, action })
            .collect(),
        warnings: Vec::new(),
    }
}

pub fn modes() -> Vec<PolicyModeEntry> {
    from_json(json!([
        {"network": null, "namespace": null, "mode": "enforce", "default": true},
        {"network": "lab", "namespace": null, "mode": "audit", "default": false},
    ]))
}

pub fn explanation() -> Explanation {
    from_json(json!({"allowed": false, "results": [{
        "network": "lab", "port": 5432,
        "sources": [{"name": "web-1", "address": "10.0.9.2"}],
        "destinations": [{"name": null, "address": "10.0.9.3"}],
        "egress": {"allowed": true, "reason": "rule", "policies": ["default/web"], "rule": 2,
            "summary": "to any address on any port", "mode": "audit"},
        "ingress": {"allowed": false, "reason": "isolated", "policies": ["default/db"],
            "mode": "audit"},
    }]}))
}

/// Returns one connection in the network `lab`, if it matches, and a warning.
pub fn flows(filters: &FlowFilters) -> Flows {
    let party = |address: &str, port: u16| {
        json!({"address": address, "port": port, "packets": 1, "bytes": 60, "dropped": 0,
            "bytes_per_second": 0, "dropped_per_second": 0})
    };
    let mut flows: Flows = from_json(json!({
        "flows": [{"network": "lab", "protocol": "tcp", "client": party("10.0.9.2", 40_000),
            "server": party("10.0.9.3", 5432), "guessed": false, "encryption": "plain",
            "verdict": "forwarded", "closed": false}],
        "problems": [{"severity": "warning", "code": "flows_truncated",
            "message": "n2 has 5 more flows", "remedy": ""}],
    }));
    flows.flows.retain(|it| filters.matches(it));
    flows
}

pub fn identity(address: &IpAddr) -> AddressIdentity {
    AddressIdentity {
        node: Some("n1".into()),
        is_node: false,
        identity: Some(Identity::from_labels([("app", address.to_string())])),
    }
}
