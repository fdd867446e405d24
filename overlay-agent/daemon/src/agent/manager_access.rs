//! Helpers for API calls that need a manager: the Raft handle, manager addresses and join tokens.

use std::net::SocketAddr;

use overlay_api::{ApiError, SecretText};
use overlay_cluster::identity::Role;
use overlay_managers::ClusterManager;
use overlay_runtime::{ManagerState, NodeRuntime};

/// Returns this node's Raft manager. Fails if the node is a worker or its manager state is locked.
pub(super) fn require_manager(runtime: &NodeRuntime) -> Result<ClusterManager, ApiError> {
    runtime
        .manager
        .cluster_manager()
        .ok_or_else(|| manager_unavailable_error(runtime))
}

pub(super) fn manager_unavailable_error(runtime: &NodeRuntime) -> ApiError {
    match runtime.manager.state() {
        ManagerState::Locked => ApiError::locked(),
        ManagerState::Worker | ManagerState::Running => ApiError::not_manager(),
    }
}

/// Returns the managers' control addresses, through which a new node can join. The address at which
/// this node reaches a manager replaces a placeholder.
pub(super) fn manager_addresses(runtime: &NodeRuntime) -> Vec<SocketAddr> {
    let view = runtime.view();
    let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
    let addresses = managers.filter_map(|(node, manager)| {
        if !manager.contact.is_placeholder(node) {
            return Some(manager.contact.control);
        }
        runtime.read(|machine| match *node == view.node {
            true => machine.private_address(),
            false => machine.peer_route(node)?.address,
        })
    });
    addresses.collect()
}

/// Returns the join token for `role` in the text form that is shown to the operator.
pub(super) fn token_text(runtime: &NodeRuntime, role: Role) -> Result<SecretText, ApiError> {
    require_manager(runtime)?
        .with_log(|log| Some(log?.join_token(role).to_text()))
        .map(SecretText::from)
        .ok_or_else(|| ApiError::unavailable("this manager has not received the cluster state yet"))
}
