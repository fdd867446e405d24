//! Tests of a leader that saves its state.

use std::{sync::Arc, time::Duration};

use overlay_cluster::{
    names::SoftwareVersion,
    replicated::{
        command::Command, fixtures::network, recovery::replay_intent_log, state::LogState,
    },
};
use overlay_control::member::CommandProposalError;

use super::harness::{CLUSTER, RaftTestCluster, applicant, node, rng, set_lanes, tokens};
use crate::saved::{Object, SaveError, SaveMode, SavedState, tests::MemoryStore};

async fn saving_cluster() -> (RaftTestCluster, Arc<MemoryStore>) {
    let store = Arc::new(MemoryStore::default());
    let cluster = RaftTestCluster::with_store(Some(store.clone())).await;
    assert_eq!(save(&cluster, 1).await, Ok(()));
    (cluster, store)
}

async fn save(cluster: &RaftTestCluster, n: u8) -> Result<(), SaveError> {
    cluster.nodes[&n].manager().save_state(SaveMode::Save).await
}

fn join(n: u8) -> Command {
    let (token, applicant) = (tokens(1).worker.hash(CLUSTER), applicant(n));
    Command::Join { token, applicant }
}

async fn assert_saved(cluster: &RaftTestCluster, leader: u8, store: &MemoryStore) {
    assert!(store.state().await == Some(cluster.nodes[&leader].manager().state()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_is_saved_when_it_returns_even_under_a_new_leader() {
    let (mut cluster, store) = saving_cluster().await;
    let create = || Command::CreateNetwork(network("a", "10.0.1.0/24"));
    cluster.propose(create()).await;
    cluster.try_propose(create()).await.unwrap_err();
    for n in 10..40 {
        cluster.propose(join(n)).await;
        assert_saved(&cluster, 1, &store).await;
    }
    assert!(
        store.0.lock().objects.contains_key(&Object::Chunk(16)),
        "no compaction"
    );
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.propose(join(40)).await;
    assert_saved(&cluster, 1, &store).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_or_denial_stops_only_joins_and_leases() {
    let (mut cluster, store) = saving_cluster().await;
    store.0.lock().failure = Some(SaveError::Unavailable("it is down".into()));
    let refused = cluster.try_propose(join(2)).await;
    assert_eq!(
        refused,
        Err(CommandProposalError::Store("it is down".into()))
    );
    cluster.propose(set_lanes(2)).await;

    store.0.lock().failure = Some(SaveError::Denied("no quota".into()));
    save(&cluster, 1).await.unwrap_err();
    cluster.try_propose(join(3)).await.unwrap_err();

    store.0.lock().failure = None;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    cluster.propose(join(2)).await;
    assert_eq!(save(&cluster, 1).await, Ok(()));
    assert_saved(&cluster, 1, &store).await;
    cluster.stop().await;
}

async fn downgrade_leader(cluster: &RaftTestCluster) {
    let mut contact = cluster.with_log(1, |log| log.peers()[&node(1)].contact.clone());
    contact.software = SoftwareVersion::new("0.7.0").unwrap();
    cluster
        .propose(Command::SetContact {
            node: node(1),
            contact,
        })
        .await;
}

/// Returns the state from which a takeover of `saved` starts.
async fn recover(saved: &SavedState, store: &MemoryStore) -> LogState {
    let mut state = saved.load(store).await.unwrap();
    if let Some(intent_log) = &saved.intent_log.content {
        replay_intent_log(&mut state, intent_log, &mut rng(1));
    }
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn intent_log_has_the_joins_and_evictions_until_the_state_is_saved() {
    let (mut cluster, store) = saving_cluster().await;
    store.0.lock().refusal = Some(SaveError::Denied("by a webhook".into()));
    let deferred = Err(SaveError::Deferred("by a webhook".into()));
    cluster.propose(join(2)).await;
    cluster.kill(1).await;
    cluster.restart(1).await;
    cluster.propose(join(3)).await;

    // The leader repairs a deleted intent log, and adds the eviction that the store has missed.
    store.0.lock().intent_log = Default::default();
    store.0.lock().failure = Some(SaveError::Unavailable("it is down".into()));
    let evict = Command::Evict {
        node: node(2),
        tokens: tokens(9),
    };
    cluster.propose(evict).await;
    store.0.lock().failure = None;
    assert_eq!(save(&cluster, 1).await, deferred);
    let saved = SavedState::read(&*store).await.unwrap().unwrap();
    let state = recover(&saved, &store).await;
    let members = state.cluster().unwrap().member_list();
    assert!(members.evicted().contains_key(&node(2)) && members.get(&node(3)).is_some());

    store.0.lock().refusal = None;
    for _ in 0..2 {
        assert_eq!(save(&cluster, 1).await, Ok(()));
    }
    assert!(store.0.lock().intent_log.1.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_of_release_0_7_prevents_joins_and_takeovers_without_the_head() {
    let (mut cluster, store) = saving_cluster().await;
    downgrade_leader(&cluster).await;
    let refusal = SaveError::Unavailable("by a webhook".into());
    store.0.lock().refusal = Some(refusal.clone());
    let error = cluster.try_propose(join(2)).await.unwrap_err();
    assert!(error.to_string().contains("release 0.7"), "{error}");
    assert_eq!(save(&cluster, 1).await, Err(refusal.clone()));
    let saved = SavedState::read(&*store).await.unwrap().unwrap();
    assert_eq!(saved.fence(&*store, 1, vec![], true).await, Err(refusal));
    cluster.stop().await;
}

/// The store refuses the head to the leader, to the host that takes over, or to both.
#[tokio::test(flavor = "multi_thread")]
async fn takeover_either_has_a_join_or_prevents_it() {
    let refusal = |is_set: bool| is_set.then(|| SaveError::Unavailable("by a webhook".into()));
    for (for_leader, for_host) in [(false, true), (true, false), (true, true)] {
        let (mut cluster, store) = saving_cluster().await;
        let read = async || SavedState::read(&*store).await.unwrap().unwrap();
        let outdated = read().await;
        store.0.lock().refusal = refusal(for_leader);
        cluster.propose(join(2)).await;

        store.0.lock().refusal = refusal(for_host);
        let fenced = outdated.fence(&*store, 1, vec![], false).await;
        assert_eq!(fenced, Err(SaveError::Conflict));
        let saved = read().await;
        let state = recover(&saved, &store).await;
        assert!(state.cluster().unwrap().peers().contains_key(&node(2)));
        saved.fence(&*store, 1, vec![], false).await.unwrap();
        assert_eq!(read().await.version().incarnation, 1);

        store.0.lock().refusal = refusal(for_leader);
        let error = cluster.try_propose(join(3)).await.unwrap_err();
        assert!(error.to_string().contains("is newer than"), "{error}");
        assert_eq!(save(&cluster, 1).await, Err(SaveError::Superseded));
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_repairs_a_reverted_or_deleted_copy_and_commits_nothing_after_a_takeover() {
    let (mut cluster, store) = saving_cluster().await;
    let old = store.0.lock().clone();
    for (n, contents) in [(2, old.clone()), (3, Default::default())] {
        cluster.propose(join(n)).await;
        *store.0.lock() = contents;
        assert_eq!(save(&cluster, 1).await, Ok(()));
        assert_saved(&cluster, 1, &store).await;
    }
    *store.0.lock() = old;
    cluster.propose(join(4)).await;
    assert_saved(&cluster, 1, &store).await;

    let before = cluster.nodes[&1].manager().state();
    let saved = SavedState::read(&*store).await.unwrap().unwrap();
    saved.fence(&*store, 1, vec![], false).await.unwrap();
    for command in [set_lanes(2), join(5)] {
        let error = cluster.try_propose(command).await.unwrap_err();
        assert!(error.to_string().contains("is newer than"), "{error}");
    }
    assert_eq!(save(&cluster, 1).await, Err(SaveError::Superseded));
    assert!(cluster.nodes[&1].manager().state() == before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_stays_current_if_a_quota_allows_only_one_bank() {
    let (mut cluster, store) = saving_cluster().await;
    store.0.lock().quota = Some(2);
    for n in 10..40 {
        cluster.propose(join(n)).await;
        assert_saved(&cluster, 1, &store).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_stops_no_join_and_leaves_the_earlier_copy_whole() {
    let (mut cluster, store) = saving_cluster().await;
    store.0.lock().denies_chunks = true;
    for n in 10..40 {
        cluster.propose(join(n)).await;
    }
    let deferred = Err(SaveError::Deferred("no quota".into()));
    assert_eq!(save(&cluster, 1).await, deferred);
    let saved = SavedState::read(&*store).await.unwrap().unwrap();
    let state = recover(&saved, &store).await;
    assert!((10..40).all(|n| state.cluster().unwrap().peers().contains_key(&node(n))));

    store.0.lock().denies_chunks = false;
    assert_eq!(save(&cluster, 1).await, Ok(()));
    assert_saved(&cluster, 1, &store).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_clears_the_copy_if_a_manager_of_release_0_7_would_stop_joins() {
    let (mut cluster, store) = saving_cluster().await;
    downgrade_leader(&cluster).await;
    store.0.lock().denies_chunks = true;
    for n in 10..40 {
        if cluster.try_propose(join(n)).await.is_err() {
            let denied = Err(SaveError::Denied("no quota".into()));
            assert_eq!(save(&cluster, 1).await, denied);
            cluster.propose(join(n)).await;
        }
    }
    assert!(store.state().await.is_none());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cleared_copy_stays_empty() {
    let (mut cluster, store) = saving_cluster().await;
    let manager = cluster.nodes[&1].manager();
    assert_eq!(manager.save_state(SaveMode::Clear).await, Ok(()));
    cluster.propose(join(2)).await;
    let head = SavedState::read(&*store).await.unwrap().unwrap().head;
    assert!(head.snapshot.is_none() && head.journal.is_empty());
    cluster.stop().await;
}
