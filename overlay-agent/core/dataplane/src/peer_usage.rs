//! Tracks which key epochs and networks the peers of a data plane use.

use std::collections::BTreeSet;

use overlay_ebpf::abi::{Epoch, PeerIndex, Vni};
use overlay_primitives::{counts::Counts, shared_map::SharedMap};

use super::{
    desired::{DataPlane, Peer},
    path::PathKind,
};

/// The epochs and networks that at least one peer uses.
#[derive(Debug, Default)]
pub struct PeerUsage {
    epochs: Counts<Epoch>,
    networks: Counts<Vni>,
}

impl PeerUsage {
    pub fn new(peers: &SharedMap<PeerIndex, Peer>) -> Self {
        let mut usage = Self::default();
        peers.values().for_each(|peer| usage.count(peer, true));
        usage
    }

    /// Replaces the peers `old` with `new`. Returns the peers that are new, or have another VTEP or
    /// UDP route.
    pub fn update(
        &mut self,
        old: &SharedMap<PeerIndex, Peer>,
        new: &SharedMap<PeerIndex, Peer>,
    ) -> Vec<PeerIndex> {
        let mut moved = Vec::new();
        for peer in old.diff(new) {
            peer.new.into_iter().for_each(|it| self.count(it, true));
            peer.old.into_iter().for_each(|it| self.count(it, false));
            let [before, after] =
                [peer.old, peer.new].map(|it| it.map(|peer| (peer.vtep, peer.udp)));
            moved.extend((after.is_some() && after != before).then_some(*peer.key));
        }
        moved
    }

    fn count(&mut self, peer: &Peer, is_added: bool) {
        for sa in &peer.sas {
            self.epochs.count(sa.epoch, is_added);
        }
        for vni in &peer.networks {
            self.networks.count(*vni, is_added);
        }
    }

    /// Returns the oldest and the newest epoch among the desired SAs that may be live. Rotations
    /// never overlap, so an SA that is two epochs behind was kept for an overdue pair.
    pub fn live_epochs(&self) -> Option<(Epoch, Epoch)> {
        let newest = *self.epochs.values().last()?;
        let mut epochs = self.epochs.values();
        let oldest = epochs.find(|epoch| newest.get() - epoch.get() <= 1)?;
        Some((*oldest, newest))
    }

    /// Returns the kinds of network (plain or encrypted) that this node shares with any peer.
    pub fn path_kinds(&self, desired: &DataPlane) -> BTreeSet<PathKind> {
        let networks = self.networks.values();
        let networks = networks.filter_map(|vni| desired.networks.get(vni));
        networks
            .flat_map(|network| PathKind::ALL.into_iter().filter(|it| network.uses(*it)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::any_data_plane;

    #[test]
    fn kept_sas_do_not_count_as_a_live_epoch() {
        for (epochs, oldest) in [(&[3, 9][..], 9), (&[3, 8, 9], 8), (&[9], 9)] {
            let mut usage = PeerUsage::default();
            for epoch in epochs {
                usage.epochs.count(Epoch::new(*epoch), true);
            }
            let expected = (Epoch::new(oldest), Epoch::new(9));
            assert_eq!(usage.live_epochs(), Some(expected));
        }
    }

    proptest! {
        #[test]
        fn updated_usage_describes_the_new_peers(old in any_data_plane(), new in any_data_plane()) {
            let mut usage = PeerUsage::new(&old.peers);
            let moved = usage.update(&old.peers, &new.peers);
            let peers = || new.peers.values();
            let epochs = peers().flat_map(|peer| &peer.sas).map(|sa| sa.epoch);
            prop_assert_eq!(usage.live_epochs().map(|(_, newest)| newest), epochs.max());
            prop_assert_eq!(usage.live_epochs(), PeerUsage::new(&new.peers).live_epochs());
            let networks = peers().flat_map(|peer| &peer.networks);
            let kinds = networks.map(|vni| PathKind::from_encrypted(new.networks[vni].encrypted));
            prop_assert_eq!(usage.path_kinds(&new), kinds.collect::<BTreeSet<_>>());
            for peer in peers() {
                let stays = old.peers.get(&peer.index).is_some_and(|it| it.vtep == peer.vtep);
                prop_assert_eq!(moved.contains(&peer.index), !stays);
            }
        }
    }
}
