//! Tests the values `routableFrom` and `nonMasqueradeCIDRs`. Host 1 is the outside network, and
//! routes the pod subnets through `node-2`.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, api, wait_until},
    lab::{Netns, eventually},
};
use serde_json::json;

use super::{
    DISABLE_ENCRYPTION, PROBE_ONCE,
    checks::{Pod, servers_manifest, wait_for_pod},
    manual,
    nodes::label_as_control_plane,
    responder::{PROTOCOLS, Protocol, Responder, request, request_text},
};
use crate::{plain_manual::procedure, plain_policies::agreement::gateway_address};

/// The change to the manifest. The unmasqueraded ranges include the two Nodes.
pub const SETTINGS: (&str, &str) = (
    "# routable_from = []",
    r#"routable_from = ["198.51.100.64/26", "2001:db8:64::/48"]
    non_masquerade_cidrs = ["198.51.100.128/26", "2001:db8:128::/48", "192.0.2.2/31"]"#,
);
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
pub const PORT: u16 = 7100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The addresses of one IP family.
struct Addresses {
    /// The index of the family in a pod's addresses.
    index: usize,
    pods: &'static str,
    /// `node-2`.
    entry: &'static str,
    /// Two addresses of host 1 in `routableFrom`.
    clients: [&'static str; 2],
    /// An address of host 1 in `nonMasqueradeCIDRs`.
    server: &'static str,
}

const FAMILIES: [Addresses; 2] = [
    Addresses {
        index: 0,
        pods: "10.244.0.0/16",
        entry: "192.0.2.2",
        clients: ["198.51.100.65", "198.51.100.66"],
        server: "198.51.100.129",
    },
    Addresses {
        index: 1,
        pods: "fd00:10:244::/64",
        entry: "2001:db8::2",
        clients: ["2001:db8:64::1", "2001:db8:64::2"],
        server: "2001:db8:128::1",
    },
];

impl Addresses {
    fn of(&self, pod: &Pod) -> Result<IpAddr> {
        Ok(pod.addresses[self.index].parse()?)
    }

    /// Makes host 1 reach the pods from `source`.
    fn route_from(&self, outside: &Netns, source: &str) -> Result<()> {
        outside.ip(&format!("address replace {source} dev lo"))?;
        let route = format!("route replace {} via {}", self.pods, self.entry);
        // A new IPv6 address is briefly unusable as a source.
        eventually(TIMEOUT, || outside.ip(&format!("{route} src {source}"))).map(drop)
    }
}

/// Waits until the server at `to` sees the address `expected`, with TCP and with UDP.
pub fn wait_until_seen(from: &Netns, to: IpAddr, expected: IpAddr) -> Result<()> {
    for protocol in PROTOCOLS {
        let check = || {
            let seen = request(from, protocol, (to, PORT).into())?.client;
            ensure!(seen == expected, "the server sees {seen}, not {expected}");
            Ok(())
        };
        eventually(TIMEOUT, check).with_context(|| format!("{protocol:?} to {to}"))?;
    }
    Ok(())
}

fn is_open(from: &Netns, to: IpAddr) -> bool {
    request(from, Protocol::Tcp, (to, PORT).into()).is_ok()
}

/// Checks a cluster that has [`SETTINGS`], and the pods `web`.
pub fn check_routed_ranges(cluster: &Kubernetes) -> Result<()> {
    let pods = [
        wait_for_pod(cluster, "web", 2)?,
        wait_for_pod(cluster, "web", 3)?,
    ];
    let inside = [pods[0].netns(cluster)?, pods[1].netns(cluster)?];
    let (outside, entry) = (&cluster.lab.node(1)?.netns, &cluster.lab.node(2)?.netns);
    let _servers = [
        Responder::start(&inside[0], "near", PORT)?,
        Responder::start(&inside[1], "far", PORT)?,
        Responder::start(entry, "node", PORT)?,
    ];
    for family in &FAMILIES {
        let (near, far) = (family.of(&pods[0])?, family.of(&pods[1])?);
        let (client, gateway) = (family.clients[0], gateway_address(entry, far)?);
        family.route_from(outside, client)?;
        wait_until_seen(outside, near, client.parse()?)?;
        wait_until_seen(outside, far, gateway)?;
        ensure!(!is_open(outside, gateway), "the Node's gateway is open");

        // An unmasqueraded destination cannot open connections.
        family.route_from(outside, family.server)?;
        ensure_invariant!(!is_open(outside, near), "an unlisted client reaches a pod");
        let (server, client): (IpAddr, IpAddr) = (family.server.parse()?, client.parse()?);
        let _servers = [
            Responder::start_at(outside, "server", (server, PORT).into())?,
            Responder::start_at(outside, "client", (client, PORT).into())?,
        ];
        wait_until_seen(&inside[0], server, near)?;
        wait_until_seen(&inside[0], client, family.entry.parse()?)?;
    }
    let [node_2, node_3] = [2, 3].map(|it| IpAddr::from([192, 0, 2, it]));
    wait_until_seen(&inside[1], node_2, node_3).context("a Node in an unmasqueraded range")?;
    check_policies(cluster, &pods)?;
    for family in &FAMILIES {
        outside.ip(&format!("route delete {}", family.pods))?;
    }
    Ok(())
}

/// Follows the manual to admit a LAN, in a cluster that Helm manages and that has the pods `web`.
/// Host 1 is both the LAN's router and its client.
pub fn check_routing_procedure(cluster: &Kubernetes) -> Result<()> {
    const CLIENT: &str = "192.168.1.20";
    let family = &FAMILIES[0];
    let (outside, entry) = (&cluster.lab.node(1)?.netns, &cluster.lab.node(2)?.netns);
    outside.ip(&format!("address add {CLIENT} dev lo"))?;
    let next_hop = format!("via {} src {CLIENT}", family.entry);
    let changes = [("router# ", "$ "), ("via 192.168.1.10", next_hop.as_str())];
    let heading = "Routing a LAN or VPN to pods";
    let steps = procedure::<2>("kubernetes-networking.md", heading, &changes)?;
    manual::run_all(cluster, &steps)?;

    let near = wait_for_pod(cluster, "web", 2)?;
    let far = wait_for_pod(cluster, "web", 3)?;
    let gateway = gateway_address(entry, family.of(&far)?)?;
    for (pod, seen) in [(near, CLIENT.parse::<IpAddr>()?), (far, gateway)] {
        let _server = Responder::start(&pod.netns(cluster)?, "pod", PORT)?;
        wait_until_seen(outside, family.of(&pod)?, seen)?;
    }
    Ok(())
}

/// An `ipBlock` matches the client at a pod of the entry Node, and the entry Node at other pods.
fn check_policies(cluster: &Kubernetes, pods: &[Pod; 2]) -> Result<()> {
    let (host, outside) = (cluster.host(1)?, &cluster.lab.node(1)?.netns);
    let family = &FAMILIES[0];
    let targets = [family.of(&pods[0])?, family.of(&pods[1])?];
    let [allowed, other] = family.clients;
    let allow = |name: &str, address: &str| {
        let from = json!([{"ipBlock": {"cidr": format!("{address}/32")}}]);
        let policy = json!({"metadata": {"name": name}, "spec": {
            "podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": from}]}});
        api::call(host, &format!("POST {POLICIES}"), &policy.to_string())
    };
    let wait_for = |client: &str, expected: [bool; 2]| {
        family.route_from(outside, client)?;
        eventually(TIMEOUT, || {
            let found = targets.map(|it| is_open(outside, it));
            ensure!(found == expected, "from {client}: {found:?}");
            Ok(())
        })
    };
    allow("client", allowed)?;
    wait_for(allowed, [true, false])?;
    allow("entry", family.entry)?;
    wait_for(other, [false, true])?;
    api::call(host, &format!("DELETE {POLICIES}"), "")?;
    wait_for(other, [true, true])
}

/// Checks that a routed client's datagram for `far` is in cleartext only until it reaches the entry
/// Node. It must therefore be on the wire as often as a datagram for `near`, which is on that Node.
pub fn check_hop_is_encrypted(cluster: &Kubernetes, near: &Pod, far: &Pod) -> Result<()> {
    let (family, outside) = (&FAMILIES[0], &cluster.lab.node(1)?.netns);
    family.route_from(outside, family.clients[0])?;
    let targets = [(near, PORT), (far, PORT + 1)];
    let mut servers = Vec::new();
    for (pod, port) in targets {
        servers.push(Responder::start(&pod.netns(cluster)?, "pod", port)?);
    }
    let wire = wait_until(|| {
        let capture = cluster.lab.capture()?;
        for (pod, port) in targets {
            request(outside, Protocol::Udp, (family.of(pod)?, port).into())?;
        }
        capture.stop()
    })?;
    let [to_near, to_far] = targets.map(|it| wire.count_containing(request_text(it.1).as_bytes()));
    ensure!(to_near > 0, "the capture lacks the client's datagram");
    ensure_invariant!(to_far <= to_near, "the hop between Nodes is unencrypted");
    Ok(())
}

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::routed --long`"]
fn routed_ranges_work_from_the_installation_on() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        label_as_control_plane(cluster, 3)?;
        cluster.install(&[&PROBE_ONCE[..], &[DISABLE_ENCRYPTION, SETTINGS]].concat())?;
        cluster.apply(&servers_manifest())?;
        check_routed_ranges(cluster)
    })
}
