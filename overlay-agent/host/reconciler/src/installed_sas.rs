//! Determines which SAs are installed. An SA counts as installed if it has both an entry in the
//! `sas` map and an XFRM state.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::id::Generation;
use overlay_dataplane::{
    desired::DataPlane,
    objects::{Objects, StateKey, StateMode, XfrmState},
    step::{from_mapped_bytes, to_mapped_bytes},
};
use overlay_ebpf::abi::{
    Epoch, Lane, PeerIndex, SaDirection, SecurityAssociation, SecurityAssociationKey, Slot, Spi,
    Vtep, VtepKey, VtepRole,
};
use overlay_kernel::xfrm;
use overlay_key_rotation::{
    AdoptedSa, Direction, LaneCounters, SlotKey, Transmit, sas::InstalledSa,
};
use overlay_primitives::shared_map::{SharedMap, SharedSet};

use super::InheritedSas;

/// The installed SAs, with the kernel tables from which they were last derived.
#[derive(Default)]
pub struct InstalledSas {
    installed: SharedSet<InstalledSa>,
    entries: SharedMap<SecurityAssociationKey, SecurityAssociation>,
    states: SharedMap<StateKey, XfrmState>,
    vteps: SharedMap<VtepKey, Vtep>,
}

impl InstalledSas {
    /// Returns the installed SAs in `objects`. This examines only the SAs that have changed since
    /// the previous call, unless one of them is incomplete or has an unknown address.
    pub fn update(&mut self, objects: &Objects, desired: &DataPlane) -> SharedSet<InstalledSa> {
        if self.apply_changes(objects, desired).is_none() {
            self.installed.update_to(&list_installed(objects, desired));
        }
        self.entries = objects.maps.sas.clone();
        self.vteps = objects.maps.vteps.clone();
        self.states = objects.states.clone();
        self.installed.clone()
    }

    /// Returns `None` if a change needs a search of all SAs.
    fn apply_changes(&mut self, objects: &Objects, desired: &DataPlane) -> Option<()> {
        let entries = &objects.maps.sas;
        let mut changed: BTreeSet<_> = self.entries.diff(entries).map(|it| *it.key).collect();
        for state in self.states.diff(&objects.states) {
            let address = to_mapped_bytes(state.key.destination);
            let vteps = [&objects.maps.vteps, &self.vteps];
            let receivers = vteps.map(|vteps| vteps.get(&VtepKey { address }));
            receivers.iter().find(|vtep| vtep.is_some())?;
            changed.extend(
                receivers
                    .into_iter()
                    .flatten()
                    .map(|vtep| SecurityAssociationKey {
                        spi: state.key.spi.get(),
                        receiver: vtep.peer,
                    }),
            );
        }
        for sa in changed
            .iter()
            .filter_map(|key| installed_sa(self.entries.get(key)?))
        {
            self.installed.remove(&sa);
        }
        for (key, sa) in changed
            .iter()
            .filter_map(|key| Some((key, entries.get(key)?)))
        {
            find_desired_state(objects, desired, key, sa)?;
            self.installed.extend(installed_sa(sa));
        }
        Some(())
    }
}

/// Finds the XFRM state for an entry of the `sas` map between the desired addresses of both nodes.
fn find_desired_state<'a>(
    objects: &'a Objects,
    desired: &DataPlane,
    key: &SecurityAssociationKey,
    sa: &SecurityAssociation,
) -> Option<&'a XfrmState> {
    let spi = Spi::new(key.spi).ok()?;
    let remote = desired.peers.get(&PeerIndex::new(sa.peer).ok()?)?.vtep;
    desired.node.vteps.iter().find_map(|&local| {
        let (source, destination) = match sa.direction {
            SaDirection::Out => (local, remote),
            SaDirection::In => (remote, local),
        };
        let state = objects.states.get(&StateKey {
            source,
            destination,
            spi,
        });
        state.filter(|state| direction(state.mode) == Some(sa.direction))
    })
}

/// Lists the installed SAs in `objects`. The addresses of the desired peers supplement those in the
/// `vteps` BPF map.
fn list_installed(objects: &Objects, desired: &DataPlane) -> SharedSet<InstalledSa> {
    let known = desired
        .peers
        .values()
        .map(|peer| (peer.index.get(), peer.vtep));
    let index = SaIndex::new(objects, known);
    let entries = objects.maps.sas.iter();
    entries
        .filter(|(key, sa)| index.find_state(key, sa).is_some())
        .filter_map(|(_, sa)| installed_sa(sa))
        .collect()
}

fn installed_sa(entry: &SecurityAssociation) -> Option<InstalledSa> {
    let (peer, sa) = parse_entry(entry)?;
    Some((peer, slot_key(&sa), sa.lane))
}

/// Lists the SAs that a previous agent left in the kernel, with the key epoch and key slot that the
/// previous agent used for sending to each peer.
pub fn list_adoptable(objects: &Objects) -> InheritedSas {
    let index = SaIndex::new(objects, []);
    let mut adoptable = InheritedSas::new();
    for (key, sa) in &objects.maps.sas {
        if index.find_state(key, sa).is_some()
            && let Some((peer, sa)) = parse_entry(sa)
        {
            adoptable.entry(peer).or_default().0.push(sa);
        }
    }
    for (key, entry) in &objects.maps.peers {
        if let Ok(peer) = PeerIndex::new(key.peer)
            && let Some((_, transmit)) = adoptable.get_mut(&peer)
            && entry.tx.lanes > 0
        {
            *transmit = Some(Transmit {
                epoch: Epoch::new(entry.tx.epoch),
                slot: Slot::new(entry.tx.slot),
                lanes: entry.tx.lanes,
            });
        }
    }
    adoptable
}

/// Returns the peer and key slot of an installed SA, and the counters that apply to its direction.
pub fn lane_counters(objects: &Objects, key: StateKey, used: xfrm::Usage) -> Option<LaneCounters> {
    let address = to_mapped_bytes(key.destination);
    let receiver = objects.maps.vteps.get(&VtepKey { address })?.peer;
    let spi = key.spi.get();
    let entry = objects
        .maps
        .sas
        .get(&SecurityAssociationKey { spi, receiver })?;
    let (peer, slot, _) = installed_sa(entry)?;
    let sequence = match slot.direction {
        Direction::Out => used.sent_sequence,
        Direction::In => used.received_sequence,
    };
    let errors = [used.outside_window, used.replayed, used.integrity_failed];
    Some(LaneCounters {
        peer,
        slot,
        id: (entry.key_id, used.installed_at),
        sequence,
        bytes: used.bytes,
        packets: used.packets,
        rejected: errors.into_iter().map(u64::from).sum(),
    })
}

fn slot_key(sa: &AdoptedSa) -> SlotKey {
    SlotKey {
        direction: sa.direction,
        slot: sa.slot,
    }
}

/// Decodes the peer and SA from an entry of the `sas` map. Returns `None` if the lane or peer index
/// is out of range.
fn parse_entry(sa: &SecurityAssociation) -> Option<(PeerIndex, AdoptedSa)> {
    let adopted = AdoptedSa {
        direction: match sa.direction {
            SaDirection::Out => Direction::Out,
            SaDirection::In => Direction::In,
        },
        epoch: Epoch::new(sa.epoch),
        slot: Slot::new(sa.slot),
        lane: Lane::new(sa.lane).ok()?,
        sender_generation: Generation(sa.sender_generation),
        receiver_generation: Generation(sa.receiver_generation),
    };
    Some((PeerIndex::new(sa.peer).ok()?, adopted))
}

/// Returns the direction of the SAs that have this mode.
const fn direction(mode: StateMode) -> Option<SaDirection> {
    match mode {
        StateMode::Transport => Some(SaDirection::Out),
        StateMode::Beet { .. } => Some(SaDirection::In),
        StateMode::Other => None,
    }
}

/// An index of the XFRM states by SPI and of the VTEPs by peer.
struct SaIndex<'a> {
    /// The states with their directions, sorted by SPI and then by the peer's address.
    states: Vec<(SaDirection, &'a StateKey)>,
    /// The peer indices with their addresses, sorted.
    vteps: Vec<(u32, IpAddr)>,
}

impl<'a> SaIndex<'a> {
    fn new(objects: &'a Objects, known: impl IntoIterator<Item = (u32, IpAddr)>) -> Self {
        let states = objects.states.iter();
        let states = states.filter_map(|(key, state)| Some((direction(state.mode)?, key)));
        let mut states: Vec<_> = states.collect();
        states.sort_unstable_by_key(Self::sort_key);
        let vteps = objects.maps.vteps.iter();
        let mut vteps: Vec<_> = vteps
            .filter(|(_, vtep)| vtep.role == VtepRole::Remote)
            .map(|(key, vtep)| (vtep.peer, from_mapped_bytes(&key.address)))
            .chain(known)
            .collect();
        vteps.sort_unstable();
        Self { states, vteps }
    }

    /// Returns a state's SPI, whether the state is outbound, and the peer's address.
    fn sort_key((direction, key): &(SaDirection, &StateKey)) -> (u32, bool, Option<IpAddr>) {
        match direction {
            SaDirection::Out => (key.spi.get(), true, Some(key.destination)),
            SaDirection::In => (key.spi.get(), false, Some(key.source)),
        }
    }

    /// Finds the XFRM state for an entry of the `sas` map. A sender uses the same SPI for all
    /// peers, so outbound states are distinguished by destination. If the peer's address is
    /// unknown, any address matches.
    fn find_state(
        &self,
        key: &SecurityAssociationKey,
        sa: &SecurityAssociation,
    ) -> Option<&'a StateKey> {
        let is_outbound = sa.direction == SaDirection::Out;
        let find = |address: Option<IpAddr>| {
            let wanted = (key.spi, is_outbound, address);
            let at = self
                .states
                .partition_point(|it| Self::sort_key(it) < wanted);
            let state = self.states.get(at)?;
            let found = Self::sort_key(state);
            (found == (key.spi, is_outbound, address.or(found.2))).then_some(state.1)
        };
        let first = self.vteps.partition_point(|(peer, _)| *peer < sa.peer);
        let vteps = self.vteps[first..].iter();
        let mut vteps = vteps.take_while(|(peer, _)| *peer == sa.peer).peekable();
        match vteps.peek() {
            Some(_) => vteps.find_map(|(_, address)| find(Some(*address))),
            None => find(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::{
        reconcile::reconcile,
        testing::{SimulatedKernel, example},
    };

    use super::*;

    fn applied(desired: &DataPlane) -> Objects {
        let mut kernel = SimulatedKernel::default();
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(reconcile(&mut kernel, desired, || false))
            .unwrap();
        kernel.objects
    }

    fn desired_sas(desired: &DataPlane) -> SharedSet<InstalledSa> {
        let sas = |(peer, config): (&PeerIndex, &overlay_dataplane::desired::Peer)| {
            let peer = *peer;
            let name = move |sa: &overlay_dataplane::desired::SecurityAssociation| {
                let (direction, slot) = (sa.direction, sa.slot);
                (peer, SlotKey { direction, slot }, sa.lane)
            };
            config.sas.iter().map(name).collect::<Vec<_>>()
        };
        desired.peers.iter().flat_map(sas).collect()
    }

    #[test]
    fn installed_sas_are_listed_unless_xfrm_state_is_missing() {
        let desired = example();
        let mut objects = applied(&desired);
        let all = desired_sas(&desired);
        assert!(!all.is_empty());
        let mut installed = InstalledSas::default();
        assert_eq!(installed.update(&objects, &desired), all);
        let again = list_adoptable(&objects);
        for (peer, (sas, transmit)) in &again {
            assert_eq!(sas.len(), desired.peers[peer].sas.len());
            assert_eq!(*transmit, desired.peers[peer].transmit);
        }
        let lost = *objects.states.keys().next().unwrap();
        objects.states.remove(&lost);
        let remaining = installed.update(&objects, &desired);
        assert_eq!(remaining.len(), all.len() - 1);
        assert!(remaining.iter().all(|sa| all.contains(sa)));
    }

    #[test]
    fn sas_of_a_changed_peer_are_found_without_a_full_search() {
        let full = example();
        let mut peers = full.peers.values();
        let index = peers.find(|peer| !peer.sas.is_empty()).unwrap().index;
        let mut keyless = full.clone();
        let peer = keyless.peers.get_mut(&index).unwrap();
        (peer.sas, peer.transmit) = (Vec::new(), None);
        let mut installed = InstalledSas::default();
        for desired in [&keyless, &full, &keyless] {
            let objects = applied(desired);
            assert_eq!(installed.apply_changes(&objects, desired), Some(()));
            assert_eq!(installed.installed, desired_sas(desired));
            installed.update(&objects, desired);
        }
    }

    #[test]
    fn sa_usage_is_aggregated_per_key_slot() {
        let desired = example();
        let objects = applied(&desired);
        let lanes: Vec<_> = objects
            .states
            .keys()
            .filter_map(|key| {
                let used = xfrm::Usage {
                    bytes: 10,
                    sent_sequence: 3,
                    ..xfrm::Usage::default()
                };
                lane_counters(&objects, *key, used)
            })
            .collect();
        let usage = overlay_key_rotation::UsageHistory::default().update(&lanes);
        for ((peer, slot), usage) in &usage {
            let sas = desired.peers[peer].sas.iter();
            let lanes = sas
                .filter(|sa| (sa.direction, sa.slot) == (slot.direction, slot.slot))
                .count();
            assert_eq!(usage.bytes, 10 * lanes as u64);
            let sent = if slot.direction == Direction::Out {
                3
            } else {
                0
            };
            assert_eq!(usage.sequence, sent);
        }
        assert!(usage.len() >= 2);
    }
}
