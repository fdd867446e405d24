//! Tests the traffic and the roles that NAT rules out, and how the commands report them.

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::RouteReason;
use overlay_tests::{
    ensure_invariant,
    lab::{CONTROL_PORT, Nat, NodeSpec, SiteSpec, Spec, wire::FrameKind},
};

use super::fixture::{
    TIMEOUT, check_guarantees, connect, create_network, in_site, public_node_and_sites, rotate,
    run, wait_for_nat_routes, wait_for_route, with_nodes, without_loss,
};

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn two_hidden_nodes_report_the_remedy_and_connect_once_a_port_is_forwarded() -> Result<()> {
    let spec = public_node_and_sites(&[Nat::Symmetric, Nat::Symmetric]);
    run(spec, |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        let (with_manager, hidden) = (&pairs[..2], pairs[2]);
        wait_for_nat_routes(cluster, with_manager)?;
        for (node, peer) in [(2, 3), (3, 2)] {
            let problem = cluster.wait_for_problem(node, "peer_behind_nat", TIMEOUT)?;
            let remedy = problem["remedy"].as_str().unwrap_or_default();
            ensure!(
                remedy.contains("forward UDP port 7790")
                    && problem.to_string().contains(&format!("node-{peer}")),
                "node {node} does not name the peer and the remedy: {problem}"
            );
            wait_for_route(cluster, (node, peer), "no path", |route| {
                route.reason == RouteReason::NoPath && route.address.is_none()
            })?;
        }
        let ping = hidden.ping(cluster)?.run()?;
        ensure!(ping.received == 0, "the routers let a ping through");
        for pair in with_manager {
            pair.wait_for_traffic(cluster, TIMEOUT)?;
        }
        without_loss(cluster, with_manager, |cluster| rotate(cluster))?;

        // Peers observe only the random ports of node 2, so the node must announce the forwarded one.
        let site = cluster.lab.underlay.site(1)?;
        site.forward_udp_port(CONTROL_PORT, 10)?;
        let announced = format!("[\"{}\"]", site.public_address(10));
        let agent = cluster.agent(2)?;
        agent.configure_data_plane("public_addresses", &announced)?;
        wait_for_nat_routes(cluster, &pairs)?;
        check_guarantees(cluster, &pairs, &[2, 3]).map(drop)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn only_a_node_that_accepts_tcp_can_become_a_manager() -> Result<()> {
    let spec = public_node_and_sites(&[Nat::PortPreserving, Nat::OneToOne]);
    run(spec, |cluster| {
        for node in 1..=3 {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.init(1, &[])?;
        // A forwarded UDP port is enough for a worker only.
        (cluster.lab.underlay.site(1)?).forward_udp_port(CONTROL_PORT, 10)?;
        let refused = cluster.join(2, 1, "manager").err();
        let refused = format!("{:#}", refused.context("a hidden manager has joined")?);
        ensure!(refused.contains("join with the worker token"), "{refused}");

        cluster.join(2, 1, "worker")?;
        let (_, refused) = cluster.expect_failure(1, &["node", "promote", "node-2"])?;
        ensure!(
            refused.contains("forward TCP and UDP port 7790"),
            "{refused}"
        );
        let file = cluster.lab.directory().join("cluster.yaml");
        std::fs::write(&file, "nodes: [{name: node-2, role: manager}]")?;
        let dry_run = ["apply", "--dry-run", "-f", &file.to_string_lossy()];
        let (_, refused) = cluster.expect_failure(1, &dry_run)?;
        ensure!(refused.contains("forward TCP and UDP"), "{refused}");
        cluster.join(3, 1, "worker")?;
        cluster.overlay(1, &["node", "promote", "node-3"])?;
        cluster.wait_for_voters(1, 2)?;
        let hidden = cluster.json(1, &["node", "inspect", "node-2"])?;
        ensure!(hidden[0]["role"] == "worker", "{hidden}");
        Ok(())
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn plain_network_works_within_a_site_and_is_refused_across_nat() -> Result<()> {
    // This router would pass VXLAN in both directions.
    let site = Spec::new().site(SiteSpec::new(Nat::OneToOne));
    let spec = with_nodes(site, [NodeSpec::new(), in_site(1, 10), in_site(1, 11)]);
    run(spec, |cluster| {
        let capture = cluster.lab.capture()?;
        cluster.form(1, &[])?;
        let local = create_network(cluster, "nearby", &[], &[2, 3])?[0];
        let refused = create_network(cluster, "wide", &[], &[1, 2])?[0];
        let encrypted = connect(cluster, "blue", &[1, 2])?[0];
        for pair in refused.directions() {
            // Also send while the nodes may not yet know that NAT separates them.
            pair.ping(cluster)?.run()?;
            cluster.wait_for_problem(pair.from, "plain_network_across_nat", TIMEOUT)?;
            let ping = pair.ping(cluster)?.run()?;
            ensure!(ping.received == 0, "{pair:?} has traffic: {}", ping.output);
        }
        for pair in [local, encrypted] {
            pair.wait_for_traffic(cluster, TIMEOUT)?;
            pair.transfer(cluster)?;
        }
        let wire = capture.stop()?;
        wire.check_complete()?;
        ensure_invariant!(
            wire.count(|kind| matches!(kind, FrameKind::Vxlan(_))) == 0,
            "VXLAN is on the WAN: {}",
            wire.summary()
        );

        cluster.overlay(1, &["endpoint", "detach", "wide", "c1"])?;
        check_guarantees(cluster, &[encrypted], &[2]).map(drop)
    })
}
