//! Tests whether a manager runs at an address, before a restore replaces the managers' state.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::identity::{Role, certificate::unverified_role};
use tokio_rustls::TlsConnector;

use super::{
    client::{ClientError, connect_tls},
    limits::ClientLimits,
};
use crate::tls::{join_server_name, unverified_client_config};

/// Timeout for the TCP connection, and again for the TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether a server responds at `address`, unless it presents a worker's certificate.
///
/// The certificate is not verified, because its root can be newer than any that the caller knows. A
/// forged certificate achieves no more than a dropped connection.
pub async fn may_be_manager(address: SocketAddr) -> bool {
    let Ok(config) = unverified_client_config() else {
        return true;
    };
    let limits = ClientLimits {
        connect_timeout: PROBE_TIMEOUT,
        handshake_timeout: PROBE_TIMEOUT,
        ..ClientLimits::default()
    };
    let connector = TlsConnector::from(Arc::new(config));
    match connect_tls(&connector, address, join_server_name(), limits).await {
        Ok(stream) => {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            chain.first().map(|it| unverified_role(it)) != Some(Ok(Role::Worker))
        }
        Err(error) => matches!(
            error,
            ClientError::Handshake { .. } | ClientError::Alert { .. }
        ),
    }
}
