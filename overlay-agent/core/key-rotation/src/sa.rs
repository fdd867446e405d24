//! The types that describe one peer's desired SAs to the data plane, and the results that the data
//! plane reports back.

use overlay_cluster::id::Generation;
use overlay_ebpf::abi::{Epoch, Lane, Slot};
use overlay_primitives::secret::KeyMaterial;
use serde::{Deserialize, Serialize};

/// The direction of an SA, as seen from this node. `In` sorts before `Out`, because inbound SAs are
/// installed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    In,
    Out,
}

/// Specifies whether a desired SA must be installed with a new key or only retained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Keying {
    /// The SA must be installed with this key. The key is emitted only this once.
    Keyed(KeyMaterial),
    /// The key was emitted earlier, by this agent or a previous run. The SA must be retained, and
    /// must never be reinstalled.
    Adopted,
}

/// A desired SA for one lane of the traffic to or from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sa {
    pub direction: Direction,
    pub epoch: Epoch,
    pub slot: Slot,
    pub lane: Lane,
    pub sender_generation: Generation,
    pub receiver_generation: Generation,
    pub keying: Keying,
}

/// Selects the outbound SAs that carry traffic to a peer: lanes 0 to `lanes - 1` of one slot.
///
/// The data-plane file stores this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transmit {
    pub epoch: Epoch,
    pub slot: Slot,
    /// The number of SA lanes in use, 1 to 16.
    pub lanes: u8,
}

/// The desired SAs of one peer. If there are none, encrypted traffic to the peer is dropped.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerSas {
    /// The SAs to transmit with. If `None`, encrypted traffic to the peer is dropped.
    pub transmit: Option<Transmit>,
    /// The SAs of both directions, with the inbound SAs first.
    pub sas: Vec<Sa>,
}

/// An SA that a previous agent run installed. The agent finds these in the `sas` BPF map at
/// startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdoptedSa {
    pub direction: Direction,
    pub epoch: Epoch,
    pub slot: Slot,
    pub lane: Lane,
    pub sender_generation: Generation,
    pub receiver_generation: Generation,
}

impl AdoptedSa {
    /// Returns the generation in which this node installed the SA.
    pub const fn local_generation(&self) -> Generation {
        match self.direction {
            Direction::In => self.receiver_generation,
            Direction::Out => self.sender_generation,
        }
    }
}

/// Identifies one of a peer's key slots by direction and number. The SAs of a slot are installed
/// and removed together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotKey {
    pub direction: Direction,
    pub slot: Slot,
}

/// A change in the kernel state of a slot's SAs, as reported by the data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KernelEvent {
    /// The SAs of all lanes were installed.
    Installed,
    /// At least one lane's SA could not be installed. The slot's other SAs must be removed.
    Failed,
    /// The slot was released, and all its SAs have been removed from the kernel.
    Removed,
    /// An installed SA has disappeared, because it was deleted manually or reached its hard limit.
    Lost,
}
