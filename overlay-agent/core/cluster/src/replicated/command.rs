//! The commands in the Raft log, and their results.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::address::family::{Family, host_prefix};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    id::{ClusterId, EpochName, NodeId},
    identity::{authority::Authority, trust::RootDigest},
    key::epochs::{NewEpoch, Readiness, RotationPolicy, RotationReason},
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenHash, Tokens},
        wire::{self, DecodeError},
    },
    member::{Availability, Contact, Role},
    member_list::{Admission, JoinCandidate},
    names::{Labels, NodeName},
    network::{edit::NetworkEditCommand, networks::NetworkRequest},
    rows::log::RowWrite,
};

/// The initial state of a new cluster, including its first manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    pub cluster: ClusterId,
    /// The authority that issues the cluster's certificates.
    pub authority: Authority,
    pub manager: JoinCandidate,
    pub tokens: Tokens,
    /// The cluster's first key epoch. It has epoch number 1 and incarnation 0.
    pub epoch: NewEpoch,
    pub policy: RotationPolicy,
    pub settings: ClusterSettings,
}

/// An entry in the Raft log. The proposing manager has authorized the requester, and the state
/// machine checks that the command is valid in the current state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates the cluster. This is always the first command.
    Initialise(Box<Genesis>),
    /// Starts the next incarnation after a backup was restored.
    ///
    /// The join tokens are replaced, because the stored ones may have been rotated since the
    /// backup. Nodes that were evicted since the backup are members again, and must be evicted
    /// again. Nodes reclaim their address blocks before the last epoch of the old incarnation is
    /// retired.
    Restore {
        next: NewEpoch,
        tokens: Tokens,
    },

    /// Advances the cluster time to the proposer's clock, even by more than the usual limit. The
    /// proposer or an operator has compared that clock with those of the other managers.
    ConfirmTime,

    /// Admits a node with the role that its join token grants.
    Join {
        token: TokenHash,
        applicant: JoinCandidate,
    },
    /// Updates a node's advertised addresses and software version.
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
    /// Removes a node that has left, or that the proposer considers `down`. The keys do not change
    /// until the next rotation, so a node that may be compromised must be evicted instead.
    Remove {
        node: NodeId,
        down: bool,
    },
    /// Removes a node that may still be running, and permanently bans its key. The node knows the
    /// join tokens and epoch secrets, so the tokens are replaced and a key rotation becomes due
    /// immediately.
    Evict {
        node: NodeId,
        tokens: Tokens,
    },
    RotateToken {
        role: Role,
        token: Token,
    },

    /// Adds a trusted root CA, whose private key all managers receive. `expected` must be the
    /// current issuer (compare-and-set).
    IntroduceRoot {
        expected: RootDigest,
        authority: Box<Authority>,
    },
    /// Makes the trusted `root` the issuer in place of `expected`. The join tokens are replaced,
    /// because they contain the issuer's digest.
    PromoteRoot {
        expected: RootDigest,
        root: RootDigest,
        tokens: Tokens,
        /// Whether to promote the root even if some nodes may not trust it yet.
        force: bool,
    },
    /// Removes a trusted root CA and zeroizes its key. `expected` must be the current issuer.
    RetireRoot {
        expected: RootDigest,
        root: RootDigest,
        /// Whether to retire the root even if some nodes may not have a certificate from another
        /// root yet. Those nodes must join again.
        force: bool,
    },

    CreateNetwork(NetworkRequest),
    /// Removes a network and its address blocks. `discard` must equal the number of leased blocks.
    /// `endpoints` is the number of endpoints that the proposer found, and must be zero.
    RemoveNetwork {
        vni: Vni,
        endpoints: u32,
        discard: u32,
    },
    /// Removes each network in `candidates` that has no leased address blocks. The proposer lists
    /// only networks without endpoints.
    PruneNetworks {
        candidates: Vec<Vni>,
    },

    /// Leases another address block to a node. `known` is the number of blocks that the node knows
    /// it holds, which makes retries idempotent.
    LeaseBlock {
        network: Vni,
        node: NodeId,
        family: Family,
        known: u32,
    },
    /// Leases exactly this block to a node. If the node already holds a block that contains it,
    /// returns that block instead.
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

    /// Stages the next key epoch. `expected` must be the current epoch (compare-and-set).
    StageEpoch {
        expected: EpochName,
        next: NewEpoch,
        reason: RotationReason,
    },
    /// Makes the staged epoch the current one, so that all nodes start sending with its keys.
    ActivateEpoch {
        expected: EpochName,
        readiness: Readiness,
    },
    /// Retires the previous epoch and zeroizes its secrets.
    RetireEpoch {
        expected: EpochName,
    },
    SetRotationPolicy(RotationPolicy),
    SetSettings(ClusterSettings),

    /// Writes or deletes rows. All state that was added in release 0.4 or later is stored in rows.
    WriteRows(RowWrite),

    /// Changes the settings of a network. The leader writes this command only if all managers run
    /// release 0.7 or later.
    EditNetwork(Box<NetworkEditCommand>),
}

impl Command {
    /// The format version that [`Self::encode`] writes.
    pub const VERSION: u8 = 1;
    /// Maximum size of an encoded command in bytes.
    pub const MAX_LEN: usize = 256 * 1024;

    /// Builds the command that leases a single, explicitly requested address to `node`.
    pub fn claim_address(network: Vni, node: NodeId, address: IpAddr) -> Self {
        Self::ClaimBlock {
            network,
            node,
            block: host_prefix(address),
        }
    }

    /// Encodes the command as [`Self::VERSION`] followed by its postcard serialization. The result
    /// may contain secrets.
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
    /// The command's effect is in place. An earlier command may already have had the same effect.
    Done,
    Joined {
        node: NodeId,
        index: PeerIndex,
        role: Role,
        admission: Admission,
    },
    /// A node was evicted. The leader must propose `StageEpoch` immediately to replace the keys.
    Evicted {
        index: PeerIndex,
    },
    Created {
        vni: Vni,
    },
    Pruned {
        networks: Vec<Vni>,
    },
    /// For `LeaseBlock`, all blocks that the node holds in the network and IP family. For
    /// `ClaimBlock`, the block that covers the claim.
    Leased {
        blocks: Vec<IpNet>,
    },
}
