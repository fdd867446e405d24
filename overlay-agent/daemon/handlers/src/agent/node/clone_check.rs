//! Keeps a copy of a host's disk from running as the node of the original host.
//!
//! A copy at another address looks like a host whose address has changed. Only the copy finds an
//! agent with its own node key at the old address. The node of a copy does not start, so it sends
//! nothing under the original's identity, and its departure does not reach the managers.

use std::net::SocketAddr;

use futures_util::future::join_all;
use overlay_api::{ApiError, Code};
use overlay_cluster::id::NodeId;
use overlay_node::relocation::NodeLocation;
use overlay_node_runtime::{api_errors as errors, cluster::call_back};
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message};
use overlay_storage::membership::StoredMembership;
use overlay_transport::control::clone_probe::has_node_key;

use super::{host_addresses, lifecycle::NodeLifecycle};

/// The evidence that another host runs this host's node.
#[derive(Debug, Clone, Default)]
pub(crate) enum CloneEvidence {
    #[default]
    None,
    /// The running node has found its key at a lost address. That address may be forwarded to this
    /// host, so only a probe while the node is stopped is conclusive.
    Suspected,
    /// Lasts until the agent exits, so that the copy does not start while the original restarts.
    Confirmed(Message),
}

/// Returns the first of `addresses` at which an agent has the key of `node`.
pub(crate) async fn find_node_key(node: NodeId, addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let probes =
        (addresses.iter()).map(|&at| async move { has_node_key(at, node).await.then_some(at) });
    join_all(probes).await.into_iter().flatten().next()
}

impl NodeLifecycle {
    /// Fails if another host runs the node of `stored`. This host's node must be stopped.
    /// `is_restart` skips the probe if the supervisor's own probe has found nothing.
    pub(crate) async fn check_not_cloned(
        &self,
        stored: &StoredMembership,
        is_restart: bool,
    ) -> Result<(), ApiError> {
        let evidence = self.current.clone_evidence.lock().clone();
        let message = match evidence {
            CloneEvidence::None if is_restart => None,
            CloneEvidence::None | CloneEvidence::Suspected => {
                let original = self.find_original(stored).await?;
                original.map(|at| clone_message(&stored.view.own_name(), at))
            }
            CloneEvidence::Confirmed(message) => Some(message),
        };
        let Some(message) = message else {
            return Ok(());
        };
        let error = ApiError::from_error(Code::Conflict, &message);
        *self.current.clone_evidence.lock() = CloneEvidence::Confirmed(message);
        Err(error)
    }

    async fn find_original(
        &self,
        stored: &StoredMembership,
    ) -> Result<Option<SocketAddr>, ApiError> {
        let view = &stored.view;
        let Some(listed) = view.peers.get(&view.node).map(|own| &own.contact) else {
            return Ok(None);
        };
        let files = self.files();
        let private = files.private_address(listed.control);
        let listen = files.listen_address();
        let listen = listen.map_err(|error| errors::internal(&error))?;
        let listen = listen.unwrap_or_else(|| self.listen_address(listed.control));
        let location = NodeLocation {
            node: view.node,
            listed,
            private: private.map_err(|error| errors::internal(&error))?,
            listens_on_all: listen.ip().is_unspecified(),
            crosses_nat: false,
        };
        let routes = files.routes();
        let host = host_addresses::read(view, &routes.routes).await;
        let host = host.map_err(|error| errors::internal(&error))?;
        let lost = location.lost_addresses(&host);
        Ok(match find_node_key(view.node, &lost).await {
            // The stored routes cannot rule out NAT, because the disk may have been copied before
            // the original found and saved them.
            None if !lost.is_empty() => call_back::request(stored, routes).await,
            found => found,
        })
    }
}

fn clone_message(name: &str, original: SocketAddr) -> Message {
    Message::from_display(&format_args!(
        "another host at {original} runs as node {name} with the same node key, so one disk is a \
         copy of the other, and this host does not start the node{LABELLED_REMEDY}run `overlay \
         leave --force` on this host, which does not affect the other host, and join as a new \
         node; to replace the other host instead, shut it down and restart this agent"
    ))
}
