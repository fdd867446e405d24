//! Tests whether a node's agent still listens on its control port.
//!
//! The test requires no authentication. A worker can fill another node's pool of unauthenticated
//! connections, and that node then closes or refuses every new connection before the handshake.

use std::{net::SocketAddr, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use overlay_cluster::id::NodeId;
use overlay_transport::{
    control::{client::ControlClient, socket},
    tls::server_name,
};
use quinn::{ConnectionError, Endpoint};
use tokio::time::timeout;

/// Time after which a node has not responded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `node` accepts a TCP connection, or responds to a QUIC handshake in any way. `listed` is
/// its address in the member list.
pub(super) async fn responds(client: &ControlClient, node: NodeId, listed: SocketAddr) -> bool {
    let (addresses, routed) = {
        let routes = client.dialer.routes();
        // The further addresses of a manager can belong to other hosts, such as a load balancer.
        let addresses = routes.tcp_addresses(&node, listed, false);
        (
            addresses,
            routes.routes.get(&node).and_then(|it| it.address),
        )
    };
    let mut attempts = FuturesUnordered::new();
    for address in addresses {
        attempts.push(accepts_tcp(address).boxed());
    }
    // A worker behind NAT or a stateful firewall is reachable only over QUIC.
    if let (Some(endpoint), Some(address)) = (client.dialer.quic_endpoint(), routed) {
        attempts.push(responds_to_quic(endpoint.clone(), address, node).boxed());
    }
    let any = async {
        while let Some(has_responded) = attempts.next().await {
            if has_responded {
                return true;
            }
        }
        false
    };
    timeout(RESPONSE_TIMEOUT, any).await.unwrap_or(false)
}

async fn accepts_tcp(address: SocketAddr) -> bool {
    socket::connect(address).await.is_ok()
}

async fn responds_to_quic(endpoint: Endpoint, address: SocketAddr, node: NodeId) -> bool {
    let Ok(connecting) = endpoint.connect(address, &server_name(node).to_str()) else {
        return false;
    };
    connecting.await.err().is_none_or(|it| is_from_peer(&it))
}

/// Whether a datagram from the peer has caused `error`.
const fn is_from_peer(error: &ConnectionError) -> bool {
    !matches!(
        error,
        ConnectionError::TimedOut | ConnectionError::LocallyClosed | ConnectionError::CidsExhausted
    )
}

#[cfg(test)]
mod tests {
    use quinn::{ConnectionClose, TransportErrorCode};
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn tcp_port_responds_without_a_handshake_but_only_while_it_listens() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert!(!accepts_tcp(address).await);
        let _listener = socket.listen(1).unwrap();
        assert!(accepts_tcp(address).await);
    }

    #[test]
    fn refused_quic_handshake_is_a_response() {
        let refused = ConnectionError::ConnectionClosed(ConnectionClose {
            error_code: TransportErrorCode::CONNECTION_REFUSED,
            frame_type: None,
            reason: Vec::new().into(),
        });
        assert!(is_from_peer(&refused));
        assert!(!is_from_peer(&ConnectionError::TimedOut));
    }
}
