//! Tests a hidden worker that loses its path to the manager, because a VPN ends or the manager's
//! public address changes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::Transport;
use overlay_tests::{
    cluster::Cluster,
    lab::{Nat, SiteSpec, Spec, eventually, eventually_without_backoff},
};

use super::{
    fixture::{
        Pair, TIMEOUT, check_capture, check_guarantees, connect, in_site, settle,
        wait_for_all_reports, wait_for_nat_routes, with_nodes,
    },
    names::{NAME, NameRecord, run_with_name},
};

/// Time within which traffic must resume through NAT after the end of a VPN.
const VPN_END_DEADLINE: Duration = Duration::from_secs(15);
/// Time within which a pair must use its private addresses after a VPN has returned.
const VPN_RETURN_DEADLINE: Duration = Duration::from_secs(70);
/// Time within which traffic and changes must reach a worker after the manager's name has changed.
const NAME_DEADLINE: Duration = Duration::from_secs(20);

fn two_sites() -> Spec {
    let site = SiteSpec::new(Nat::PortPreserving);
    let sites = Spec::new().site(site).site(site);
    with_nodes(sites, [in_site(1, 10), in_site(2, 10)])
}

/// Forms a cluster across a VPN. The worker joins through the name of the manager's public address.
fn start(cluster: &mut Cluster, name: &NameRecord) -> Result<Pair> {
    cluster.lab.underlay.site(1)?.forward_control_port(10)?;
    name.point_to(cluster.address_seen_by(2, 1)?)?;
    start_vpn(cluster)?;
    for agent in &mut cluster.agents {
        agent.start()?;
    }
    cluster.init(1, &[])?;
    cluster.join_at(2, NAME, &cluster.token(1, "worker")?)?;
    let pair = connect(cluster, "blue", &[1, 2])?[0];
    wait_for_native_esp(cluster, pair, TIMEOUT)?;
    settle(cluster, &[pair])?;
    Ok(pair)
}

fn start_vpn(cluster: &Cluster) -> Result<()> {
    let wan = &cluster.lab.underlay;
    wan.site(1)?.start_vpn(wan.site(2)?, &wan.netns)
}

/// Waits until `pair` exchanges native ESP between its private addresses, and verifies a transfer.
fn wait_for_native_esp(cluster: &Cluster, pair: Pair, deadline: Duration) -> Result<()> {
    eventually(deadline, || {
        for Pair { from, to, .. } in pair.directions() {
            let (route, private) = (cluster.route(from, to)?, cluster.address(to)?);
            ensure!(
                route.transport == Transport::Esp
                    && route.address.is_some_and(|address| address.ip() == private),
                "expected ESP from node {from} to {private}, but found {route:?}"
            );
        }
        Ok(())
    })?;
    pair.wait_for_traffic(cluster, TIMEOUT)?;
    // The agent reports a route before the kernel uses it.
    eventually(TIMEOUT, || {
        let capture = cluster.lab.capture()?;
        pair.ping(cluster)?.expect_no_loss()?;
        let wire = capture.stop()?;
        ensure!(
            wire.esp_count() > 0 && wire.esp_headers().all(|esp| esp.udp_source_port.is_none()),
            "the pair does not send only native ESP: {}",
            wire.summary()
        );
        Ok(())
    })?;
    pair.transfer(cluster)
}

/// Ends the VPN, after which traffic must resume through NAT in time.
fn survives_end_of_vpn(cluster: &Cluster, pair: Pair) -> Result<()> {
    let wan = &cluster.lab.underlay;
    wan.site(1)?.end_vpn(wan.site(2)?, &wan.netns)?;
    pair.wait_for_traffic(cluster, VPN_END_DEADLINE)
        .context("after the end of the VPN")?;
    wait_for_nat_routes(cluster, &[pair])
}

/// Changes the manager's public address and its name. The worker's router drops packets from the
/// new address, so the worker can learn that address only from the name.
fn move_manager(cluster: &Cluster, name: &NameRecord) -> Result<()> {
    cluster.lab.underlay.site(1)?.change_public_address()?;
    name.point_to(cluster.address_seen_by(2, 1)?)
}

/// Checks that traffic and the creation of `network` reach the worker in time.
fn check_worker_follows(cluster: &mut Cluster, pair: Pair, network: &'static str) -> Result<()> {
    let started = Instant::now();
    let remaining = || NAME_DEADLINE.saturating_sub(started.elapsed());
    connect(cluster, network, &[])?;
    pair.wait_for_traffic(cluster, remaining())?;
    eventually_without_backoff(remaining(), || {
        let networks = cluster.json(2, &["network", "ls"])?;
        let mut all = networks.as_array().into_iter().flatten();
        ensure!(
            all.any(|it| it["name"] == network),
            "the worker does not know the network {network}: {networks}"
        );
        Ok(())
    })?;
    wait_for_nat_routes(cluster, &[pair])?;
    pair.transfer(cluster)
}

#[test]
fn hidden_worker_survives_the_end_of_a_vpn_and_follows_the_name_of_its_manager() -> Result<()> {
    run_with_name(two_sites(), |cluster, name| {
        let capture = cluster.lab.capture()?;
        let pair = start(cluster, name)?;
        survives_end_of_vpn(cluster, pair)?;
        let wire = check_guarantees(cluster, &[pair], &[])?;
        let native = wire.esp_headers().find(|esp| esp.udp_source_port.is_none());
        ensure!(native.is_none(), "native ESP crossed NAT: {native:?}");

        move_manager(cluster, name)?;
        check_worker_follows(cluster, pair, "second").context("after the manager moved")?;

        cluster.agent_mut(2)?.stop()?;
        move_manager(cluster, name)?;
        cluster.agent_mut(2)?.start()?;
        check_worker_follows(cluster, pair, "third")
            .context("after the manager moved while the worker's agent was stopped")?;
        wait_for_all_reports(cluster, 1)?;
        check_capture(cluster, &capture.stop()?)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn pair_returns_to_its_private_addresses_when_the_vpn_returns() -> Result<()> {
    run_with_name(two_sites(), |cluster, name| {
        // The new SAs for the same addresses repeat sequence numbers, which `check_capture` rejects.
        // Stopping this capture compares the nonces of both periods with a VPN.
        let both_periods = cluster.lab.capture()?;
        let pair = start(cluster, name)?;
        survives_end_of_vpn(cluster, pair)?;
        settle(cluster, &[pair])?;

        let capture = cluster.lab.capture()?;
        start_vpn(cluster)?;
        wait_for_native_esp(cluster, pair, VPN_RETURN_DEADLINE)
            .context("after the VPN returned")?;
        check_capture(cluster, &capture.stop()?)?;
        both_periods.stop()?.check_complete().map(drop)
    })
}
