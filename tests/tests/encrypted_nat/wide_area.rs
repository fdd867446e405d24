//! Tests managers that are connected by a slow and lossy WAN.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use overlay_tests::{
    cluster::{Cluster, node_name},
    lab::{Nat, SiteSpec, Spec, eventually},
};
use serde_json::Value;

use super::fixture::{
    Pair, TIMEOUT, check_capture, connect, in_site, restart, rotate, run, settle,
    wait_for_nat_routes, with_nodes,
};

const ROUND_TRIP: Duration = Duration::from_millis(150);
const LOSS_PERCENT: u8 = 1;
/// Minimum time for which the cluster must stay free of problems and elections.
const OBSERVATION: Duration = Duration::from_secs(40);
const MANAGERS: [u32; 3] = [1, 2, 3];

/// Returns the events of `node` whose sequence number is greater than `after`.
fn events(cluster: &Cluster, node: u32, after: u64) -> Result<Vec<Value>> {
    let after = after.to_string();
    let text = cluster.overlay(node, &["events", "--after", &after, "--format", "json"])?;
    let lines = text.lines();
    lines.map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Fails unless `status` shows a quorum, the given leader, and no node that is down.
fn check_stable(status: &Value, leader: u32) -> Result<()> {
    ensure!(
        status["managers"]["leader"] == node_name(leader).as_str()
            && status["managers"]["quorum"] == true
            && status["nodes"]["down"] == 0,
        "expected the leader {leader}, a quorum and no node down: {status}"
    );
    Ok(())
}

/// Sends traffic and rotates the keys twice, while another thread polls the managers.
fn observe(cluster: &Cluster, pairs: &[Pair], leader: u32) -> Result<()> {
    let started = Instant::now();
    let agents = &cluster.agents;
    thread::scope(|scope| {
        let (working, done) = mpsc::channel::<()>();
        let monitor = scope.spawn(move || -> Result<()> {
            // An election takes at least one round trip, during which a manager has no leader.
            while done.recv_timeout(ROUND_TRIP) == Err(RecvTimeoutError::Timeout) {
                for agent in agents {
                    check_stable(&serde_json::from_str(&agent.get_ok("/v1/status")?)?, leader)?;
                }
            }
            Ok(())
        });
        for pair in pairs {
            pair.transfer(cluster)?;
        }
        rotate(cluster)?;
        rotate(cluster)?;
        thread::sleep(OBSERVATION.saturating_sub(started.elapsed()));
        drop(working);
        monitor
            .join()
            .map_err(|_| anyhow!("the thread that polls the managers panicked"))?
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn slow_and_lossy_wan_causes_no_problems_elections_or_failed_rotations() -> Result<()> {
    let cloud = SiteSpec::new(Nat::OneToOne);
    let sites = Spec::new().site(cloud).site(cloud).site(cloud);
    let nodes = [1, 2, 3].map(|site| in_site(site, 10));
    run(with_nodes(sites, nodes), |cluster| {
        cluster.lab.underlay.impair(ROUND_TRIP, LOSS_PERCENT)?;
        cluster.form(3, &[])?;
        let pairs = connect(cluster, "blue", &MANAGERS)?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        let ping = pairs[0].ping(cluster)?.run()?;
        ensure!(
            ping.average.is_some_and(|average| average >= 140.0),
            "the WAN does not delay packets: {}",
            ping.output
        );
        let leader = eventually(TIMEOUT, || {
            let leader = cluster.leader(1)?;
            for node in MANAGERS {
                check_stable(&cluster.status(node)?, leader)?;
            }
            Ok(leader)
        })?;
        let mut last_events = Vec::new();
        for node in MANAGERS {
            let earlier = events(cluster, node, 0)?;
            let last = earlier.last().and_then(|event| event["sequence"].as_u64());
            last_events.push((node, last.unwrap_or(0)));
        }

        let capture = cluster.lab.capture()?;
        observe(cluster, &pairs, leader)?;
        for (node, last) in last_events {
            let mut raised = events(cluster, node, last)?;
            raised.retain(|it| it["code"] == "problem_raised" || it["code"] == "alarm_raised");
            ensure!(raised.is_empty(), "node {node} raised {raised:?}");
            cluster.check_healthy(node)?;
        }

        let follower = leader % 3 + 1;
        restart(cluster, &[follower])?;
        settle(cluster, &pairs)?;
        check_stable(&cluster.status(leader)?, leader)?;
        check_capture(cluster, &capture.stop()?)
    })
}
