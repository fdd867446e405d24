//! The members that this node trusts: [`Members`] by the newest view, or on a manager by the log.
//!
//! A view contains the present members; the log also contains those that left or were evicted. A
//! node that is in neither is refused as well.

use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, RwLock},
};

use overlay_core::{
    cluster::{
        id::{ClusterId, NodeId},
        identity::{Role, revocation::MemberStatus, trust::TrustBundle},
    },
    replicated::{
        state::ClusterState,
        view::{ClusterView, ViewVersion},
    },
};

use super::tls::Members;

/// The members at one version of the log.
#[derive(Debug)]
struct Known {
    version: ViewVersion,
    /// Whether this comes from the log, which says more than the view of the same version.
    of_log: bool,
    trust: Arc<TrustBundle>,
    standings: HashMap<NodeId, MemberStatus>,
}

/// The members of the cluster, as far as this node knows them at the moment.
#[derive(Debug)]
pub struct LiveMembers {
    cluster: ClusterId,
    known: RwLock<Known>,
}

impl LiveMembers {
    /// Starts with the members of a view. A manager continues with its log once it has it.
    pub fn new(view: &ClusterView) -> Self {
        Self {
            cluster: view.cluster,
            known: RwLock::new(of_view(view)),
        }
    }

    /// Replaces the members by those of `view`, unless it is older or belongs to another cluster.
    /// Returns whether it did.
    pub fn take_view(&self, view: &ClusterView) -> bool {
        view.cluster == self.cluster && self.take(view.version, || of_view(view))
    }

    /// Replaces the members by those of the managers' log, under the same conditions.
    pub fn take_log(&self, log: &ClusterState) -> bool {
        log.id() == self.cluster && self.take(log.version(), || of_log(log))
    }

    /// The role of a node; `None` if it is not a member.
    pub fn role(&self, node: &NodeId) -> Option<Role> {
        match self.standing(*node) {
            MemberStatus::Member { role, .. } => Some(role),
            MemberStatus::Left | MemberStatus::Evicted | MemberStatus::Unknown => None,
        }
    }

    /// The version of the log to which the members belong.
    pub fn version(&self) -> ViewVersion {
        self.read(|known| known.version)
    }

    fn take(&self, version: ViewVersion, make: impl FnOnce() -> Known) -> bool {
        if version < self.version() {
            return false;
        }
        // This happens before the lock is taken, so that handshakes do not wait for it.
        let next = make();
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let newer = (next.version, next.of_log) >= (known.version, known.of_log);
        if newer {
            *known = next;
        }
        newer
    }

    fn read<T>(&self, read: impl FnOnce(&Known) -> T) -> T {
        read(&self.known.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Members for LiveMembers {
    fn trust(&self) -> Arc<TrustBundle> {
        self.read(|known| known.trust.clone())
    }

    fn standing(&self, node: NodeId) -> MemberStatus {
        self.read(|known| known.standings.get(&node).copied())
            .unwrap_or(MemberStatus::Unknown)
    }
}

fn of_view(view: &ClusterView) -> Known {
    let standing = |(node, peer): (&NodeId, &overlay_core::replicated::view::ViewPeer)| {
        let (role, joined) = (peer.role, peer.joined);
        (*node, MemberStatus::Member { role, joined })
    };
    Known {
        version: view.version,
        of_log: false,
        trust: Arc::new(view.trust.clone()),
        standings: view.peers.iter().map(standing).collect(),
    }
}

fn of_log(log: &ClusterState) -> Known {
    let roster = log.member_list();
    let members = roster.iter().map(|(node, _)| node);
    Known {
        version: log.version(),
        of_log: true,
        trust: Arc::new(log.trust().clone()),
        standings: members
            .chain(roster.evicted().keys())
            .map(|node| (*node, roster.membership_state(node)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::{node::plan::testing, replicated::command::Command};

    use super::*;
    use crate::daemon::testing::{apply, founded, join, node, tokens, view};

    #[test]
    fn a_worker_goes_by_its_newest_view() {
        let mut view = testing::view();
        let members = LiveMembers::new(&view);
        let (role, joined) = (Role::Worker, testing::TIME);
        let standing = |n| members.standing(testing::id(n));
        assert_eq!(standing(2), MemberStatus::Member { role, joined });
        assert_eq!(standing(9), MemberStatus::Unknown);
        assert_eq!(*members.trust(), view.trust);

        view.version.revision += 1;
        view.peers.remove(&testing::id(2));
        assert!(members.take_view(&view));
        assert_eq!(standing(2), MemberStatus::Unknown);
        // These views are older, or belong to another cluster.
        let mut older = testing::view();
        assert!(!members.take_view(&older));
        older.version.incarnation += 1;
        older.cluster = ClusterId::from_bytes([9; 16]);
        assert!(!members.take_view(&older));
        assert_eq!(standing(2), MemberStatus::Unknown);
    }

    #[test]
    fn a_manager_knows_who_left_and_who_was_evicted() {
        let mut state = founded();
        join(&mut state, 2);
        join(&mut state, 3);
        let members = LiveMembers::new(&view(&state, 2));
        apply(&mut state, Command::Leave { node: node(3) });
        let tokens = tokens(9);
        let evict = Command::Evict {
            node: node(2),
            tokens,
        };
        apply(&mut state, evict);
        assert!(members.take_log(state.cluster().unwrap()));
        // The node's view of the same version says less and changes nothing.
        assert!(!members.take_view(&view(&state, 1)));
        assert_eq!(members.standing(node(2)), MemberStatus::Evicted);
        assert_eq!(members.standing(node(3)), MemberStatus::Left);
        assert!(matches!(
            members.standing(node(1)),
            MemberStatus::Member {
                role: Role::Manager,
                ..
            }
        ));
    }
}
