//! The commands of the managers' log, and their results.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    address::family::{Family, host_prefix},
    cluster::{
        id::{ClusterId, EpochName, NodeId},
        identity::{authority::Authority, trust::RootDigest},
        log::{
            settings::ClusterSettings,
            tokens::{Token, TokenHash, Tokens},
            wire::{self, DecodeError},
        },
        member::{Availability, Contact, Role},
        member_list::{Admission, JoinCandidate},
        names::{Labels, NodeName},
        rows::log::RowWrite,
    },
    key::epochs::{NewEpoch, Readiness, RotationPolicy, RotationReason},
    network::networks::NetworkRequest,
};

/// A new cluster, with its first manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    pub cluster: ClusterId,
    /// The authority that issues the cluster's certificates.
    pub authority: Authority,
    pub manager: JoinCandidate,
    pub tokens: Tokens,
    /// Epoch 1 of incarnation 0.
    pub epoch: NewEpoch,
    pub policy: RotationPolicy,
    pub settings: ClusterSettings,
}

/// One entry of the log. The proposer has checked who asks for it, and the log checks that it fits
/// the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes the cluster. It is always the first command.
    Initialise(Box<Genesis>),
    /// Begins the next incarnation after a backup was restored. Tokens are replaced, because the
    /// old ones may have been rotated since the backup. Nodes that were evicted since the backup
    /// are members again and must be evicted again. Nodes claim the blocks that they hold before
    /// the epoch of the older incarnation is retired.
    Restore {
        next: NewEpoch,
        tokens: Tokens,
    },

    /// Moves the time of the log to the proposer's clock, however far. The proposer or an operator
    /// has compared that clock with those of the other managers.
    ConfirmTime,

    /// Admits a node in the role of its token.
    Join {
        token: TokenHash,
        applicant: JoinCandidate,
    },
    /// Changes the contact of a node.
    SetContact {
        node: NodeId,
        contact: Contact,
    },
    Rename {
        node: NodeId,
        name: NodeName,
    },
    SetRole {
        node: NodeId,
        role: Role,
    },
    SetAvailability {
        node: NodeId,
        availability: Availability,
    },
    SetLabels {
        node: NodeId,
        labels: Labels,
    },
    Leave {
        node: NodeId,
    },
    /// Forgets a node that has left or that the proposer sees as `down`. Keys change only with the
    /// next rotation, so a node that somebody else may control must be evicted instead.
    Remove {
        node: NodeId,
        down: bool,
    },
    /// Removes a node that may still take part, and excludes its key forever. The node knows tokens
    /// and secrets, so this command replaces the tokens, and the next epoch is due at once.
    Evict {
        node: NodeId,
        tokens: Tokens,
    },
    RotateToken {
        role: Role,
        token: Token,
    },

    /// Adds a trusted root, whose key all managers get. `expected` is the root that issues now
    /// (compare-and-set).
    IntroduceRoot {
        expected: RootDigest,
        authority: Box<Authority>,
    },
    /// Makes a trusted root issue instead of `expected`. Tokens name the root, so they are
    /// replaced.
    PromoteRoot {
        expected: RootDigest,
        root: RootDigest,
        tokens: Tokens,
        /// Whether to do it although nodes may not know the root yet.
        force: bool,
    },
    /// Removes a trusted root and zeroizes its key. `expected` is the root that issues now.
    RetireRoot {
        expected: RootDigest,
        root: RootDigest,
        /// Whether to do it although nodes may have no certificate of another root yet. Such nodes
        /// must join again.
        force: bool,
    },

    CreateNetwork(NetworkRequest),
    /// Removes a network together with its address blocks, whose number must be `discard`. The
    /// proposer has checked that it has no endpoints.
    RemoveNetwork {
        vni: Vni,
        endpoints: u32,
        discard: u32,
    },
    /// Removes those of `candidates` that have no address blocks. The proposer names networks
    /// without endpoints.
    PruneNetworks {
        candidates: Vec<Vni>,
    },

    /// Leases one more block to a node that knows `known` blocks of its own.
    LeaseBlock {
        network: Vni,
        node: NodeId,
        family: Family,
        known: u32,
    },
    /// Leases exactly this block, or confirms the node's own block that contains it.
    ClaimBlock {
        network: Vni,
        node: NodeId,
        block: IpNet,
    },
    ReturnBlock {
        network: Vni,
        node: NodeId,
        block: IpNet,
    },

    /// Stages the epoch after the current one (compare-and-set).
    StageEpoch {
        expected: EpochName,
        next: NewEpoch,
        reason: RotationReason,
    },
    /// Makes the staged epoch the current one, in which all nodes then send.
    ActivateEpoch {
        expected: EpochName,
        readiness: Readiness,
    },
    /// Retires the epoch before the current one, whose secrets are zeroized.
    RetireEpoch {
        expected: EpochName,
    },
    SetRotationPolicy(RotationPolicy),
    SetSettings(ClusterSettings),

    /// Changes rows. All that later releases store in the log are rows.
    WriteRows(RowWrite),
}

impl Command {
    /// The version that [`Self::encode`] writes.
    pub const VERSION: u8 = 1;
    /// Longest encoded command in bytes.
    pub const MAX_LEN: usize = 256 * 1024;

    /// Makes the command that leases a single address, which a user has chosen.
    pub fn claim_address(network: Vni, node: NodeId, address: IpAddr) -> Self {
        Self::ClaimBlock {
            network,
            node,
            block: host_prefix(address),
        }
    }

    /// Encodes [`Self::VERSION`] and the command in postcard. The bytes may hold secrets.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        wire::encode(Self::VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode("Raft command", Self::VERSION, Self::MAX_LEN, bytes)
    }
}

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// The state is as the command wants it, perhaps since an earlier command.
    Done,
    Joined {
        node: NodeId,
        index: PeerIndex,
        role: Role,
        admission: Admission,
    },
    /// A node was evicted. The next epoch is due, so `StageEpoch` must be proposed at once.
    Evicted {
        index: PeerIndex,
    },
    Created {
        vni: Vni,
    },
    Pruned {
        networks: Vec<Vni>,
    },
    /// All blocks that the node holds in the network and family, or the claimed block.
    Leased {
        blocks: Vec<IpNet>,
    },
}
