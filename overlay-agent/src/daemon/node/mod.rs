//! A running node of a cluster: [`overlay_core::node`] with sockets, clocks, disks, and the kernel.
//!
//! [`NodeRuntime`] creates the parts below in [`start`], runs their tasks, and offers their [`operations`] and [`status`] to the
//! agent. No part holds a strong reference to the node. These parts are shared:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`machine`] | Locks the state machine, dispatches its actions, and publishes the cluster view |
//! | [`action_queues`], [`outbox`], [`calls`] | Queue those actions for the tasks that carry them out |
//! | [`reporter`], [`events`] | Report events and problems to the operator |
//! | [`upstream`] | Sends requests to the local manager or to any other that responds |
//! | [`stop_signal`] | Tells the tasks to stop |
//!
//! Each feature has a type that owns its state and its tasks:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`datagrams`] | Receives gossip and runs the state machine's timers |
//! | [`peer_sync`] | Sends acknowledgements and anti-entropy messages to peers |
//! | [`views`], [`key_sync`] | Fetch the cluster view and the epoch secrets from the managers |
//! | [`manager`], [`role`] | Run the manager component while the node is a manager |
//! | [`attach`], [`leases`] | Attach endpoints, and acquire and release their addresses |
//! | [`node_files`], [`restored`] | Persist state for the next start, and restore it |
//! | [`probing`], [`quick_probing`] | Probe the data path to each peer |
//! | [`overview`] | Queries all nodes about themselves |
//! | [`backends`] | Probes service backends and counts their connections |
//! | [`drops`] | Reports samples of dropped packets |
//!
//! [`crate::reconciler`] applies the node's data plane to the kernel.

mod action_queues;
mod attach;
mod backends;
mod calls;
pub mod clock;
mod datagrams;
mod drops;
mod error;
pub mod events;
mod key_sync;
mod leases;
mod machine;
mod manager;
mod node_files;
mod operations;
mod outbox;
pub mod overview_fanout;
mod peer_sync;
pub mod probing;
mod quick_probing;
mod reporter;
mod restored;
mod role;
mod start;
pub mod status;
mod stop_signal;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod upstream;
mod views;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use overlay_core::{
    cluster::{identity::node_key::NodeKey, member::Contact},
    control::handler::Caller,
    diagnostic::Message,
    network::blocks::AddressReleaseRequest,
    replicated::command::Command,
};
use tokio::{task::JoinSet, time::timeout};

use self::{
    attach::EndpointAttacher, backends::BackendMonitor, datagrams::GossipLoop, events::NodeEvents,
    leases::AddressLeaser, machine::SharedMachine, manager::RunningNode, node_files::StateWriter,
    overview_fanout::OverviewFanout, peer_sync::PeerSync, probing::Probing,
    quick_probing::QuickProbing, reporter::Reporter, role::RoleController, stop_signal::StopSignal,
    views::ViewSync,
};
pub use self::{
    attach::provisional_name,
    backends::ConnectionCounts,
    error::{AttachError, DetachError, LeaveError, ReleaseError, StartError},
    events::{DropSummary, NodeEvent, NodeEventKind, ServiceAction},
    manager::{ManagerRole, ManagerStart, ManagerState},
    overview_fanout::OverviewError,
    probing::PathPingResult,
    start::NodeSetup,
    status::RuntimeStatus,
    upstream::{Upstream, UpstreamError},
};
use crate::reconciler::{PendingChanges, ReconcilerThread};

/// How long tasks may take to end before they are cancelled.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A running node. It runs until [`Self::stop`].
///
/// It is the composition root: it owns the node's features, their tasks, and the reconciler's thread.
pub struct NodeRuntime {
    pub key: NodeKey,
    /// The addresses with which the node started.
    pub contact: Contact,
    /// Where it listens, and where an operator wants it to.
    pub listen_addresses: (Option<SocketAddr>, Option<SocketAddr>),
    /// Why the managers do not have the address of this host; `None` if they do.
    address_problem: Mutex<Option<Message>>,
    pub manager: Arc<ManagerRole>,
    pub upstream: Arc<Upstream>,
    pub events: Arc<NodeEvents>,
    pub probing: Arc<Probing>,
    pub overview: Arc<OverviewFanout>,
    machine: Arc<SharedMachine>,
    reporter: Arc<Reporter>,
    gossip: Arc<GossipLoop>,
    peers: Arc<PeerSync>,
    views: Arc<ViewSync>,
    role: Arc<RoleController>,
    leaser: Arc<AddressLeaser>,
    attacher: EndpointAttacher,
    writer: Arc<StateWriter>,
    quick_probing: QuickProbing,
    backends: Arc<BackendMonitor>,
    /// The data planes for the reconciler's thread.
    changes: Arc<PendingChanges>,
    /// `None` once the node has stopped.
    reconciler: Mutex<Option<ReconcilerThread>>,
    tasks: Mutex<JoinSet<()>>,
    stop: StopSignal,
}

/// How the node ends.
impl NodeRuntime {
    /// Runs a task until the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (mut stopped, task) = (self.stop.subscribe(), Box::pin(task));
        self.tasks().spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    /// Leaves the cluster: informs managers and peers, removes every object from the kernel,
    /// removes the membership's files, and stops all but the managers' part.
    pub async fn leave(&self) -> Result<(), LeaveError> {
        let node = self.view().node;
        self.machine.set_leaving(true);
        match self.upstream.propose(Command::Leave { node }).await {
            // An earlier attempt has left the cluster already.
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
        self.writer.remove_files()?;
        cleared
            .unwrap_or_else(|_| Err("the data plane reconciler has stopped".to_owned()))
            .map_err(LeaveError::DataPath)
    }

    /// Stops the node. The kernel keeps its objects, and traffic goes on.
    pub async fn stop(&self) {
        self.shutdown().await;
        self.manager.stop().await;
    }

    async fn shutdown(&self) {
        let reconciler = self.reconciler.lock();
        let reconciler = reconciler.unwrap_or_else(PoisonError::into_inner).take();
        let Some(reconciler) = reconciler else {
            return;
        };
        self.update(|machine, now, _| machine.leave(now));
        self.stop.trigger();
        let mut tasks = std::mem::take(&mut *self.tasks());
        let all_finished = async { while tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_TIMEOUT, all_finished).await.is_err() {
            tracing::warn!("aborting node tasks that did not stop in time");
        }
        tasks.shutdown().await;
        reconciler.stop().await;
        self.writer.persist_state().await;
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RunningNode for NodeRuntime {
    fn machine(&self) -> &SharedMachine {
        &self.machine
    }

    fn give_up(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool> {
        Box::pin(self.leaser.yield_address(request))
    }

    fn answer_query(
        &self,
        caller: Caller,
        query: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(self.overview.handle_request(caller, query))
    }
}
