//! Sends one DNS query to an upstream server and receives its response.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream, UdpSocket},
    time::timeout,
};

use super::answer::{MAX_UDP_PAYLOAD, Query, Transport};

/// Number of invalid datagrams after which a query fails. Such a number suggests that an attacker
/// is trying to spoof a response by guessing the query ID.
const MAX_INVALID_RESPONSES: usize = 16;

/// An unconnected socket for one upstream query.
///
/// The socket uses the same transport as the client did. A response that is too long for UDP has
/// the truncation flag set, and the client then retries over TCP.
#[derive(Debug)]
pub enum QuerySocket {
    Udp(UdpSocket),
    Tcp(TcpSocket),
}

impl QuerySocket {
    pub async fn in_host_netns(transport: Transport, resolver: SocketAddr) -> io::Result<Self> {
        let any: IpAddr = match resolver {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Ok(match transport {
            Transport::Udp => Self::Udp(UdpSocket::bind((any, 0)).await?),
            Transport::Tcp if any.is_ipv4() => Self::Tcp(TcpSocket::new_v4()?),
            Transport::Tcp => Self::Tcp(TcpSocket::new_v6()?),
        })
    }
}

/// Sends `query` to `resolver` under a random ID, and returns the response rewritten for the
/// client.
pub async fn exchange(
    query: &Query,
    socket: QuerySocket,
    resolver: SocketAddr,
) -> io::Result<Vec<u8>> {
    let id = rand::random();
    let bytes = query
        .to_upstream_query(id)
        .ok_or_else(|| io::Error::other("failed to encode the DNS query"))?;
    match socket {
        QuerySocket::Udp(socket) => {
            socket.connect(resolver).await?;
            exchange_udp(query, id, &bytes, &socket).await
        }
        QuerySocket::Tcp(socket) => {
            exchange_tcp(query, id, &bytes, &mut socket.connect(resolver).await?).await
        }
    }
}

async fn exchange_udp(
    query: &Query,
    id: u16,
    bytes: &[u8],
    socket: &UdpSocket,
) -> io::Result<Vec<u8>> {
    socket.send(bytes).await?;
    // One byte more than the maximum, so that an oversized datagram can be detected.
    let mut buffer = [0; MAX_UDP_PAYLOAD + 1];
    for _ in 0..MAX_INVALID_RESPONSES {
        let len = socket.recv(&mut buffer).await?;
        if let Some(response) = query.relay_response(id, &buffer[..len]) {
            return Ok(response);
        }
    }
    Err(io::Error::other(format!(
        "received {MAX_INVALID_RESPONSES} datagrams that were not a valid response to the query"
    )))
}

async fn exchange_tcp(
    query: &Query,
    id: u16,
    bytes: &[u8],
    stream: &mut TcpStream,
) -> io::Result<Vec<u8>> {
    write_message(stream, bytes).await?;
    let mut len = [0; 2];
    stream.read_exact(&mut len).await?;
    let mut response = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut response).await?;
    query.relay_response(id, &response).ok_or_else(|| {
        io::Error::other("the received message is not a valid response to the query")
    })
}

/// Writes a DNS message with the two-byte length prefix that TCP requires (RFC 1035 section 4.2.2).
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len())
        .map_err(|_| io::Error::other("a DNS message cannot exceed 65,535 bytes"))?;
    // Write the length and the message in one segment, because some implementations read only the
    // first segment.
    let mut bytes = Vec::with_capacity(2 + message.len());
    bytes.extend(len.to_be_bytes());
    bytes.extend(message);
    timeout(Duration::from_secs(5), stream.write_all(&bytes))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}
