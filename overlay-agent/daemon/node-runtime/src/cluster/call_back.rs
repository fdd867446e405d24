//! Finds out through the managers whether another host runs this host's stopped node. A manager
//! keeps a path to each node behind NAT, which a host outside that node's site lacks.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::select_ok;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_diagnostics::overview::OverviewRequest;
use overlay_paths::traversal::StoredRoutes;
use overlay_storage::membership::StoredMembership;
use overlay_transport::control::client::ControlClient;
use tokio::time::timeout;

use super::node_tls::NodeTls;
use crate::NodeRuntime;

/// The old address of a host that has moved does not respond, so its agent's start waits this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for connecting to a manager and for its call.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the address at which a manager reaches the node of `stored`. That node must not run on
/// this host.
pub async fn request(stored: &StoredMembership, routes: StoredRoutes) -> Option<SocketAddr> {
    let view = &stored.view;
    let client = NodeTls::new(stored, routes).ok()?.client;
    let mut requests = Vec::new();
    for (node, peer) in view.peers.iter() {
        if peer.role == Role::Manager && *node != view.node {
            let request = request_from(&client, *node, peer.contact.control);
            requests.push(Box::pin(async move { request.await.ok_or(()) }));
        }
    }
    if requests.is_empty() {
        return None;
    }
    let first = timeout(REQUEST_TIMEOUT, select_ok(requests)).await;
    Some(first.ok()?.ok()?.0)
}

async fn request_from(
    client: &ControlClient,
    manager: NodeId,
    address: SocketAddr,
) -> Option<SocketAddr> {
    let request = serde_json::to_vec(&OverviewRequest::CallBack).ok()?;
    let mut connection = client.connect(address, manager).await.ok()?;
    let response = connection.query_overview(request).await.ok()?;
    serde_json::from_slice(&response).ok()?
}

/// Opens a new connection to `node`, and returns the address at which it has proved its identity.
pub async fn respond(runtime: &NodeRuntime, node: NodeId) -> Option<SocketAddr> {
    let listed = runtime.view().peers.get(&node)?.contact.control;
    let client = runtime.upstream.client();
    let connected = timeout(CALL_TIMEOUT, client.connect(listed, node)).await;
    drop(connected.ok()?.ok()?);
    Some(client.dialer.translated_address(&node).unwrap_or(listed))
}
