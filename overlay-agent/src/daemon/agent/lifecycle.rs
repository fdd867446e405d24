//! Starts and stops the node of this host.
//!
//! The operations that change the membership are in [`membership`](super::membership), [`backup`](super::backup) and
//! [`going_over`](super::going_over). [`keep_running`](super::keep_running) restarts the node.

use std::{
    net::SocketAddr,
    sync::{Arc, PoisonError, RwLock},
};

use overlay_core::{node::plan::HostSettings, replicated::view::ClusterView};

use super::{
    current_node::{CurrentNode, HostState},
    errors, host_addresses,
    options::Options,
    resolvers::Resolvers,
};
use crate::{
    api::{ApiError, Code},
    daemon::{
        listeners::NodeSockets,
        node::{ManagerStart, Node, NodeSetup},
    },
    state::{
        manager::ManagerFiles,
        membership::{MembershipFiles, StoredMembership},
    },
};

/// Spawns the background tasks of the agent's features on a node that has just started.
pub(super) type StartHook = Box<dyn Fn(&Arc<Node>) + Send + Sync>;

/// Makes this host a node, keeps that node running, and removes it.
pub struct NodeLifecycle {
    pub(super) options: Options,
    pub(super) current: Arc<CurrentNode>,
    pub(super) resolvers: Arc<Resolvers>,
    /// Held while this host becomes a node or stops being one.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// What the configuration says of this host's data plane now.
    host: RwLock<HostSettings>,
    on_start: StartHook,
}

impl NodeLifecycle {
    pub(super) fn new(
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
            changing: tokio::sync::Mutex::default(),
            on_start,
        }
    }

    /// Resumes the stored node, if any. A failure is recorded as [`HostState::Failed`].
    pub(super) async fn start(&self) {
        let _turn = self.changing.lock().await;
        if let Err(error) = self.go_on().await {
            tracing::error!(%error, "failed to start this host as a node of its cluster");
            self.current.set_state(HostState::Failed(error.to_string()));
        }
    }

    /// Stops the node and the resolvers permanently.
    pub(super) async fn stop(&self) {
        let _turn = self.changing.lock().await;
        if let HostState::Running(running) = self.current.state() {
            running.stop().await;
        }
        self.current.set_state(HostState::Stopped);
        self.resolvers.stop().await;
    }

    /// Applies new data plane settings to the running node and to every later one.
    pub(super) fn set_host_settings(&self, host: HostSettings) {
        let mut kept = self.host.write().unwrap_or_else(PoisonError::into_inner);
        kept.clone_from(&host);
        drop(kept);
        if let HostState::Running(running) = self.current.state() {
            running.with(|member, now, rng| member.set_host_settings(host, now, rng));
        }
    }

    /// Resumes the node that this host was before the agent started.
    pub(super) async fn go_on(&self) -> Result<(), ApiError> {
        let files = self.files();
        let Some(stored) = files.load().map_err(|error| errors::host(&error))? else {
            return Ok(());
        };
        let manager = ManagerFiles::new(&self.options.directories.state, stored.view.cluster);
        let incarnation = stored.view.version.incarnation;
        let back = manager.take_back(incarnation);
        back.map_err(|error| errors::host(&error))?;
        self.run(stored, ManagerStart::AsStored).await?;
        Ok(())
    }

    pub(super) async fn run(
        &self,
        stored: StoredMembership,
        beginning: ManagerStart,
    ) -> Result<Arc<Node>, ApiError> {
        let listening = self.open_sockets(&stored.view).await?;
        self.run_at(listening, stored, beginning).await
    }

    /// The sockets of a member. A host that has moved listens at its present address, until the
    /// managers have it.
    async fn open_sockets(&self, view: &ClusterView) -> Result<NodeSockets, ApiError> {
        let own = view.peers.get(&view.node);
        let control = own.map(|own| own.contact.control).ok_or_else(|| {
            ApiError::new(
                Code::Internal,
                "this node is missing from its own stored copy of the cluster state",
                "leave the cluster with `overlay leave --force`, then join again",
            )
        })?;
        let kept = self
            .files()
            .listen()
            .map_err(|error| errors::host(&error))?;
        let address = kept.unwrap_or_else(|| self.listen(control));
        let error = match NodeSockets::bind(address).await {
            Err(error) if error.is_address_unavailable() => error,
            opened => return opened.map_err(|error| errors::listen(&error)),
        };
        let host = host_addresses::look(view).await;
        let host = host.map_err(|error| errors::host(&error))?;
        let present = host.source_addresses.same_family_as(address.ip());
        match present.or_else(|| host.source_addresses.iter().next()) {
            Some(present) => NodeSockets::bind(SocketAddr::new(present, address.port()))
                .await
                .map_err(|error| errors::listen(&error)),
            None => Err(errors::listen(&error)),
        }
    }

    pub(super) async fn run_at(
        &self,
        listening: NodeSockets,
        stored: StoredMembership,
        beginning: ManagerStart,
    ) -> Result<Arc<Node>, ApiError> {
        let NodeSockets { control, gossip } = listening;
        let kept = self
            .files()
            .listen()
            .map_err(|error| errors::host(&error))?;
        let host = self.host.read();
        let setup = NodeSetup {
            stored,
            directories: self.options.directories.clone(),
            host: host.unwrap_or_else(PoisonError::into_inner).clone(),
            rotation: self.options.rotation,
            socket: gossip,
            listens: (control.local_addr().ok(), kept),
        };
        let started =
            Node::start(setup, control, beginning, self.options.join_policy.clone()).await;
        let running = started.map_err(|error| errors::run(&error))?;
        self.current.set_state(HostState::Running(running.clone()));
        (self.on_start)(&running);
        Ok(running)
    }

    pub(super) fn files(&self) -> MembershipFiles {
        MembershipFiles::new(&self.options.directories.state)
    }

    /// The address on which a node with this control address listens.
    pub(super) fn listen(&self, control: SocketAddr) -> SocketAddr {
        let ip = self.options.listen.unwrap_or(control.ip());
        SocketAddr::new(ip, control.port())
    }
}
