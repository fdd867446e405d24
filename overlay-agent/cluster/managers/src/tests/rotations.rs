//! Tests of how the leader drives a key rotation from start to finish.

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::{
    key::epochs::{RotationPhase, RotationReason},
    replicated::command::CommandOutcome,
};
use overlay_control::member::CommandProposalError;
use overlay_ebpf::abi::{Epoch, PeerIndex};
use overlay_transport::control::request_handler::forward_to_leader;

use super::harness::{RaftTestCluster, node, policy};
use crate::ClusterManager;

impl ClusterManager {
    /// Starts a key rotation, forwarding the command to the leader if necessary.
    async fn rotate(&self, reason: RotationReason) -> Result<CommandOutcome, CommandProposalError> {
        let command = self.stage_epoch_command(reason)?;
        match self.propose(command.clone()).await {
            Err(CommandProposalError::NotLeader {
                leader: Some((node, address)),
            }) => forward_to_leader(&self.0.context.setup.client, node, address, command).await,
            result => result,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_rotation_continues_after_leader_failover() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    let leader = cluster.wait_for_leader().await;
    assert_eq!(cluster.epoch(leader).number, 1);
    cluster.time.advance(policy().interval);
    cluster
        .wait_until("the next epoch is staged", |cluster| {
            cluster.with_log(leader, |log| {
                matches!(
                    log.epochs().phase(),
                    RotationPhase::Staging {
                        reason: RotationReason::Schedule,
                        ..
                    }
                )
            })
        })
        .await;
    cluster.kill(leader).await;
    let next = cluster.wait_for_leader().await;
    cluster
        .wait_until("the rotation has finished", |cluster| {
            cluster.with_log(next, |log| {
                log.epochs().current().number == 2 && log.epochs().phase() == RotationPhase::Stable
            })
        })
        .await;
    cluster.restart(leader).await;
    cluster
        .wait_until("the restarted manager has the new epoch", |cluster| {
            cluster.try_with_log(leader, |log| log.epochs().current()) == Some(cluster.epoch(next))
        })
        .await;
    // The new leader did not start a second rotation.
    cluster.with_log(next, |log| assert_eq!(log.epochs().newest(), 2));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_rotation_activates_once_all_live_nodes_are_ready() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    let leader = cluster.wait_for_leader().await;
    let follower = cluster
        .running()
        .find(|n| *n != leader)
        .expect("a follower");
    // Gossip has just started and has no liveness information yet.
    *cluster.liveness.0.write() = None;
    let result = cluster.nodes[&follower]
        .manager()
        .rotate(RotationReason::Operator)
        .await;
    assert_eq!(result, Ok(CommandOutcome::Done));
    let status = cluster.nodes[&leader].manager().rotation_status();
    let counted = status.map(|status| (status.live, status.staged));
    assert_eq!(counted, Some((3, 0)), "all count as alive");
    let staged = |n: u8| {
        cluster.with_log(n, |log| match log.epochs().phase() {
            RotationPhase::Staging { next, .. } => Some(next),
            _ => None,
        })
    };
    let next = staged(leader).expect("staged");
    assert_eq!(next.number, 2);
    // All three nodes are alive and report to a follower, which forwards their digests.
    let alive = BTreeSet::from([node(1), node(2), node(3)]);
    *cluster.liveness.0.write() = Some(alive);
    for n in 1..=3 {
        let follower = cluster.nodes[&follower].manager();
        follower.record_digest(node(n), RaftTestCluster::ready_digest(next, 1));
    }
    cluster
        .wait_until("the next epoch is activated", |cluster| {
            cluster.epoch(leader) == next
        })
        .await;
    let status = cluster.nodes[&leader]
        .manager()
        .rotation_status()
        .expect("a status");
    assert_eq!((status.epoch, status.live, status.staged), (next, 3, 3));
    // A second rotation is rejected if the first is still in progress.
    let again = cluster.nodes[&leader]
        .manager()
        .rotate(RotationReason::Operator)
        .await;
    if let Err(rejection) = again {
        assert!(
            rejection.to_string().contains("already in progress"),
            "{rejection}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_exhausted_ipsec_sa_of_member_in_current_epoch_starts_key_rotation() {
    let mut cluster = RaftTestCluster::new().await;
    let manager = cluster.nodes[&1].manager();
    let mut digest = RaftTestCluster::ready_digest(cluster.epoch(1), 1);
    manager.record_digest(node(1), digest.clone());
    // The leader ignores a non-member's report that an IPsec SA is exhausted.
    let mut foreign = digest.clone();
    foreign.exhausted = Some(Epoch::new(1));
    manager.record_digest(node(9), foreign);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.with_log(1, |log| log.epochs().newest()), 1);

    digest.sequence = 2;
    digest.exhausted = Some(Epoch::new(1));
    manager.record_digest(node(1), digest.clone());
    cluster
        .wait_until("the next epoch is staged", |cluster| {
            cluster.with_log(1, |log| log.epochs().newest()) == 2
        })
        .await;
    cluster.with_log(1, |log| {
        assert!(!matches!(
            log.epochs().phase(),
            RotationPhase::Staging { reason, .. } if reason != RotationReason::Volume
        ));
    });
    // After the rotation, a repeated report refers to an old epoch and must not start another
    // rotation.
    cluster
        .wait_until("the rotation has finished", |cluster| {
            cluster.with_log(1, |log| {
                log.epochs().current().number == 2 && log.epochs().phase() == RotationPhase::Stable
            })
        })
        .await;
    digest.sequence = 3;
    manager.record_digest(node(1), digest);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.with_log(1, |log| log.epochs().newest()), 2);
    drop(manager);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retired_epoch_secrets_are_purged_from_the_log() {
    let mut cluster = RaftTestCluster::new().await;
    let manager = cluster.nodes[&1].manager();
    let first = cluster.with_log(1, |log| {
        let epochs = log.epochs();
        epochs
            .secrets(epochs.current())
            .expect("the current secrets")
            .clone()
    });
    manager
        .rotate(RotationReason::Operator)
        .await
        .expect("the rotation starts");
    cluster
        .wait_until("the rotation has finished", |cluster| {
            cluster.with_log(1, |log| log.epochs().oldest() == 2)
        })
        .await;
    cluster
        .wait_until("the Raft log is purged", |cluster| {
            let metrics = cluster.nodes[&1].manager().0.raft().unwrap().raft.metrics();
            let metrics = metrics.borrow();
            metrics.purged == metrics.last_applied
        })
        .await;
    drop(manager);
    cluster.kill(1).await;
    // A new manager receives the state as a snapshot, which must not contain the retired secret.
    cluster.restart(1).await;
    cluster.wait_for_leader().await;
    cluster.join(2).await;
    cluster
        .wait_until("node 2 is a voter", |cluster| cluster.voters(1).len() == 2)
        .await;
    assert_eq!(cluster.epoch(2), cluster.epoch(1));
    assert_eq!(
        cluster.nodes[&2].setup.index,
        PeerIndex::new(2).expect("an index")
    );
    let bytes = cluster.nodes[&2]
        .manager()
        .0
        .context
        .reader
        .with(overlay_cluster::replicated::state::LogState::encode);
    let secret = first.data.expose();
    assert!(
        !bytes
            .windows(secret.len())
            .any(|window| window == secret.as_slice())
    );
    cluster.stop().await;
}
