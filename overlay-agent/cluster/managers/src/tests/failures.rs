//! Tests of manager crashes, restarts and leader failover.

use overlay_cluster::replicated::{
    command::CommandOutcome,
    history::{Evidence, Position, Signed},
    state::LogState,
};
use overlay_control::member::CommandProposalError;
use tokio::time::{Instant, timeout};

use super::{
    super::*,
    harness::{RaftTestCluster, TEST_TIMEOUT, key, lanes_of, node, set_lanes},
};
use crate::store::StoreError;

#[tokio::test(flavor = "multi_thread")]
async fn single_manager_bootstraps_once_and_survives_restart() {
    let mut cluster = RaftTestCluster::new().await;
    let manager = cluster.nodes[&1].manager();
    assert_eq!(
        manager.propose(set_lanes(2)).await,
        Ok(CommandOutcome::Done)
    );
    let status = manager.status();
    assert!(
        status.is_leader && status.quorum && status.findings.is_empty(),
        "{status:?}"
    );
    assert_eq!(status.managers.len(), 1);
    assert_eq!(status.managers[0].index, 1);
    let before = manager.0.context.reader.with(LogState::encode);
    drop(manager);
    cluster.kill(1).await;

    let again = bootstrap(cluster.nodes[&1].setup.clone(), cluster.genesis()).await;
    let error = again.err().expect("a cluster").to_string();
    assert!(error.contains("already"), "{error}");

    // A sole voter elects itself immediately, without waiting for the election timeout.
    let setup = &mut cluster.nodes.get_mut(&1).expect("a node").setup;
    setup.timing.election = (TEST_TIMEOUT * 10, TEST_TIMEOUT * 20);
    cluster.restart(1).await;
    let manager = cluster.nodes[&1].manager();
    assert_eq!(
        manager.propose(set_lanes(3)).await,
        Ok(CommandOutcome::Done)
    );
    assert_eq!(cluster.with_log(1, lanes_of), Some(3));
    assert_ne!(manager.0.context.reader.with(LogState::encode), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_position_that_a_manager_has_signed_stops_the_leader() {
    let mut cluster = RaftTestCluster::new().await;
    let manager = cluster.nodes[&1].manager();
    let (id, current) = cluster.with_log(1, |log| (log.id(), log.version()));
    for (signer, ahead, stops) in [(2, 100, false), (1, 0, false), (1, 100, true)] {
        let mut version = current;
        version.revision += ahead;
        let position = Position {
            version,
            branch: None,
            time: None,
        };
        let signed = Signed::new(id, position, key(signer).signing_key());
        let result = manager
            .handle_evidence(node(1), Evidence::Position(signed))
            .await;
        assert_eq!(result.is_err(), stops, "{result:?}");
        assert_eq!(manager.propose(set_lanes(2)).await.is_err(), stops);
    }
    drop(manager);
    cluster.stop().await;
}

#[tokio::test]
async fn manager_fails_to_start_on_missing_or_invalid_raft_store() {
    let mut cluster = RaftTestCluster::empty();
    cluster
        .add(1, overlay_cluster::identity::Role::Manager)
        .await;
    let setup = cluster.nodes[&1].setup.clone();
    let error = open(setup.clone())
        .await
        .err()
        .expect("the store is missing");
    assert!(
        matches!(error, ClusterManagerError::NoStore { .. }),
        "{error}"
    );
    assert!(!setup.store.exists());
    std::fs::write(&setup.store, b"noise").expect("writes");
    let error = open(setup.clone())
        .await
        .err()
        .expect("the store is invalid");
    assert!(
        matches!(
            error,
            ClusterManagerError::Store(StoreError::Mode { .. } | StoreError::NotADatabase { .. })
        ),
        "{error}"
    );
    remove_store(&setup.store).expect("removes");
    remove_store(&setup.store).expect("nothing to remove");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_failover_keeps_committed_entries() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    for n in 1..=4 {
        cluster.propose(set_lanes(n)).await;
    }
    let leader = cluster.wait_for_leader().await;
    let follower = cluster
        .running()
        .find(|n| *n != leader)
        .expect("a follower");
    let rejection = cluster.nodes[&follower]
        .manager()
        .propose(set_lanes(5))
        .await;
    let rejection = rejection.expect_err("a follower rejects proposals");
    assert!(
        matches!(rejection, CommandProposalError::NotLeader { leader: Some((node, _)) }
            if node == super::harness::node(leader)),
        "{rejection}"
    );
    // The follower's request handler forwards the command to the leader.
    let forwarded = cluster.nodes[&follower]
        .handler
        .propose(set_lanes(5), false)
        .await;
    assert_eq!(forwarded, Ok(CommandOutcome::Done));

    cluster.kill(leader).await;
    let next = cluster.wait_for_leader().await;
    assert_ne!(next, leader);
    assert_eq!(cluster.with_log(next, lanes_of), Some(5));
    cluster.propose(set_lanes(6)).await;

    // After a restart, the former leader catches up on the entries that it missed.
    cluster.restart(leader).await;
    cluster
        .wait_until("the restarted manager catches up", |cluster| {
            cluster.try_with_log(leader, lanes_of) == Some(Some(6))
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_reverted_store_does_not_continue_its_term() {
    let mut cluster = RaftTestCluster::with_managers(3).await;
    cluster.propose(set_lanes(2)).await;
    let leader = cluster.wait_for_leader().await;
    let store = cluster.nodes[&leader].setup.store.clone();
    let snapshot = std::fs::read(&store).expect("reads");
    for lanes in 3..=6 {
        cluster.propose(set_lanes(lanes)).await;
    }

    // The leader returns before its followers notice that it was down.
    let followers = cluster.running().filter(|n| *n != leader);
    let followers = Vec::from_iter(followers.map(|n| cluster.nodes[&n].manager()));
    followers.iter().for_each(ClusterManager::suspend_elections);
    cluster.kill(leader).await;
    std::fs::remove_file(&store).expect("removes");
    overlay_storage::atomic_file::replace(&store, &snapshot).expect("writes");
    cluster.restart(leader).await;
    for follower in followers {
        follower.resume_elections().await;
    }
    cluster
        .wait_until("the former leader has the lost changes", |cluster| {
            cluster.try_with_log(leader, lanes_of) == Some(Some(6))
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_managers_tolerate_two_failures_and_report_the_third() {
    let mut cluster = RaftTestCluster::with_managers(5).await;
    let leader = cluster.wait_for_leader().await;
    let others: Vec<u8> = cluster.running().filter(|n| *n != leader).collect();
    cluster.kill(others[0]).await;
    cluster.kill(leader).await;
    cluster.wait_for_leader().await;
    cluster.propose(set_lanes(7)).await;

    cluster.kill(others[1]).await;
    let started = Instant::now();
    let mut last = cluster.running().next().expect("a running manager");
    loop {
        let manager = cluster.nodes[&last].manager();
        let result = timeout(TEST_TIMEOUT, manager.propose(set_lanes(8)))
            .await
            .expect("the proposal returns in time");
        match result.expect_err("no majority") {
            CommandProposalError::NoLeader(message) => {
                assert!(message.contains("3 of 5 managers are needed"), "{message}");
                assert!(message.contains("node-"), "{message}");
                break;
            }
            // A leader stays leader without a quorum, so try that node next. It reports the lost
            // quorum itself.
            CommandProposalError::NotLeader { leader } => {
                let leads =
                    |n: &u8| leader.is_some_and(|(node, _)| cluster.nodes[n].setup.node == node);
                let leads = cluster.running().find(leads);
                last = leads.unwrap_or(last);
            }
            // The leader has not noticed the lost quorum yet.
            CommandProposalError::OutcomeUnknown(_) => {}
            other => panic!("{other}"),
        }
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "the lost quorum was not detected"
        );
    }
    let status = cluster.nodes[&last].manager().status();
    assert!(!status.quorum);
    assert!(
        status.findings[0]
            .to_string()
            .contains("data plane keeps running"),
        "{status:?}"
    );
    // The committed state remains readable without a quorum.
    assert_eq!(
        cluster.with_log(last, lanes_of).map(|lanes| lanes >= 7),
        Some(true)
    );

    cluster.restart(leader).await;
    cluster.wait_for_leader().await;
    cluster.propose(set_lanes(9)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn panic_in_raft_is_reported_as_fatal_error() {
    let mut cluster = RaftTestCluster::new().await;
    let manager = cluster.nodes[&1].manager();
    assert_eq!(manager.fatal_error(), None);
    let raft = &manager.0.raft().expect("a Raft log").raft;
    let result = raft.with_raft_state::<_, ()>(|_| panic!("a bug")).await;
    result.expect_err("the task has ended");
    let error = manager.fatal_error().expect("a fatal error");
    assert!(error.contains("panicked"), "{error}");
    drop(manager);
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.propose(set_lanes(2)).await;
    cluster.stop().await;
}
