//! Tests hosts that filter by reverse path, and hosts whose udev overwrites the sysctls of new
//! devices.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, eventually,
        traffic::{Backend, UdpClient, wait_for_source},
    },
};
use serde_json::{Value, json};

use crate::{
    plain_cni::Container,
    plain_gateways::{SUBNETS, attach_both, datagram_arrives, gateway_device, namespaces},
};

/// Starts a cluster like [`crate::plain_gateways::cluster`]. The hosts and containers have strict
/// reverse-path filtering before the agents start.
pub fn strict_cluster(options: &[&str]) -> Result<Cluster> {
    let node = |one, other| {
        let node = NodeSpec::new().dual();
        node.container(one, &[]).container(other, &[])
    };
    let spec = Spec::new().routed().node(node("a", "c"));
    let mut cluster = Cluster::new(spec.node(node("b", "d")))?;
    // On a real host, containers inherit these values.
    let containers = ["a", "b", "c", "d"].map(|name| cluster.lab.netns(name));
    let hosts = cluster.lab.nodes.iter().map(|node| Ok(&node.netns));
    for netns in hosts.chain(containers) {
        let netns = netns?;
        netns.set_sysctl("net/ipv4/conf/all/rp_filter", "1")?;
        netns.set_sysctl("net/ipv4/conf/default/rp_filter", "1")?;
    }
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    cluster.agent_mut(2)?.start()?;
    cluster.join(2, 1, "worker")?;
    cluster.create_network("blue", &[&SUBNETS, options].concat())?;
    Ok(cluster)
}

/// Sets a sysctl on every device, like a wildcard line in `sysctl.d`.
pub fn set_on_every_device(host: &Netns, family: &str, name: &str, value: &str) -> Result<()> {
    let links: Vec<Value> = serde_json::from_str(&host.ip("-json link")?)?;
    for device in links.iter().filter_map(|link| link["ifname"].as_str()) {
        host.set_sysctl(&format!("net/{family}/conf/{device}/{name}"), value)?;
    }
    Ok(())
}

pub fn wait_for_sysctl(host: &Netns, path: &str, expected: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let found = host.sysctl(path)?;
        ensure!(found.trim() == expected, "{path} is {found}");
        Ok(())
    })
}

/// Checks that the agents have reported no change of a sysctl or an endpoint.
pub fn ensure_no_alarm(cluster: &Cluster) -> Result<()> {
    for node in [1, 2] {
        let events = cluster.overlay(node, &["events"])?;
        let mut lines = events.lines();
        ensure!(
            !lines.any(|it| it.contains("alarm") || it.contains("rp_filter")),
            "{events}"
        );
    }
    Ok(())
}

/// Attaches `a` and `b` to a network with egress, and checks every path that the hosts route.
pub fn check_routed_paths(cluster: &mut Cluster) -> Result<()> {
    attach_both(cluster, &["--publish=8080:80", "--label=app=web"])?;
    // The network `closed` has no gateway, apart from the ones that the routing mesh creates.
    cluster.create_network("closed", &["--subnet=10.0.8.0/24"])?;
    for line in [
        "web --network=blue --ip=10.0.9.100 --selector=app=web -p 80 --publish=8000:80",
        "db --network=closed --selector=app=db -p 80:8080/udp --publish=8001:80/udp",
    ] {
        let words = ["service", "create"].into_iter().chain(line.split(' '));
        cluster.overlay(1, &Vec::from_iter(words))?;
    }
    cluster.attach("d", "closed", &["--label=app=db"])?;
    let _backend = Backend::start(cluster.lab.netns("d")?, "d")?;
    let [a, b, host, outside] = namespaces(cluster)?;
    for (client, to, server, source) in [
        (a, "10.0.9.3:80", b, "10.0.9.2"),
        (b, "10.0.9.100:80", a, "10.0.9.3"),
        (host, "10.0.9.3:80", b, "10.0.9.254"),
        (host, "10.0.9.100:80", a, "10.0.9.254"),
        (b, "10.0.9.254:80", host, "10.0.9.3"),
        (a, "198.18.1.254:80", outside, "198.18.1.1"),
        (outside, "198.18.1.1:8080", a, "198.18.1.254"),
        (host, "127.0.0.1:8080", a, "10.0.9.254"),
        (outside, "198.18.2.1:8000", a, "198.18.2.254"),
    ] {
        wait_for_source(client, to, server, source)?;
    }
    let client = UdpClient::new(outside, 0, "198.18.1.1:8001".parse()?)?;
    for length in [10, 4000] {
        eventually(SETTLE_TIMEOUT, || client.request(&vec![7; length]))
            .with_context(|| format!("{length} bytes through the routing mesh"))?;
    }
    Ok(())
}

#[test]
fn strict_rp_filter_and_wildcard_sysctls_break_neither_traffic_nor_cni_check() -> Result<()> {
    let mut cluster = strict_cluster(&["--opt=egress"])?;
    check_routed_paths(&mut cluster)?;
    let container = Container::from_lab(&cluster, "c")?;
    let added = container.call_ok("ADD", &Value::Null)?;
    let device = added["interfaces"][0]["name"].as_str();
    let device = device.context("no host-side device")?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    let gateway = gateway_device(host)?;
    // Each row has a setting, and a device on which the agent must restore its own value.
    for (family, name, value, device, restored) in [
        ("ipv4", "rp_filter", "2", device, "2"),
        ("ipv4", "rp_filter", "0", device, "1"),
        ("ipv4", "rp_filter", "1", "ovl-in", "2"),
        ("ipv4", "promote_secondaries", "1", device, "1"),
        ("ipv4", "arp_ignore", "1", device, "8"),
        ("ipv6", "disable_ipv6", "0", device, "1"),
        ("ipv6", "accept_ra", "2", gateway.as_str(), "0"),
    ] {
        set_on_every_device(host, family, name, value)?;
        (container.call_ok("CHECK", &json!({"prevResult": added})))
            .with_context(|| format!("{name} = {value}"))?;
        // The kernel announces only some sysctl changes, so trigger a check.
        host.ip("address replace 127.0.0.2/8 dev lo")?;
        wait_for_sysctl(
            host,
            &format!("net/{family}/conf/{device}/{name}"),
            restored,
        )?;
    }
    wait_for_source(b, "10.0.9.254:80", host, "10.0.9.3")?;
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
    ensure_no_alarm(&cluster)?;
    ensure_invariant!(
        host.sysctl("net/ipv4/conf/all/rp_filter")?.trim() == "1",
        "the agent changed the host's setting"
    );

    // Loose filtering on the gateway must not let a container use a source address of the LAN.
    set_on_every_device(host, "ipv4", "rp_filter", "2")?;
    a.ip("address add 198.18.1.200/32 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(a, "198.18.1.200", host, "10.0.9.254")?,
        "an endpoint sent from an address of the host's LAN"
    );
    Ok(())
}
