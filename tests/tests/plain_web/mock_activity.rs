//! The flows, identities, services and history that the mock agent serves.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::Result;
use overlay_api::policy::AddressIdentity;
use overlay_policy::Identity;
use serde_json::{Value, json};

use super::mock_agent::{DENIED, MALICIOUS_NAME, TIME};

pub const FLOWS_PROBLEM: &str = "node-3 lists only its busiest flows";
pub const SERVICE_ADDRESS: &str = "10.1.0.200";
pub const BACKEND_MESSAGE: &str = "no process listens on tcp 5432";

/// A container's name and address. An address outside the cluster has an empty name.
type End<'a> = (&'a str, &'a str);

const WEB: [End<'static>; 2] = [
    ("web-7d9c5b-aaaaa", "10.1.0.1"),
    ("web-7d9c5b-bbbbb", "10.1.0.2"),
];
const DATABASE: End<'static> = ("postgres-0", "10.1.0.3");
/// The networks of a Swarm service, each with the endpoints of the service's two tasks.
const SWARM_TASKS: [(&str, [End<'static>; 2]); 2] = [
    ("shop", [("api-1-x1", "10.3.0.1"), ("api-2-x2", "10.3.0.2")]),
    (
        "backups",
        [("api-1-x1", "10.3.1.1"), ("api-2-x2", "10.3.1.2")],
    ),
];
/// The size of the cluster that has the Swarm service.
pub const SWARM_HOSTS: usize = 30;
const INTRUDER: End<'static> = (MALICIOUS_NAME, "10.1.0.23");

fn flow(client: End<'_>, server: End<'_>, port: u16, rate: usize) -> Value {
    let party = |(name, address): End<'_>, port: u16| {
        let is_known = !name.is_empty();
        json!({
            "name": is_known.then_some(name), "node": is_known.then_some("node-1"), "address": address, "port": port,
            "packets": 1, "bytes": rate, "dropped": 0, "bytes_per_second": rate, "dropped_per_second": 0,
        })
    };
    json!({
        "network": "shop", "protocol": "tcp", "client": party(client, 40_000), "server": party(server, port),
        "guessed": false, "encryption": "encrypted", "verdict": "forwarded", "closed": false,
    })
}

/// Returns five flows. The cluster of 1,000 hosts also has 5,100 flows among 400 containers.
pub fn flows(hosts: usize) -> Value {
    let mut denied = flow(INTRUDER, DATABASE, 5432, 0);
    denied["verdict"] = json!("dropped");
    denied["denial"] =
        json!({"mode": "enforce", "direction": "ingress", "text": DENIED, "node": "node-1"});
    let mut flows = vec![denied, flow(WEB[1], ("", "203.0.113.8"), 443, 100)];
    flows.extend(WEB.map(|client| flow(client, DATABASE, 5432, 500_000)));
    for (network, tasks) in SWARM_TASKS.into_iter().filter(|_| hosts == SWARM_HOSTS) {
        flows.extend(tasks.map(|task| {
            // The routing mesh reports the node through which an external client connects.
            let mut flow = flow(("", "198.51.100.9"), task, 80, 1000);
            flow["client"]["node"] = json!("node-1");
            flow["network"] = json!(network);
            flow
        }));
    }
    let generated = if hosts == 1000 { 5100 } else { 0 };
    for number in 0..generated {
        let [client, server] = [number % 400, (number + 1 + number / 400) % 400].map(|it| {
            (
                format!("app-{it}x"),
                format!("10.2.{}.{}", it / 200, it % 200),
            )
        });
        flows.push(flow(
            (&client.0, &client.1),
            (&server.0, &server.1),
            80,
            9000 - number,
        ));
    }
    // As in a real agent's response, a failed handshake comes last because it has no traffic.
    let mut unanswered = flow(WEB[0], ("", "203.0.113.7"), 443, 0);
    unanswered["handshake_failure"] = json!("unanswered");
    // An agent lists failing flows first.
    flows.insert(1, unanswered);
    json!({"flows": flows, "problems": [{"severity": "warning", "message": FLOWS_PROBLEM, "remedy": ""}]})
}

pub fn identities() -> Result<BTreeMap<IpAddr, AddressIdentity>> {
    let replica = [
        ("overlay.namespace", "shop"),
        ("pod-template-hash", "7d9c5b"),
    ];
    let stateful = [
        ("overlay.namespace", "data"),
        ("statefulset.kubernetes.io/pod-name", DATABASE.0),
    ];
    let mut identities = BTreeMap::new();
    let task = [
        ("com.docker.stack.namespace", "store"),
        ("com.docker.swarm.service.name", "store_api"),
    ];
    let tasks = SWARM_TASKS.into_iter().flat_map(|(_, tasks)| tasks);
    let pods = [(WEB[0], replica), (WEB[1], replica), (DATABASE, stateful)];
    for ((_, address), labels) in tasks.map(|it| (it, task)).chain(pods) {
        let identity = AddressIdentity {
            identity: Some(Identity::from_labels(labels)),
            ..AddressIdentity::default()
        };
        identities.insert(address.parse()?, identity);
    }
    Ok(identities)
}

pub fn services(hosts: usize) -> Value {
    let connections = json!({"open": 0, "total": 0});
    let mut services = vec![json!({
        "name": "db", "network": "shop", "vni": 4096, "addresses": [SERVICE_ADDRESS], "ports": ["5432:5432/tcp"],
        "selector": {}, "affinity": "none",
        "backends": [
            {"endpoint": DATABASE.0, "node": "node-1", "addresses": [DATABASE.1], "state": "ready", "connections": connections},
            {
                "endpoint": "postgres-1", "node": "node-2", "addresses": ["10.1.0.4"], "state": "unreachable",
                "reason": "not_listening", "message": BACKEND_MESSAGE, "connections": connections,
            },
        ],
    })];
    for (network, tasks) in SWARM_TASKS.into_iter().filter(|_| hosts == SWARM_HOSTS) {
        let backends = tasks.map(|(name, address)| {
            json!({"endpoint": name, "node": "node-1", "addresses": [address], "state": "ready", "connections": connections})
        });
        services.push(json!({
            "name": "store_api", "network": network, "vni": 4096, "addresses": [], "ports": [],
            "selector": {}, "affinity": "none", "backends": backends,
        }));
    }
    json!(services)
}

/// Returns 60 intervals with 8 Mbit/s each. The three intervals before the last have no data.
pub fn history() -> Value {
    let point = json!({"sent_bytes_per_second": 1_000_000, "received_bytes_per_second": 250_000, "denied": 2});
    let points = (0..60).map(|index| (!(56..59).contains(&index)).then_some(&point));
    json!({
        "time": TIME, "step_seconds": 10, "points": Vec::from_iter(points), "hosts": [], "containers": [], "problems": [],
        "failures": [{
            "kind": "denied", "network": "shop", "source": "cart", "destination": "ledger", "protocol": "tcp 5432",
            "text": "denied by ingress policy shop/ledger", "node": "node-1", "count": 114, "last_seen": TIME,
        }],
    })
}
