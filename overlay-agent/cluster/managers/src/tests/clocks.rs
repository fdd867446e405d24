//! Tests of clock skew between managers, and of time jumps after a long cluster downtime.

use std::{sync::atomic::Ordering, time::Duration};

use overlay_cluster::replicated::{command::Command, state::ClusterState};

use super::harness::{RaftTestCluster, lanes_of, set_lanes};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test(flavor = "multi_thread")]
async fn majority_of_manager_clocks_confirms_time_jump_and_overrides_skewed_leader() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    let leader = cluster.wait_for_leader().await;
    let before = cluster.with_log(leader, ClusterState::time);
    cluster.time.advance(20 * DAY);
    cluster.propose(set_lanes(2)).await;
    let now = cluster.with_log(leader, ClusterState::time);
    assert!(now.since(before) >= 20 * DAY, "{before} {now}");

    let leader = cluster.wait_for_leader().await;
    let ahead = u64::try_from((3 * DAY).as_millis()).unwrap();
    let clock = &cluster.nodes[&leader].clock;
    clock.ahead.store(ahead, Ordering::SeqCst);
    cluster.propose(set_lanes(3)).await;
    let time = cluster.with_log(leader, ClusterState::time);
    assert!(time.since(now) < DAY, "{now} {time}");
    let findings = cluster.nodes[&leader].manager().status().findings;
    let name = format!("the clock of manager node-{leader} shows");
    assert!(
        findings.iter().any(|note| note.to_string().contains(&name)),
        "{findings:?}"
    );
    // Correcting the leader's clock clears the finding.
    clock.ahead.store(0, Ordering::SeqCst);
    cluster
        .wait_until("the findings are cleared", |cluster| {
            let status = cluster.nodes[&leader].manager().status();
            status.findings.is_empty()
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_manager_rejects_commands_after_time_jump_until_time_is_confirmed() {
    let mut cluster = RaftTestCluster::new().await;
    cluster.time.advance(20 * DAY);
    let rejection = cluster
        .try_propose(set_lanes(2))
        .await
        .expect_err("a single manager cannot confirm the time jump");
    assert!(
        rejection.to_string().contains("overlay confirm-time"),
        "{rejection}"
    );
    cluster.propose(Command::ConfirmTime).await;
    cluster.propose(set_lanes(2)).await;
    assert_eq!(cluster.with_log(1, lanes_of), Some(2));
    cluster.stop().await;
}
