//! Tests the hosts that reach their peers through different addresses and routes.

use anyhow::{Result, ensure};
use overlay_paths::traversal::Transport;
use overlay_tests::{
    cluster::Cluster,
    ensure_invariant,
    lab::{Nat, NodeSpec, SiteSpec, Spec, WIRE, eventually, wire::UdpDatagram},
};

use super::fixture::{
    TIMEOUT, check_capture, connect, in_site, run, settle, wait_for_route, with_nodes,
};

/// Connects nodes 1 and 2 through a private network, in which they have 10.0.0.1 and 10.0.0.2.
fn add_private_network(cluster: &Cluster) -> Result<()> {
    let [one, other] = [&cluster.lab.node(1)?.netns, &cluster.lab.node(2)?.netns];
    one.ip(&format!(
        "link add private type veth peer name private netns {}",
        other.name()
    ))?;
    for (number, netns) in [(1, one), (2, other)] {
        netns.ip(&format!("addr add 10.0.0.{number}/24 dev private"))?;
        netns.ip("link set private up")?;
    }
    Ok(())
}

/// Nodes 1 and 2 have a private and a public NIC. Node 3 is behind NAT at another provider, and later
/// connects to a full-tunnel VPN.
#[test]
fn hosts_use_the_local_address_and_the_route_that_lead_to_each_peer() -> Result<()> {
    let spec = Spec::new().site(SiteSpec::new(Nat::PortPreserving));
    let nodes = [NodeSpec::new(), NodeSpec::new(), in_site(1, 10)];
    run(with_nodes(spec, nodes), |cluster| {
        add_private_network(cluster)?;
        for node in 1..=3 {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.overlay(1, &["init", "--advertise", "10.0.0.1", "--name", "node-1"])?;
        let token = cluster.token(1, "worker")?;
        let capture = cluster.lab.capture()?;
        cluster.join_with_options(2, "10.0.0.1", &token, &[])?;
        cluster.join_with_options(3, &cluster.address(1)?.to_string(), &token, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        settle(cluster, &pairs)?;
        pairs.iter().try_for_each(|it| it.transfer(cluster))?;
        wait_for_route(
            cluster,
            (1, 2),
            "native ESP in the private network",
            |route| {
                route.transport == Transport::Esp && route.address == "10.0.0.2:7790".parse().ok()
            },
        )?;
        let wire = capture.stop()?;
        check_capture(cluster, &wire)?;
        let datagrams = wire.frames().filter_map(|it| UdpDatagram::parse(it.bytes));
        let mut public = datagrams.filter(|it| !it.destination.ip().is_private());
        let private = public.find(|it| it.source.ip().octets()[0] == 10);
        ensure_invariant!(
            private.is_none(),
            "a private source is on the WAN: {private:?}"
        );

        // The rules are those of wg-quick, and the remedy in docs/from-wireguard.md.
        let host = &cluster.lab.node(3)?.netns;
        let mut commands = Vec::new();
        for peer in [cluster.address(1)?, cluster.address(2)?] {
            commands.push(format!("rule add to {peer} lookup main pref 32000"));
        }
        commands.extend(
            [
                "link add vpn up type veth peer name vpn-end",
                "link set vpn-end up",
                "addr add 172.20.0.2/32 dev vpn",
                "route add default dev vpn table 51820",
                "rule add not fwmark 51820 lookup 51820 pref 32765",
                "rule add lookup main suppress_prefixlength 0 pref 32764",
            ]
            .map(String::from),
        );
        host.batch("ip", &commands.join("\n"))?;
        for pair in &pairs {
            pair.wait_for_traffic(cluster, TIMEOUT)?;
            pair.transfer(cluster)?;
        }
        let routes = host.ip("route show table 28501")?;
        ensure!(
            routes.lines().filter(|it| it.contains(WIRE)).count() == 2,
            "{routes}"
        );
        host.ip("rule del pref 32765")?;
        eventually(TIMEOUT, || {
            let rules = host.ip("rule")?;
            ensure!(
                !rules.contains("28501"),
                "the agent's rule remains: {rules}"
            );
            Ok(())
        })?;
        settle(cluster, &pairs)
    })
}
