//! Tests of the leader's checks of policies and modes.

use overlay_cluster::{
    member::{Contact, Role},
    names::SoftwareVersion,
    replicated::{
        command::Command,
        fixtures::{apply, contact, initial_state, join, node},
        state::LogState,
    },
    rows::{
        RowKey, RowReaders, RowSubject,
        log::{RowWrite, Rows},
    },
};
use overlay_policy::{
    PolicyMode,
    row::{PolicyRow, mode_key, policy_key},
    testing::{allow, allow_ranges, build, commit, id, raw_row},
};

use super::{GossipObservations, prepare};
use crate::permission::check_permission;

/// Returns a cluster of two nodes. The second one runs `release`.
fn cluster(release: &str) -> LogState {
    let mut state = initial_state();
    join(&mut state, 2);
    for (n, release) in [(1, "0.5.0"), (2, release)] {
        let contact = Contact {
            software: SoftwareVersion::new(release).unwrap(),
            ..contact(n)
        };
        let node = node(n);
        apply(&mut state, 0, Command::SetContact { node, contact });
    }
    state
}

fn leader_error(state: &LogState, write: RowWrite) -> Option<String> {
    let (log, command) = (state.cluster().unwrap(), Command::WriteRows(write));
    let prepared = prepare(log, command, &GossipObservations::default());
    prepared.err().map(|it| it.error.to_string())
}

#[test]
fn leader_refuses_policies_and_enforcement_while_a_member_is_outdated() {
    let (mixed, upgraded, mut rows) = (cluster("0.4.0"), cluster("0.5.0"), Rows::new());
    let policy = allow("a", "b", 1);
    for write in [
        build(&rows, |it| it.set_policy(&id("a"), &policy).unwrap()),
        build(&rows, |it| {
            it.set_mode(None, None, Some(PolicyMode::Enforce))
        }),
    ] {
        let error = leader_error(&mixed, write.clone()).unwrap();
        assert!(error.contains("0.5") && error.contains("node-2"), "{error}");
        assert_eq!(leader_error(&upgraded, write), None);
    }
    commit(&mut rows, |it| it.set_policy(&id("a"), &policy).unwrap());
    for write in [
        build(&rows, |it| it.remove_policy(&id("a"))),
        build(&rows, |it| it.set_mode(None, None, Some(PolicyMode::Audit))),
    ] {
        assert_eq!(leader_error(&mixed, write), None);
    }
}

#[test]
fn leader_accepts_a_large_policy_only_if_every_member_can_read_all_of_it() {
    let (mut state, mut rows) = (cluster("0.6.0"), Rows::new());
    let (id, policy) = (id("large"), allow_ranges(2000));
    let write = build(&rows, |it| it.set_policy(&id, &policy).unwrap());
    let error = leader_error(&state, write.clone()).unwrap();
    assert!(error.contains("0.6") && error.contains("node-1"), "{error}");
    commit(&mut rows, |it| it.set_policy(&id, &policy).unwrap());
    for smaller in [
        build(&rows, |it| it.set_policy(&id, &allow_ranges(1)).unwrap()),
        build(&rows, |it| it.remove_policy(&id)),
    ] {
        assert_eq!(leader_error(&state, smaller), None);
    }

    let contact = Contact {
        software: SoftwareVersion::new("0.6.0").unwrap(),
        ..contact(1)
    };
    let node = node(1);
    apply(&mut state, 0, Command::SetContact { node, contact });
    assert_eq!(leader_error(&state, write.clone()), None);
    let (mut incomplete, mut hidden) = (write.clone(), write);
    let (key, part) = incomplete.rows.pop_last().unwrap();
    let part = part.map(|(_, fields)| (RowReaders::Managers, fields));
    hidden.rows.insert(key, part);
    for write in [incomplete, hidden] {
        let error = leader_error(&state, write).unwrap();
        assert!(error.contains("malformed"), "{error}");
    }
}

#[test]
fn leader_refuses_policy_rows_that_nodes_cannot_read() {
    let (state, valid) = (cluster("0.5.0"), r#"{"spec":[[],[],null],"mode":"audit"}"#);
    let of_node = RowKey::new::<PolicyRow>(RowSubject::Node(node(2)), "default/a");
    for (key, readers, json) in [
        (policy_key(&id("a")), RowReaders::Nodes, "{}"),
        (policy_key(&id("a")), RowReaders::Managers, valid),
        (mode_key(None, None), RowReaders::Nodes, "{}"),
        (of_node, RowReaders::Nodes, valid),
    ] {
        let write = RowWrite {
            expected_versions: [(key.clone(), 0)].into(),
            rows: [(key, Some((readers, raw_row(json).fields)))].into(),
        };
        let error = leader_error(&state, write).unwrap();
        assert!(error.contains("malformed"), "{error}");
    }
}

#[test]
fn workers_cannot_write_policies_or_modes() {
    let (rows, policy) = (Rows::new(), allow("a", "b", 1));
    for write in [
        build(&rows, |it| it.set_policy(&id("a"), &policy).unwrap()),
        build(&rows, |it| it.set_mode(None, None, Some(PolicyMode::Audit))),
    ] {
        let command = Command::WriteRows(write);
        assert!(check_permission(node(2), Role::Worker, &command).is_err());
        assert!(check_permission(node(1), Role::Manager, &command).is_ok());
    }
}
