//! The sans-I/O state machine of a cluster node. It combines the node's view of the cluster state,
//! gossip, key rotation and the local endpoints into a desired data plane.
//!
//! The caller passes in each input together with the current time, and then executes the actions
//! from [`NodeMachine::take_actions`]. It also calls [`NodeMachine::advance`] at
//! [`NodeMachine::deadline`].
#![forbid(unsafe_code)]

mod absence;
mod action;
pub mod address_search;
mod address_use;
mod attaching;
mod attributes;
pub mod denial;
mod direct_subnets;
pub mod dns_names;
pub mod failover;
mod floating;
mod gossip_handler;
mod ingress;
mod kept_sockets;
mod keys;
mod local_endpoints;
mod missed_records;
mod network_use;
mod node_rows;
mod pending_validation;
pub mod plan;
mod policies;
mod readiness;
mod recompute;
pub mod relocation;
mod remote_endpoints;
mod restore;
mod resume;
pub mod route_changes;
mod routes;
mod services;
mod shared_secrets;
mod site;
mod spare_addresses;
pub mod tcp_checks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod view_updates;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ed25519_dalek::SigningKey;
use overlay_ebpf::abi::{MacAddr, PeerIndex, Vni};

pub use self::{
    action::NodeAction,
    address_use::AddressUse,
    floating::FloatingCandidate,
    local_endpoints::{NodeAttachError, NodeDetachError},
    policies::{IdentityPublishError, OrchestratorPolicies, PolicyEndpoint},
    readiness::LocalBackend,
    resume::{RESUME_CHECK_INTERVAL, ResumeEvidence},
    services::BackendPathInputs,
};
use self::{
    pending_validation::PendingValidation,
    plan::{HostSettings, PeerTopology, Planner, topology::TopologyPeer},
    policies::PolicyTracker,
    spare_addresses::SpareAddresses,
};
pub use overlay_cluster::key::sas::{InstalledSa, SaTracker};
use overlay_cluster::{
    id::{EpochName, Generation, NodeId},
    identity::Role,
    key::rotation::{self, Rotation},
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_dataplane::{desired, path::PathKind, routing::OrchestratorServices};
use overlay_endpoint::{
    aliases::{LocalAliases, RemoteAliases},
    attach::{LocalEndpoints, leases::lacks_lease},
    claims::AcceptedEndpoints,
    floating::claims::FloatingClaims,
    pending_rejections::PendingRejections,
};
use overlay_gossip::{self as gossip, engine::Gossip, envelope::BootNonce};
use overlay_paths::{
    probe::PathId,
    traversal::{Traversal, TraversalConfig},
};
use overlay_primitives::{
    address::host_socket::HostSocket,
    diagnostic::REMEDY,
    secret::Secret,
    shared_map::{SharedMap, SharedSet},
    time::Instant,
};
use overlay_service::{backends::ServiceBackends, local_readiness::LocalReadiness};

/// The member list of a view. Gossip reads the members' keys from it.
type Members = SharedMap<NodeId, ViewPeer>;

/// The identity and the settings of a [`NodeMachine`].
pub struct NodeMachineConfig {
    pub key: SigningKey,
    /// The agent's start counter. It must be greater than at every earlier start.
    pub generation: Generation,
    /// A random nonce that is generated at every agent start.
    pub boot: BootNonce,
    /// The seed for the gossip engine's random number generator.
    pub seed: [u8; 32],
    /// The newest key epoch that a previous agent process on this node has seen.
    pub newest_epoch: Option<EpochName>,
    pub host: HostSettings,
    pub rotation: rotation::RotationSettings,
}

/// The sans-I/O state machine of one cluster node.
pub struct NodeMachine {
    view: ClusterView,
    /// The member list at the last call to `sync_members`.
    members: Members,
    host: HostSettings,
    gossip: Gossip<Members>,
    /// The other nodes that gossip reports as up.
    up_nodes: SharedSet<NodeId>,
    traversal: Traversal,
    /// The earliest time of the next anti-entropy exchange that a recovered path causes.
    next_catch_up: Instant,
    /// The earliest time of the next anti-entropy exchange that a missing path causes.
    next_poll: Instant,
    /// The topology's peers as last passed to `traversal`.
    active_peers: SharedMap<PeerIndex, TopologyPeer>,
    rotation: Rotation,
    resume: resume::ResumeDetector,
    /// The gossip secrets that this node has fetched for the live epochs.
    secrets: BTreeMap<EpochName, Secret>,
    /// The epochs that a member has relayed, for as long as they supersede those in the view.
    relayed_epochs: Option<shared_secrets::RelayedEpochs>,
    endpoints: LocalEndpoints,
    aliases: LocalAliases,
    attaching: attaching::AttachingEndpoints,
    accepted: AcceptedEndpoints,
    /// The nodes that have an accepted endpoint with an address whose lease has ended.
    unleased_owners: BTreeSet<NodeId>,
    /// The records of each node that a newer record has replaced at the same address.
    superseded: BTreeMap<NodeId, BTreeSet<(Vni, MacAddr)>>,
    remote_aliases: RemoteAliases,
    spare_addresses: SpareAddresses,
    topology: PeerTopology,
    planner: Planner,
    floating: FloatingClaims,
    /// The paths that fail their health checks, for ranking the claims to floating addresses.
    unreachable_claim_paths: BTreeSet<PathId>,
    services: ServiceBackends,
    readiness: LocalReadiness,
    port_check: ingress::PortCheck,
    /// The host's sockets at the last time that the agent listed them.
    host_sockets: BTreeSet<HostSocket>,
    /// The UDP sockets on ephemeral ports in the previous listing. `None` if there is no recent one.
    ephemeral_sockets: Option<BTreeSet<HostSocket>>,
    orchestrated: Option<OrchestratorServices>,
    policies: PolicyTracker,
    /// Whether the local service backends, or the set of backends that receive new connections, may
    /// have changed.
    backends_changed: bool,
    restored: restore::RestoredEndpoints,
    /// The members for which a restored endpoint is in use, because its record has not arrived.
    restored_owners: BTreeSet<NodeId>,
    /// Whether an anti-entropy exchange has succeeded since the agent started, or the node has been
    /// the only member.
    has_synced: bool,
    /// The value of [`Self::is_synced`].
    is_synced: bool,
    rejections: PendingRejections,
    sas: SaTracker,
    /// The peers that the key rotation already knows. When a peer is added, its ephemeral key
    /// records are replayed from the gossip store, because they may have arrived earlier.
    paired: SharedMap<PeerIndex, rotation::RotationMember>,
    /// This node's identity and addresses from the last view that listed it. They remain available
    /// after the node is removed.
    local_node: desired::LocalNode,
    /// The address of the uplink to which the host has failed over, if any.
    uplink: Option<IpAddr>,
    /// Whether the peers may still use the addresses that the previous agent process announced.
    has_outdated_address_row: bool,
    /// A counter that numbers the cluster views that are passed to the key rotation.
    revision: u64,
    validation: PendingValidation,
    /// Whether the nodes that share a network with this one may have changed.
    topology_changed: bool,
    /// Whether the key rotation needs a new cluster view, because the shared networks or the key
    /// epochs may have changed.
    pairs_changed: bool,
    /// Whether the data plane may have changed.
    plan_changed: bool,
    actions: Vec<NodeAction>,
}

/// Why a [`NodeMachine`] cannot be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeMachineError {
    /// The view's member list does not contain this node.
    #[error(
        "node {0} is not in the member list, because it left or was removed{REMEDY}join the \
         cluster again"
    )]
    NotAMember(NodeId),
}

impl NodeMachine {
    /// Creates the state machine from a view that was pulled from a manager or loaded from disk.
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
        let members = view.peers.clone();
        let mut validation = PendingValidation::default();
        validation.request(members.keys().copied());
        let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
        let traversal = TraversalConfig {
            key: key.clone(),
            generation,
            seed,
        };
        let traversal = Traversal::new(traversal, &view);
        let resume = resume::ResumeDetector::new(key.clone(), generation, now);
        let gossip = gossip::engine::GossipSettings {
            cluster: view.cluster,
            key,
            generation,
            boot,
            seed,
            managers: managers.map(|(node, _)| *node).collect(),
        };
        let mut rotation = Rotation::new(rotation, identity, now);
        rotation.set_max_age(host.max_key_age);
        if let Some(newest_epoch) = newest_epoch {
            rotation.restore_newest_epoch(newest_epoch);
        }
        let mut floating = FloatingClaims::default();
        floating.sync_with_rows(&view.rows);
        let mut endpoints = LocalEndpoints::default();
        endpoints.sync_with_view(&view, now);
        let mut services = ServiceBackends::default();
        services.sync_with_view(&view);
        endpoints.set_service_index(services.index());
        Ok(Self {
            local_node: plan::local_node(own),
            uplink: None,
            has_outdated_address_row: false,
            host,
            gossip: Gossip::new(now, gossip, view.peers.clone()),
            traversal,
            active_peers: SharedMap::new(),
            rotation,
            resume,
            view,
            members,
            up_nodes: SharedSet::default(),
            secrets: BTreeMap::new(),
            relayed_epochs: None,
            endpoints,
            aliases: LocalAliases::default(),
            attaching: attaching::AttachingEndpoints::default(),
            accepted: AcceptedEndpoints::default(),
            unleased_owners: BTreeSet::new(),
            superseded: BTreeMap::new(),
            remote_aliases: RemoteAliases::default(),
            spare_addresses: SpareAddresses::default(),
            topology: PeerTopology::default(),
            planner: Planner::default(),
            floating,
            unreachable_claim_paths: BTreeSet::new(),
            services,
            readiness: LocalReadiness::default(),
            port_check: ingress::PortCheck::default(),
            host_sockets: BTreeSet::new(),
            ephemeral_sockets: None,
            orchestrated: None,
            policies: PolicyTracker::default(),
            backends_changed: false,
            restored: Default::default(),
            restored_owners: BTreeSet::new(),
            has_synced: false,
            is_synced: false,
            rejections: PendingRejections::default(),
            sas: SaTracker::default(),
            paired: SharedMap::new(),
            revision: 0,
            next_catch_up: now,
            next_poll: now,
            validation,
            topology_changed: false,
            pairs_changed: true,
            plan_changed: true,
            actions: Vec::new(),
        })
    }

    /// Removes and returns the pending actions. The caller must execute them in order.
    pub fn take_actions(&mut self) -> Vec<NodeAction> {
        let probes = self.traversal.take_probes().into_iter();
        self.actions.extend(probes.map(NodeAction::SendProbe));
        for name in self.traversal.take_lookups() {
            let is_manager = self.traversal.is_manager_name(&name);
            self.actions.push(NodeAction::LookUp { name, is_manager });
        }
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

    pub const fn gossip(&self) -> &Gossip<Members> {
        &self.gossip
    }

    /// Returns the other nodes that gossip reports as up, as a set that is cheap to clone.
    pub const fn up_nodes(&self) -> &SharedSet<NodeId> {
        &self.up_nodes
    }

    /// Returns the kinds of network (plain or encrypted) that `node` shares with this node.
    pub fn shared_path_kinds(&self, node: &NodeId) -> BTreeSet<PathKind> {
        self.topology.shared_path_kinds(node)
    }

    /// Whether `path`'s peer rejects all endpoints of this node in the networks that use the path. The
    /// peer then has no entry for this node, and drops its probes.
    pub fn is_rejected_on(&self, path: PathId) -> bool {
        let shared = self.topology.networks_on(path);
        let mut endpoints = (self.endpoints.iter()).filter(|it| shared.contains(&it.vni));
        !shared.is_empty() && endpoints.all(|it| lacks_lease(&self.view, it))
    }
}
