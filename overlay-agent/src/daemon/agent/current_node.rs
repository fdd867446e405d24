//! Tracks whether this host runs a node, and hands out that node.

use std::{
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use overlay_core::{cluster::member::Availability, replicated::view::ClusterView};
use tokio::time::sleep;

use super::{errors, host_addresses};
use crate::{api::ApiError, daemon::node::Node};

/// For a node to follow its host to another address.
const MOVING: Duration = Duration::from_secs(15);

/// Interval between checks of whether the node has followed its host to a new address.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What this host is to a cluster.
#[derive(Clone)]
pub(super) enum HostState {
    /// The host is not a node of any cluster.
    None,
    /// The host is a node, but the agent could not start it, for this reason.
    Broken(String),
    /// The node stops and starts again within moments, for this reason.
    Restarting(&'static str),
    Node(Arc<Node>),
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
            state: RwLock::new(HostState::None),
        }
    }

    pub(super) fn state(&self) -> HostState {
        let part = self.state.read();
        part.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set(&self, part: HostState) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = part;
    }

    /// The running node, or why there is none.
    pub(in crate::daemon) fn running(&self) -> Result<Arc<Node>, ApiError> {
        match self.state() {
            HostState::Node(running) => Ok(running),
            HostState::None => Err(ApiError::not_member()),
            HostState::Stopped => Err(ApiError::unavailable("the agent is shutting down")),
            HostState::Broken(why) => Err(errors::broken(&why)),
            HostState::Restarting(why) => Err(errors::restarting(why)),
        }
    }

    /// The node of this host where its host is now. One whose address has changed, as after a boot, starts anew within
    /// seconds; until then no traffic passes.
    pub(super) async fn running_in_place(&self) -> Result<Arc<Node>, ApiError> {
        let begun = std::time::Instant::now();
        loop {
            let running = self.running();
            let is_in_place = match &running {
                Ok(running) => is_in_place(&running.view()).await,
                Err(_) => !matches!(self.state(), HostState::Restarting(_)),
            };
            if is_in_place || begun.elapsed() > MOVING {
                return running;
            }
            sleep(MOVE_POLL_INTERVAL).await;
        }
    }

    /// Whether this host is a node that new endpoints may have.
    pub(in crate::daemon) fn takes_endpoints(&self) -> bool {
        let HostState::Node(running) = self.state() else {
            return false;
        };
        let view = running.view();
        let own = view.peers.get(&view.node);
        own.is_none_or(|own| own.availability != Availability::Drain)
    }
}

/// Whether this host has the addresses of its node, as far as is known.
async fn is_in_place(view: &ClusterView) -> bool {
    let Some(own) = view.peers.get(&view.node) else {
        return true;
    };
    let vteps: Vec<_> = own.contact.vteps.iter().collect();
    host_addresses::check(&vteps).await.is_ok()
}
