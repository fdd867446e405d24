//! States in which the rotation stays safe, but an operator must act.

use overlay_ebpf::abi::{PeerIndex, Slot};

use super::sa::Direction;
use crate::{
    cluster::id::{EpochName, Generation},
    diagnostic::REMEDY,
    key::schedule::PublicKey,
};

/// An alarm. Each kind is raised once per peer until the peer has a new agent, or once until this
/// agent ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum Alarm {
    /// A record has this node's identity and its generation, but another key.
    #[error(
        "another agent runs with this node's identity (both have the start counter \
         {generation}): the disk was cloned, or two agents are running{REMEDY}stop one of the \
         agents and join its host as a new node"
    )]
    Cloned { generation: Generation },
    /// The kernel or a peer has seen a later start of this node's agent than the present one.
    #[error(
        "this node was started from an old copy of its state: the agent's start counter is \
         {ours}, but other nodes have already seen it at {known}{REMEDY}restart the agent, which \
         then continues from the higher number; if this alarm returns, run `overlay leave \
         --force` and join the cluster again"
    )]
    GenerationBehind { ours: Generation, known: Generation },
    /// A peer has published two ephemeral keys for one epoch and generation. The first one is kept.
    #[error(
        "node {peer} published two different keys ({kept} and {refused}) without restarting its \
         agent, which means that its disk was cloned and two copies are running{REMEDY}stop one \
         of the two copies"
    )]
    PeerCloned {
        peer: PeerIndex,
        kept: PublicKey,
        refused: PublicKey,
    },
    /// The managers were restored from a backup and offer epochs of an older incarnation.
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
         independently{REMEDY}stop one of the groups"
    )]
    ConflictingSecrets { kept: EpochName, refused: EpochName },
    /// The log names more epochs than can be live.
    #[error(
        "the cluster state lists {0} versions of the encryption keys (epochs) in use at the same \
         time, which is more than this release supports: the managers run a different release"
    )]
    TooManyEpochs(usize),
    /// A peer's ephemeral key is of small order.
    #[error(
        "node {peer} published the invalid public key {public}, from which no encryption keys \
         can be derived{REMEDY}treat the node as compromised and evict it"
    )]
    InvalidPeerKey { peer: PeerIndex, public: PublicKey },
    /// The kernel has refused the SAs of a peer several times in a row.
    #[error(
        "the kernel rejected the IPsec keys for encrypted traffic with node {peer} {failures} \
         times in a row ({direction:?}, key set {slot}){REMEDY}check the agent's log for data \
         plane errors"
    )]
    SaInstallFailed {
        peer: PeerIndex,
        direction: Direction,
        slot: Slot,
        failures: u32,
    },
    /// The log does not have this node as a member.
    #[error(
        "this node was removed from the cluster, so its encrypted networks are closed (their \
         traffic is dropped){REMEDY}join the cluster again"
    )]
    Evicted,
}

impl Alarm {
    /// The peer that the alarm concerns; `None` if it concerns this node or the managers.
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
