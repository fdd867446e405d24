//! Tests NAT mappings that change or expire.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{Nat, Site, eventually},
};

use super::fixture::{
    Pair, TIMEOUT, check_capture, check_guarantees, connect, public_node_and_sites, run, settle,
    wait_for_all_reports, wait_for_nat_routes, without_loss,
};

/// Time within which traffic must resume after a mapping has changed.
const RESUME_DEADLINE: Duration = Duration::from_secs(10);
/// A router's timeout for idle UDP mappings, which is twice the keepalive interval.
const SHORT_UDP_TIMEOUT: Duration = Duration::from_secs(8);

/// Forms a cluster of a public manager and a hidden worker. Returns the pair in the direction from
/// the manager to the worker, in which traffic cannot create a mapping.
fn start(cluster: &mut Cluster) -> Result<Pair> {
    cluster.form(1, &[])?;
    let pairs = connect(cluster, "blue", &[1, 2])?;
    wait_for_nat_routes(cluster, &pairs)?;
    settle(cluster, &pairs)?;
    Ok(pairs[0])
}

fn site(cluster: &Cluster) -> Result<&Site> {
    cluster.lab.underlay.site(1)
}

/// Runs `change`, after which the worker must have a new mapping and traffic must resume in time.
fn resumes_after(
    cluster: &mut Cluster,
    pair: Pair,
    change: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let before = cluster.route(1, 2)?.address;
    change(cluster)?;
    pair.wait_for_traffic(cluster, RESUME_DEADLINE)?;
    wait_for_nat_routes(cluster, &[pair])?;
    eventually(TIMEOUT, || {
        let after = cluster.route(1, 2)?.address;
        ensure!(after != before, "the mapping is still {before:?}");
        Ok(())
    })?;
    pair.transfer(cluster)
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn traffic_resumes_within_ten_seconds_after_the_port_or_the_address_changes() -> Result<()> {
    run(public_node_and_sites(&[Nat::Symmetric]), |cluster| {
        let pair = start(cluster)?;
        let capture = cluster.lab.capture()?;
        resumes_after(cluster, pair, |it| site(it)?.forget_mappings())
            .context("after the router forgot its mappings")?;
        wait_for_all_reports(cluster, 1)?;
        resumes_after(cluster, pair, |it| site(it)?.change_public_address())
            .context("after the public address changed")?;
        wait_for_all_reports(cluster, 1)?;
        // The restarted agents must use the latest mapping.
        check_guarantees(cluster, &[pair], &[1, 2])?;
        check_capture(cluster, &capture.stop()?)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn keepalives_hold_an_idle_mapping_and_replace_an_expired_one() -> Result<()> {
    run(public_node_and_sites(&[Nat::Symmetric]), |cluster| {
        site(cluster)?.set_udp_timeout(SHORT_UDP_TIMEOUT)?;
        let pair = start(cluster)?;
        let before = cluster.route(1, 2)?.address;
        let idle = 2 * SHORT_UDP_TIMEOUT;
        let capture = cluster.lab.capture()?;
        thread::sleep(idle);
        let wire = capture.stop()?;
        pair.ping(cluster)?.expect_no_loss()?;
        let after = cluster.route(1, 2)?.address;
        ensure!(after == before, "{before:?} changed to {after:?}");
        ensure!(
            wire.summary().total().frames < 50 * idle.as_secs(),
            "two idle nodes sent more than 50 packets per second: {}",
            wire.summary()
        );

        resumes_after(cluster, pair, |cluster| {
            let site = site(cluster)?;
            site.set_offline(true)?;
            eventually(TIMEOUT, || {
                let mappings = site.mappings()?;
                ensure!(!mappings.contains("udp"), "a mapping remains: {mappings}");
                Ok(())
            })?;
            site.set_offline(false)
        })
        .context("after an outage in which the mapping expired")?;
        check_guarantees(cluster, &[pair], &[2]).map(drop)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn traffic_crosses_nat_while_an_agent_is_absent() -> Result<()> {
    /// Longer than the mapping's timeout, and than the time after which a peer counts as lost.
    const ABSENCE: Duration = Duration::from_secs(15);
    run(public_node_and_sites(&[Nat::Symmetric]), |cluster| {
        site(cluster)?.set_udp_timeout(SHORT_UDP_TIMEOUT)?;
        let pair = start(cluster)?;
        let capture = cluster.lab.capture()?;
        for node in [2, 1] {
            without_loss(cluster, &[pair], |cluster| {
                cluster.agent_mut(node)?.stop()?;
                thread::sleep(ABSENCE);
                cluster.agent_mut(node)?.start()?;
                settle(cluster, &[])
            })
            .with_context(|| format!("while agent {node} was absent"))?;
        }
        resumes_after(cluster, pair, |cluster| {
            cluster.agent_mut(2)?.kill()?;
            site(cluster)?.forget_mappings()?;
            cluster.agent_mut(2)?.start()
        })
        .context("after the mapping was lost while the worker's agent was absent")?;
        check_guarantees(cluster, &[pair], &[])?;
        check_capture(cluster, &capture.stop()?)
    })
}
