//! Test helpers that build an in-memory cluster state in which node 1 is the manager.

use std::time::Duration;

use crate::new_cluster::{FirstManager, new_cluster};
pub use overlay_cluster::replicated::fixtures::tokens;
use overlay_cluster::{
    id::NodeId,
    identity::{authority::Validity, node_key::NodeKey},
    key::epochs::RotationPolicy,
    log::settings::ClusterSettings,
    member::{Contact, MemberKey, Role},
    member_list::JoinCandidate,
    names::{Labels, NodeName, SoftwareVersion},
    replicated::{
        command::{Command, CommandOutcome},
        state::LogState,
        view::{ClusterView, ViewUpdate},
    },
};
use overlay_primitives::time::Timestamp;
use rand::{SeedableRng as _, rngs::StdRng};

pub const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);
pub const HOUR: Duration = Duration::from_secs(3600);

pub fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

pub fn key(n: u8) -> NodeKey {
    NodeKey::generate(&mut rng(n.into()))
}

pub fn node(n: u8) -> NodeId {
    key(n).node_id()
}

fn name(n: u8) -> NodeName {
    NodeName::new(format!("node-{n}")).unwrap()
}

fn contact(n: u8) -> Contact {
    Contact {
        vteps: [[192, 0, 2, n].into()].into_iter().collect(),
        control: ([192, 0, 2, n], 7946).into(),
        software: SoftwareVersion::new(env!("CARGO_PKG_VERSION")).unwrap(),
    }
}

pub fn initial_state() -> LogState {
    let first_manager = FirstManager {
        key: &key(1),
        name: name(1),
        contact: contact(1),
        labels: Labels::default(),
        settings: ClusterSettings::default(),
        policy: RotationPolicy::default(),
        validity: Validity::default(),
        token_lifetime: None,
    };
    let new_cluster = new_cluster(first_manager, NOW, &mut rng(100)).unwrap();
    let mut state = LogState::default();
    apply(
        &mut state,
        Command::Initialise(Box::new(new_cluster.genesis)),
    );
    state
}

/// Applies `command` at [`NOW`]. Panics if it is rejected or leaves the state inconsistent.
pub fn apply(state: &mut LogState, command: Command) -> CommandOutcome {
    apply_at(state, NOW, command)
}

pub fn apply_at(state: &mut LogState, at: Timestamp, command: Command) -> CommandOutcome {
    let outcome = state.apply(at, command);
    assert_eq!(state.find_inconsistency(), None);
    outcome.unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the full cluster view that node `n` would receive from a manager.
pub fn view(state: &LogState, n: u8) -> ClusterView {
    match state.cluster().unwrap().view_update(&node(n), None) {
        Ok(ViewUpdate::Full(view)) => *view,
        other => panic!("{other:?}"),
    }
}

/// Adds node `n` to the cluster as a worker.
pub fn join(state: &mut LogState, n: u8) {
    let cluster = state.cluster().unwrap();
    let command = Command::Join {
        token: cluster.join_token(Role::Worker).hash(cluster.id()),
        applicant: JoinCandidate {
            key: MemberKey::new(key(n).public().to_bytes()).unwrap(),
            name: name(n),
            contact: contact(n),
            labels: Labels::default(),
        },
    };
    apply(state, command);
}
