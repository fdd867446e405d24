//! Tests that the Raft voters track the managers in the member list.

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::{
    identity::Role,
    key::epochs::RotationPhase,
    member_list::MemberListError,
    replicated::{command::Command, error::LogCommandError, state::LogState},
};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftPayload, RaftRequest},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_transport::control::client::ClientError;
use tokio::time::sleep;

use super::{
    super::*,
    harness::{RaftTestCluster, lanes_of, node, set_lanes, tokens},
};

fn set_role(n: u8, role: Role) -> Command {
    Command::SetRole {
        node: node(n),
        role,
    }
}

fn set<const N: usize>(ids: [u64; N]) -> BTreeSet<u64> {
    ids.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_is_demoted_promoted_again_and_evicted() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    let leader = cluster.wait_for_leader().await;
    let other = cluster
        .running()
        .find(|n| *n != leader)
        .expect("a follower");
    cluster.propose(set_role(other, Role::Worker)).await;
    let voters = cluster.voters(leader);
    assert!(
        voters.len() == 2 && !voters.contains(&u64::from(other)),
        "{voters:?}"
    );
    cluster.kill(other).await;
    remove_store(&cluster.nodes[&other].setup.store).expect("removes");

    cluster.propose(set_role(other, Role::Manager)).await;
    cluster.add(other, Role::Manager).await;
    let setup = cluster.nodes[&other].setup.clone();
    let managers = await_promotion(setup).await.expect("starts");
    cluster.set_manager(other, managers);
    cluster
        .wait_until("the manager is a voter again", |cluster| {
            cluster.voters(leader) == set([1, 2, 3])
        })
        .await;

    let evict = Command::Evict {
        node: node(other),
        tokens: tokens(9),
    };
    cluster.propose(evict).await;
    cluster
        .wait_until("the next epoch is staged immediately", |cluster| {
            cluster.with_log(leader, |log| {
                log.epochs().current().number > 1
                    || matches!(log.epochs().phase(), RotationPhase::Staging { .. })
            })
        })
        .await;
    assert!(!cluster.voters(leader).contains(&u64::from(other)));
    let call = cluster.nodes[&leader]
        .client
        .connect_manager(cluster.nodes[&other].setup.control, node(other));
    assert!(matches!(call.await, Err(ClientError::Handshake { .. })));
    // Stopping the evicted node does not affect the cluster.
    cluster.kill(other).await;
    cluster.propose(set_lanes(2)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_manager_that_is_promoted_again_does_not_lead_from_old_snapshot() {
    let has_state = |cluster: &RaftTestCluster, n| cluster.try_with_log(n, |_| ()).is_some();
    let snapshot = async |cluster: &RaftTestCluster, n| {
        let manager = cluster.nodes[&n].manager();
        manager.0.log.purge().await.expect("a snapshot");
    };
    // Node 2 keeps a snapshot in which node 1 is the only voter.
    let mut cluster = RaftTestCluster::new().await;
    snapshot(&cluster, 1).await;
    cluster.withhold_entries(true);
    cluster.join(2).await;
    (cluster.wait_until("node 2 has the snapshot", |it| has_state(it, 2))).await;
    snapshot(&cluster, 2).await;
    cluster.withhold_entries(false);
    let both_vote = |it: &RaftTestCluster| it.running().all(|n| it.voter_count(n) == 2);
    cluster.wait_until("node 2 is a voter", both_vote).await;

    cluster.propose(set_role(1, Role::Worker)).await;
    cluster.kill(1).await;
    remove_store(&cluster.nodes[&1].setup.store).expect("removes");
    cluster.propose(set_lanes(3)).await;
    cluster.propose(set_role(1, Role::Manager)).await;
    cluster.withhold_entries(true);
    cluster.add(1, Role::Manager).await;
    let setup = cluster.nodes[&1].setup.clone();
    // openraft elects a sole voter at its next tick, which comes every 1.5 heartbeats.
    let ticks = setup.timing.heartbeat * 4;
    cluster.set_manager(1, await_promotion(setup).await.expect("starts"));
    (cluster.wait_until("node 1 has the snapshot", |it| has_state(it, 1))).await;
    sleep(ticks).await;
    assert_eq!(cluster.voters(1), set([1]));
    assert!(!cluster.nodes[&1].manager().is_leader(), "a second leader");
    cluster.kill(1).await;
    cluster.restart(1).await;
    sleep(ticks).await;
    assert!(!cluster.nodes[&1].manager().is_leader(), "a second leader");

    cluster.withhold_entries(false);
    cluster.wait_until("node 1 is a voter", both_vote).await;
    // Node 1 must win an election for this demotion.
    cluster.propose(set_role(2, Role::Worker)).await;
    assert!(cluster.nodes[&1].manager().is_leader());
    assert_eq!(cluster.with_log(1, lanes_of), Some(3));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_leader_transfers_leadership_first() {
    let mut cluster = RaftTestCluster::with_managers(2).await;
    let leader = cluster.wait_for_leader().await;
    let other = 3 - leader;
    // Keep proposing commands during the transfer, as a real cluster does. The follower only starts
    // an election if the leader stops sending.
    let busy = async {
        for turn in (0..4).cycle() {
            let _ignored = cluster.try_propose(set_lanes(1 + turn)).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        demoted = cluster.try_propose(set_role(leader, Role::Worker)) => {
            demoted.expect("the follower takes over");
        }
        () = busy => {}
    }
    assert_eq!(cluster.voters(other), set([u64::from(other)]));
    assert!(cluster.nodes[&other].manager().is_leader());
    let is_manager = |n: u8| {
        cluster.with_log(other, |log| {
            log.member_list()
                .get(&node(n))
                .is_some_and(|it| it.is_manager())
        })
    };
    assert!(is_manager(other) && !is_manager(leader));
    cluster.kill(leader).await;
    cluster.propose(set_lanes(4)).await;
    assert_eq!(cluster.with_log(other, lanes_of), Some(4));
    let last = cluster.try_propose(set_role(other, Role::Worker)).await;
    assert!(matches!(
        last,
        Err(CommandProposalError::Log(LogCommandError::MemberList(
            MemberListError::LastManager { .. }
        )))
    ));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn demotion_that_would_lose_quorum_is_rejected() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    let leader = cluster.wait_for_leader().await;
    let others: Vec<u8> = cluster.running().filter(|n| *n != leader).collect();
    cluster.kill(others[0]).await;
    let dead = u64::from(others[0]);
    let window = unreachable_after(&cluster, leader);
    cluster
        .wait_until("the dead manager is unreachable", |cluster| {
            let managers = cluster.nodes[&leader].manager();
            !managers
                .0
                .context
                .connections
                .reachable(window)
                .contains(&dead)
        })
        .await;
    let rejection = cluster.try_propose(set_role(others[1], Role::Worker)).await;
    let rejection = rejection.expect_err("the remaining voters would have no quorum");
    assert!(
        matches!(rejection, CommandProposalError::Majority(_)),
        "{rejection}"
    );
    assert!(
        rejection.to_string().contains("only 1 of the 2"),
        "{rejection}"
    );
    assert_eq!(cluster.voters(leader), set([1, 2, 3]));
    // The demotion succeeds once the dead manager has been removed.
    let down = Command::Remove {
        node: node(others[0]),
        down: true,
    };
    cluster.propose(down).await;
    cluster.propose(set_role(others[1], Role::Worker)).await;
    assert_eq!(cluster.voters(leader), set([u64::from(leader)]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_that_rejects_requests_is_not_reachable() {
    let mut cluster = RaftTestCluster::new().await;
    // Node 2 has a manager's certificate, but runs no manager.
    cluster.add(2, Role::Manager).await;
    let address = address::ManagerAddress {
        node: node(2),
        control: cluster.nodes[&2].setup.control,
    };
    let (setup, manager) = (&cluster.nodes[&1].setup, cluster.nodes[&1].manager());
    let connections = crate::connections::RaftConnections::new(
        setup.client.clone(),
        setup.index,
        manager.0.context.reader.clone(),
    );
    let head = connections.header(cluster.nodes[&2].setup.index);
    let request = RaftRequest::Clock { head };
    let error = connections.call(2, Some(address), request).await.err();
    let error = error.expect("a rejection").to_string();
    assert!(error.contains("rejected the request"), "{error}");
    assert_eq!(connections.reachable(Duration::MAX), set([1]));
    let reason = connections.rejection_reason(2).expect("a reason");
    assert!(reason.contains("has not started"), "{reason}");
    connections.close().await;
    drop((connections, manager));
    cluster.stop().await;
}

fn unreachable_after(cluster: &RaftTestCluster, n: u8) -> std::time::Duration {
    cluster.nodes[&n].setup.timing.unreachable_after()
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_service_rejects_workers() {
    let mut cluster = RaftTestCluster::new().await;
    cluster.add(2, Role::Worker).await;
    let at = cluster.nodes[&1].setup.control;
    let rejection = match cluster.nodes[&2].client.connect_manager(at, node(1)).await {
        Ok(mut connection) => {
            let index = PeerIndex::new(2).expect("an index");
            let head = overlay_control::raft::RaftHeader {
                log: None,
                from: index,
                to: PeerIndex::new(1).expect("an index"),
            };
            let body = RaftPayload::new(vec![1].into());
            let request = RaftRequest::Vote { head, body };
            connection
                .request(&request)
                .await
                .expect_err("a worker is rejected")
        }
        Err(rejection) => rejection,
    };
    // The TLS alert can be lost if the server closes the connection with the request unread.
    let is_refusal = matches!(
        rejection,
        ClientError::Alert { .. } | ClientError::Frame { .. } | ClientError::Closed { .. }
    );
    assert!(is_refusal, "{rejection}");
    // The worker can still connect to the member service.
    assert!(cluster.nodes[&2].client.connect(at, node(1)).await.is_ok());
    // A manager also does not open a Raft connection to a worker.
    let at = cluster.nodes[&2].setup.control;
    let rejection = cluster.nodes[&1].client.connect_manager(at, node(2)).await;
    let rejection = rejection.err().expect("a worker");
    assert!(
        rejection.to_string().contains("is not a manager"),
        "{rejection}"
    );

    // A manager certificate is not enough: the member list must have the manager role too.
    let certificate = cluster.certificate(2, Role::Manager);
    cluster.nodes[&2]
        .own
        .set_certificate(&certificate)
        .expect("the certificate matches the key");
    let at = cluster.nodes[&1].setup.control;
    let client = &cluster.nodes[&2].client;
    let rejection = match client.connect_manager(at, node(1)).await {
        Ok(mut connection) => {
            let index = PeerIndex::new(2).expect("an index");
            let head = overlay_control::raft::RaftHeader {
                log: None,
                from: index,
                to: PeerIndex::new(1).expect("an index"),
            };
            let body = RaftPayload::new(vec![1].into());
            connection
                .request(&RaftRequest::Vote { head, body })
                .await
                .err()
        }
        Err(rejection) => Some(rejection),
    };
    assert!(rejection.is_some());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_restore_creates_single_manager_and_others_can_be_promoted() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    cluster.propose(set_lanes(5)).await;
    let leader = cluster.wait_for_leader().await;
    let backup = cluster.nodes[&leader]
        .manager()
        .0
        .context
        .reader
        .with(LogState::clone);
    cluster.propose(set_lanes(6)).await;
    for n in 1..=3 {
        cluster.kill(n).await;
    }
    let setup = cluster.nodes[&1].setup.clone();
    let basis = || overlay_cluster::replicated::recovery::RestoreBasis {
        tokens: tokens(5),
        missed_epoch: 0,
    };
    let error = restore(setup.clone(), &backup, basis())
        .await
        .err()
        .expect("the store is not empty");
    assert!(
        error.to_string().contains("move the file elsewhere"),
        "{error}"
    );
    remove_store(&setup.store).expect("removes");
    let restored = restore(setup.clone(), &backup, basis())
        .await
        .expect("restores");
    cluster.set_manager(1, restored);
    // The eviction of a manager that the restore has demoted must replace the root.
    assert!(cluster.with_log(1, |log| log.knows_ca_key(&node(2))));
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.wait_for_leader().await;
    assert_eq!(cluster.with_log(1, lanes_of), Some(5));
    assert_eq!(cluster.epoch(1).incarnation, 1);
    assert_eq!(cluster.voters(1), set([1]));
    let managers = cluster.with_log(1, |log| log.member_list().managers().count());
    assert_eq!(managers, 1);

    // A manager that still has its pre-restore Raft log cannot join the restored cluster, even if
    // it is promoted.
    cluster.propose(set_role(2, Role::Manager)).await;
    cluster.restart(2).await;
    cluster
        .wait_until("node 2 is a learner that does not catch up", |cluster| {
            let status = cluster.nodes[&1].manager().status();
            status.managers.iter().any(|it| {
                it.index == 2 && it.voting_role == status::VotingRole::Learner && it.lag != Some(0)
            })
        })
        .await;
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_ne!(
        cluster.try_with_log(2, |log| log.version().incarnation),
        Some(1)
    );
    assert_eq!(cluster.voters(1), set([1]));
    assert!(cluster.nodes[&1].manager().is_leader());
    // The promotion succeeds once the old store has been deleted.
    cluster.kill(2).await;
    remove_store(&cluster.nodes[&2].setup.store).expect("removes");
    cluster.add(2, Role::Manager).await;
    let again = await_promotion(cluster.nodes[&2].setup.clone())
        .await
        .expect("starts");
    cluster.set_manager(2, again);
    cluster
        .wait_until("node 2 is a voter", |cluster| {
            cluster.voters(1) == set([1, 2])
        })
        .await;
    // The manager may become a voter before it has applied the state that it received.
    cluster
        .wait_until("node 2 has the restored state", |cluster| {
            cluster.try_with_log(2, |log| log.version().incarnation) == Some(1)
        })
        .await;
    cluster.stop().await;
}
