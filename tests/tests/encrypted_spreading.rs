//! Tests that agents with default settings spread a pair's traffic across receive queues, in the
//! [model](overlay_tests::many_queues) of a host on which one CPU limits that pair.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::RouteReason;
use overlay_tests::{
    cluster::{Cluster, previous_release},
    lab::eventually,
    many_queues::{BulkStreams, ManyQueues, NETWORK, shares_during},
};

use crate::{
    encrypted_cluster::PAYLOAD,
    encrypted_nat::fixture::{TIMEOUT, check_capture, rotate, settle, wait_for_route},
};

const STREAMS: usize = 32;
/// The time within which the agents must lift the limit.
const DEADLINE: Duration = Duration::from_secs(30);

fn expect_lanes(cluster: &Cluster, lanes: u64) -> Result<()> {
    eventually(TIMEOUT, || {
        let peer = cluster.peer(1, 2)?;
        ensure!(peer["lanes"] == lanes, "expected {lanes} lanes: {peer}");
        Ok(())
    })
}

fn busiest_queue(cluster: &Cluster) -> Result<f64> {
    let shares = shares_during(cluster.lab.node(2)?, || {
        sleep(Duration::from_secs(3));
        Ok(())
    });
    Ok(shares?.queue)
}

/// Starts the streams, and waits until the pair uses UDP. The capture covers both changes.
fn start_spreading(model: &ManyQueues) -> Result<BulkStreams> {
    let cluster = &model.cluster;
    expect_lanes(cluster, 8)?;
    model.limit_queues()?;
    let (capture, started) = (cluster.lab.capture()?, Instant::now());
    let streams = BulkStreams::start(&model.path()?, STREAMS, PAYLOAD)?;
    let share = busiest_queue(cluster)?;
    ensure!(share > 0.99, "the link spreads native ESP: {share}");
    wait_for_route(cluster, (2, 1), "UDP for throughput", |route| {
        route.reason == RouteReason::Throughput && route.spreads_lanes
    })
    .with_context(|| cluster.diagnostics())?;
    let elapsed = started.elapsed();
    ensure!(elapsed <= DEADLINE, "the switch took {elapsed:?}");
    check_capture(cluster, &capture.stop()?)?;
    let event = model.wait_for_event("keeps ESP in UDP", TIMEOUT)?;
    println!(
        "UDP after {elapsed:?}; after {:?}: {event}",
        started.elapsed()
    );
    expect_lanes(cluster, 16)?;
    Ok(streams)
}

#[test]
fn limited_pair_spreads_across_queues_and_returns_to_native_esp() -> Result<()> {
    let mut model = ManyQueues::start(|_| Ok(()))?;
    let cluster = &model.cluster;
    // The connections must survive the smaller path MTU although the sender never learns of it.
    let drop_icmp = "add table ip filter { chain input { type filter hook input priority 0; \
                     icmp type destination-unreachable drop; }; }";
    cluster.lab.netns("a")?.run("nft", drop_icmp)?;
    let streams = start_spreading(&model)?;
    model.wait_for_event("moved to other UDP ports", TIMEOUT)?;
    model.tighten_queue_limits()?;
    rotate(cluster)?;
    expect_lanes(cluster, 16)?;
    let share = busiest_queue(cluster)?;
    ensure!(share <= 0.25, "the busiest queue has {share}");
    model.check_no_drops()?;
    streams.stop().context("a connection was lost")?;
    // The pair returns even if it no longer shares a network.
    cluster.overlay(2, &["endpoint", "detach", NETWORK, "b"])?;
    model.wait_for_event("one CPU is enough again", TIMEOUT)?;
    model.cluster.attach("b", NETWORK, &[])?;
    let cluster = &model.cluster;
    for nodes in [(1, 2), (2, 1)] {
        wait_for_route(cluster, nodes, "ESP", |it| it.reason == RouteReason::Direct)?;
    }
    let events = cluster.overlay(2, &["events"])?;
    ensure!(events.matches("testing whether").count() == 1, "{events}");
    settle(cluster, &[])
}

#[test]
fn sender_of_the_previous_release_uses_all_lanes_and_survives_a_trial() -> Result<()> {
    let previous = previous_release()
        .context("OVERLAY_PREVIOUS_BIN is not set: run `cargo xtask test encrypted_spreading`")?;
    let model = ManyQueues::start(|cluster| {
        cluster.agent_mut(1)?.set_release(previous);
        Ok(())
    })?;
    let cluster = &model.cluster;
    model.limit_queues()?;
    let capture = cluster.lab.capture()?;
    let streams = BulkStreams::start(&model.path()?, STREAMS, PAYLOAD)?;
    model.wait_for_event("testing whether", TIMEOUT)?;
    wait_for_route(cluster, (1, 2), "UDP for throughput", |route| {
        route.reason == RouteReason::Throughput && route.spreads_lanes
    })?;
    sleep(Duration::from_secs(6));
    check_capture(cluster, &capture.stop()?)?;
    rotate(cluster)?;
    expect_lanes(cluster, 16)?;
    model.check_no_drops()?;
    streams.stop().context("a connection was lost").map(drop)
}
