//! A model of a host's kernel: its IPsec SAs, the key slot in which it transmits to each peer, and
//! its local endpoints.
//!
//! The model assumes continuous traffic: at every instant, a host sends to every peer for which it
//! has a transmit key.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use overlay_cluster::id::Generation;
use overlay_dataplane::desired::{DataPlane, Keying, Peer};
use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Vni};
use overlay_key_rotation::{AdoptedSa, Direction, SlotKey, Transmit, sas::InstalledSa};
use overlay_primitives::{shared_map::SharedSet, time::Instant};

/// The first eight bytes of a key, which are enough to distinguish keys.
pub type KeyId = u64;

/// The installed IPsec SAs of one key slot. There is one SA for each parallel lane.
#[derive(Debug, Clone)]
pub struct KernelSlot {
    epoch: Epoch,
    sender_generation: u64,
    receiver_generation: u64,
    pub keys: BTreeMap<Lane, KeyId>,
    /// For an outbound key slot, the time at which the host stopped transmitting with its keys.
    last_sent: Option<Instant>,
}

/// The key slots that are installed for one peer, and the slot used to transmit to that peer.
#[derive(Debug, Default)]
pub struct KernelPeer {
    pub slots: BTreeMap<SlotKey, KernelSlot>,
    pub transmit: Option<Transmit>,
}

type Keys = BTreeMap<Lane, KeyId>;

/// A change to a peer's IPsec key slots that could affect traffic.
#[derive(Debug)]
pub enum SlotChange {
    /// The host starts to transmit with these keys.
    Opened(Keys),
    /// The inbound SAs with these keys were removed. The caller must check whether the peer was
    /// still transmitting with them.
    Closed(Keys),
    /// The outbound SAs with these keys were removed. The duration is the time since their last
    /// packet.
    Dropped(Keys, Duration),
}

#[derive(Debug, Default)]
pub struct Kernel {
    pub peers: BTreeMap<PeerIndex, KernelPeer>,
    /// The data plane that the agent applied last.
    pub plan: Option<Box<DataPlane>>,
}

impl Kernel {
    /// Maximum number of installed IPsec key slots per peer and direction.
    const MAX_SLOTS_PER_DIRECTION: usize = 4;

    /// Counts the SAs in `plan` that are not installed yet.
    pub fn count_missing_sas(&self, plan: &DataPlane) -> usize {
        let sas = plan.peers.iter().flat_map(|(index, peer)| {
            let known = self.peers.get(index);
            peer.sas.iter().filter(move |sa| {
                let slot = SlotKey {
                    direction: sa.direction,
                    slot: sa.slot,
                };
                known.is_none_or(|known| !known.slots.contains_key(&slot))
            })
        });
        sas.count()
    }

    /// Applies `plan` to the kernel. `should_reject` is called for each new key slot and decides
    /// whether its installation fails.
    ///
    /// Returns the newly installed outbound keys, and the changes per peer that could affect
    /// traffic.
    pub fn apply(
        &mut self,
        plan: Box<DataPlane>,
        now: Instant,
        mut should_reject: impl FnMut() -> bool,
    ) -> (Vec<KeyId>, Vec<(PeerIndex, SlotChange)>) {
        let (mut sent, mut changes) = (Vec::new(), Vec::new());
        let peers: BTreeSet<PeerIndex> = self
            .peers
            .keys()
            .chain(plan.peers.keys())
            .copied()
            .collect();
        for index in peers {
            let state = self.peers.entry(index).or_default();
            let desired = plan.peers.get(&index);
            sent.extend(state.install(desired, &mut should_reject));
            let changed = state.switch_tx_slot(desired, now).into_iter();
            let changed = changed.chain(state.remove_stale_slots(desired, now));
            changes.extend(changed.map(|change| (index, change)));
            for direction in [Direction::In, Direction::Out] {
                let installed = state.slots.keys().filter(|key| key.direction == direction);
                assert!(
                    installed.count() <= Self::MAX_SLOTS_PER_DIRECTION,
                    "a peer has too many slots"
                );
            }
            if state.slots.is_empty() {
                self.peers.remove(&index);
            }
        }
        self.plan = Some(plan);
        (sent, changes)
    }

    pub fn installed_sas(&self) -> SharedSet<InstalledSa> {
        let peers = self.peers.iter();
        let installed = peers.flat_map(|(peer, state)| {
            state.slots.iter().flat_map(move |(key, slot)| {
                let lanes = slot.keys.keys();
                lanes.map(move |lane| (*peer, *key, *lane))
            })
        });
        installed.collect()
    }

    /// Removes the SAs of a slot without the agent's involvement, as `ip xfrm state flush` would.
    pub fn flush_slot(&mut self, peer: PeerIndex, key: SlotKey, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer) {
            let sends = state.transmit.is_some_and(|it| it.slot == key.slot);
            if key.direction == Direction::Out && sends {
                state.stop_transmitting(now);
                state.transmit = None;
            }
            state.slots.remove(&key);
        }
    }

    /// Returns the SAs and the transmit slot of each peer, as a restarted agent reads them from the
    /// kernel.
    pub fn adoptable_sas(&self) -> Vec<(PeerIndex, Vec<AdoptedSa>, Option<Transmit>)> {
        let of_peer = |state: &KernelPeer| {
            let sas = state.slots.iter().flat_map(|(key, slot)| {
                slot.keys.keys().map(|lane| AdoptedSa {
                    direction: key.direction,
                    epoch: slot.epoch,
                    slot: key.slot,
                    lane: *lane,
                    sender_generation: Generation(slot.sender_generation),
                    receiver_generation: Generation(slot.receiver_generation),
                })
            });
            sas.collect()
        };
        self.peers
            .iter()
            .map(|(peer, state)| (*peer, of_peer(state), state.transmit))
            .collect()
    }

    /// Returns whether the kernel has inbound SAs from `sender` with exactly these keys.
    pub fn can_decrypt(&self, sender: PeerIndex, keys: &Keys) -> bool {
        self.peers.get(&sender).is_some_and(|state| {
            let mut slots = state.slots.iter();
            slots.any(|(key, slot)| key.direction == Direction::In && slot.keys == *keys)
        })
    }

    /// Returns the addresses of the containers on this host.
    pub fn local_addresses(&self) -> impl Iterator<Item = (Vni, IpAddr)> {
        let endpoints = self.plan.iter().flat_map(|plan| &plan.local_endpoints);
        endpoints.flat_map(|endpoint| endpoint.addresses.iter().map(|(ip, _)| (endpoint.vni, *ip)))
    }
}

impl KernelPeer {
    fn install(
        &mut self,
        desired: Option<&Peer>,
        should_reject: &mut impl FnMut() -> bool,
    ) -> Vec<KeyId> {
        let mut sent = Vec::new();
        let mut new: BTreeMap<SlotKey, Option<KernelSlot>> = BTreeMap::new();
        for sa in desired.into_iter().flat_map(|peer| &peer.sas) {
            let slot = SlotKey {
                direction: sa.direction,
                slot: sa.slot,
            };
            let Keying::Keyed(material) = &sa.keying else {
                continue;
            };
            let key = key_id(material.expose());
            if let Some(known) = self.slots.get(&slot) {
                let same = known.keys.get(&sa.lane) == Some(&key);
                assert!(
                    same,
                    "an SPI is given a new key while the kernel holds the old SA"
                );
                continue;
            }
            let created = new.entry(slot).or_insert_with(|| {
                (!should_reject()).then(|| KernelSlot {
                    epoch: sa.epoch,
                    sender_generation: sa.sender_generation,
                    receiver_generation: sa.receiver_generation,
                    keys: BTreeMap::new(),
                    last_sent: None,
                })
            });
            if let Some(created) = created {
                created.keys.insert(sa.lane, key);
                if sa.direction == Direction::Out {
                    sent.push(key);
                }
            }
        }
        let created = new.into_iter().filter_map(|(key, slot)| Some((key, slot?)));
        self.slots.extend(created);
        sent
    }

    /// Switches transmission to the desired key slot if all of that slot's SAs are installed.
    /// Otherwise stops transmitting.
    fn switch_tx_slot(&mut self, desired: Option<&Peer>, now: Instant) -> Option<SlotChange> {
        let transmit = desired.and_then(|peer| peer.transmit).filter(|transmit| {
            let slot = SlotKey {
                direction: Direction::Out,
                slot: transmit.slot,
            };
            let slot = self.slots.get(&slot);
            slot.is_some_and(|slot| slot.keys.len() >= usize::from(transmit.lanes))
        });
        if transmit == self.transmit {
            return None;
        }
        self.stop_transmitting(now);
        self.transmit = transmit;
        self.tx_keys().map(SlotChange::Opened)
    }

    fn remove_stale_slots(&mut self, desired: Option<&Peer>, now: Instant) -> Vec<SlotChange> {
        let is_desired = |key: &SlotKey| {
            let mut sas = desired.into_iter().flat_map(|peer| &peer.sas);
            sas.any(|sa| (sa.direction, sa.slot) == (key.direction, key.slot))
        };
        let stale: Vec<_> = self
            .slots
            .keys()
            .filter(|key| !is_desired(key))
            .copied()
            .collect();
        let removed = stale.into_iter().rev().filter_map(|key| {
            let slot = self.slots.remove(&key)?;
            match (key.direction, slot.last_sent) {
                (Direction::In, _) => Some(SlotChange::Closed(slot.keys)),
                (Direction::Out, Some(last)) => {
                    Some(SlotChange::Dropped(slot.keys, now.since(last)))
                }
                (Direction::Out, None) => None,
            }
        });
        removed.collect()
    }

    fn stop_transmitting(&mut self, now: Instant) {
        if let Some(transmit) = self.transmit {
            let slot = SlotKey {
                direction: Direction::Out,
                slot: transmit.slot,
            };
            if let Some(slot) = self.slots.get_mut(&slot) {
                slot.last_sent = Some(now);
            }
        }
    }

    /// Returns the keys of the current transmit slot.
    pub fn tx_keys(&self) -> Option<Keys> {
        let slot = SlotKey {
            direction: Direction::Out,
            slot: self.transmit?.slot,
        };
        Some(self.slots.get(&slot)?.keys.clone())
    }

    /// Returns whether the host stopped transmitting with `keys` less than `within` before `now`.
    pub fn sent_recently(&self, keys: &Keys, within: Duration, now: Instant) -> bool {
        self.slots.values().any(|slot| {
            let is_recent = slot.last_sent.is_some_and(|last| now.since(last) < within);
            slot.keys == *keys && is_recent
        })
    }
}

pub fn key_id(key: &[u8]) -> KeyId {
    key.iter()
        .take(8)
        .fold(0, |name, byte| name << 8 | u64::from(*byte))
}
