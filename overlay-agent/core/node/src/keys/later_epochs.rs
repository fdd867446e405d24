//! Tracks the members that use a later epoch than this node. While no manager is reachable, the
//! node asks them for that epoch, because two members in different epochs cannot exchange keys.

use std::net::SocketAddr;

use overlay_cluster::{
    id::{EpochName, NodeId},
    replicated::view::ClusterView,
};
use overlay_gossip::record::RecordKey;

use super::{Keys, sealed_secrets::is_later};
use crate::shared::SharedState;

/// Maximum number of tracked members. One honest member is enough.
const MAX_MEMBERS_AHEAD: usize = 4;

/// The first release that follows a later epoch while it has the secrets of its own.
const FIRST_RELEASE: (u32, u32) = (0, 8);

impl Keys {
    /// Records that the authenticated member `node` has announced an ephemeral key for `epoch`.
    pub(crate) fn observe_epoch(&mut self, view: &ClusterView, node: NodeId, epoch: EpochName) {
        if node == view.node || !is_later(epoch, self.epochs(view).current) {
            return;
        }
        self.forget_member_ahead(&node);
        if self.members_ahead.len() == MAX_MEMBERS_AHEAD {
            self.members_ahead.pop_front();
        }
        self.members_ahead.push_back((node, epoch));
    }

    pub(crate) fn forget_member_ahead(&mut self, node: &NodeId) {
        self.members_ahead.retain(|(known, _)| known != node);
    }

    /// Returns the members to ask for a later epoch, each with its listed address.
    pub fn members_ahead(&self, view: &ClusterView) -> Vec<(NodeId, SocketAddr)> {
        let current = self.epochs(view).current;
        let ahead = self.members_ahead.iter();
        ahead
            .filter(|(_, epoch)| is_later(*epoch, current))
            .filter_map(|(node, _)| Some((*node, view.peers.get(node)?.contact.control)))
            .collect()
    }

    /// Whether this node can create SAs in its current epoch with a member that would not follow it
    /// to a later epoch.
    pub(super) fn must_keep_epoch(&self, shared: &SharedState) -> bool {
        let epoch = self.epochs(&shared.view).current;
        let key = RecordKey::Ephemeral { epoch };
        !self.missing_secrets().contains(&epoch)
            && shared.view.peers.iter().any(|(node, peer)| {
                peer.contact.software.release() < Some(FIRST_RELEASE)
                    && shared.gossip.store().get(*node, &key).is_some()
            })
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        key::schedule::EpochSecrets,
        names::SoftwareVersion,
        testing::{id, view},
    };
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, machine};

    #[test]
    fn only_the_last_members_with_a_later_epoch_are_asked() {
        let mut view = view();
        let (mut keys, current) = (machine(view.clone()).keys, view.epochs.current);
        let later = EpochName {
            number: 2,
            ..current
        };
        keys.observe_epoch(&view, id(2), current);
        keys.observe_epoch(&view, id(1), later);
        assert_eq!(keys.members_ahead(&view), []);

        // Node 6 is not a member.
        for n in [2, 3, 3, 4, 5, 6] {
            keys.observe_epoch(&view, id(n), later);
        }
        keys.forget_member_ahead(&id(4));
        let asked = keys.members_ahead(&view).into_iter().map(|(node, _)| node);
        assert_eq!(Vec::from_iter(asked), [id(3), id(5)]);
        view.epochs.current = later;
        assert_eq!(keys.members_ahead(&view), []);
    }

    #[test]
    fn node_keeps_an_epoch_that_a_member_of_release_0_7_uses() {
        let rng = &mut StdRng::seed_from_u64(1);
        for (release, must_keep) in [("0.7.0", true), ("0.8.0", false)] {
            let (mut view, secrets) = (view(), EpochSecrets::random(rng));
            let name = secrets.name(0, 1);
            (view.epochs.current, view.epochs.live) = (name, vec![name]);
            // Only node 1 announces a key, so the test sets the release of node 1.
            let contact = &mut view.peers.get_mut(&id(1)).unwrap().contact;
            contact.software = SoftwareVersion::new(release).unwrap();
            let mut machine = machine(view);
            assert!(!machine.keys.must_keep_epoch(&machine.shared));
            machine.handle_secrets(name, secrets, NOW, rng).unwrap();
            assert_eq!(machine.keys.must_keep_epoch(&machine.shared), must_keep);
        }
    }
}
