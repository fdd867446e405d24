//! Tests of the commands with which a leader retains and restores a network's policies.

use overlay_cluster::{
    replicated::{
        command::CommandOutcome,
        fixtures::{apply, initial_state, network, node},
        state::LogState,
    },
    rows::log::MAX_VALUE_LEN,
};

use super::*;
use crate::{
    PolicyId, PolicyMode,
    row::StoredPolicies,
    testing::{allow, build, id, raw_row},
};

fn rows(state: &LogState) -> &Rows {
    state.cluster().unwrap().rows()
}

/// Commits only the writes that precede `command`, like a leader that then fails.
fn prepare(state: &mut LogState, command: &Command) {
    for write in writes_before(state.cluster().unwrap(), command) {
        let write = Command::WriteRows(write);
        assert!(write.encode().len() <= Command::MAX_LEN);
        apply(state, 0, write);
    }
}

fn commit(state: &mut LogState, command: Command) -> CommandOutcome {
    prepare(state, &command);
    apply(state, 0, command)
}

fn create(state: &mut LogState, name: &str, subnet: &str) -> Vni {
    match commit(state, Command::CreateNetwork(network(name, subnet))) {
        CommandOutcome::Created { vni } => vni,
        other => panic!("{other:?}"),
    }
}

fn removal(vni: Vni) -> Command {
    Command::RemoveNetwork {
        vni,
        endpoints: 0,
        discard: 0,
    }
}

fn db(vni: Vni) -> PolicyId {
    PolicyId {
        network: Some(vni),
        ..id("db")
    }
}

/// Returns a cluster with one network, which has a policy and a mode.
fn protected(name: &str) -> (LogState, Vni) {
    let mut state = initial_state();
    let vni = create(&mut state, name, "10.0.1.0/24");
    let write = build(rows(&state), |it| {
        it.set_mode(Some(vni), None, Some(PolicyMode::Enforce));
        it.set_policy(&db(vni), &allow("web", "db", 5432)).unwrap()
    });
    commit(&mut state, Command::WriteRows(write));
    (state, vni)
}

/// Returns a network's rows without their subject and version.
fn contents(state: &LogState, vni: Vni) -> Vec<(String, RowReaders, RowFields)> {
    for_subject(rows(state), RowSubject::Network(vni))
        .map(|(key, it)| {
            (
                format!("{} {}", key.kind, key.name),
                it.readers,
                it.fields.clone(),
            )
        })
        .collect()
}

#[test]
fn retained_policies_return_before_the_first_lease_in_a_network_of_the_same_name() {
    for (name, is_pruned) in [("a".to_owned(), false), ("a".repeat(127), true)] {
        let (mut state, old) = protected(&name);
        // These rows of an unknown kind need several commands.
        for number in 0..70 {
            let key = RowKey {
                of: RowSubject::Network(old),
                kind: "policy_future".into(),
                name: format!("{number:0128}").into(),
            };
            let fields = raw_row(&" ".repeat(MAX_VALUE_LEN)).fields;
            let mut write = RowWrite::default();
            set(
                &mut write,
                rows(&state),
                key,
                Some((RowReaders::Nodes, fields)),
            );
            commit(&mut state, Command::WriteRows(write));
        }
        let before = contents(&state, old);
        let command = match is_pruned {
            true => Command::PruneNetworks {
                candidates: vec![old],
            },
            false => removal(old),
        };
        commit(&mut state, command);
        let mut stored = StoredPolicies::default();
        assert!(!stored.sync_with_rows(rows(&state)), "a copy is in force");
        assert!(
            rows(&state)
                .values()
                .all(|it| it.readers == RowReaders::Managers)
        );

        let other = create(&mut state, &format!("{name}b"), "10.0.2.0/24");
        assert!(restore(state.cluster().unwrap(), other).is_empty());
        let new = create(&mut state, &name, "10.0.3.0/24");
        let claim = Command::claim_address(new, node(1), [10, 0, 3, 9].into());
        prepare(&mut state, &claim);
        assert_eq!(contents(&state, new), before);
        assert!(tables(rows(&state), None).is_empty());
    }
}

#[test]
fn retained_policies_of_a_failed_network_removal_do_not_undo_a_later_change() {
    let (mut state, vni) = protected("a");
    let before = contents(&state, vni);
    prepare(&mut state, &removal(vni));
    assert_eq!(contents(&state, vni), before);
    let write = build(rows(&state), |it| it.remove_policy(&db(vni)));
    commit(&mut state, Command::WriteRows(write));
    commit(&mut state, removal(vni));
    let tables = tables(rows(&state), None);
    let kinds = tables["a"].keys().map(|key| key.kind.as_str());
    assert_eq!(Vec::from_iter(kinds), ["policy_mode"]);
}

/// Commits the next cleanup, and returns the networks that it has discarded.
fn clean_up(state: &mut LogState) -> Vec<String> {
    let planned = cleanup::plan(state.cluster().unwrap());
    for write in planned.writes {
        apply(state, 0, Command::WriteRows(write));
    }
    planned.discarded
}

#[test]
fn retained_policies_return_to_a_network_that_an_older_leader_has_created() {
    let (mut state, old) = protected("a");
    let before = contents(&state, old);
    commit(&mut state, removal(old));
    let new = create(&mut state, "a", "10.0.2.0/24");
    assert!(contents(&state, new).is_empty());
    assert!(clean_up(&mut state).is_empty());
    assert_eq!(contents(&state, new), before);
}

#[test]
fn retained_policies_survive_a_cleanup_that_follows_a_pending_removal() {
    let (mut state, vni) = protected("a");
    prepare(&mut state, &removal(vni));
    let write = cleanup::plan(state.cluster().unwrap()).writes.remove(0);
    apply(&mut state, 0, removal(vni));
    let mut table = rows(&state).clone();
    assert!(overlay_cluster::rows::log::write(&mut table, 99, write, |_| true).is_err());
}

#[test]
fn retained_policies_beyond_the_limit_are_discarded_by_age_and_recorded() {
    let retain_rows = |state: &mut LogState, network: &str, count: usize| {
        let mut write = RowWrite::default();
        for number in 0..count {
            let key = RowKey {
                of: RowSubject::Cluster,
                kind: "policy".into(),
                name: number.to_string().into(),
            };
            let copy = Some((RowReaders::Managers, raw_row("{}").fields));
            set(&mut write, rows(state), copy_key(network, &key), copy);
        }
        apply(state, 0, Command::WriteRows(write));
        clean_up(state)
    };
    let mut state = initial_state();
    assert!(retain_rows(&mut state, "z", 1).is_empty());
    assert!(retain_rows(&mut state, "a", cleanup::MAX_COPIES - 1).is_empty());
    assert_eq!(retain_rows(&mut state, "b", 1), ["z"]);
    let large = cleanup::MAX_COPIES + 1;
    assert_eq!(retain_rows(&mut state, "large", large), ["a", "b"]);
    assert_eq!(cleanup::copies_by_age(rows(&state)), [("large", large)]);
    assert_eq!(cleanup::discarded_networks(rows(&state)), ["b", "a", "z"]);

    let mut write = RowWrite::default();
    cleanup::acknowledge_discards(rows(&state), &mut write);
    assert!(write.rows.is_empty());
    let copy = copies(rows(&state), None)[0].0.clone();
    set(&mut write, rows(&state), copy, None);
    cleanup::acknowledge_discards(rows(&state), &mut write);
    apply(&mut state, 0, Command::WriteRows(write));
    assert!(cleanup::discarded_networks(rows(&state)).is_empty());
}
