//! Tests special frames on an unencrypted network: non-IP Ethertypes, broadcast, multicast, ARP,
//! neighbour discovery and BIG TCP.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, NetworkSpec, NodeSpec, Spec, checks, eventually, format_mac,
};

const VNI: u32 = 4097;
#[test]
fn frames_of_any_ethertype_and_length_pass_over_ipv4_and_ipv6() -> Result<()> {
    for family in Family::BOTH {
        let node = || NodeSpec::new().family(family);
        let lab = Lab::up(
            Spec::new()
                .network(NetworkSpec::plain("green", VNI))
                .node(node().container("a", &["green"]))
                .node(node().container("b", &["green"])),
        )?;
        // Ping first, because raw frames do not trigger neighbour resolution between the nodes.
        lab.wait_for_ping("a", "b", "green")?;
        checks::frames_of_every_length(&lab, "green", &[("a", "b"), ("b", "a")])
            .with_context(|| format!("{family:?} underlay"))?;
    }
    Ok(())
}

#[test]
fn without_replication_broadcast_and_multicast_stay_on_the_node_and_are_counted() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI))
            .node(
                NodeSpec::new()
                    .container("a", &["green"])
                    .container("a2", &["green"]),
            )
            .node(NodeSpec::new().container("b", &["green"])),
    )?;
    lab.wait_for_ping("a", "b", "green")?;
    let reason = "MulticastNotReplicated";
    let before = lab.nodes[0].drops(reason)?;
    let capture = lab.capture()?;
    for group in checks::GROUPS {
        checks::send_to_group(&lab, "green", "a", group, 9000, b"to all")?;
    }
    let after = eventually(Duration::from_secs(20), || {
        let now = lab.nodes[0].drops(reason)?;
        ensure!(now >= before + 3, "{now} of {} drops", before + 3);
        Ok(now)
    })?;
    ensure!(after >= before + 3);
    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.vxlan_count(VNI) == 0, "{}", wire.summary());
    Ok(())
}

#[test]
fn replication_delivers_one_copy_per_container_across_underlay_families() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI).replicate())
            .node(
                NodeSpec::new()
                    .dual()
                    .container("a", &["green"])
                    .container("a2", &["green"]),
            )
            .node(NodeSpec::new().container("b", &["green"]))
            .node(NodeSpec::new().v6().container("c", &["green"])),
    )?;
    checks::multicast_is_replicated(&lab, "green", "a", &["a2", "b", "c"])
}

#[test]
fn dual_stack_node_reaches_ipv4_and_ipv6_nodes() -> Result<()> {
    // Set the MTU explicitly. Each node would otherwise derive its own MTU from its underlay paths,
    // and a veth drops packets above its MTU.
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI).mtu(1430))
            .node(NodeSpec::new().dual().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"]))
            .node(NodeSpec::new().v6().container("c", &["green"])),
    )?;
    checks::traffic(&lab, "a", "b", "green", checks::Load::LIGHT)?;
    checks::traffic(&lab, "a", "c", "green", checks::Load::LIGHT)
}

#[test]
fn arp_and_neighbour_discovery_are_answered_locally() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI))
            .node(NodeSpec::new().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"])),
    )?;
    let capture = lab.capture()?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;
    let (a, to) = (
        lab.container("a")?,
        lab.ip_for_family("b", "green", Family::V6)?,
    );
    overlay_tests::lab::traffic::Ping::new(&a.netns, to).expect_no_loss()?;
    let mac = format_mac(lab.container("b")?.attachment("green")?.mac);
    for ip in &lab.container("b")?.attachment("green")?.addresses {
        let neighbour = a.netns.ip(&format!("neigh show {ip}"))?;
        ensure!(neighbour.contains(&mac), "{ip}: {neighbour}");
    }
    let wire = capture.stop()?;
    wire.check_complete()?;
    // Only the pings crossed the underlay: five requests and five replies for each IP family.
    ensure!(wire.vxlan_count(VNI) == 20, "{}", wire.summary());

    // An ARP request for an unused address gets no reply, and is not sent over the underlay.
    let unknown = overlay_tests::lab::traffic::Ping::new(&a.netns, "10.64.9.9".parse()?);
    let capture = lab.capture()?;
    ensure!(unknown.count(2).run()?.received == 0);
    ensure!(capture.stop()?.vxlan_count(VNI) == 0);
    ensure!(lab.nodes[0].drops("UnknownNeighbour")? > 0);
    Ok(())
}

#[test]
fn big_tcp_passes_and_apply_keeps_gso_max_size() -> Result<()> {
    for family in Family::BOTH {
        let node = || NodeSpec::new().family(family);
        let lab = Lab::up(
            Spec::new()
                .network(NetworkSpec::plain("green", 4097))
                .node(node().container("a", &["green"]).container("c", &["green"]))
                .node(node().container("b", &["green"])),
        )?;
        for (from, to) in [("a", "b"), ("c", "a")] {
            lab.wait_for_ping(from, to, "green")?;
            checks::big_tcp_passes(&lab, from, to, "green")
                .with_context(|| format!("{from} to {to}, {family:?} outside"))?;
        }
        let applied = lab.node(1)?.apply(&lab.keyring)?;
        ensure!(applied.changes()? == 0, "{applied:?}");
        let shown = lab.netns("a")?.ip("-details link show eth0")?;
        ensure!(!shown.contains("gso_max_size 65536 "), "{shown}");
    }
    Ok(())
}
