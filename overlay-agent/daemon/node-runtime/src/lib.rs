//! Runs the sans-I/O [`overlay_node`] with real sockets, clocks and disks, and the kernel.
//!
//! [`NodeRuntime`] creates the components below in [`start`], runs their tasks, and exposes their
//! [`operations`] and [`status`] to the agent. No component holds a strong reference to the
//! runtime. These components are shared:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`machine`] | Locks the state machine, dispatches its actions, and publishes the view |
//! | [`action_queues`], [`outbox`], [`calls`] | Queue the actions for the tasks that execute them |
//! | [`reporter`], [`events`] | Report events and problems to the operator |
//! | [`upstream`] | Sends requests to the local manager or to any other that responds |
//! | [`clock`] | Provides monotonic time and retry backoff |
//! | [`stop_signal`] | Signals the tasks to stop |
//!
//! Each feature has a module that owns its state and its tasks:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`datagrams`], [`gossip_sockets`] | Receive gossip and run the state machine's timers |
//! | [`peer_sync`] | Sends acknowledgements and anti-entropy messages to peers |
//! | [`tcp_checks`] | Tests over TCP the nodes that do not respond to gossip or to probes |
//! | [`views`], [`key_sync`] | Fetch the cluster view and the epoch secrets |
//! | [`key_safety`] | Detects a resume from a snapshot, and reports keys that are at risk |
//! | [`manager`], [`role`] | Run the manager role while the node is a manager |
//! | [`superseded`] | Ends the manager role after another manager has restored the cluster |
//! | [`freshness`] | Determines whether this node's copy of the cluster state may be outdated |
//! | [`attach`], [`leases`] | Attach endpoints, and acquire and release their addresses |
//! | [`node_files`], [`restored`] | Persist state for the next start, and restore it |
//! | [`network_changes`] | Reports this node's progress in the changes of networks, and drives them on the leader |
//! | [`handover`] | Keeps secrets in memory while the node restarts within the agent |
//! | [`probing`] | Probes the data path to each peer |
//! | [`spreading`] | Lets more CPUs decrypt the traffic of busy pairs |
//! | [`overview_fanout`] | Sends overview requests to all other nodes |
//! | [`backends`] | Counts the connections of service backends |
//! | [`readiness`], [`drains`] | Check the local backends, and delete the drains of removed ones |
//! | [`reply_routes`] | Follows the routes of the containers that have published ports |
//! | [`floating`] | Watches floating addresses, and announces their holders |
//! | [`drops`] | Reports samples of dropped packets |
//! | [`denials`] | Reports the connections that network policies deny |
//!
//! [`overlay_reconciler`] applies the node's data plane to the kernel.

mod action_queues;
pub mod api_errors;
pub mod clock;
pub mod cluster;
pub(crate) mod endpoint;
mod error;
pub mod gossip;
pub(crate) mod key_rotation;
mod machine;
mod network_changes;
mod node_files;
mod operations;
pub mod paths;
mod restored;
pub(crate) mod service;
mod start;
pub mod status;
mod stop_signal;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use overlay_cluster::{
    identity::node_key::NodeKey, member::Contact, network::blocks::AddressReleaseRequest,
    replicated::command::Command,
};
use overlay_control::handler::Caller;
use overlay_primitives::diagnostic::Message;
use overlay_storage::StateError;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::timeout};

pub use self::{
    cluster::{
        freshness::StaleReason,
        manager::{ManagerRole, ManagerStart, ManagerState},
        upstream::{Upstream, UpstreamError},
    },
    endpoint::attach::provisional_name,
    error::{AttachError, DetachError, LeaveError, ReleaseError, StartError},
    key_rotation::handover::Handover,
    paths::probing::PathPingResult,
    service::backends::ConnectionCounts,
    start::NodeSetup,
    status::{
        RuntimeStatus,
        denials::DenialMonitor,
        events::{DropSummary, NodeEvent, NodeEventKind, ServiceAction},
        overview_fanout::OverviewError,
    },
};
use overlay_reconciler::{PendingChanges, ReconcilerThread};

use self::{
    cluster::{manager::RunningNode, role::RoleController, views::ViewSync},
    endpoint::leases::AddressLeaser,
    gossip::{datagrams::GossipLoop, peer_sync::PeerSync},
    machine::SharedMachine,
    node_files::StateWriter,
    paths::probing::Probing,
    service::backends::BackendMonitor,
    status::{events::NodeEvents, overview_fanout::OverviewFanout, reporter::Reporter},
    stop_signal::StopSignal,
};

/// Time that the node's tasks get to finish at shutdown before they are aborted.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A running cluster node. It owns the node's features, their tasks and the reconciler's thread,
/// and runs until [`Self::stop`].
pub struct NodeRuntime {
    pub key: NodeKey,
    /// The node's addresses in the member list at the time it started.
    pub contact: Contact,
    /// The address to which the control socket is bound, and the listen address that the operator
    /// specified, if any.
    pub listen_addresses: (Option<SocketAddr>, Option<SocketAddr>),
    /// The reason why the managers have not recorded this host's new IP address, if any.
    address_problem: Mutex<Option<Message>>,
    pub manager: Arc<ManagerRole>,
    pub upstream: Arc<Upstream>,
    pub events: Arc<NodeEvents>,
    pub probing: Arc<Probing>,
    pub overview: Arc<OverviewFanout>,
    pub denials: Arc<DenialMonitor>,
    machine: Arc<SharedMachine>,
    reporter: Arc<Reporter>,
    gossip: Arc<GossipLoop>,
    peers: Arc<PeerSync>,
    views: Arc<ViewSync>,
    role: Arc<RoleController>,
    pub leaser: Arc<AddressLeaser>,
    writer: Arc<StateWriter>,
    pub backends: Arc<BackendMonitor>,
    /// The queue that passes desired data planes to the reconciler's thread.
    changes: Arc<PendingChanges>,
    /// The reconciler's thread. `None` once the node has stopped.
    reconciler: Mutex<Option<ReconcilerThread>>,
    tasks: Mutex<JoinSet<()>>,
    stop: StopSignal,
}

/// Task management and shutdown.
impl NodeRuntime {
    /// Spawns a task that is cancelled when the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// This function is not generic, so that Tokio's task code is compiled only once for all callers.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.lock().spawn(async move {
            tokio::select! {
                biased;
                () = stop.stopped() => {}
                () = task => {}
            }
        });
    }

    /// Leaves the cluster: notifies the managers and peers, removes the data plane from the kernel,
    /// and deletes the membership files. Stops everything except the manager role.
    pub async fn leave(&self) -> Result<(), LeaveError> {
        let node = self.view().node;
        self.machine.set_leaving(true);
        match self.upstream.propose(Command::Leave { node }).await {
            // `Removed` means that an earlier attempt to leave has already succeeded.
            Ok(_) | Err(UpstreamError::Removed(_)) => {}
            Err(error) => {
                self.machine.set_leaving(false);
                return Err(error.into());
            }
        }
        self.update(|machine, now, rng| {
            machine.leave(now);
            machine.handle_removal(now, rng);
        });
        let cleared = self.changes.clear().await;
        self.shutdown().await;
        self.writer.files.remove_all()?;
        cleared
            .unwrap_or_else(|_| Err("the data plane reconciler has stopped".to_owned()))
            .map_err(LeaveError::DataPath)
    }

    /// Writes or removes the sealed epoch secrets. Call this after a change of autolock, which decides
    /// whether a manager stores them.
    pub async fn persist_sealed_secrets(&self) {
        self.writer.persist_sealed_secrets().await;
    }

    /// Writes the current view to disk without the usual delay.
    pub async fn persist_view(&self) -> Result<(), StateError> {
        self.writer.persist_view().await
    }

    /// Stops the node. The data plane stays in the kernel, so traffic is unaffected.
    pub async fn stop(&self) {
        self.shutdown().await;
        self.manager.stop().await;
    }

    async fn shutdown(&self) {
        let reconciler = self.reconciler.lock().take();
        let Some(reconciler) = reconciler else {
            return;
        };
        self.update(|machine, now, _| machine.leave(now));
        self.stop.trigger();
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        let all_finished = async { while tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_TIMEOUT, all_finished).await.is_err() {
            tracing::warn!("aborting node tasks that did not stop in time");
        }
        tasks.shutdown().await;
        reconciler.stop().await;
        self.writer.persist_state().await;
    }
}

impl RunningNode for NodeRuntime {
    fn machine(&self) -> &SharedMachine {
        &self.machine
    }

    fn persist_view(&self) -> BoxFuture<'_, Result<(), StateError>> {
        Box::pin(self.writer.persist_view())
    }

    fn yield_address(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool> {
        Box::pin(self.leaser.yield_address(request))
    }

    fn handle_overview(
        &self,
        caller: Caller,
        query: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(self.overview.handle_request(caller, query))
    }
}
