//! Alarms for key rotation faults that require an operator's attention. The rotation remains secure
//! in each of these states.

use std::fmt;

use overlay_cluster::{
    id::{EpochName, Generation},
    key::schedule::PublicKey,
};
use overlay_ebpf::abi::{PeerIndex, Slot};

use super::sa::Direction;

/// A key rotation fault to report to the operator. The table of problems has the remedies.
///
/// An alarm about a peer is raised once per kind, until that peer's agent restarts. Other alarms
/// stay raised until this agent exits, or until a new generation resolves them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum Alarm {
    /// A gossip record has this node's id and generation, but a different ephemeral key.
    #[error(
        "another agent runs with this node's identity (both have the start counter {generation}): \
         the disk was cloned, or two agents are running"
    )]
    Cloned { generation: Generation },
    /// This node has already run with its current generation (agent start counter) or a higher one,
    /// according to a peer or to the SAs in the kernel.
    #[error(
        "this node was started from an old copy of its state: the agent's start counter is {ours}, \
         but other nodes have already seen it at {known}"
    )]
    GenerationBehind { ours: Generation, known: Generation },
    /// A peer published two different ephemeral keys for the same epoch and generation. This node
    /// keeps using the first key.
    #[error("{}", self.with_peer_name(.peer))]
    PeerCloned {
        peer: PeerIndex,
        kept: PublicKey,
        refused: PublicKey,
    },
    /// The managers offer epochs of an older incarnation than this node has already seen, so their
    /// state was rolled back.
    #[error(
        "the managers were started from an old copy of their state: they offer encryption keys \
         (epoch {offered:?}) from before restore number {seen} of the cluster from a backup, \
         which this node has already seen"
    )]
    OldIncarnation { offered: EpochName, seen: u32 },
    /// Two epochs with the same number have different secrets.
    #[error(
        "received two different secrets for the same epoch (version of the encryption keys), \
         {kept:?} and {refused:?}, which means that two groups of managers are running \
         independently"
    )]
    ConflictingSecrets { kept: EpochName, refused: EpochName },
    /// The cluster state lists more live epochs than this release supports.
    #[error(
        "the cluster state lists {0} versions of the encryption keys (epochs) in use at the same \
         time, which is more than this release supports: the managers run a different release"
    )]
    TooManyEpochs(usize),
    /// A peer's ephemeral public key is a point of small order, so no shared secret can be derived
    /// from it.
    #[error("{}", self.with_peer_name(.peer))]
    InvalidPeerKey { peer: PeerIndex, public: PublicKey },
    /// The kernel failed to install a peer's SAs several times in a row.
    #[error("{}", self.with_peer_name(.peer))]
    SaInstallFailed {
        peer: PeerIndex,
        direction: Direction,
        slot: Slot,
        failures: u32,
    },
    /// This node has been removed from the member list.
    #[error(
        "this node was removed from the cluster, so its encrypted networks are closed (their \
         traffic is dropped)"
    )]
    Evicted,
}

impl Alarm {
    /// Displays the alarm with `name` for its [peer](Self::peer). The key rotation knows a peer only
    /// by its index.
    pub fn with_peer_name(self, name: impl fmt::Display) -> impl fmt::Display {
        fmt::from_fn(move |f| match self {
            Self::PeerCloned { kept, refused, .. } => write!(
                f,
                "node {name} published two different keys ({kept} and {refused}) without \
                 restarting its agent, which means that its disk was cloned and two copies are \
                 running"
            ),
            Self::InvalidPeerKey { public, .. } => write!(
                f,
                "node {name} published the invalid public key {public}, from which no encryption \
                 keys can be derived"
            ),
            Self::SaInstallFailed {
                direction,
                slot,
                failures,
                ..
            } => write!(
                f,
                "the kernel rejected the IPsec keys for encrypted traffic with node {name} \
                 {failures} times in a row ({direction:?}, key set {slot})"
            ),
            _ => fmt::Display::fmt(&self, f),
        })
    }

    /// Returns the peer that the alarm concerns, or `None` if it concerns this node or the
    /// managers.
    pub const fn peer(&self) -> Option<PeerIndex> {
        match self {
            Self::PeerCloned { peer, .. }
            | Self::InvalidPeerKey { peer, .. }
            | Self::SaInstallFailed { peer, .. } => Some(*peer),
            Self::Cloned { .. }
            | Self::GenerationBehind { .. }
            | Self::OldIncarnation { .. }
            | Self::ConflictingSecrets { .. }
            | Self::TooManyEpochs(_)
            | Self::Evicted => None,
        }
    }
}
