//! Tests direct paths between hidden nodes in different sites.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, node_name},
    lab::{Nat, SiteSpec, Spec},
};

use super::{
    fixture::{
        Pair, TIMEOUT, check_capture, connect, in_site, settle, wait_for_nat_routes,
        wait_for_route, with_nodes,
    },
    names::{NAME, NameRecord, run_with_name},
};

/// Time within which two hidden nodes must exchange traffic.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// Time within which their traffic must resume after one router has lost its mappings.
const RESUME_DEADLINE: Duration = Duration::from_secs(15);

/// Joins `node`, and creates a network that it shares with the preceding node.
fn join_and_connect(cluster: &mut Cluster, node: u32, network: &'static str) -> Result<Pair> {
    cluster.join(node, 1, "worker")?;
    Ok(connect(cluster, network, &[node - 1, node])?[0])
}

/// Checks that `pair` has traffic within `deadline`, between the public addresses of its routers.
fn check_connects(cluster: &Cluster, pair: Pair, deadline: Duration) -> Result<()> {
    pair.wait_for_traffic(cluster, deadline)?;
    wait_for_nat_routes(cluster, &[pair])?;
    pair.transfer(cluster)
}

/// Checks that both nodes of `pair` report each other as unreachable, with the remedy.
fn check_reports_remedy(cluster: &Cluster, pair: Pair) -> Result<()> {
    for Pair { from, to, .. } in pair.directions() {
        let problem = cluster.wait_for_problem(from, "peer_behind_nat", TIMEOUT)?;
        let remedy = problem["remedy"].as_str().unwrap_or_default();
        ensure!(
            remedy.contains("forward UDP port 7790")
                && problem.to_string().contains(&node_name(to)),
            "node {from} does not name the peer and the remedy: {problem}"
        );
    }
    Ok(())
}

/// Forwards a port to node 5 that no peer can observe, and announces it with a name.
fn check_announced_name(cluster: &Cluster, pair: Pair, name: &NameRecord) -> Result<()> {
    const PORT: u16 = 7791;
    cluster.lab.underlay.site(5)?.forward_udp_port(PORT, 10)?;
    name.point_to(cluster.address_seen_by(4, 5)?)?;
    let announced = format!("[\"{NAME}:{PORT}\"]");
    (cluster.agent(5)?).configure_data_plane("public_addresses", &announced)?;
    wait_for_route(cluster, (4, 5), "the forwarded port", |route| {
        route.address.is_some_and(|address| address.port() == PORT)
    })?;
    check_connects(cluster, pair, TIMEOUT)
}

/// Each node has its own site. The workers join in turn, so that each kind of router is tested with
/// two nodes that have never sent a packet to each other.
#[test]
fn hidden_nodes_connect_directly_unless_their_routers_choose_random_ports() -> Result<()> {
    let preserving = SiteSpec::new(Nat::PortPreserving);
    let sites = Spec::new()
        .site(SiteSpec::new(Nat::OneToOne))
        .site(preserving)
        // A probe with a small TTL can expire at two routers between site 3 and any other site.
        .site(preserving.behind_transit_router())
        .site(preserving)
        .site(SiteSpec::new(Nat::Symmetric));
    let spec = with_nodes(sites, (1..=5).map(|site| in_site(site, 10)));
    run_with_name(spec, |cluster, name| {
        let capture = cluster.lab.capture()?;
        for agent in &mut cluster.agents {
            agent.start()?;
        }
        cluster.init(1, &[])?;
        cluster.join(2, 1, "worker")?;

        let dropping = join_and_connect(cluster, 3, "dropping")?;
        check_connects(cluster, dropping, CONNECT_DEADLINE)
            .context("with routers that drop WAN input")?;
        // Traffic towards node 2 cannot create a mapping in its router.
        let [_, towards_flushed] = dropping.directions();
        cluster.lab.underlay.site(2)?.forget_mappings()?;
        check_connects(cluster, towards_flushed, RESUME_DEADLINE)
            .context("after a router forgot its mappings")?;

        for site in [3, 4] {
            cluster.lab.underlay.site(site)?.accept_wan_input()?;
        }
        let accepting = join_and_connect(cluster, 4, "accepting")?;
        check_connects(cluster, accepting, CONNECT_DEADLINE)
            .context("with routers that accept WAN input")?;

        cluster.lab.underlay.site(4)?.randomize_ports()?;
        let random = join_and_connect(cluster, 5, "random")?;
        check_reports_remedy(cluster, random)?;
        check_announced_name(cluster, random, name).context("with a name in `public_addresses`")?;

        settle(cluster, &[dropping, accepting, random])?;
        check_capture(cluster, &capture.stop()?)
    })
}
