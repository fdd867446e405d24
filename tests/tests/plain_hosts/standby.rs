//! Tests the choice between two routers of a LAN.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{Netns, NodeSpec, Spec, eventually, traffic::observed_source},
};

use super::{attach_host, host};

/// Longer than a health check needs to fail.
const CHECK_TIME: Duration = Duration::from_secs(5);

/// Connects the nodes 2 and 3 and the namespace `nas` through the LAN 192.168.7.0/24.
fn add_lan(cluster: &Cluster) -> Result<()> {
    let nas = cluster.lab.netns("nas")?;
    nas.ip("link add lan up type bridge")?;
    nas.ip("addr add 192.168.7.9/24 dev lan")?;
    for node in [2, 3] {
        let (router, name) = (host(cluster, node)?, nas.name());
        router.ip(&format!(
            "link add lan up type veth peer name port{node} netns {name}"
        ))?;
        router.ip(&format!("addr add 192.168.7.{node}/24 dev lan"))?;
        nas.ip(&format!("link set port{node} up master lan"))?;
    }
    Ok(())
}

/// Checks that node 1 and its container reach the LAN through `router`.
fn check_router(cluster: &Cluster, router: u32) -> Result<()> {
    let clients: [&Netns; 2] = [host(cluster, 1)?, cluster.lab.netns("a")?];
    for client in clients {
        let seen = observed_source(client, "192.168.7.9:80", cluster.lab.netns("nas")?)?;
        let (name, expected) = (client.name(), format!("192.168.7.{router}"));
        ensure!(
            seen.to_string() == expected,
            "the LAN sees {name} as {seen}"
        );
    }
    Ok(())
}

#[test]
fn sender_leaves_only_a_router_that_is_silent_or_has_lost_its_lan() -> Result<()> {
    let spec = Spec::new().routed();
    let spec = spec.node(NodeSpec::new().container("a", &[]));
    let spec = spec.node(NodeSpec::new());
    let mut cluster = Cluster::new(spec.node(NodeSpec::new().container("nas", &[])))?;
    add_lan(&cluster)?;
    cluster.form(1, &[])?;
    cluster.create_network("blue", &["--subnet=10.0.9.0/24", "--opt=gateway"])?;
    cluster.attach("a", "blue", &[])?;
    attach_host(&cluster, 1, "")?;
    for node in [2, 3] {
        cluster.wait_for_network(node, "blue")?;
        attach_host(&cluster, node, "--owns=192.168.7.0/24")?;
    }
    eventually(SETTLE_TIMEOUT, || check_router(&cluster, 2))?;

    // The WAN drops the packets of node 2 without an error, as after a power cut.
    let wan = &cluster.lab.underlay.netns;
    wan.ip("rule add iif port2 blackhole")?;
    eventually(2 * CHECK_TIME, || check_router(&cluster, 3))?;
    cluster.wait_for_problem_text(
        1,
        "uses its standby router node-3 (node-2 does not respond)",
    )?;
    let events = cluster.overlay(1, &["events", "--filter=type=network"])?;
    ensure!(
        events.contains("router") && events.contains("node-3"),
        "{events}"
    );
    wan.ip("rule del iif port2 blackhole")?;
    cluster.wait_until_status_lacks(1, "node-2 does not respond)", SETTLE_TIMEOUT)?;

    // As behind NAT, only the overlay can show that the host of the stopped agent is up.
    wan.ip("rule add iif port3 ipproto tcp blackhole")?;
    cluster.agent_mut(3)?.stop()?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    thread::sleep(CHECK_TIME + Duration::from_secs(2));
    check_router(&cluster, 3)?;
    (cluster.lab.underlay.netns).ip("rule del iif port3 ipproto tcp blackhole")?;
    cluster.agent_mut(3)?.start()?;

    cluster.lab.netns("nas")?.ip("link set port3 down")?;
    eventually(SETTLE_TIMEOUT, || check_router(&cluster, 2))?;
    cluster.wait_for_problem(3, "router_withdrawn", SETTLE_TIMEOUT)?;
    Ok(())
}
