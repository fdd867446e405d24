//! Tests whether a node accepts TCP connections. Every manager must, because Raft and the workers
//! connect to it, but a node behind a NAT router does not.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::select_ok;
use overlay_cluster::id::NodeId;
use tokio::time::timeout;

use super::{
    client::{ClientError, ControlClient, shutdown_tls},
    socket,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl ControlClient {
    /// Fails unless the member `node` proves its identity on a TCP connection. `listed` is its
    /// address in the member list.
    pub async fn check_accepts_tcp(
        &self,
        listed: SocketAddr,
        node: NodeId,
    ) -> Result<(), ClientError> {
        let mut stream = (self.dial_tcp(&self.member, listed, node, self.limits)).await?;
        shutdown_tls(&mut stream).await;
        Ok(())
    }
}

/// Returns whether a TCP connection to either address succeeds. A joining host already listens, but
/// has no certificate with which to prove its identity.
pub(super) async fn is_listening(addresses: [SocketAddr; 2]) -> bool {
    let attempts = addresses.map(|address| Box::pin(socket::connect(address)));
    matches!(
        timeout(CONNECT_TIMEOUT, select_ok(attempts)).await,
        Ok(Ok(_))
    )
}
