//! Tracks whether this host runs a node, and hands out that node.

use std::{
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use overlay_core::{cluster::member::Availability, replicated::view::ClusterView};
use tokio::time::sleep;

use super::{errors, host_addresses};
use crate::{api::ApiError, daemon::node::NodeRuntime};

/// For a node to follow its host to another address.
const RELOCATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between checks of whether the node has followed its host to a new address.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What this host is to a cluster.
#[derive(Clone)]
pub(super) enum HostState {
    /// The host is not a node of any cluster.
    NotMember,
    /// The host is a node, but the agent could not start it, for this reason.
    Failed(String),
    /// The node stops and starts again within moments, for this reason.
    Restarting(&'static str),
    Running(Arc<NodeRuntime>),
    /// The agent is stopping.
    Stopped,
}

/// The node that this host runs, if any. Only [`NodeLifecycle`](super::lifecycle::NodeLifecycle) replaces it.
pub struct CurrentNode {
    state: RwLock<HostState>,
}

impl CurrentNode {
    pub(super) fn new() -> Self {
        Self {
            state: RwLock::new(HostState::NotMember),
        }
    }

    pub(super) fn state(&self) -> HostState {
        let state = self.state.read();
        state.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_state(&self, state: HostState) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// The running node, or why there is none.
    pub(in crate::daemon) fn runtime(&self) -> Result<Arc<NodeRuntime>, ApiError> {
        match self.state() {
            HostState::Running(runtime) => Ok(runtime),
            HostState::NotMember => Err(ApiError::not_member()),
            HostState::Stopped => Err(ApiError::unavailable("the agent is shutting down")),
            HostState::Failed(reason) => Err(errors::start_failed(&reason)),
            HostState::Restarting(reason) => Err(errors::restarting(reason)),
        }
    }

    /// The node of this host where its host is now. One whose address has changed, as after a boot, starts anew within
    /// seconds; until then no traffic passes.
    pub(super) async fn runtime_after_relocation(&self) -> Result<Arc<NodeRuntime>, ApiError> {
        let started = std::time::Instant::now();
        loop {
            let runtime = self.runtime();
            let is_ready = match &runtime {
                Ok(runtime) => host_has_vteps(&runtime.view()).await,
                Err(_) => !matches!(self.state(), HostState::Restarting(_)),
            };
            if is_ready || started.elapsed() > RELOCATION_TIMEOUT {
                return runtime;
            }
            sleep(MOVE_POLL_INTERVAL).await;
        }
    }

    /// Whether this host is a node that new endpoints may have.
    pub(in crate::daemon) fn accepts_endpoints(&self) -> bool {
        let HostState::Running(runtime) = self.state() else {
            return false;
        };
        let view = runtime.view();
        let own = view.peers.get(&view.node);
        own.is_none_or(|own| own.availability != Availability::Drain)
    }
}

/// Whether this host has the addresses of its node, as far as is known.
async fn host_has_vteps(view: &ClusterView) -> bool {
    let Some(own) = view.peers.get(&view.node) else {
        return true;
    };
    let vteps: Vec<_> = own.contact.vteps.iter().collect();
    host_addresses::check_assigned(&vteps).await.is_ok()
}
