//! Tests whether an agent with a given node key runs at an address.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::id::NodeId;
use tokio_rustls::TlsConnector;

use super::{client::connect_tls, limits::ClientLimits};
use crate::tls::{key_proof_client_config, server_name};

/// An unused address does not respond, so every real change of address waits for this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether the server at `address` proves that it has the private key of `node`.
pub async fn has_node_key(address: SocketAddr, node: NodeId) -> bool {
    let Ok(config) = key_proof_client_config() else {
        return false;
    };
    let limits = ClientLimits {
        connect_timeout: CONNECT_TIMEOUT,
        ..ClientLimits::default()
    };
    let connector = TlsConnector::from(Arc::new(config));
    let connected = connect_tls(&connector, address, server_name(node), limits).await;
    connected.is_ok()
}
