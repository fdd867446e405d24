//! [`NodeMachine`] passes each input to the parts that it concerns, and then recomputes what depends
//! on them. The parts own the state and make the decisions.

mod endpoints;
mod gossip;
mod keys;
mod queries;
mod recompute;
mod restore;
mod routes;
mod services;
mod view;

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{EpochName, Generation, NodeId},
    identity::Role,
    replicated::view::ClusterView,
};
use overlay_gossip::{
    engine::{Gossip, GossipSettings},
    envelope::BootNonce,
};
use overlay_key_rotation::{self as rotation, Rotation};
use overlay_paths::traversal::{Traversal, TraversalConfig};
use overlay_primitives::{diagnostic::REMEDY, shared_map::SharedSet, time::Instant};

pub use self::restore::RestoredState;
use crate::{
    NodeAction,
    attaching::AttachingEndpoints,
    floating::FloatingAddresses,
    ingress::HostPorts,
    keys::Keys,
    local_endpoints::OwnEndpoints,
    network_change::ChangeTracker,
    plan::{self, HostSettings, PeerTopology, Planner},
    policies::PolicyTracker,
    remote_endpoints::RemoteEndpoints,
    resume::ResumeDetector,
    routers::RouterGroups,
    routes::PeerRoutes,
    services::Services,
    shared::{Members, SharedState},
};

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

/// The sans-I/O state machine of one cluster node.
pub struct NodeMachine {
    pub(crate) shared: SharedState,
    /// The member list at the last call to `sync_members`.
    members: Members,
    host: HostSettings,
    pub(crate) routes: PeerRoutes,
    pub(crate) keys: Keys,
    resume: ResumeDetector,
    pub(crate) local: OwnEndpoints,
    pub(crate) remote: RemoteEndpoints,
    pub(crate) attaching: AttachingEndpoints,
    pub(crate) floating: FloatingAddresses,
    pub(crate) routers: RouterGroups,
    pub(crate) services: Services,
    host_ports: HostPorts,
    pub(crate) policies: PolicyTracker,
    pub(crate) topology: PeerTopology,
    pub(crate) planner: Planner,
    pub(crate) changes: ChangeTracker,
    pub(crate) outdated: Outdated,
    actions: Vec<NodeAction>,
}

/// The derived state that the next recomputation must update.
pub(crate) struct Outdated {
    /// Whether the nodes that share a network with this one may have changed.
    topology: bool,
    /// Whether the key rotation needs a new cluster view, because the shared networks or the key
    /// epochs may have changed.
    pairs: bool,
    /// Whether the data plane may have changed.
    pub plan: bool,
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
        let mut remote = RemoteEndpoints::default();
        remote.validation.request(members.keys().copied());
        let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
        let traversal = TraversalConfig {
            key: key.clone(),
            generation,
            seed,
        };
        let traversal = Traversal::new(traversal, &view);
        let resume = ResumeDetector::new(key.clone(), generation, now);
        let gossip = GossipSettings {
            cluster: view.cluster,
            key: key.clone(),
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
        let mut floating = FloatingAddresses::default();
        floating.claims.sync_with_rows(&view.rows);
        let mut local = OwnEndpoints::default();
        local.endpoints.sync_with_view(&view, now);
        let mut services = Services::default();
        services.backends.sync_with_view(&view);
        local.endpoints.set_service_index(services.backends.index());
        Ok(Self {
            changes: ChangeTracker::new(&view),
            routes: PeerRoutes::new(traversal, plan::local_node(own), now),
            shared: SharedState {
                gossip: Gossip::new(now, gossip, members.clone()),
                up_nodes: SharedSet::default(),
                view,
            },
            members,
            host,
            keys: Keys::new(rotation, key),
            resume,
            local,
            remote,
            attaching: AttachingEndpoints::default(),
            floating,
            routers: RouterGroups::default(),
            services,
            host_ports: HostPorts::default(),
            policies: PolicyTracker::default(),
            topology: PeerTopology::default(),
            planner: Planner::default(),
            outdated: Outdated {
                topology: false,
                pairs: true,
                plan: true,
            },
            actions: Vec::new(),
        })
    }

    /// Removes and returns the pending actions. The caller must execute them in order.
    pub fn take_actions(&mut self) -> Vec<NodeAction> {
        self.routes.take_requests(&mut self.actions);
        std::mem::take(&mut self.actions)
    }
}
