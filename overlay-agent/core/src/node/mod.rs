//! One member of a cluster, without I/O: it combines its view of the managers' log, gossip, the key
//! rotation and its endpoints.
//!
//! The caller passes in every input with the time, executes the actions of [`NodeMachine::take_actions`]
//! after each input, and calls [`NodeMachine::advance`] at [`NodeMachine::deadline`].

mod action;
pub mod address_search;
mod attributes;
mod gossip_handler;
pub mod gossip_unreachable;
mod keys;
mod local_endpoints;
pub mod plan;
mod recompute;
pub mod relocation;
mod remote_endpoints;
mod restore;
mod services;
mod view_updates;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_ebpf::abi::PeerIndex;

use self::plan::{HostSettings, PeerTopology};
pub use self::{
    action::NodeAction,
    local_endpoints::{NodeAttachError, NodeDetachError},
};
pub use crate::key::sas::{InstalledSa, SaTracker};
use crate::{
    cluster::{
        gossip::{self, engine::Gossip, envelope::BootNonce, record::EndpointRecord},
        id::{EpochName, Generation, NodeId},
        identity::Role,
    },
    dataplane::{
        copy_on_write::CopyOnWrite,
        desired,
        path::PathKind,
        routing::{DesiredService, KubernetesState},
    },
    diagnostic::REMEDY,
    endpoint::{
        aliases::{Alias, LocalAliases},
        attach::LocalEndpoints,
        claims::AcceptedEndpoints,
        pending_rejections::PendingRejections,
    },
    key::rotation::{self, Rotation},
    replicated::view::ClusterView,
    secret::Secret,
    service::backends::ServiceBackends,
    time::Instant,
};

/// The identity and the settings of a [`NodeMachine`].
pub struct NodeMachineConfig {
    pub key: SigningKey,
    /// The number of this start of the agent, larger than that of every earlier start.
    pub generation: Generation,
    /// Random bytes that are new with every start.
    pub boot: BootNonce,
    /// The seed of every random choice that gossip makes.
    pub seed: [u8; 32],
    /// The newest epoch that an earlier agent of this node has seen.
    pub newest_epoch: Option<EpochName>,
    pub host: HostSettings,
    pub rotation: rotation::RotationSettings,
}

type MemberKeys = Arc<BTreeMap<NodeId, VerifyingKey>>;

/// One node of the cluster, without I/O.
pub struct NodeMachine {
    view: ClusterView,
    host: HostSettings,
    gossip: Gossip<MemberKeys>,
    rotation: Rotation,
    /// The gossip secrets that this node has, of epochs in the view.
    secrets: BTreeMap<EpochName, Secret>,
    endpoints: LocalEndpoints,
    aliases: LocalAliases,
    /// Whether there is a member of a release that reads no rows.
    rows_held_back: bool,
    accepted: AcceptedEndpoints,
    remote_aliases: Vec<(NodeId, Alias)>,
    topology: PeerTopology,
    services: ServiceBackends,
    desired_services: CopyOnWrite<Vec<DesiredService>>,
    kubernetes: Option<KubernetesState>,
    /// Whether the backends of this node, or those that get new connections, may have changed.
    backends_changed: bool,
    /// The endpoints that the previous agent accepted, and the time until which they count.
    restored: Option<(Vec<(NodeId, EndpointRecord)>, Instant)>,
    /// Whether an anti-entropy exchange has succeeded since the start.
    has_synced: bool,
    rejections: PendingRejections,
    sas: SaTracker,
    /// The peers that the rotation knows. A new peer's ephemeral records are taken from gossip,
    /// because they may have arrived before the peer was paired.
    paired: BTreeSet<PeerIndex>,
    /// This node as in the last view that held it.
    local_node: desired::LocalNode,
    /// The number of views that the rotation was given.
    revision: u64,
    /// Whether endpoint records have changed since the last check.
    claims_changed: bool,
    /// When the changed records are checked; `None` is at once. Records of other nodes wait,
    /// because they come in bursts.
    claims_due: Option<Instant>,
    /// Whether the nodes that share a network with this one may have changed.
    topology_changed: bool,
    /// Whether the rotation needs a new view, because the shared networks or the epochs may have
    /// changed.
    pairs_changed: bool,
    /// Whether the data plane may have changed.
    plan_changed: bool,
    actions: Vec<NodeAction>,
}

/// A node that is not in its own view.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeMachineError {
    /// The managers' roster lacks this node.
    #[error(
        "node {0} is not in the member list, because it left or was removed{REMEDY}join the \
         cluster again"
    )]
    NotAMember(NodeId),
}

impl NodeMachine {
    /// Makes a member from a view that it pulled from a manager or had stored.
    pub fn new(
        config: NodeMachineConfig,
        view: ClusterView,
        now: Instant,
    ) -> Result<Self, NodeMachineError> {
        let own = view
            .peers
            .get(&view.node)
            .ok_or(NodeMachineError::NotAMember(view.node))?;
        let NodeMachineConfig {
            key,
            generation,
            boot,
            seed,
            newest_epoch,
            host,
            rotation,
        } = config;
        let identity = rotation::RotationIdentity {
            cluster: view.cluster,
            node: view.node,
            index: own.index,
            generation,
        };
        let managers = view
            .peers
            .iter()
            .filter(|(_, peer)| peer.role == Role::Manager)
            .map(|(id, _)| *id)
            .collect();
        let gossip = gossip::engine::GossipSettings {
            cluster: view.cluster,
            key,
            generation,
            boot,
            seed,
            managers,
        };
        let mut rotation = Rotation::new(rotation, identity, now);
        if let Some(newest_epoch) = newest_epoch {
            rotation.restore_newest_epoch(newest_epoch);
        }
        let mut endpoints = LocalEndpoints::default();
        endpoints.sync_with_view(&view, now);
        let mut services = ServiceBackends::default();
        services.sync_with_view(&view);
        Ok(Self {
            local_node: plan::local_node(own),
            host,
            gossip: Gossip::new(now, gossip, member_keys(&view)),
            rotation,
            view,
            secrets: BTreeMap::new(),
            endpoints,
            aliases: LocalAliases::default(),
            // Until the node is announced.
            rows_held_back: true,
            accepted: AcceptedEndpoints::default(),
            remote_aliases: Vec::new(),
            topology: PeerTopology::default(),
            services,
            desired_services: CopyOnWrite::default(),
            kubernetes: None,
            backends_changed: false,
            restored: None,
            has_synced: false,
            rejections: PendingRejections::default(),
            sas: SaTracker::default(),
            paired: BTreeSet::new(),
            revision: 0,
            claims_changed: true,
            claims_due: None,
            topology_changed: false,
            pairs_changed: false,
            plan_changed: true,
            actions: Vec::new(),
        })
    }

    /// Takes the actions that the caller must execute, in this order.
    pub fn take_actions(&mut self) -> Vec<NodeAction> {
        std::mem::take(&mut self.actions)
    }

    pub const fn endpoints(&self) -> &LocalEndpoints {
        &self.endpoints
    }

    pub const fn view(&self) -> &ClusterView {
        &self.view
    }

    pub const fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    pub const fn gossip(&self) -> &Gossip<MemberKeys> {
        &self.gossip
    }

    /// The kinds of networks that the other node shares with this one.
    pub fn shared_path_kinds(&self, node: &NodeId) -> BTreeSet<PathKind> {
        self.topology.shared_path_kinds(node, &self.view)
    }
}

fn member_keys(view: &ClusterView) -> MemberKeys {
    let members = view.peers.iter();
    Arc::new(
        members
            .map(|(id, peer)| (*id, *peer.key.verifying_key()))
            .collect(),
    )
}
