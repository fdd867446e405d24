//! Records which CA keys a node knew when it stopped being a manager.
//!
//! A manager holds the private key of every trusted root, and may retain those keys after it is
//! demoted. If such a node is evicted later, the leader replaces the root, just as it does when a
//! current manager is evicted.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{command::Command, state::ClusterState};
use crate::{
    cluster::{
        id::NodeId,
        identity::trust::{MAX_ROOTS, RootDigest},
        log::authorities::{Authorities, RootAction},
        member::Role,
        rows::{
            self, ManagerRowValue, RowKey, RowSubject, RowValue,
            log::{Row, RowWrite},
        },
    },
    time::Timestamp,
};

/// How long the leader waits after an eviction before it introduces a new root. During this time,
/// the manager that handles the eviction can introduce the root itself.
const INTRODUCTION_DELAY: Duration = Duration::from_secs(5);

/// The row that records a former manager. Its subject is the cluster and its name is the node ID,
/// so the row outlives the node's membership.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct FormerManager {
    /// The node's name. It identifies a host that leaves and joins again, which gets a new node ID
    /// but keeps its name.
    name: String,
    /// When the node stopped being a manager, in milliseconds since the Unix epoch.
    until: u64,
    /// Digests of the roots whose keys the node held.
    roots: BTreeSet<String>,
}

impl RowValue for FormerManager {
    const KIND: &'static str = "former-manager";
}

impl ManagerRowValue for FormerManager {}

impl FormerManager {
    fn knows_root_key(&self, root: RootDigest) -> bool {
        self.roots.contains(&root.to_string())
    }
}

impl ClusterState {
    /// Returns the command that records `node` as a former manager and deletes obsolete records.
    /// Returns `None` if `node` is not a manager, or if a member runs a release that cannot read
    /// rows.
    pub fn record_former_manager(&self, node: &NodeId) -> Option<Command> {
        let member = self.member_list().get(node).filter(|it| it.is_manager())?;
        let mut present = self.member_list().iter().filter(|(_, it)| it.is_present());
        if !present.all(|(_, it)| rows::supported_by(&it.contact.software)) {
            return None;
        }
        let roots = self.trust().roots().iter();
        let record = FormerManager {
            name: member.name.to_string(),
            until: self.time().as_millis(),
            roots: roots.map(|root| root.digest().to_string()).collect(),
        };
        let mut write = RowWrite::set(self.rows(), RowSubject::Cluster, &node.to_string(), &record);
        for (key, row, old) in self.former_managers() {
            if old.roots.is_disjoint(&record.roots) {
                write.expected_versions.insert(key.clone(), row.version);
                write.rows.entry(key.clone()).or_insert(None);
            }
        }
        Some(Command::WriteRows(write))
    }

    /// Whether the host of member `node` holds, or has held, the key of the root that issues
    /// certificates.
    pub fn knows_ca_key(&self, node: &NodeId) -> bool {
        let Some(member) = self.member_list().get(node) else {
            return false;
        };
        let issuer = self.trust().issuer().digest();
        member.role == Role::Manager
            || self.former_managers().any(|(key, _, record)| {
                record.knows_root_key(issuer)
                    && (key.name == node.to_string() || record.name == member.name.as_str())
            })
    }

    /// Returns the root rotation step that is due at `now` because an evicted node knows the
    /// issuing root's key. The step depends only on the replicated state, so a new leader can
    /// complete a replacement that a crash interrupted.
    pub(super) fn exposed_root_step(&self, now: Timestamp) -> Option<RootAction> {
        let issuer = self.trust().issuer().digest();
        let evicted_at = self.exposed_since(issuer)?;
        let waiting = self.authorities().pending_root();
        if let Some((root, introduced)) = waiting
            && self.exposed_since(root).is_none()
        {
            return (now.since(introduced) >= Self::ROOT_PROPAGATION_DELAY)
                .then_some(RootAction::Promote(root));
        }
        if now.since(evicted_at) < INTRODUCTION_DELAY {
            return None;
        }
        if self.trust().roots().len() < MAX_ROOTS {
            return Some(RootAction::Introduce);
        }
        // Nodes may still have certificates of the oldest root until they have had time to renew.
        let is_settled = now.since(self.trust().promoted_at()) >= Authorities::MIN_STEP_INTERVAL;
        let oldest = self.oldest_spare_root().filter(|_| is_settled);
        oldest.map(RootAction::Retire)
    }

    /// The oldest trusted root that does not issue certificates.
    pub fn oldest_spare_root(&self) -> Option<RootDigest> {
        let issuer = self.trust().issuer().digest();
        let spare = self.trust().roots().iter();
        let spare = spare.filter(|root| root.digest() != issuer);
        let oldest = spare.min_by_key(|root| (root.not_before(), root.digest()));
        oldest.map(|root| root.digest())
    }

    /// Returns the time of the earliest eviction of a node that knows the key of `root`, if any.
    fn exposed_since(&self, root: RootDigest) -> Option<Timestamp> {
        let holders = self
            .former_managers()
            .filter(|(_, _, it)| it.knows_root_key(root));
        let evictions = holders.filter_map(|(key, _, record)| {
            let id = key.name.parse::<NodeId>().ok();
            let mut evicted = self.member_list().evicted().iter();
            let (_, eviction) = evicted.find(|(node, it)| {
                Some(**node) == id
                    || (it.name.as_str() == record.name && it.at.as_millis() >= record.until)
            })?;
            Some(eviction.at)
        });
        evictions.min()
    }

    fn former_managers(&self) -> impl Iterator<Item = (&RowKey, &Row, FormerManager)> {
        rows::log::for_subject(self.rows(), RowSubject::Cluster)
            .filter(|(key, _)| key.kind == FormerManager::KIND)
            .map(|(key, row)| (key, row, row.fields.read()))
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        cluster::{member::Contact, member_list::JoinCandidate, names::SoftwareVersion},
        control::prepare::{GossipObservations, PreparedCommand, prepare},
        replicated::{
            fixtures::{
                applicant, apply, contact, initial_state, join, node, now, worker_token_hash,
            },
            state::LogState,
        },
    };

    /// A simulated leader with a clock that counts seconds.
    struct Leader {
        state: LogState,
        seconds: u64,
        rng: StdRng,
    }

    fn current_contact(n: u8) -> Contact {
        Contact {
            software: SoftwareVersion::new("0.5.0").unwrap(),
            ..contact(n)
        }
    }

    impl Leader {
        /// Creates a cluster in which node 1 is a manager and nodes 2 to 6 are workers.
        fn new() -> Self {
            let mut state = initial_state();
            for n in 1..=6 {
                if n > 1 {
                    join(&mut state, n);
                }
                let (node, contact) = (node(n), current_contact(n));
                apply(&mut state, 0, Command::SetContact { node, contact });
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
                    contact: current_contact(2),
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
}
