//! Lets QUIC share the gossip socket, and so its NAT mappings.

use std::{
    fmt,
    io::{self, IoSliceMut},
    net::{Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::sync::mpsc;

use super::outbox::Outbox;

/// Maximum number of received datagrams that wait for QUIC. QUIC retransmits further ones.
const QUEUE_CAPACITY: usize = 1024;

/// The queue through which the gossip task passes on QUIC datagrams with their sources.
pub(crate) type QuicInbox = mpsc::Sender<(SocketAddr, Vec<u8>)>;

/// A dual-stack socket, as QUIC sees it.
pub(crate) struct QuicSocket {
    /// Weak, because QUIC's tasks can outlive the node, and the next node needs the port.
    outbox: Weak<Outbox>,
    received: Mutex<mpsc::Receiver<(SocketAddr, Vec<u8>)>>,
}

impl QuicSocket {
    pub fn new(outbox: &Arc<Outbox>) -> (Arc<Self>, QuicInbox) {
        let (inbox, received) = mpsc::channel(QUEUE_CAPACITY);
        let socket = Self {
            outbox: Arc::downgrade(outbox),
            received: Mutex::new(received),
        };
        (Arc::new(socket), inbox)
    }
}

impl fmt::Debug for QuicSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QuicSocket")
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(outbox) = self.outbox.upgrade() {
            let to = transmit.destination;
            let to = SocketAddr::new(to.ip().to_canonical(), to.port());
            outbox.send_quic(to, transmit.contents);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut received = self.received.lock();
        // The queue closes when the node stops, which also closes the endpoint.
        let Poll::Ready(Some((from, bytes))) = received.poll_recv(cx) else {
            return Poll::Pending;
        };
        let len = bytes.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&bytes[..len]);
        meta[0] = RecvMeta {
            addr: match from {
                SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
                SocketAddr::V6(_) => from,
            },
            len,
            stride: len,
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, 0).into())
    }
}

/// The outbox never blocks.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
