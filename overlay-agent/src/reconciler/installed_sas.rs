//! Determines which SAs are installed. An SA counts as installed if it has both an entry in the
//! `sas` map and an XFRM state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_core::{
    cluster::id::Generation,
    dataplane::{
        objects::{Objects, StateKey, StateMode},
        step::from_mapped_bytes,
    },
    key::rotation::{AdoptedSa, Direction, SaUsage, SlotKey, Transmit},
    node::InstalledSa,
    shared_map::SharedSet,
};
use overlay_ebpf::abi::{
    Epoch, Lane, PeerIndex, SaDirection, SecurityAssociation, SecurityAssociationKey, Slot,
    VtepRole,
};

use super::InheritedSas;
use crate::kernel::xfrm;

/// Lists the installed SAs in `objects`. `vteps` supplements the peer addresses from the `vteps`
/// BPF map.
pub fn list_installed(
    objects: &Objects,
    vteps: &BTreeMap<PeerIndex, IpAddr>,
) -> SharedSet<InstalledSa> {
    let index = SaIndex::new(objects, vteps);
    objects
        .maps
        .sas
        .iter()
        .filter_map(|(key, sa)| {
            index.find_state(key, sa)?;
            let sa = parse_entry(sa)?;
            Some((sa.0, slot_key(&sa.1), sa.1.lane))
        })
        .collect()
}

/// Lists the SAs that a previous agent left in the kernel, with the key epoch and key slot that the
/// previous agent used for sending to each peer.
pub fn list_adoptable(objects: &Objects) -> InheritedSas {
    let index = SaIndex::new(objects, &BTreeMap::new());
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

/// Aggregates the SA counters per peer and key slot. The result has the total bytes and the highest
/// sequence number of the slot's parallel SAs (lanes).
pub fn usage(
    objects: &Objects,
    used: &BTreeMap<StateKey, xfrm::Usage>,
) -> BTreeMap<(PeerIndex, SlotKey), SaUsage> {
    let index = SaIndex::new(objects, &BTreeMap::new());
    let mut out: BTreeMap<(PeerIndex, SlotKey), SaUsage> = BTreeMap::new();
    for (key, sa) in &objects.maps.sas {
        let (Some(state), Some((peer, sa))) = (index.find_state(key, sa), parse_entry(sa)) else {
            continue;
        };
        let Some(used) = used.get(state) else {
            continue;
        };
        let slot = out.entry((peer, slot_key(&sa))).or_insert(SaUsage {
            sequence: 0,
            bytes: 0,
        });
        let sequence = match sa.direction {
            Direction::Out => used.sent_sequence,
            Direction::In => used.received_sequence,
        };
        slot.sequence = slot.sequence.max(sequence);
        slot.bytes = slot.bytes.saturating_add(used.bytes);
    }
    out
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

/// An index of the XFRM states by SPI and of the VTEPs by peer.
struct SaIndex<'a> {
    states: BTreeMap<u32, Vec<(&'a StateKey, StateMode)>>,
    vteps: BTreeMap<u32, BTreeSet<IpAddr>>,
}

impl<'a> SaIndex<'a> {
    fn new(objects: &'a Objects, known: &BTreeMap<PeerIndex, IpAddr>) -> Self {
        let mut states: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (key, state) in &objects.states {
            states
                .entry(key.spi.get())
                .or_default()
                .push((key, state.mode));
        }
        let mut vteps: BTreeMap<u32, BTreeSet<IpAddr>> = BTreeMap::new();
        for (key, vtep) in &objects.maps.vteps {
            if vtep.role == VtepRole::Remote {
                let peer_vteps = vteps.entry(vtep.peer).or_default();
                peer_vteps.insert(from_mapped_bytes(&key.address));
            }
        }
        for (peer, vtep) in known {
            vteps.entry(peer.get()).or_default().insert(*vtep);
        }
        Self { states, vteps }
    }

    /// Finds the XFRM state for an entry of the `sas` map. A sender uses the same SPI for all
    /// peers, so outbound states are distinguished by destination. If the peer's address is
    /// unknown, any address matches.
    fn find_state(
        &self,
        key: &SecurityAssociationKey,
        sa: &SecurityAssociation,
    ) -> Option<&'a StateKey> {
        let states = self.states.get(&key.spi)?;
        let vteps = self.vteps.get(&sa.peer);
        let is_match = |(state, mode): &&(&StateKey, StateMode)| match sa.direction {
            SaDirection::Out => {
                *mode == StateMode::Transport
                    && vteps.is_none_or(|vteps| vteps.contains(&state.destination))
            }
            SaDirection::In => {
                matches!(mode, StateMode::Beet { .. })
                    && vteps.is_none_or(|vteps| vteps.contains(&state.source))
            }
        };
        states.iter().find(is_match).map(|(state, _)| *state)
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::dataplane::{
        desired::DataPlane,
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
        let sas = |(peer, config): (&PeerIndex, &overlay_core::dataplane::desired::Peer)| {
            let peer = *peer;
            let name = move |sa: &overlay_core::dataplane::desired::SecurityAssociation| {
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
        assert_eq!(list_installed(&objects, &BTreeMap::new()), all);
        let again = list_adoptable(&objects);
        for (peer, (sas, transmit)) in &again {
            assert_eq!(sas.len(), desired.peers[peer].sas.len());
            assert_eq!(*transmit, desired.peers[peer].transmit);
        }
        let lost = *objects.states.keys().next().unwrap();
        objects.states.remove(&lost);
        let remaining = list_installed(&objects, &BTreeMap::new());
        assert_eq!(remaining.len(), all.len() - 1);
        assert!(remaining.iter().all(|sa| all.contains(sa)));
    }

    #[test]
    fn sa_usage_is_aggregated_per_key_slot() {
        let desired = example();
        let objects = applied(&desired);
        let used: BTreeMap<_, _> = objects
            .states
            .keys()
            .map(|key| {
                let used = xfrm::Usage {
                    bytes: 10,
                    sent_sequence: 3,
                    ..xfrm::Usage::default()
                };
                (*key, used)
            })
            .collect();
        let usage = usage(&objects, &used);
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
