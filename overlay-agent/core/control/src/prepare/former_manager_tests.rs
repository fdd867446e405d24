//! Tests that the leader replaces the root after it evicts a node that knew the CA key.

use overlay_cluster::{
    identity::trust::MAX_ROOTS,
    member::Role,
    member_list::JoinCandidate,
    replicated::{
        command::Command,
        fixtures::{applicant, apply, contact, initial_state, join, node, now, worker_token_hash},
        state::{ClusterState, LogState},
    },
};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{GossipObservations, PreparedCommand, prepare};

/// A simulated leader with a clock that counts seconds.
struct Leader {
    state: LogState,
    seconds: u64,
    rng: StdRng,
}

impl Leader {
    /// Creates a cluster in which node 1 is a manager and nodes 2 to 6 are workers.
    fn new() -> Self {
        let mut state = initial_state();
        for n in 2..=6 {
            join(&mut state, n);
        }
        let (seconds, rng) = (0, StdRng::seed_from_u64(1));
        Self {
            state,
            seconds,
            rng,
        }
    }

    fn log(&self) -> &ClusterState {
        self.state.cluster().unwrap()
    }

    fn propose(&mut self, command: Command) {
        let Ok(PreparedCommand::Write(commands)) =
            prepare(self.log(), command, &GossipObservations::default())
        else {
            panic!("the command was not prepared");
        };
        for command in commands {
            apply(&mut self.state, self.seconds, command);
        }
    }

    fn set_role(&mut self, n: u8, role: Role) {
        let node = node(n);
        self.propose(Command::SetRole { node, role });
    }

    fn evict(&mut self, n: u8) {
        let log = self.state.cluster().unwrap();
        let tokens = log.tokens().regenerate(now(self.seconds), &mut self.rng);
        let node = node(n);
        self.propose(Command::Evict { node, tokens });
    }

    /// Runs the leader's root rotation task for `seconds`. Returns whether the issuing root has
    /// changed.
    fn replaces_root_within(&mut self, seconds: u64) -> bool {
        let before = self.log().trust().issuer().digest();
        for _ in 0..seconds / 5 {
            self.seconds += 5;
            let log = self.state.cluster().unwrap();
            let step = log.next_root_step(now(self.seconds), &mut self.rng);
            if let Some(command) = step.unwrap() {
                self.propose(command);
            }
        }
        self.log().trust().issuer().digest() != before
    }
}

#[test]
fn evicting_a_host_that_ever_held_the_ca_key_replaces_the_root_once() {
    // Each test case starts with node 2 as a manager. The function may demote node 2 or make it
    // leave, and returns the number of the node to evict.
    let cases: [fn(&mut Leader) -> u8; 4] = [
        |_| 2,
        |leader| {
            leader.set_role(2, Role::Worker);
            2
        },
        |leader| {
            leader.propose(Command::Leave { node: node(2) });
            2
        },
        |leader| {
            leader.propose(Command::Leave { node: node(2) });
            let applicant = JoinCandidate {
                name: applicant(2).name,
                contact: contact(2),
                ..applicant(7)
            };
            let token = worker_token_hash(1);
            leader.propose(Command::Join { token, applicant });
            7
        },
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let mut leader = Leader::new();
        leader.set_role(2, Role::Manager);
        let evicted = case(&mut leader);
        assert!(!leader.replaces_root_within(300), "case {number}");
        assert!(leader.log().knows_ca_key(&node(evicted)), "case {number}");
        leader.evict(evicted);
        assert!(leader.replaces_root_within(30), "case {number}");
        assert!(!leader.replaces_root_within(7200), "case {number}");
    }
}

#[test]
fn evicting_a_node_without_the_current_ca_key_keeps_the_root() {
    let mut leader = Leader::new();
    for n in [2, 3] {
        leader.set_role(n, Role::Manager);
        leader.set_role(n, Role::Worker);
    }
    leader.evict(2);
    assert!(leader.replaces_root_within(120));
    for n in [3, 4] {
        assert!(!leader.log().knows_ca_key(&node(n)));
        leader.evict(n);
        assert!(!leader.replaces_root_within(300));
    }
}

#[test]
fn pending_root_ca_known_to_evicted_manager_is_not_used_as_replacement() {
    let mut leader = Leader::new();
    for n in [2, 3] {
        leader.set_role(n, Role::Manager);
    }
    leader.evict(2);
    assert!(!leader.replaces_root_within(10));
    let (seen, _) = leader.log().authorities().pending_root().unwrap();
    leader.evict(3);
    assert!(leader.replaces_root_within(60));
    assert_ne!(leader.log().trust().issuer().digest(), seen);
}

#[test]
fn full_trust_bundle_delays_root_ca_replacement_and_ex_manager_list_is_bounded() {
    let mut leader = Leader::new();
    for n in 2..=6 {
        leader.set_role(n, Role::Manager);
        leader.evict(n);
        assert_eq!(leader.replaces_root_within(60), n < 4, "node {n}");
        assert!(n < 4 || leader.replaces_root_within(3600), "node {n}");
    }
    assert!(leader.log().former_managers().count() <= MAX_ROOTS);
}
