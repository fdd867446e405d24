//! Tests which server gets a port that is both a `hostPort` and a port of a Service. The same table
//! of cases runs against the overlay and against the stock plugins `bridge` and `portmap`.

use std::{net::IpAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, api, wait_until},
    lab::{Netns, eventually},
};
use serde_json::{Value, json};

use super::{
    DISABLE_ENCRYPTION, PROBE_ONCE,
    checks::wait_for_pod,
    nodes::label_as_control_plane,
    responder::{PROTOCOLS, Responder, request},
};

const OBJECTS: &str = "/api/v1/namespaces/default";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The addresses of `node-3`, which has the `hostPort`s.
const NODE: [&str; 2] = ["192.0.2.3", "2001:db8::3"];
/// Further addresses of `node-3`, as kube-vip assigns them.
const FLOATING: [&str; 2] = ["192.0.2.203", "2001:db8::203"];

/// The pods, which are also the names of their servers. `FAR` is on `node-2`, and the others are on
/// `node-3`.
const HOLDER: &str = "holder";
const NEAR: &str = "near";
const FAR: &str = "far";
const CLIENT: &str = "visitor";
/// The servers' port. `HOLDER` has a `hostPort` for the port of every case.
const TARGET: u16 = 7000;

/// A description, the addresses and the port that the clients connect to, and the expected server.
struct Case(&'static str, [&'static str; 2], u16, &'static str);

const CASES: [Case; 13] = [
    Case("no Service", NODE, 9001, HOLDER),
    Case("external IP", NODE, 9002, NEAR),
    Case("beside an external IP", FLOATING, 9002, HOLDER),
    Case("load balancer", NODE, 9003, FAR),
    Case("floating load balancer", FLOATING, 9004, NEAR),
    Case("beside a load balancer", NODE, 9004, HOLDER),
    Case("ipMode Proxy", NODE, 9005, HOLDER),
    Case("no backends", NODE, UNSERVED_PORT, HOLDER),
    Case("local policy", NODE, LOCAL_POLICY_PORT, NEAR),
    Case("NodePort", NODE, 30090, FAR),
    Case("external IP and NodePort", FLOATING, 30090, NEAR),
    Case("load balancer and NodePort", FLOATING, 30091, FAR),
    Case("beside both", NODE, 30091, NEAR),
];
/// The port of a load balancer without backends.
const UNSERVED_PORT: u16 = 9006;
/// The clients whose own kube-proxy may reject [`UNSERVED_PORT`] before the `hostPort` applies.
const REJECTED_EARLY: [&str; 3] = [FAR, "node-2", "node-3"];
/// The port of a load balancer with `externalTrafficPolicy: Local`.
const LOCAL_POLICY_PORT: u16 = 9007;

fn create(cluster: &Kubernetes, kind: &str, object: &Value) -> Result<()> {
    let call = format!("POST {OBJECTS}/{kind}");
    wait_until(|| api::call(cluster.host(1)?, &call, &object.to_string())).map(drop)
}

fn both_protocols(port: &Value) -> [Value; 2] {
    ["TCP", "UDP"].map(|protocol| {
        let mut port = port.clone();
        port["protocol"] = protocol.into();
        port
    })
}

fn create_pods(cluster: &Kubernetes) -> Result<()> {
    let mut numbers = Vec::from(CASES.map(|it| it.2));
    numbers.sort_unstable();
    numbers.dedup();
    let host_port = |it| both_protocols(&json!({"hostPort": it, "containerPort": TARGET}));
    let host_ports = Vec::from_iter(numbers.into_iter().flat_map(host_port));
    for (name, node, ports) in [
        (HOLDER, "node-3", host_ports),
        (NEAR, "node-3", Vec::new()),
        (CLIENT, "node-3", Vec::new()),
        (FAR, "node-2", Vec::new()),
    ] {
        let container = json!({"name": "box", "image": "box:latest", "imagePullPolicy": "Never", "ports": ports});
        let pod = json!({
            "metadata": {"name": name, "labels": {"app": name, "test": "overlaps"}},
            "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]},
        });
        create(cluster, "pods", &pod)?;
    }
    Ok(())
}

/// Creates the Services of [`CASES`], and returns their names.
fn create_services(cluster: &Kubernetes) -> Result<Vec<String>> {
    let ingress = |addresses: [&str; 2], mode: &str| {
        Some(json!(addresses.map(|it| json!({"ip": it, "ipMode": mode}))))
    };
    let balancer = || json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false});
    let local = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
    let node_port = || json!({"type": "NodePort"});
    let services = [
        (9002, NEAR, json!({"externalIPs": NODE}), None),
        (9003, FAR, balancer(), ingress(NODE, "VIP")),
        (9004, NEAR, balancer(), ingress(FLOATING, "VIP")),
        (9005, NEAR, balancer(), ingress(NODE, "Proxy")),
        (UNSERVED_PORT, "none", balancer(), ingress(NODE, "VIP")),
        (30090, FAR, node_port(), None),
        (30090, NEAR, json!({"externalIPs": FLOATING}), None),
        (30091, NEAR, node_port(), None),
        (30091, FAR, balancer(), ingress(FLOATING, "VIP")),
        // This Service is last, because Kubernetes assigns it NodePorts at random.
        (LOCAL_POLICY_PORT, NEAR, local, ingress(NODE, "VIP")),
    ];
    let mut names = Vec::new();
    for (port, backend, mut spec, ingress) in services {
        let name = format!("{backend}-{port}");
        let mut ports = both_protocols(&json!({"port": port, "targetPort": TARGET}));
        for (entry, name) in ports.iter_mut().zip(["tcp", "udp"]) {
            entry["name"] = name.into();
            if spec["type"] == "NodePort" {
                entry["nodePort"] = port.into();
            }
        }
        spec["ports"] = json!(ports);
        spec["selector"] = json!({"app": backend});
        spec["ipFamilyPolicy"] = "RequireDualStack".into();
        let service = json!({"metadata": {"name": name}, "spec": spec});
        create(cluster, "services", &service)?;
        if let Some(ingress) = ingress {
            let status = json!({"status": {"loadBalancer": {"ingress": ingress}}});
            let path = format!("namespaces/default/services/{name}/status");
            cluster.patch(&path, &status.to_string())?;
        }
        names.push(name);
    }
    Ok(names)
}

/// Returns a line for each case in which `client` reaches the wrong server.
fn deviations(name: &str, client: &Netns) -> Vec<String> {
    let mut lines = Vec::new();
    for Case(case, addresses, port, expected) in CASES {
        if port == UNSERVED_PORT && REJECTED_EARLY.contains(&name) {
            continue;
        }
        for (address, protocol) in addresses
            .into_iter()
            .flat_map(|a| PROTOCOLS.map(|p| (a, p)))
        {
            let address: IpAddr = address.parse().expect("a valid address");
            let found = request(client, protocol, (address, port).into());
            if !found.as_ref().is_ok_and(|it| it.server == expected) {
                let found = found.map_err(|error| error.to_string());
                lines.push(format!(
                    "{case}, from {name} to {address} {port}/{protocol:?}: {found:?}, not {expected}"
                ));
            }
        }
    }
    lines
}

/// The objects and servers of [`CASES`].
struct Overlaps {
    services: Vec<String>,
    /// The pods that are clients, with their names.
    clients: Vec<(&'static str, Netns)>,
    _servers: Vec<Responder>,
}

impl Overlaps {
    fn create(cluster: &Kubernetes) -> Result<Self> {
        create_pods(cluster)?;
        let services = create_services(cluster)?;
        change_floating_addresses(cluster, "add")?;
        let (mut clients, mut servers) = (Vec::new(), Vec::new());
        for (name, node) in [(HOLDER, 3), (NEAR, 3), (CLIENT, 3), (FAR, 2)] {
            let netns = wait_for_pod(cluster, name, node)?.netns(cluster)?;
            servers.push(Responder::start(&netns, name, TARGET)?);
            clients.push((name, netns));
        }
        Ok(Self {
            services,
            clients,
            _servers: servers,
        })
    }

    fn check(&self, cluster: &Kubernetes) -> Result<()> {
        let outside = &cluster.lab.node(1)?.netns;
        let mut clients = vec![
            ("outside", outside),
            ("node-2", &cluster.lab.node(2)?.netns),
            ("node-3", &cluster.lab.node(3)?.netns),
        ];
        clients.extend(self.clients.iter().map(|(name, it)| (*name, it)));
        eventually(TIMEOUT, || {
            let lines = thread::scope(|scope| {
                let threads = clients
                    .iter()
                    .map(|&(name, client)| scope.spawn(move || deviations(name, client)));
                let threads = Vec::from_iter(threads).into_iter();
                Vec::from_iter(threads.flat_map(|it| it.join().expect("a client has panicked")))
            });
            ensure!(lines.is_empty(), "{}", lines.join("\n"));
            Ok(())
        })?;
        for (node, own) in NODE.into_iter().zip(["192.0.2.1", "2001:db8::1"]) {
            for protocol in PROTOCOLS {
                let to = (node.parse::<IpAddr>()?, LOCAL_POLICY_PORT).into();
                let seen = eventually(TIMEOUT, || request(outside, protocol, to))?.client;
                ensure!(seen == own.parse::<IpAddr>()?, "the backend sees {seen}");
            }
        }
        Ok(())
    }

    fn delete(self, cluster: &Kubernetes) -> Result<()> {
        let services = self.services.iter().map(|it| format!("services/{it}"));
        for path in services.chain(["pods?labelSelector=test=overlaps".to_owned()]) {
            api::call(cluster.host(1)?, &format!("DELETE {OBJECTS}/{path}"), "")?;
        }
        change_floating_addresses(cluster, "delete")
    }
}

fn change_floating_addresses(cluster: &Kubernetes, verb: &str) -> Result<()> {
    let [v4, v6] = FLOATING;
    // The Node does not choose a deprecated address as its source address.
    let script = format!(
        "device=$(ip -o address show to {} | cut -d' ' -f2)
         ip address {verb} {v4}/32 dev $device
         ip address {verb} {v6}/128 dev $device nodad preferred_lft 0",
        NODE[0]
    );
    cluster.host(3)?.shell(&script).map(drop)
}

pub fn check_overlaps(cluster: &Kubernetes) -> Result<()> {
    let overlaps = Overlaps::create(cluster)?;
    overlaps.check(cluster)?;
    overlaps.delete(cluster)
}

fn check_in_both_modes(cluster: &mut Kubernetes) -> Result<()> {
    let overlaps = Overlaps::create(cluster)?;
    let with_iptables = overlaps.check(cluster);
    for node in [2, 3] {
        let host = cluster.host_mut(node)?;
        let line = host.kill("kube-proxy")?;
        host.shell(
            "kube-proxy --cleanup; sed -i 's/mode: iptables/mode: nftables/' /etc/kubernetes/proxy",
        )?;
        host.start(&line)?;
        wait_until(|| host.shell("nft list chain ip6 kube-proxy nat-prerouting"))?;
    }
    with_iptables.context("kube-proxy in iptables mode")?;
    (overlaps.check(cluster)).context("kube-proxy in nftables mode")
}

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::overlaps --long`"]
fn services_precede_host_ports_in_both_modes_of_kube_proxy() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        label_as_control_plane(cluster, 3)?;
        cluster.install(&[&PROBE_ONCE[..], &[DISABLE_ENCRYPTION]].concat())?;
        check_in_both_modes(cluster)
    })
}

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::overlaps --long`"]
fn stock_plugins_resolve_the_overlaps_in_the_same_way() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        for (node, other) in [(2, 3), (3, 2)] {
            let host = cluster.host(node)?;
            host.shell(&format!(
                "cd /usr/lib/cni; cp bridge host-local portmap /opt/cni/bin
                 ip route add 10.244.{other}.0/24 via 192.0.2.{other}
                 ip route add fd00:10:244::{other}:0/112 via 2001:db8::{other}"
            ))?;
            let subnets = [
                format!("10.244.{node}.0/24"),
                format!("fd00:10:244::{node}:0/112"),
            ];
            let ranges = subnets.map(|it| json!([{"subnet": it}]));
            let list = json!({"cniVersion": "1.0.0", "name": "stock", "plugins": [
                {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipMasq": true,
                    "ipam": {"type": "host-local", "ranges": ranges}},
                {"type": "portmap", "capabilities": {"portMappings": true}},
            ]});
            host.write("/etc/cni/net.d/10-stock.conflist", &list.to_string())?;
        }
        check_in_both_modes(cluster)
    })
}
