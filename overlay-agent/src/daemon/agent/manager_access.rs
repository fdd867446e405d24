//! Access to the manager role of the running node, and to what a host needs to join through it.

use std::net::SocketAddr;

use overlay_core::{cluster::identity::Role, replicated::view::ClusterView};

use crate::{
    api::{ApiError, SecretText},
    daemon::{
        managers::Managers,
        node::{ManagerState, Node},
    },
};

/// The managers' part of this node, or why it has none.
pub(super) fn manager(running: &Node) -> Result<Managers, ApiError> {
    running.manager.managers().ok_or_else(|| not_open(running))
}

pub(super) fn not_open(running: &Node) -> ApiError {
    match running.manager.state() {
        ManagerState::Locked => ApiError::locked(),
        ManagerState::Worker | ManagerState::Running => ApiError::not_manager(),
    }
}

/// The control addresses of the managers, at which a node can join.
pub(super) fn managers(view: &ClusterView) -> Vec<SocketAddr> {
    let managers = view
        .peers
        .values()
        .filter(|peer| peer.role == Role::Manager);
    managers.map(|peer| peer.contact.control).collect()
}

/// The text of a role's token.
pub(super) fn token_text(running: &Node, role: Role) -> Result<SecretText, ApiError> {
    manager(running)?
        .with_log(|log| Some(log?.join_token(role).to_text()))
        .map(SecretText::from)
        .ok_or_else(|| ApiError::unavailable("this manager has not received the cluster state yet"))
}
