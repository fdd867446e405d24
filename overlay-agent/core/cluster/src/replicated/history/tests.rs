use ed25519_dalek::SigningKey;
use overlay_primitives::address::family::Family;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{timeline::MAX_BRANCHES, *};
use crate::{
    id::{ClusterId, NodeId},
    member::Role,
    names::SoftwareVersion,
    replicated::{
        command::Command,
        fixtures::{
            CLUSTER, apply, authority, contact, epoch, initial_state, join, labels, network, node,
            tokens,
        },
        state::{ClusterState, LogState},
        view::{ClusterView, ViewUpdate, ViewUpdateError, ViewVersion},
    },
};

fn key(n: u8) -> SigningKey {
    SigningKey::from_bytes(&[n; 32])
}

/// The manager, node 1, of a cluster with the workers 2 and 3. A clone is a memory snapshot.
#[derive(Clone)]
struct Manager(LogState);

impl Manager {
    fn new() -> Self {
        let mut state = initial_state();
        join(&mut state, 2);
        join(&mut state, 3);
        for n in 1..=3 {
            let (node, mut contact) = (node(n), contact(n));
            contact.software = SoftwareVersion::new("0.6.0").unwrap();
            apply(&mut state, 0, Command::SetContact { node, contact });
        }
        Self(state).restarted(0)
    }

    fn log(&self) -> &ClusterState {
        self.0.cluster().unwrap()
    }

    /// Returns a manager that has started from a copy of this manager's disk.
    fn restarted(&self, seed: u64) -> Self {
        let mut state = LogState::decode(&self.0.encode()).unwrap();
        let branch = BranchId::random(&mut StdRng::seed_from_u64(seed));
        apply(&mut state, 0, self.log().start_branch_command(branch));
        Self(state)
    }

    /// Changes node `n` at the time `at`. That node then needs a full view, and the others a delta.
    fn change(&mut self, n: u8, at: u64) {
        let (node, labels) = (node(n), labels(&[]));
        apply(&mut self.0, at, Command::SetLabels { node, labels });
    }

    fn evict(&mut self, n: u8) {
        let (node, tokens) = (node(n), tokens(20));
        apply(&mut self.0, 0, Command::Evict { node, tokens });
    }

    fn restore(&mut self) {
        let count = self.log().version().incarnation + 1;
        let (next, tokens) = (epoch(count, count + 1), tokens(30 + 2 * count as u8));
        apply(&mut self.0, 0, Command::Restore { next, tokens });
    }

    fn update(&self, have: Option<ViewVersion>) -> ViewUpdate {
        self.update_from(1, have)
    }

    fn update_from(&self, signer: u8, have: Option<ViewVersion>) -> ViewUpdate {
        let mut update = self.log().view_update(&node(2), have).unwrap();
        ViewSigner::new(key(signer)).sign(self.log(), &node(2), have, &mut update);
        update
    }

    fn view(&self) -> ClusterView {
        through_disk(&self.update(None))
    }

    fn serve(&self, view: &mut ClusterView) -> Result<(), ViewUpdateError> {
        view.accept(self.update(Some(view.version)))?;
        *view = through_disk(&ViewUpdate::Full(Box::new(view.clone())));
        Ok(())
    }

    /// Handles the signed positions of `view`, and returns whether the state is outdated afterwards.
    fn is_outdated_by(&mut self, view: &ClusterView) -> bool {
        for signed in view.signed_positions() {
            let seen = signed.verify(self.log());
            let mark = seen.and_then(|it| self.log().mark_outdated_command(&view.node, it));
            if let Some(command) = mark {
                apply(&mut self.0, 0, command);
            }
        }
        self.log().outdated().is_some()
    }
}

fn through_disk(update: &ViewUpdate) -> ClusterView {
    match ViewUpdate::decode(&update.encode()).unwrap() {
        ViewUpdate::Full(view) => *view,
        ViewUpdate::Delta(delta) => panic!("{delta:?}"),
    }
}

#[test]
fn fork_is_rejected_and_proven_at_every_revision_until_a_restore() {
    let snapshot = Manager::new();
    let mut original = snapshot.clone();
    (0..4).for_each(|_| original.change(3, 0));
    // The fork from the disk keeps the original's time, and the fork from memory keeps its branch.
    for (start, at) in [(snapshot.restarted(1), 0), (snapshot, 9)] {
        for (changes, changed) in (1..8).flat_map(|it| [(it, 2), (it, 3)]) {
            let (mut fork, mut view) = (start.clone(), original.view());
            (0..changes).for_each(|_| fork.change(changed, at));
            assert!(fork.serve(&mut view).is_err(), "{changes} changes at {at}");
            assert!(fork.is_outdated_by(&view));
            assert_eq!(fork.serve(&mut view), Err(ViewUpdateError::Forked));
            assert_eq!(view, original.view());
            fork.restore();
            assert!(!fork.is_outdated_by(&view));
            assert_eq!(fork.serve(&mut view), Ok(()));
        }
    }
}

#[test]
fn fork_is_proven_by_a_node_that_follows_a_manager_from_after_the_snapshot() {
    let mut original = Manager::new();
    let (mut fork, mut view) = (original.restarted(1), original.view());
    let (node, role) = (node(3), Role::Manager);
    apply(&mut original.0, 0, Command::SetRole { node, role });
    original.serve(&mut view).unwrap();
    // The promoted manager sends a delta, a full view and another delta.
    for changed in [3, 2, 3] {
        original.change(changed, 0);
        let update = original.update_from(3, Some(view.version));
        view.accept(update).unwrap();
        view = through_disk(&ViewUpdate::Full(Box::new(view)));
    }
    assert_eq!(view.signed_position().unwrap().verify(fork.log()), None);
    assert!(!original.is_outdated_by(&view));
    assert!(fork.is_outdated_by(&view));
    fork.restore();
    assert_eq!(fork.serve(&mut view), Ok(()));
    assert!(!fork.is_outdated_by(&view));
}

#[test]
fn response_to_an_earlier_request_cannot_bring_in_a_fork() {
    let mut original = Manager::new();
    let (mut fork, mut view) = (original.restarted(1), original.view());
    fork.change(2, 0);
    let late = fork.update(Some(view.version));
    original.change(3, 0);
    original.serve(&mut view).unwrap();
    assert!(matches!(
        view.accept(late),
        Err(ViewUpdateError::Gap { .. })
    ));
}

#[test]
fn state_from_before_a_restore_stays_outdated_until_it_passes_that_incarnation() {
    let mut original = Manager::new();
    let mut fork = original.restarted(1);
    original.restore();
    let mut view = original.view();
    assert!(fork.is_outdated_by(&view));
    fork.restore();
    assert!(fork.log().outdated().is_some() && fork.serve(&mut view).is_err());
    fork.restore();
    assert!(fork.log().outdated().is_none() && fork.serve(&mut view).is_ok());
}

#[test]
fn manager_that_is_reverted_to_before_its_upgrade_is_rejected_until_a_restore() {
    let mut manager = Manager::new();
    let mut view = manager.view();
    let unsigned = |manager: &Manager| manager.log().view_update(&node(2), None).unwrap();
    manager.change(3, 0);
    assert_eq!(
        view.accept(unsigned(&manager)),
        Err(ViewUpdateError::Forked)
    );
    manager.restore();
    assert_eq!(view.accept(unsigned(&manager)), Ok(()));
}

#[test]
fn restarts_old_views_and_unsigned_updates_are_not_forks() {
    let mut manager = Manager::new();
    let mut contact = contact(1);
    contact.software = SoftwareVersion::new("0.5.0").unwrap();
    apply(
        &mut manager.0,
        0,
        Command::SetContact {
            node: node(1),
            contact,
        },
    );
    let (oldest, mut mixed) = (manager.view(), manager.view());
    for round in 1..MAX_BRANCHES as u64 + 5 {
        let lagging = manager.clone();
        manager = manager.restarted(round);
        manager.change(3, round);
        if round % 3 == 0 {
            let unsigned = manager.log().view_update(&node(2), Some(mixed.version));
            mixed.accept(unsigned.unwrap()).unwrap();
        } else {
            manager.serve(&mut mixed).unwrap();
        }
        manager.serve(&mut oldest.clone()).unwrap();
        assert!(!manager.is_outdated_by(&oldest) && !manager.is_outdated_by(&mixed));
        let result = lagging.serve(&mut mixed);
        assert!(matches!(result, Err(ViewUpdateError::Stale { .. })));
    }
    assert_eq!(manager.log().branches().len(), MAX_BRANCHES + 1);
}

#[test]
fn evicted_node_stays_out_after_a_restore_from_an_older_backup() {
    for changed in [1, 2] {
        let mut original = Manager::new();
        let (mut restored, mut view) = (original.restarted(1), original.view());
        original.evict(3);
        original.change(changed, 0);
        original.serve(&mut view).unwrap();
        restored.restore();
        for changed in [1, 3, 2, 1] {
            restored.change(changed, 0);
            restored.serve(&mut view).unwrap();
            assert!(!view.peers.contains_key(&node(3)));
            assert!(view.excluded_nodes().eq([(node(3), "node-3".to_owned())]));
        }
        let notice = view.eviction_notice(&node(3)).unwrap();
        assert_eq!(
            notice.lost_by(restored.log(), restored.log().time()),
            Some(node(3))
        );
        restored.evict(3);
        restored.serve(&mut view).unwrap();
        assert_eq!(view.excluded_nodes().count(), 0);
        assert_eq!(notice.lost_by(restored.log(), restored.log().time()), None);
    }
}

#[test]
fn node_that_left_may_return() {
    let mut manager = Manager::new();
    let mut view = manager.view();
    apply(&mut manager.0, 0, Command::Leave { node: node(3) });
    manager.serve(&mut view).unwrap();
    join(&mut manager.0, 3);
    manager.serve(&mut view).unwrap();
    assert!(view.peers.contains_key(&node(3)));
}

#[test]
fn only_a_current_manager_of_this_cluster_can_sign() {
    let mut manager = Manager::new();
    let foreign = Signed::new(ClusterId::from_bytes([8; 16]), node(3), &key(1));
    assert_eq!(foreign.verify(manager.log()), None);
    let notice = Signed::new(CLUSTER, node(3), &key(2));
    for role in [Role::Worker, Role::Manager, Role::Worker] {
        let node = node(2);
        apply(&mut manager.0, 0, Command::SetRole { node, role });
        let is_valid = notice.verify(manager.log()).is_some();
        assert_eq!(is_valid, role == Role::Manager);
    }
}

/// Relays the manager's statement to `view`, and returns the nodes that remain in that view.
fn relay(manager: &Manager, view: &ClusterView) -> Result<Vec<NodeId>, EpochStatementError> {
    let signed = Signed::new(CLUSTER, EpochStatement::new(manager.log()), &key(1));
    let members = Vec::from_iter(manager.log().peers().keys().copied());
    let (_, remaining) = signed.verify_against(view, &members)?;
    Ok(remaining.peers.keys().copied().collect())
}

#[test]
fn signed_epochs_supersede_only_an_older_view() {
    let refused = Err(EpochStatementError::OtherHistory);
    let mut manager = Manager::new();
    let (mut reverted, old) = (manager.restarted(1), manager.view());
    assert_eq!(relay(&manager, &old), refused);
    (0..4).for_each(|_| manager.change(3, 0));
    assert_eq!(relay(&manager, &old).unwrap().len(), 3);

    reverted.change(3, 9);
    assert_eq!(relay(&manager, &reverted.view()), refused);
    manager.restore();
    assert_eq!(relay(&manager, &old), refused);
}

#[test]
fn signed_epochs_remove_former_members_and_never_add_one() {
    let mut manager = Manager::new();
    let (mut reverted, old) = (manager.restarted(1), manager.view());
    join(&mut manager.0, 4);
    let mut remaining = Vec::from_iter(old.peers.keys().copied());
    assert_eq!(relay(&manager, &old), Ok(remaining.clone()));
    manager.evict(3);
    remaining.retain(|it| *it != node(3));
    assert_eq!(relay(&manager, &old), Ok(remaining));

    let signed = Signed::new(CLUSTER, EpochStatement::new(manager.log()), &key(1));
    let with_evicted = Vec::from_iter(old.peers.keys().copied());
    let result = signed.verify_against(&old, &with_evicted);
    assert_eq!(result.err(), Some(EpochStatementError::Mismatch));

    (0..8).for_each(|_| reverted.change(3, 9));
    let result = relay(&reverted, &manager.view());
    assert_eq!(result, Err(EpochStatementError::ListsEvictedNode));

    let mut of_evicted = old;
    of_evicted.node = node(3);
    let result = relay(&manager, &of_evicted);
    assert_eq!(result, Err(EpochStatementError::OmitsThisNode));
}

#[test]
fn managers_decide_about_omitted_members_with_their_next_delta() {
    let mut manager = Manager::new();
    let request = network("a", "10.0.1.0/24");
    apply(&mut manager.0, 0, Command::CreateNetwork(request));
    let lease = Command::LeaseBlock {
        network: manager.view().networks.into_keys().next().unwrap(),
        node: node(3),
        family: Family::V4,
        known: 0,
    };
    apply(&mut manager.0, 0, lease);
    let (reverted, old) = (manager.restarted(1), manager.view());
    apply(&mut manager.0, 0, Command::Leave { node: node(3) });
    let signed = Signed::new(CLUSTER, EpochStatement::new(manager.log()), &key(1));
    let members = Vec::from_iter(manager.log().peers().keys().copied());
    let (_, reduced) = signed.verify_against(&old, &members).unwrap();
    assert!(old.leases.contains_key(&node(3)) && !reduced.leases.contains_key(&node(3)));

    for (manager, members) in [(manager, 2), (reverted, 3)] {
        let mut view = through_disk(&ViewUpdate::Full(Box::new(reduced.clone())));
        let update = manager.update(Some(view.version));
        assert!(matches!(update, ViewUpdate::Delta(_)));
        let mut expected = old.clone();
        expected.accept(update.clone()).unwrap();
        view.accept(update).unwrap();
        assert_eq!(view.peers.len(), members);
        assert_eq!(view, expected);
    }
}

#[test]
fn epochs_that_an_evicted_node_knows_are_not_signed() {
    let mut manager = Manager::new();
    let mut view = manager.view();
    assert!(view.signed_epochs().is_some());
    manager.evict(3);
    manager.serve(&mut view).unwrap();
    assert_eq!(view.signed_epochs(), None);
    let secrets = manager.log().epochs().secrets(view.epochs.current).unwrap();
    assert_eq!(view.secret_hashes(), [secrets.hash()]);
    assert_eq!(manager.view().signed_epochs(), None);
}

#[test]
fn worker_cannot_sign_epochs() {
    let view = Manager::new().view();
    let statement = view.signed_epochs().unwrap().statement;
    for (signer, is_valid) in [(1, true), (3, false), (9, false)] {
        let mut signed = Signed::new(CLUSTER, statement.clone(), &key(signer));
        assert_eq!(signed.verify_in_view(&view).is_some(), is_valid);
        signed.signer = node(1);
        assert_eq!(signed.verify_in_view(&view).is_some(), is_valid);
    }
}

#[test]
fn signer_reuses_a_receipt_only_for_the_same_two_positions() {
    let (mut manager, mut signer) = (Manager::new(), ViewSigner::new(key(1)));
    let first = Some(manager.log().version());
    for _ in 0..2 {
        manager.change(3, 0);
        let current = Some(manager.log().version());
        for have in [first, current, current, None, first] {
            let mut update = manager.log().view_update(&node(2), have).unwrap();
            signer.sign(manager.log(), &node(2), have, &mut update);
            assert_eq!(update, manager.update(have));
        }
    }
}

#[test]
fn node_that_was_evicted_after_a_backup_counts_as_a_manager_if_the_root_was_replaced() {
    let backup = Manager::new();
    let mut later = backup.clone();
    later.evict(3);
    assert_eq!(backup.log().later_managers(&later.view()), []);

    let [expected, root] = [1, 2].map(|n| authority(n).root().digest());
    let introduce = Command::IntroduceRoot {
        expected,
        authority: Box::new(authority(2)),
    };
    apply(&mut later.0, 0, introduce);
    let promote = Command::PromoteRoot {
        expected,
        root,
        tokens: tokens(30),
        force: true,
    };
    apply(&mut later.0, 0, promote);
    let managers = backup.log().later_managers(&later.view());
    assert_eq!(managers, [(node(3), "node-3".to_owned())]);
}
