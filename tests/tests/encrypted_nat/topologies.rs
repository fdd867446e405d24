//! Tests each kind of NAT router, and sites whose private addresses overlap.

use anyhow::{Result, ensure};
use overlay_paths::traversal::Transport;
use overlay_tests::{
    cluster::{Route, node_name},
    lab::{CONTROL_PORT, Nat, NodeSpec, SiteSpec, Spec, eventually},
};
use serde::Deserialize as _;

use super::{
    fixture::{
        TIMEOUT, check_guarantees, connect, in_site, public_node_and_sites, run,
        wait_for_all_reports, wait_for_nat_routes, wait_for_route, with_nodes,
    },
    names::{NAME, run_with_name},
};

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn managers_in_two_clouds_with_the_same_subnet_survive_the_loss_of_the_leader() -> Result<()> {
    let cloud = SiteSpec::new(Nat::OneToOne).subnet(1);
    let nodes = [in_site(1, 10), in_site(1, 11), in_site(2, 12)];
    let spec = with_nodes(Spec::new().site(cloud).site(cloud), nodes);
    run(spec, |cluster| {
        cluster.form(3, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        wait_for_nat_routes(cluster, &pairs)?;
        check_guarantees(cluster, &pairs, &[3])?;
        wait_for_all_reports(cluster, 3)?;
        for nodes in [(1, 3), (3, 1)] {
            wait_for_route(cluster, nodes, "a port per lane", |it| it.spreads_lanes)?;
        }

        // Without a manager of the first cloud, a quorum needs the connection between the clouds.
        let lost = eventually(TIMEOUT, || cluster.leader(1))?.min(2);
        cluster.agent_mut(lost)?.kill()?;
        cluster.create_network_with_retry(3, "later", &["--opt", "encrypted"])?;
        cluster.wait_for_network(3 - lost, "later")
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn manager_with_a_placeholder_admits_nodes_and_prevents_a_restore() -> Result<()> {
    let cloud = SiteSpec::new(Nat::OneToOne).subnet(1);
    let nodes = [in_site(1, 10), in_site(2, 10), NodeSpec::new()];
    let spec = with_nodes(Spec::new().site(cloud).site(cloud), nodes);
    run(spec, |cluster| {
        for node in 1..=3 {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.init(1, &[])?;
        cluster.join(2, 1, "manager")?;
        cluster.wait_for_voters(1, 2)?;
        let public = format!("{}:{CONTROL_PORT}", cluster.address_seen_by(1, 2)?);
        // The address is listed once a probe has confirmed it, which can be after the promotion.
        eventually(TIMEOUT, || {
            let shown = cluster.json(1, &["token", "show", "worker"])?;
            let managers = Vec::<String>::deserialize(&shown["managers"])?;
            ensure!(managers.contains(&public), "{managers:?} lacks {public}");
            Ok(())
        })?;

        // The host has no IPv6 route, so it must try the second address.
        let token = cluster.token(1, "worker")?;
        cluster.join_with_options(3, &public, &token, &["[2001:db8::1]:7790"])?;

        let file = |name| cluster.lab.directory().join(name).display().to_string();
        let (backup, key) = (file("backup"), file("key"));
        cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;
        let restore = ["restore", "--yes", "--key-file", &key, &backup];
        let (_, refused) = cluster.expect_failure(1, &restore)?;
        ensure!(
            refused.contains(&format!("node-2 at {public}")),
            "{refused}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn node_behind_one_to_one_nat_can_advertise_its_public_address() -> Result<()> {
    run(public_node_and_sites(&[Nat::OneToOne]), |cluster| {
        cluster.agent_mut(1)?.start()?;
        cluster.init(1, &[])?;
        cluster.agent_mut(2)?.start()?;
        let public = cluster.address_seen_by(1, 2)?.to_string();
        let options = ["--advertise", &public, "--listen", "0.0.0.0:7790"];
        let (manager, token) = (cluster.address(1)?.to_string(), cluster.token(1, "worker")?);
        cluster.join_with_options(2, &manager, &token, &options)?;
        let pairs = connect(cluster, "blue", &[1, 2])?;
        wait_for_nat_routes(cluster, &pairs)?;
        check_guarantees(cluster, &pairs, &[2, 1])?;
        wait_for_all_reports(cluster, 1)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn workers_behind_port_preserving_symmetric_and_carrier_nat_reach_the_manager() -> Result<()> {
    let spec = public_node_and_sites(&[Nat::PortPreserving, Nat::Symmetric, Nat::Carrier]);
    run(spec, |cluster| {
        cluster.form(1, &[])?;
        // The workers cannot reach each other. They share no network, so no node has a problem.
        let mut pairs = Vec::new();
        for (worker, network) in [(2, "preserving"), (3, "symmetric"), (4, "carrier")] {
            pairs.extend(connect(cluster, network, &[1, worker])?);
        }
        wait_for_nat_routes(cluster, &pairs)?;
        let wire = check_guarantees(cluster, &pairs, &[2, 3, 4, 1])?;
        wait_for_all_reports(cluster, 1)?;

        // A hidden node's router passes only the ports of the node's own mapping.
        let manager = cluster.address(1)?;
        let mut sent = wire.esp_headers().filter(|esp| esp.source == manager);
        let other_port = sent.find(|esp| esp.udp_source_port != Some(CONTROL_PORT));
        ensure!(other_port.is_none(), "the manager sent {other_port:?}");
        for worker in 2..=4 {
            let route = cluster.route(1, worker)?;
            ensure!(!route.spreads_lanes, "node {worker}: {route:?}");
            let ping = cluster.json(1, &["ping", "--count", "1", &node_name(worker)])?;
            ensure!(
                ping["paths"][0]["answered"] == 1 && Route::deserialize(&ping["route"])? == route,
                "`overlay ping` printed {ping}, but the route is {route:?}"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn hidden_node_reaches_nodes_with_a_forwarded_udp_port() -> Result<()> {
    const OTHER_PORT: u16 = 7791;
    let spec = public_node_and_sites(&[Nat::Symmetric, Nat::PortPreserving, Nat::PortPreserving]);
    run(spec, |cluster| {
        // Peers observe the forwarded port of node 3. Node 4 must announce its forwarded port.
        let underlay = &cluster.lab.underlay;
        underlay.site(2)?.forward_udp_port(CONTROL_PORT, 10)?;
        underlay.site(3)?.forward_udp_port(OTHER_PORT, 10)?;
        let announced = format!("[\"{}:{OTHER_PORT}\"]", cluster.address_seen_by(1, 4)?);
        let agent = cluster.agent(4)?;
        agent.configure_data_plane("public_addresses", &announced)?;

        cluster.form(1, &[])?;
        let mut pairs = connect(cluster, "same-port", &[2, 3])?;
        pairs.extend(connect(cluster, "other-port", &[2, 4])?);
        wait_for_nat_routes(cluster, &pairs)?;
        for (node, port) in [(3, CONTROL_PORT), (4, OTHER_PORT)] {
            wait_for_route(cluster, (2, node), &format!("port {port}"), |route| {
                route.address.is_some_and(|address| address.port() == port)
            })?;
        }
        check_guarantees(cluster, &pairs, &[2, 3, 4])?;
        wait_for_all_reports(cluster, 1)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn nodes_behind_one_address_reach_the_manager_and_use_native_esp_in_their_site() -> Result<()> {
    let site = Spec::new().site(SiteSpec::new(Nat::PortPreserving));
    let spec = with_nodes(site, [NodeSpec::new(), in_site(1, 10), in_site(1, 11)]);
    run(spec, |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        wait_for_nat_routes(cluster, &pairs)?;
        for nodes in [(2, 3), (3, 2)] {
            wait_for_route(cluster, nodes, "ESP", |it| it.transport == Transport::Esp)?;
        }
        let (second, third) = (cluster.route(1, 2)?, cluster.route(1, 3)?);
        ensure!(
            second.address != third.address,
            "nodes 2 and 3 have the same mapping: {second:?}"
        );

        let lan = cluster.lab.underlay.site(1)?.capture_host(10)?;
        check_guarantees(cluster, &pairs, &[2, 3, 1])?;
        let (lan, neighbour) = (lan.stop()?, cluster.address(3)?);
        let local = lan.esp_headers().filter(|esp| esp.destination == neighbour);
        let (native, in_udp): (Vec<_>, Vec<_>) = local.partition(|it| it.udp_source_port.is_none());
        ensure!(
            native.len() > 50 && in_udp.is_empty(),
            "node 2 sent {} packets of native ESP and {} in UDP to node 3",
            native.len(),
            in_udp.len()
        );
        wait_for_all_reports(cluster, 1)
    })
}

/// Each private address belongs to two nodes. A probe for a node in the other site therefore
/// reaches either the sender itself or its neighbour.
#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn nodes_with_identical_private_addresses_in_two_sites_reach_each_other() -> Result<()> {
    let sites = Spec::new()
        .site(SiteSpec::new(Nat::OneToOne).subnet(1))
        .site(SiteSpec::new(Nat::PortPreserving).subnet(1));
    let nodes = [
        in_site(1, 10),
        in_site(1, 11),
        in_site(2, 10),
        in_site(2, 11),
    ];
    run_with_name(with_nodes(sites, nodes), |cluster, name| {
        cluster.form(1, &[])?;
        for node in [3, 4] {
            let listed = cluster.vtep_of(&node_name(node), 1)?;
            ensure!(
                listed.starts_with("fd"),
                "node {node} is listed at {listed}, not at a placeholder address"
            );
        }
        // No node can observe node 2: its site has no hairpin NAT, and the other site is hidden.
        name.point_to(cluster.address_seen_by(3, 2)?)?;
        let public = format!("[\"{NAME}\"]");
        (cluster.agent(2)?).configure_data_plane("public_addresses", &public)?;
        let pairs = connect(cluster, "blue", &[1, 2, 3, 4])?;
        wait_for_nat_routes(cluster, &pairs)?;
        check_guarantees(cluster, &pairs, &[3, 2])?;
        wait_for_all_reports(cluster, 1)
    })
}
