//! Creates the TCP sockets of the control channel and the etcd client. Their segments fit any path
//! without the help of ICMP errors.

use std::{io, net::SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

use crate::route_bypass;

/// The maximum segment size (MSS) in bytes. With the IPv6 and TCP headers, a segment fits the
/// minimum IPv6 MTU of 1280 bytes (RFC 8200 section 5).
const MSS: u32 = 1280 - 40 - 20;

/// Creates a socket that can connect to `address`, or listen on it.
///
/// The handshake announces the MSS, so it also limits the segments of a peer that has set none.
pub fn tcp_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    SockRef::from(&socket).set_tcp_mss(MSS)?;
    Ok(socket)
}

/// Like [`tcp_socket`], for a connection that [bypasses](route_bypass) the routes that the host has chosen.
pub fn client_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = tcp_socket(address)?;
    route_bypass::mark(&socket)?;
    Ok(socket)
}

/// Connects a [`client_socket`].
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    client_socket(address)?.connect(address).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn either_end_alone_limits_the_segments_in_both_directions() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let limited = || tcp_socket(address).unwrap();
        let ordinary = || TcpSocket::new_v4().unwrap();
        for (client, server, expected) in [
            (limited(), ordinary(), true),
            (ordinary(), limited(), true),
            (ordinary(), ordinary(), false),
        ] {
            server.bind(address).unwrap();
            let listener = server.listen(1).unwrap();
            let connected = client.connect(listener.local_addr().unwrap()).await;
            let (accepted, _) = listener.accept().await.unwrap();
            for stream in [&connected.unwrap(), &accepted] {
                let mss = SockRef::from(stream).tcp_mss().unwrap();
                assert_eq!(mss <= MSS, expected, "the MSS is {mss}");
            }
        }
    }
}
