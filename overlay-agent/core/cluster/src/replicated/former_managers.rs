//! Records which CA keys a node knew when it stopped being a manager.
//!
//! A manager holds the private key of every trusted root, and may retain those keys after it is
//! demoted. If such a node is evicted later, the leader replaces the root, just as it does when a
//! current manager is evicted.

use std::{collections::BTreeSet, time::Duration};

use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{command::Command, state::ClusterState, view::ClusterView};
use crate::{
    id::NodeId,
    identity::trust::{MAX_ROOTS, RootDigest},
    log::authorities::{Authorities, RootAction},
    member::Role,
    rows::{
        self, ManagerRowValue, RowKey, RowSubject, RowValue,
        log::{Row, RowWrite},
    },
};

/// How long the leader waits after an eviction before it introduces a new root. During this time,
/// the manager that handles the eviction can introduce the root itself.
const INTRODUCTION_DELAY: Duration = Duration::from_secs(5);

/// The row that records a former manager. Its subject is the cluster and its name is the node ID,
/// so the row outlives the node's membership.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerManager {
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
    /// Returns `None` if `node` is not a manager.
    pub fn record_former_manager(&self, node: &NodeId) -> Option<Command> {
        let member = self.member_list().get(node).filter(|it| it.is_manager())?;
        Some(self.record_key_holder(node, member.name.as_str()))
    }

    /// Returns the nodes that may have become managers between this state, which is from a backup, and
    /// the newer `view`. Each node comes with its name.
    pub(super) fn later_managers(&self, view: &ClusterView) -> Vec<(NodeId, String)> {
        let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
        let managers = managers.map(|(node, it)| (*node, it.name.to_string()));
        // A view lacks the roles of evicted nodes, but the eviction of a manager replaces the root.
        let is_replaced = view.trust.issuer().digest() != self.trust().issuer().digest();
        let evicted = view.evicted_nodes().filter(|_| is_replaced);
        let evicted = evicted
            .filter_map(|node| Some((node, self.member_list().get(&node)?.name.to_string())));
        let nodes = managers.chain(evicted);
        nodes.filter(|(node, _)| !self.knows_ca_key(node)).collect()
    }

    pub(super) fn record_key_holder(&self, node: &NodeId, name: &str) -> Command {
        let roots = self.trust().roots().iter();
        let record = FormerManager {
            name: name.to_owned(),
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
        Command::WriteRows(write)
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
    pub(super) fn exposed_since(&self, root: RootDigest) -> Option<Timestamp> {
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

    pub fn former_managers(&self) -> impl Iterator<Item = (&RowKey, &Row, FormerManager)> {
        rows::log::for_subject(self.rows(), RowSubject::Cluster)
            .filter(|(key, _)| key.kind == FormerManager::KIND)
            .map(|(key, row)| (key, row, row.fields.read()))
    }
}
