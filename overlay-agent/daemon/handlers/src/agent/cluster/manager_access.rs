//! Helpers for API calls that need a manager: the Raft handle, manager addresses and join tokens.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_api::{
    ApiError, SecretText,
    calls::{Taker, by_name},
};
use overlay_cluster::identity::{Role, certificate};
use overlay_managers::ClusterManager;
use overlay_node_runtime::{ManagerState, NodeRuntime, api_errors as errors};
use tokio::time::{Instant, sleep, timeout};

use crate::agent::node::current_node::CurrentNode;

/// Timeout for the view update that shows whether this worker was promoted.
const PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call waits for a new manager to receive the cluster state.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call then waits for the manager's certificate. Renewals are at least ten seconds apart.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a call waits for the managers to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The calls for managers that must work without a quorum. They concern only this manager's files,
/// or they repair the store and check it themselves.
const CALLS_WITHOUT_QUORUM: [&str; 7] = [
    by_name::backup.name,
    by_name::prepare_unlock_key.name,
    by_name::rotate_unlock_key.name,
    by_name::set_autolock.name,
    by_name::move_store.name,
    by_name::repair_store.name,
    by_name::rotate_cluster_key.name,
];

/// Fails if `call` is for managers and this manager's state may be outdated. Such a call could
/// otherwise return a revoked token, or skip a change that only the old state already has.
pub(crate) async fn confirm_state_for(
    current: &CurrentNode,
    taker: Taker,
    call: &str,
) -> Result<(), ApiError> {
    if taker != Taker::Manager || CALLS_WITHOUT_QUORUM.contains(&call) {
        return Ok(());
    }
    let runtime = current.runtime()?;
    let confirmed = Box::pin(runtime.confirm_state(ELECTION_TIMEOUT)).await;
    confirmed.map_err(|error| errors::from_proposal(&error))
}

/// Waits until a node that has just become a manager can serve as one, so that a script can use it
/// right after `overlay node promote` or `overlay join`.
pub(crate) async fn wait_for_promotion(runtime: &Arc<NodeRuntime>) {
    let node = runtime.view().node;
    let has_manager_role = || {
        let view = runtime.view();
        let own = view.peers.get(&node);
        own.is_some_and(|it| it.role == Role::Manager)
    };
    let has_state = || {
        let role = runtime.manager.cluster_manager().and_then(|manager| {
            manager.with_log(|log| Some(log?.member_list().member(&node).ok()?.role))
        });
        role == Some(Role::Manager)
    };
    if !has_manager_role() && !runtime.has_lost_managers() {
        // The pull is a separate task, so that the timeout does not cancel it halfway.
        let runtime = Arc::clone(runtime);
        let pull = tokio::spawn(async move { runtime.pull_view().await.is_ok() });
        let _ignored = timeout(PULL_TIMEOUT, pull).await;
    }
    let deadline = Instant::now() + PROMOTION_TIMEOUT;
    while has_manager_role()
        && !has_state()
        && runtime.manager.state() != ManagerState::Locked
        && runtime.manager.problem().is_none()
        && Instant::now() < deadline
    {
        sleep(POLL_INTERVAL).await;
    }
    // The leader treats a node with a worker's certificate as a worker.
    let has_worker_certificate = || {
        let own = runtime.upstream.client().tls().identity().certificate();
        certificate::unverified_role(&own).is_ok_and(|role| role == Role::Worker)
    };
    let deadline = Instant::now() + CERTIFICATE_TIMEOUT;
    while has_state() && has_worker_certificate() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns this node's Raft manager. Fails if the node is a worker or its manager state is locked.
pub(crate) fn require_manager(runtime: &NodeRuntime) -> Result<ClusterManager, ApiError> {
    runtime
        .manager
        .cluster_manager()
        .ok_or_else(|| manager_unavailable_error(runtime))
}

pub(crate) fn manager_unavailable_error(runtime: &NodeRuntime) -> ApiError {
    match runtime.manager.state() {
        ManagerState::Locked => ApiError::locked(),
        ManagerState::Worker | ManagerState::Running => ApiError::not_manager(),
    }
}

/// Returns the managers' control addresses, through which a new node can join. The address at which
/// this node reaches a manager replaces a placeholder.
pub(crate) fn manager_addresses(runtime: &NodeRuntime) -> Vec<SocketAddr> {
    let view = runtime.view();
    let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
    let addresses = managers.filter_map(|(node, manager)| {
        if !manager.contact.is_placeholder(node) {
            return Some(manager.contact.control);
        }
        runtime.read(|machine| match *node == view.node {
            true => machine.reachability().private_address(),
            false => machine.reachability().peer_route(node)?.address,
        })
    });
    addresses.collect()
}

/// Returns the join token for `role` in the text form that is shown to the operator.
pub(crate) fn token_text(runtime: &NodeRuntime, role: Role) -> Result<SecretText, ApiError> {
    require_manager(runtime)?
        .with_log(|log| Some(log?.join_token(role).to_text()))
        .map(SecretText::from)
        .ok_or_else(no_cluster_state)
}

pub(crate) fn no_cluster_state() -> ApiError {
    ApiError::unavailable("this manager has not received the cluster state yet")
}
