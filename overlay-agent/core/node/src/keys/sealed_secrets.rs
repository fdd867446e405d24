//! Selects the key holders of a node's sealed epoch secrets, and authorizes requests for unseal keys.
//!
//! A key holder gives a caller's disk no more than [`shared_secrets`](super::shared_secrets) gives
//! the caller: the caller must be a member, and the epoch must not be retiring or retired.
//!
//! The disks of an owner and of its key holder together reveal the secrets. A manager with autolock
//! must be neither of the two, because autolock does not encrypt the node's key.

use std::{cmp::Reverse, collections::BTreeMap};

use overlay_cluster::{
    id::{EpochName, NodeId},
    identity::Role,
    key::sealed::{MAX_KEY_HOLDERS, SealingPlan, UnsealKey, UnsealRequest},
    member::MemberKey,
    replicated::view::ClusterView,
};
use overlay_key_rotation::{EpochRole, LogView};

use super::{
    Keys,
    shared_secrets::{common_prefix_len, distance},
};

/// The first release that responds to an [`UnsealRequest`].
const FIRST_RELEASE: (u32, u32) = (0, 8);

impl Keys {
    /// Returns what this node should have on its disk. `has_autolock` matters only for a manager.
    ///
    /// Relayed epochs are not sealed, because a restarted agent knows only the epochs of its view.
    pub fn sealing_plan(&self, view: &ClusterView, has_autolock: bool) -> SealingPlan {
        let held = |name| {
            let (_, secrets) = self.rotation.secrets().find(|(it, _)| *it == name)?;
            secrets.cloned()
        };
        let roles = LogView::roles(view.epochs.current, view.epochs.phase).into_iter();
        let epochs = roles.filter(|(_, role)| *role != EpochRole::Retiring);
        SealingPlan {
            cluster: view.cluster,
            owner: view.node,
            holders: key_holders(view, has_autolock),
            epochs: epochs.map(|(name, _)| (name, held(name))).collect(),
        }
    }

    /// Returns the key for the disk of `caller`, which the control connection must have
    /// authenticated. An epoch after this node's own is allowed, because this node may have been
    /// down during a rotation.
    pub fn unseal_key(
        &self,
        view: &ClusterView,
        caller: &NodeId,
        request: &UnsealRequest,
    ) -> Option<UnsealKey> {
        let current = self.epochs(view).current;
        let is_allowed = view.peers.contains_key(caller)
            && view.peers.contains_key(&view.node)
            && *caller != view.node
            && (request.epoch == current || is_later(request.epoch, current));
        is_allowed.then(|| request.derive_key(view.cluster, *caller, &self.node_key))?
    }
}

/// Compares two epochs without their hashes, which have no meaningful order.
pub(super) fn is_later(epoch: EpochName, than: EpochName) -> bool {
    (epoch.incarnation, epoch.number) > (than.incarnation, than.number)
}

/// Selects the members whose addresses are nearest to this node's, because a site's hosts usually
/// return together.
///
/// A worker does not know which managers have autolock, so it selects none. A manager without autolock
/// can select any member, because its own disk already gives access to the cluster state.
fn key_holders(view: &ClusterView, has_autolock: bool) -> BTreeMap<NodeId, MemberKey> {
    let own = view.peers.get(&view.node);
    let Some(own) = own.filter(|it| it.role == Role::Worker || !has_autolock) else {
        return BTreeMap::new();
    };
    let mut ranked = Vec::new();
    for (node, peer) in view.peers.iter() {
        if *node != view.node
            && (peer.role == Role::Worker || own.role == Role::Manager)
            && peer.contact.software.release() >= Some(FIRST_RELEASE)
        {
            let prefix = common_prefix_len(own.contact.control.ip(), peer.contact.control.ip());
            ranked.push(((Reverse(prefix), distance(node, &view.node)), node, peer));
        }
    }
    if ranked.len() > MAX_KEY_HOLDERS {
        ranked.select_nth_unstable_by_key(MAX_KEY_HOLDERS, |(rank, ..)| *rank);
    }
    let nearest = ranked.into_iter().take(MAX_KEY_HOLDERS);
    nearest.map(|(_, node, peer)| (*node, peer.key)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use overlay_cluster::{
        key::schedule::PublicKey,
        names::SoftwareVersion,
        testing::{id, peer, view},
    };

    use super::*;
    use crate::testing::machine;

    /// Returns the view of node 1 with `members` workers of release 0.8.
    fn view_with(members: u8) -> ClusterView {
        let mut view = view();
        for n in 1..=members {
            let mut peer = peer(n);
            peer.contact.software = SoftwareVersion::new("0.8.0").unwrap();
            view.peers.insert(id(n), peer);
        }
        view
    }

    fn holders(view: &ClusterView, has_autolock: bool) -> BTreeSet<NodeId> {
        key_holders(view, has_autolock).into_keys().collect()
    }

    #[test]
    fn manager_with_autolock_neither_seals_secrets_nor_holds_a_workers_key() {
        // Node 5 runs an earlier release.
        let mut view = view_with(4);
        view.peers.get_mut(&id(2)).unwrap().role = Role::Manager;
        assert_eq!(holders(&view, true), [3, 4].map(id).into());
        assert_eq!(holders(&view, false), [3, 4].map(id).into());

        view.peers.get_mut(&id(1)).unwrap().role = Role::Manager;
        assert_eq!(holders(&view, true), BTreeSet::new());
        assert_eq!(holders(&view, false), [2, 3, 4].map(id).into());

        view.peers.remove(&id(1));
        assert_eq!(holders(&view, false), BTreeSet::new());
    }

    #[test]
    fn key_holders_are_bounded_and_include_the_nearest_members() {
        let holders = holders(&view_with(200), false);
        assert_eq!(holders.len(), MAX_KEY_HOLDERS);
        assert!((2..64).all(|n| holders.contains(&id(n))));
    }

    #[test]
    fn key_holder_refuses_former_members_and_earlier_epochs() {
        let mut view = view_with(5);
        view.epochs.current.number = 5;
        let (machine, current) = (machine(view.clone()), view.epochs.current);
        let is_granted = |view: &ClusterView, caller, number, hash| {
            let request = UnsealRequest {
                epoch: EpochName {
                    number,
                    hash,
                    ..current
                },
                public: PublicKey::from_bytes([9; 32]),
            };
            let key = machine.keys().unseal_key(view, &id(caller), &request);
            key.is_some()
        };
        assert!(is_granted(&view, 2, 5, current.hash));
        assert!(is_granted(&view, 2, 6, [0; 8]));
        assert!(!is_granted(&view, 2, 4, current.hash));
        assert!(!is_granted(&view, 2, 5, [0xff; 8]));
        assert!(!is_granted(&view, 6, 5, current.hash));
        view.peers.remove(&id(1));
        assert!(!is_granted(&view, 2, 5, current.hash));
    }
}
