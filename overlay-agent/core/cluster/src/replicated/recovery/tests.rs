//! Tests of the plans for a restore and for a takeover.

use overlay_ebpf::abi::PeerIndex;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{Activation, Recovery, RecoveryError, RecoveryPlan, RecoverySource, RestoreCommit};
use crate::{
    member::Role,
    member_list::MemberList,
    names::Labels,
    network::origin::ORCHESTRATOR_ID_LABEL,
    network_change::encryption::EncryptionStage,
    replicated::{
        command::{Command, CommandOutcome},
        fixtures::{
            applicant, apply, contact, initial_state, join, network, node, now, tokens, view_of,
        },
        history::Position,
        state::{ClusterState, LogState},
        store::{EtcdLocation, StoreRow},
        view::{ClusterView, ViewVersion},
    },
};

const SAVED: RecoverySource = saved(0);
/// An incarnation above those that a takeover derives from the fixtures' clock.
const LATE: u32 = 1_000_000_000;

const fn saved(incarnation: u32) -> RecoverySource {
    RecoverySource::Saved {
        head: ViewVersion {
            incarnation,
            revision: 0,
        },
    }
}

/// Returns a cluster with the manager 1 and the workers 2 and 3.
fn backup() -> LogState {
    let mut state = initial_state();
    join(&mut state, 2);
    join(&mut state, 3);
    state
}

fn recovery(source: RecoverySource, host: u8, view: Option<&ClusterView>) -> Recovery<'_> {
    Recovery {
        source,
        state: backup(),
        host: applicant(host),
        view,
        proven_incarnation: None,
    }
}

fn try_plan(recovery: Recovery<'_>) -> Result<RecoveryPlan, RecoveryError> {
    recovery.plan(now(100), &mut StdRng::seed_from_u64(1))
}

/// Returns the state in the new incarnation.
fn recover(recovery: Recovery<'_>) -> LogState {
    let own = recovery.host.key.id();
    let plan = try_plan(recovery).unwrap();
    let mut state = plan.state;
    match plan.activation {
        Activation::Commit(basis) => {
            let rng = &mut StdRng::seed_from_u64(2);
            let commit = RestoreCommit::new(log(&state), own, basis, rng);
            apply(&mut state, 100, commit.command);
        }
        Activation::Fence(reserved) => assert_eq!(reserved, log(&state).version().incarnation),
    }
    assert_eq!(state.find_inconsistency(), None);
    state
}

fn log(state: &LogState) -> &ClusterState {
    state.cluster().unwrap()
}

fn view_in_incarnation(incarnation: u32) -> ClusterView {
    let mut view = view_of(&backup(), 1);
    view.version.incarnation = incarnation;
    view
}

fn evict(state: &mut LogState, n: u8) {
    let (node, tokens) = (node(n), tokens(20));
    apply(state, 0, Command::Evict { node, tokens });
}

#[test]
fn new_incarnation_exceeds_every_one_that_the_host_knows() {
    let incarnation = |recovery: Recovery<'_>| log(&recover(recovery)).version().incarnation;
    let mut outdated = backup();
    let view = view_in_incarnation(LATE);
    let position = Position {
        version: view.version,
        branch: None,
        time: None,
    };
    let mark = log(&outdated).mark_outdated_command(&node(2), &position);
    apply(&mut outdated, 0, mark.unwrap());

    for source in [RecoverySource::Backup, RecoverySource::Etcd, SAVED] {
        let proven_to_manager = Recovery {
            proven_incarnation: Some(LATE),
            ..recovery(source, 1, None)
        };
        let proven_in_state = Recovery {
            state: outdated.clone(),
            ..recovery(source, 1, None)
        };
        let seen = recovery(source, 1, Some(&view));
        let chosen = [seen, proven_to_manager, proven_in_state].map(incarnation);
        assert_eq!(chosen, [LATE + 1; 3], "{source:?}");
    }
    assert_eq!(incarnation(recovery(saved(LATE), 1, None)), LATE + 1);
    assert_eq!(incarnation(recovery(RecoverySource::Backup, 1, None)), 1);
    // This many seconds have passed since the start of 2026.
    assert_eq!(incarnation(recovery(SAVED, 1, None)), 32_774_500);
}

#[test]
fn restore_skips_the_identifiers_of_each_missed_restore() {
    // The missed incarnations, the expected gaps, the number of the retiring epoch, and the highest
    // number that a missed restore may have used.
    for (missed, gaps, retiring, used) in [
        (0, 1, 1, 1),
        (1, 2, 2, 70_000),
        (16, 17, 17, 1 + (16 << 16)),
        (17, 2, 70_001, 70_001),
    ] {
        let mut view = view_in_incarnation(missed);
        view.epochs.current.number = 70_000;
        let mut state = recover(recovery(RecoverySource::Backup, 1, Some(&view)));
        let epochs = log(&state).epochs();
        assert_eq!(epochs.current().incarnation, missed + 1);
        assert_eq!(
            [epochs.oldest(), epochs.current().number],
            [retiring, used + 65_536]
        );
        assert!(!epochs.is_urgent(), "{missed}");

        let remaining = |state: &LogState| log(state).member_list().remaining_indices();
        let skipped = remaining(&backup()) - remaining(&state);
        assert_eq!(skipped, gaps * MemberList::RESTORE_GAP);
        let create = Command::CreateNetwork(network("blue", "10.9.0.0/16"));
        let CommandOutcome::Created { vni } = apply(&mut state, 100, create) else {
            panic!("no network");
        };
        assert!(vni.get() >= gaps * 4096, "{missed}: {vni}");
    }
}

#[test]
fn new_host_gets_an_index_after_those_of_a_missed_restore() {
    let state = recover(Recovery {
        proven_incarnation: Some(1),
        ..recovery(RecoverySource::Backup, 9, None)
    });
    let expected = PeerIndex::new(4 + MemberList::RESTORE_GAP).unwrap();
    assert_eq!(log(&state).peers()[&node(9)].index, expected);
}

#[test]
fn only_a_restore_on_a_listed_manager_keeps_the_certificate() {
    let views = [1, 2].map(|n| view_of(&backup(), n));
    for (source, host, view, expected) in [
        (RecoverySource::Backup, 1, Some(&views[0]), [false, false]),
        (RecoverySource::Backup, 2, Some(&views[1]), [true, true]),
        (RecoverySource::Backup, 9, None, [true, true]),
        (SAVED, 1, Some(&views[0]), [true, false]),
    ] {
        let mut recovery = recovery(source, host, view);
        recovery.host.contact = contact(77);
        let plan = try_plan(recovery).unwrap();
        let actual = [plan.certificate.is_some(), plan.needs_root_rotation];
        assert_eq!(actual, expected, "{source:?} on {host}");
        let own = &plan.view.peers[&node(host)];
        assert_eq!((own.role, &own.contact), (Role::Manager, &contact(77)));
    }
}

#[test]
fn recovery_repeats_the_eviction_of_the_only_manager() {
    let mut later = backup();
    let (promoted, role) = (node(2), Role::Manager);
    let promote = Command::SetRole {
        node: promoted,
        role,
    };
    apply(&mut later, 0, promote);
    evict(&mut later, 1);
    let mut view = view_of(&later, 2);
    view.version.incarnation = 1;
    for source in [RecoverySource::Backup, RecoverySource::Etcd, SAVED] {
        let plan = try_plan(recovery(source, 2, Some(&view))).unwrap();
        let evicted = log(&plan.state).member_list().evicted();
        assert!(evicted.keys().eq([&node(1)]), "{source:?}");
        assert!(plan.view.eviction_notice(&node(1)).is_some(), "{source:?}");
        let state = recover(recovery(source, 2, Some(&view)));
        assert!(log(&state).epochs().is_urgent(), "{source:?}");
    }
}

/// The orchestrator creates such a network again, with its original options.
#[test]
fn recovering_host_keeps_encrypting_an_orchestrated_network_that_the_state_lacks() {
    let create = |state: &mut LogState, encrypted| {
        let mut request = network("blue", "10.9.0.0/16");
        let labels = [(ORCHESTRATOR_ID_LABEL.to_owned(), "abc".to_owned())];
        (request.labels, request.encrypted) = (Labels::new(labels.into()).unwrap(), encrypted);
        match apply(state, 100, Command::CreateNetwork(request)) {
            CommandOutcome::Created { vni } => vni,
            other => panic!("{other:?}"),
        }
    };
    let mut later = backup();
    create(&mut later, true);
    for source in [RecoverySource::Backup, RecoverySource::Etcd, SAVED] {
        for host in [1, 2] {
            let seen = view_of(&later, host);
            let planned = try_plan(recovery(source, host, Some(&seen))).unwrap().view;
            let mut state = recover(recovery(source, host, Some(&seen)));
            let vni = create(&mut state, false);
            let log = log(&state);
            let member = log.member_list().present_member(&node(host)).unwrap();
            let mut view = log.view(&node(host), member);
            view.inherit_irreversible(&planned);
            let stage = view.encryption(vni);
            assert_eq!(stage, EncryptionStage::On, "{source:?} on {host}");
        }
    }
}

#[test]
fn evicted_host_is_not_admitted() {
    let mut state = backup();
    evict(&mut state, 2);
    let error = try_plan(Recovery {
        state,
        ..recovery(RecoverySource::Backup, 2, None)
    });
    assert!(matches!(error, Err(RecoveryError::Admission(_))));
}

#[test]
fn restore_records_a_manager_that_was_promoted_after_the_backup() {
    let mut later = backup();
    let (node, role) = (node(2), Role::Manager);
    apply(&mut later, 0, Command::SetRole { node, role });
    let view = view_of(&later, 1);
    let state = recover(recovery(RecoverySource::Backup, 1, Some(&view)));
    assert!(log(&state).knows_ca_key(&node));
}

#[test]
fn restore_from_etcd_returns_to_raft_and_evicts_the_departed_nodes() {
    let mut state = backup();
    let row = StoreRow {
        etcd: Some(EtcdLocation {
            endpoints: vec!["https://192.0.2.1:2379".into()],
            prefix: "/overlay".into(),
            ca_file: None,
            cert_file: None,
            key_file: None,
        }),
        moves: 1,
        first_voter: 0,
    };
    let move_to_etcd = row.to_command(log(&state).rows());
    apply(&mut state, 0, move_to_etcd);
    let mut later = state.clone();
    apply(&mut later, 0, Command::Leave { node: node(3) });
    let view = view_of(&later, 1);

    for (source, is_member) in [
        (RecoverySource::Etcd, false),
        (RecoverySource::Backup, true),
    ] {
        let restored = recover(Recovery {
            state: state.clone(),
            ..recovery(source, 1, Some(&view))
        });
        assert_eq!(log(&restored).peers().contains_key(&node(3)), is_member);
        let row = StoreRow::of(&restored);
        assert_eq!((row.etcd, row.moves), (None, 2));
    }
}
