//! Tracks whether this host runs a node, and provides access to the running node.

use std::{sync::Arc, time::Duration};

use overlay_api::ApiError;
use overlay_cluster::member::Availability;
use overlay_node::{OrchestratorPolicies, plan::local_node_at};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::diagnostic::Message;
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{RwLockReadGuard, RwLockWriteGuard},
    time::{sleep, timeout},
};

use super::{clone_check::CloneEvidence, host_addresses};

/// Maximum time that a request waits for the node to restart after the host's IP address changes.
const RELOCATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between checks of whether the node has restarted on the host's new IP address.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum time for which requests delay a restart. A request may be waiting for a manager that only
/// the restarted node can reach.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Delays a restart of the node by up to [`DRAIN_TIMEOUT`], so that a request can complete.
pub type RestartDelay<'a> = RwLockReadGuard<'a, ()>;

/// The cluster membership of this host and the run state of its node.
#[derive(Clone)]
pub enum HostState {
    /// The host is not a node of any cluster.
    NotMember,
    /// The host is a node, but the node failed to start. Holds the error message.
    Failed(Message),
    /// The node has stopped and is about to start again. Holds the reason for the restart.
    Restarting(&'static str),
    Running(Arc<NodeRuntime>),
    /// The agent is stopping.
    Stopped,
}

/// The node that this host runs, if any. Only [`NodeLifecycle`](super::lifecycle::NodeLifecycle) replaces it.
pub struct CurrentNode {
    state: RwLock<HostState>,
    /// The lock behind [`RestartDelay`].
    requests: tokio::sync::RwLock<()>,
    /// The latest policies of Kubernetes. A node receives them before it accepts any request.
    orchestrator_policies: Mutex<Option<OrchestratorPolicies>>,
    /// The data plane error that made the last `init` or `join` fail, until a node starts.
    pub(crate) data_plane_failure: Mutex<Option<Message>>,
    pub(crate) clone_evidence: Mutex<CloneEvidence>,
}

impl CurrentNode {
    pub(crate) fn new() -> Self {
        Self {
            state: RwLock::new(HostState::NotMember),
            requests: tokio::sync::RwLock::default(),
            orchestrator_policies: Mutex::default(),
            data_plane_failure: Mutex::default(),
            clone_evidence: Mutex::default(),
        }
    }

    pub fn state(&self) -> HostState {
        self.state.read().clone()
    }

    /// Whether the node has failed to start because another host runs it.
    pub(crate) fn is_clone(&self) -> bool {
        matches!(*self.clone_evidence.lock(), CloneEvidence::Confirmed(_))
    }

    pub(crate) fn set_state(&self, state: HostState) {
        if !matches!(state, HostState::NotMember) {
            *self.data_plane_failure.lock() = None;
        }
        if matches!(state, HostState::NotMember | HostState::Running(_)) {
            *self.clone_evidence.lock() = CloneEvidence::None;
        }
        // The lock stays held, so that a concurrent change of the policies finds the new node.
        let policies = self.orchestrator_policies.lock();
        if let (HostState::Running(runtime), Some(policies)) = (&state, policies.clone()) {
            runtime
                .update(|machine, now, rng| machine.set_orchestrator_policies(policies, now, rng));
        }
        *self.state.write() = state;
    }

    /// Passes the policies of Kubernetes to the running node, and to every later one.
    pub fn set_orchestrator_policies(&self, policies: OrchestratorPolicies) {
        let mut latest = self.orchestrator_policies.lock();
        *latest = Some(policies.clone());
        if let HostState::Running(runtime) = self.state() {
            runtime
                .update(|machine, now, rng| machine.set_orchestrator_policies(policies, now, rng));
        }
    }

    /// Returns the running node, or an API error that explains why no node is running.
    pub fn runtime(&self) -> Result<Arc<NodeRuntime>, ApiError> {
        match self.state() {
            HostState::Running(runtime) => Ok(runtime),
            HostState::NotMember => Err(ApiError::not_member()),
            HostState::Stopped => Err(ApiError::unavailable("the agent is shutting down")),
            HostState::Failed(reason) => Err(errors::start_failed(&reason)),
            HostState::Restarting(reason) => Err(errors::restarting(reason)),
        }
    }

    /// Waits up to [`RELOCATION_TIMEOUT`] for the end of a restart that is in progress.
    pub async fn wait_for_restart(&self) {
        let _has_node = self.runtime_for_request().await.is_ok();
    }

    /// Like [`Self::runtime`], but first waits for the end of a restart that is in progress.
    pub(crate) async fn runtime_for_request(
        &self,
    ) -> Result<(Arc<NodeRuntime>, RestartDelay<'_>), ApiError> {
        self.wait_for_runtime(false).await
    }

    /// Like [`Self::runtime_for_request`], but also waits for a restart that has not begun.
    ///
    /// If the host's IP address has changed, for example after a reboot, the node restarts on the
    /// new address within seconds. No overlay traffic passes until then.
    pub async fn runtime_after_relocation(
        &self,
    ) -> Result<(Arc<NodeRuntime>, RestartDelay<'_>), ApiError> {
        self.wait_for_runtime(true).await
    }

    async fn wait_for_runtime(
        &self,
        needs_vteps: bool,
    ) -> Result<(Arc<NodeRuntime>, RestartDelay<'_>), ApiError> {
        let started = tokio::time::Instant::now();
        loop {
            let delay = self.requests.read().await;
            let state = self.state();
            let is_ready = match &state {
                HostState::Running(runtime) => !needs_vteps || host_has_vteps(runtime).await,
                other => !matches!(other, HostState::Restarting(_)),
            };
            // A restart waits only briefly for the lock, so it may have begun during a slow check.
            let runtime = self.runtime();
            let is_restarting = matches!(self.state(), HostState::Restarting(_));
            if (is_ready && !is_restarting) || started.elapsed() > RELOCATION_TIMEOUT {
                return Ok((runtime?, delay));
            }
            // A restart waits for the lock, and the node's sockets stay open while `state` exists.
            drop((delay, state, runtime));
            sleep(MOVE_POLL_INTERVAL).await;
        }
    }

    /// Waits for the requests that hold a [`RestartDelay`]. New requests wait until the caller drops
    /// the result, which it does after it has set [`HostState::Restarting`].
    pub(crate) async fn drain_requests(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        timeout(DRAIN_TIMEOUT, self.requests.write()).await.ok()
    }

    /// Returns whether the node is running and is not drained.
    pub fn accepts_endpoints(&self) -> bool {
        let HostState::Running(runtime) = self.state() else {
            return false;
        };
        let view = runtime.view();
        let own = view.peers.get(&view.node);
        own.is_none_or(|own| own.availability != Availability::Drain)
    }
}

/// Returns whether all of this node's VTEP addresses are assigned to the host. Also returns `true`
/// if the view does not list this node.
async fn host_has_vteps(runtime: &NodeRuntime) -> bool {
    let view = runtime.view();
    let Some(own) = view.peers.get(&view.node) else {
        return true;
    };
    let private = runtime.read(|it| it.reachability().private_address());
    host_addresses::check_assigned(&local_node_at(own, private).vteps)
        .await
        .is_ok()
}
