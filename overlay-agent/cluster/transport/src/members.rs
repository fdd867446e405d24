//! Tracks the cluster members that TLS accepts, as a [`TrustSource`].
//!
//! A worker uses its newest cluster view, which lists the current members. A manager uses the full
//! cluster state, which also lists the nodes that left or were evicted. Unknown nodes are rejected.

use std::sync::Arc;

use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::{revocation::MemberStatus, trust::TrustBundle},
    member_list::MemberList,
    replicated::{
        state::ClusterState,
        view::{ClusterView, ViewPeer, ViewVersion},
    },
};
use overlay_primitives::shared_map::SharedMap;
use parking_lot::RwLock;

use super::tls::TrustSource;

/// The trusted roots and member statuses at one version of the cluster state.
#[derive(Debug)]
struct MemberSnapshot {
    version: ViewVersion,
    trust: Arc<TrustBundle>,
    members: Members,
}

/// A table that shares its entries with the view or the cluster state from which it was taken.
#[derive(Debug)]
enum Members {
    FromView(SharedMap<NodeId, ViewPeer>),
    FromLog(MemberList),
}

impl MemberSnapshot {
    /// A snapshot of a manager's full cluster state is more complete than one from a view of the
    /// same version, and takes precedence.
    const fn precedence(&self) -> (ViewVersion, bool) {
        (self.version, matches!(self.members, Members::FromLog(_)))
    }
}

/// This node's latest known list of cluster members and trusted root CAs.
#[derive(Debug)]
pub struct LiveMembers {
    cluster: ClusterId,
    snapshot: RwLock<MemberSnapshot>,
}

impl LiveMembers {
    /// Starts with the members in `view`. A manager later switches to its full cluster state
    /// through [`Self::update_from_log`].
    pub fn new(view: &ClusterView) -> Self {
        Self {
            cluster: view.cluster,
            snapshot: RwLock::new(snapshot_from_view(view)),
        }
    }

    /// Replaces the members with those in `view`, unless `view` is older or belongs to another
    /// cluster. Returns whether they were replaced.
    pub fn update_from_view(&self, view: &ClusterView) -> bool {
        view.cluster == self.cluster
            && self.replace_if_newer(view.version, || snapshot_from_view(view))
    }

    /// Like [`Self::update_from_view`], but takes the members from a manager's full cluster state.
    pub fn update_from_log(&self, log: &ClusterState) -> bool {
        log.id() == self.cluster && self.replace_if_newer(log.version(), || snapshot_from_log(log))
    }

    /// Returns the version of the cluster state from which the members were taken.
    pub fn version(&self) -> ViewVersion {
        self.read(|snapshot| snapshot.version)
    }

    fn replace_if_newer(
        &self,
        version: ViewVersion,
        build: impl FnOnce() -> MemberSnapshot,
    ) -> bool {
        if version < self.version() {
            return false;
        }
        // Build the snapshot before taking the write lock, so that TLS handshakes are not blocked
        // meanwhile.
        let next = build();
        let mut snapshot = self.snapshot.write();
        let newer = next.precedence() >= snapshot.precedence();
        if newer {
            *snapshot = next;
        }
        newer
    }

    fn read<T>(&self, read: impl FnOnce(&MemberSnapshot) -> T) -> T {
        read(&self.snapshot.read())
    }
}

impl TrustSource for LiveMembers {
    fn catch_up(&self, log: &ClusterState) {
        if log.version() > self.version() {
            self.update_from_log(log);
        }
    }

    fn trust(&self) -> Arc<TrustBundle> {
        self.read(|snapshot| snapshot.trust.clone())
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        self.read(|snapshot| match &snapshot.members {
            Members::FromLog(members) => members.member_status(&node),
            Members::FromView(peers) => match peers.get(&node) {
                Some(&ViewPeer { role, joined, .. }) => MemberStatus::Member { role, joined },
                None => MemberStatus::Unknown,
            },
        })
    }
}

fn snapshot_from_view(view: &ClusterView) -> MemberSnapshot {
    MemberSnapshot {
        version: view.version,
        trust: Arc::new(view.trust.clone()),
        members: Members::FromView(view.peers.clone()),
    }
}

fn snapshot_from_log(log: &ClusterState) -> MemberSnapshot {
    MemberSnapshot {
        version: log.version(),
        trust: Arc::new(log.trust().clone()),
        members: Members::FromLog(log.member_list().clone()),
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{identity::Role, replicated::command::Command, testing};
    use overlay_control::testing::{apply, initial_state, join, node, tokens, view};

    use super::*;

    #[test]
    fn worker_takes_member_list_from_its_newest_cluster_view() {
        let mut view = testing::view();
        let members = LiveMembers::new(&view);
        let (role, joined) = (Role::Worker, testing::TIME);
        let status = |n| members.member_status(testing::id(n));
        assert_eq!(status(2), MemberStatus::Member { role, joined });
        assert_eq!(status(9), MemberStatus::Unknown);
        assert_eq!(*members.trust(), view.trust);

        view.version.revision += 1;
        view.peers.remove(&testing::id(2));
        assert!(members.update_from_view(&view));
        assert_eq!(status(2), MemberStatus::Unknown);
        // An older view and a view of another cluster are both ignored.
        let mut older = testing::view();
        assert!(!members.update_from_view(&older));
        older.version.incarnation += 1;
        older.cluster = ClusterId::from_bytes([9; 16]);
        assert!(!members.update_from_view(&older));
        assert_eq!(status(2), MemberStatus::Unknown);
    }

    #[test]
    fn manager_distinguishes_left_and_evicted_nodes() {
        let mut state = initial_state();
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
        assert!(members.update_from_log(state.cluster().unwrap()));
        // A view of the same version is less complete than the cluster state, so it is ignored.
        assert!(!members.update_from_view(&view(&state, 1)));
        assert_eq!(members.member_status(node(2)), MemberStatus::Evicted);
        assert_eq!(members.member_status(node(3)), MemberStatus::Left);
        assert!(matches!(
            members.member_status(node(1)),
            MemberStatus::Member {
                role: Role::Manager,
                ..
            }
        ));
    }
}
