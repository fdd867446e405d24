//! Starts and stops the node of this host.
//!
//! The operations that change the membership are in [`membership`](crate::agent::cluster::membership),
//! [`backup`](crate::agent::recovery::backup), [`takeover`](crate::agent::recovery::takeover) and [`rejoin`](crate::agent::cluster::rejoin).
//! [`supervisor`](super::supervisor) restarts the node.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use overlay_api::{ApiError, Code};
use overlay_cluster::replicated::view::ClusterView;
use overlay_node::plan::{HostSettings, local_node_at};
use overlay_node_runtime::{
    Handover, ManagerStart, NodeRuntime, NodeSetup, StartError, api_errors as errors,
    gossip::listeners::NodeSockets,
};
use overlay_primitives::diagnostic::Message;
use overlay_storage::{
    manager::ManagerFiles,
    membership::{MembershipFiles, StoredMembership},
};
use parking_lot::{Mutex, RwLock};

use super::{
    current_node::{CurrentNode, HostState},
    default_route, host_addresses,
};
use crate::agent::{dns::resolvers::Resolvers, options::Options};

/// Spawns the background tasks of the agent's features on a node that has just started.
pub(crate) type StartHook = Box<dyn Fn(&Arc<NodeRuntime>) + Send + Sync>;

/// Joins this host to a cluster, keeps its node running, and leaves the cluster.
pub struct NodeLifecycle {
    pub(crate) options: Options,
    pub(crate) current: Arc<CurrentNode>,
    pub(crate) resolvers: Arc<Resolvers>,
    /// Serializes the operations that start or stop the node or change its membership.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    /// The secrets of a node whose restart has not succeeded yet.
    pub(crate) handover: Mutex<Option<Handover>>,
    /// The current data plane settings from the configuration file. A reload replaces them.
    host: RwLock<HostSettings>,
    on_start: StartHook,
}

impl NodeLifecycle {
    pub(crate) fn new(
        options: Options,
        current: Arc<CurrentNode>,
        resolvers: Arc<Resolvers>,
        on_start: StartHook,
    ) -> Self {
        Self {
            host: RwLock::new(options.host.clone()),
            options,
            current,
            resolvers,
            membership_lock: tokio::sync::Mutex::default(),
            handover: Mutex::default(),
            on_start,
        }
    }

    /// Resumes the stored node, if any. A failure is recorded as [`HostState::Failed`].
    pub(crate) async fn start(&self) {
        let _guard = self.membership_lock.lock().await;
        if let Err(error) = self.resume().await {
            tracing::error!(%error, "failed to start this host as a node of its cluster");
            self.current
                .set_state(HostState::Failed(Message::from_display(&error)));
        }
    }

    /// Stops the node and the resolvers permanently.
    pub(crate) async fn stop(&self) {
        let _guard = self.membership_lock.lock().await;
        if let HostState::Running(runtime) = self.current.state() {
            runtime.stop().await;
            self.resolvers.save_dns_names().await;
        }
        self.current.set_state(HostState::Stopped);
        self.resolvers.stop().await;
    }

    /// Applies new data plane settings to the running node and to every later one.
    pub(crate) fn set_host_settings(&self, host: HostSettings) {
        let mut current = self.host.write();
        current.clone_from(&host);
        drop(current);
        if let HostState::Running(runtime) = self.current.state() {
            runtime.update(|machine, now, rng| machine.set_host_settings(host, now, rng));
        }
    }

    /// Starts the node from the membership that is stored on disk. Does nothing if none is stored.
    pub(crate) async fn resume(&self) -> Result<(), ApiError> {
        self.resume_with(None).await
    }

    /// Like [`Self::resume`]. `handover` has the secrets of the node that this process has stopped.
    pub(crate) async fn resume_with(&self, handover: Option<&Handover>) -> Result<(), ApiError> {
        let files = self.files();
        let Some(stored) = files.load().map_err(|error| errors::internal(&error))? else {
            return Ok(());
        };
        (self.check_not_cloned(&stored, handover.is_some())).await?;
        let manager = ManagerFiles::new(&self.options.directories.state, stored.view.cluster);
        let incarnation = stored.view.version.incarnation;
        let restored = manager.restore_stash(incarnation);
        restored.map_err(|error| errors::internal(&error))?;
        let start = handover.map_or(ManagerStart::AsStored, Handover::manager_start);
        let runtime = self.start_node(stored, start).await?;
        if let Some(handover) = handover {
            handover.restore_secrets(&runtime);
        }
        Ok(())
    }

    pub(crate) async fn start_node(
        &self,
        stored: StoredMembership,
        start: ManagerStart,
    ) -> Result<Arc<NodeRuntime>, ApiError> {
        let sockets = self.open_sockets(&stored.view).await?;
        self.start_node_with_sockets(sockets, stored, start).await
    }

    /// Binds the node's control and gossip sockets. If the host has lost the node's recorded
    /// address, binds to the host's current address until the managers record the change.
    async fn open_sockets(&self, view: &ClusterView) -> Result<NodeSockets, ApiError> {
        let own = view.peers.get(&view.node);
        let control = own.map(|own| own.contact.control).ok_or_else(|| {
            ApiError::new(
                Code::Internal,
                "this node is missing from its own stored copy of the cluster state",
                "leave the cluster with `overlay leave --force`, then join again",
            )
        })?;
        let stored_listen = self
            .files()
            .listen_address()
            .map_err(|error| errors::internal(&error))?;
        let private = self.files().private_address(control);
        let own = (private.map_err(|error| errors::internal(&error))?).unwrap_or(control);
        let address = stored_listen.unwrap_or_else(|| self.listen_address(own));
        match NodeSockets::bind(address).await {
            Err(error) if error.is_address_unavailable() => {}
            opened => return opened.map_err(|error| errors::from_listen(&error)),
        }
        let routes = self.files().routes().routes;
        let host = host_addresses::read(view, &routes).await;
        let host = host.map_err(|error| errors::internal(&error))?;
        let present = host.source_addresses.same_family_as(address.ip());
        match present.or_else(|| host.source_addresses.iter().next()) {
            Some(present) => NodeSockets::bind(SocketAddr::new(present, address.port()))
                .await
                .map_err(|error| errors::from_listen(&error)),
            None => Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this host has neither the node's address {} nor another address that reaches \
                     the cluster",
                    address.ip()
                ),
                "wait until the host's network is up, or assign the address",
            )),
        }
    }

    pub(crate) async fn start_node_with_sockets(
        &self,
        sockets: NodeSockets,
        stored: StoredMembership,
        start: ManagerStart,
    ) -> Result<Arc<NodeRuntime>, ApiError> {
        let NodeSockets { control, gossip } = sockets;
        let stored_listen = self
            .files()
            .listen_address()
            .map_err(|error| errors::internal(&error))?;
        let bound = control.local_addr().ok();
        let (addresses, uplink) = self.additional_addresses(&stored.view, stored_listen)?;
        let (mut listeners, mut additional_sockets) = (vec![control], Vec::new());
        if let Some(bound) = bound {
            for sockets in NodeSockets::bind_additional(bound, &addresses).await {
                listeners.push(sockets.control);
                additional_sockets.push(sockets.gossip);
            }
        }
        let host = self.host.read().clone();
        let integrations = self.options.integrations.clone();

        let setup = NodeSetup {
            stored,
            directories: self.options.directories.clone(),
            host,
            rotation: self.options.rotation,
            socket: gossip,
            additional_sockets,
            uplink,
            listen_addresses: (bound, stored_listen),
            kernel: self.options.kernel.clone(),
            upgrade_endpoints: Box::new(move |endpoints, state| {
                for integration in integrations.iter() {
                    integration.upgrade_endpoints(endpoints, state);
                }
            }),
        };
        let (policy, store) = (self.options.join_policy(), self.options.object_store());
        let started = NodeRuntime::start(setup, listeners, start, policy, store).await;
        if let Err(error @ StartError::DataPath(_)) = &started {
            *self.current.data_plane_failure.lock() = Some(Message::from_display(error));
        }
        let runtime = started.map_err(|error| errors::from_start(&error))?;
        *self.handover.lock() = None;
        self.current.set_state(HostState::Running(runtime.clone()));
        (self.on_start)(&runtime);
        Ok(runtime)
    }

    /// Returns the node's VTEP in the IP family that its control address lacks, and the address of
    /// a public NIC or a second uplink, unless the operator has restricted the node to one address. Also returns
    /// the uplink's address alone.
    fn additional_addresses(
        &self,
        view: &ClusterView,
        listen: Option<SocketAddr>,
    ) -> Result<(Vec<IpAddr>, Option<IpAddr>), ApiError> {
        let own = view.peers.get(&view.node);
        let Some(own) = own.filter(|_| !self.is_restricted(listen)) else {
            return Ok((Vec::new(), None));
        };
        let private = self.files().private_address(own.contact.control);
        let private = private.map_err(|error| errors::internal(&error))?;
        let control = private.unwrap_or(own.contact.control);
        let mut addresses = local_node_at(own, private).vteps;
        let uplink = self.files().uplink();
        let mut uplink = uplink.map_err(|error| errors::internal(&error))?;
        // After the first start, the supervisor follows the host's routes.
        if uplink.is_none() && self.handover.lock().is_none() {
            uplink =
                (addresses.first()).and_then(|it| default_route::public_uplink(*it, own.index));
            // The stored address remains in use when a VPN takes over the default route.
            if uplink.is_some()
                && let Err(error) = self.files().save_uplink(uplink)
            {
                tracing::warn!(%error, "failed to store this host's public address");
            }
        }
        // The node's VTEPs may have changed since the failover.
        let uplink = uplink.filter(|uplink| {
            let mut vteps = addresses.iter();
            vteps.any(|vtep| vtep.is_ipv4() == uplink.is_ipv4() && vtep != uplink)
        });
        addresses.retain(|it| it.is_ipv4() != control.is_ipv4());
        addresses.extend(uplink);
        Ok((addresses, uplink))
    }

    /// Whether the operator has specified the only address on which the node may listen. `listen`
    /// is the stored listen address.
    pub(crate) fn is_restricted(&self, listen: Option<SocketAddr>) -> bool {
        let ip = listen.map(|it| it.ip()).or(self.options.listen);
        ip.is_some_and(|it| !it.is_unspecified())
    }

    pub(crate) fn files(&self) -> MembershipFiles {
        MembershipFiles::new(&self.options.directories.state)
    }

    /// Returns the address to bind for the control address `control`. A configured listen IP
    /// replaces the IP address of `control`.
    pub(crate) fn listen_address(&self, control: SocketAddr) -> SocketAddr {
        let ip = self.options.listen.unwrap_or(control.ip());
        SocketAddr::new(ip, control.port())
    }
}
