//! Captures packets on a container's interface from inside the container's network namespace.
//!
//! Capturing on the host side would miss traffic, because the frames that the overlay delivers
//! bypass the host-side device.

use std::{
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    sync::Arc,
};

use nix::net::if_::if_nametoindex;
use overlay_api::endpoint::Netns as Named;
use overlay_dataplane::desired::NetnsRef;
use overlay_kernel::namespaces::netns::{self, Netns, NetnsError, NetnsId};
use overlay_syscalls::{packet_socket, readiness::watch_readable};
use tokio::{io::unix::AsyncFd, sync::mpsc, task::JoinHandle};

use super::reorder::{CapturedPacket, PacketDirection};

/// Size of the socket's receive buffer, large enough to absorb a container's traffic bursts.
const RECEIVE_BUFFER_BYTES: i32 = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub enum TapError {
    #[error(transparent)]
    Netns(#[from] NetnsError),
    #[error("cannot capture on interface {0}: {1}")]
    Interface(String, io::Error),
}

/// A packet socket that is bound to a container's interface but is not being read yet.
pub struct TapSocket {
    socket: OwnedFd,
    netns: NetnsId,
    interface: String,
}

/// A running capture on one container interface.
pub struct Tap {
    socket: Arc<AsyncFd<OwnedFd>>,
    netns: NetnsId,
    interface: String,
    reader: JoinHandle<()>,
}

impl TapSocket {
    pub async fn open(netns: &Named, interface: &str) -> Result<Self, TapError> {
        let netns = Netns::open(&NetnsRef::from(netns.clone()))?;
        let name = interface.to_owned();
        let opened = netns.run(move || async move {
            let index = if_nametoindex(name.as_str()).map_err(io::Error::from)?;
            let socket = packet_socket::open()?;
            packet_socket::set_receive_buffer(&socket, RECEIVE_BUFFER_BYTES)?;
            packet_socket::bind(&socket, index, libc::ETH_P_ALL as u16)?;
            Ok::<_, io::Error>(socket)
        });
        let socket = opened.await?;
        Ok(Self {
            socket: socket.map_err(|error| TapError::Interface(interface.to_owned(), error))?,
            netns: netns.id(),
            interface: interface.to_owned(),
        })
    }

    /// Spawns a task that forwards the socket's packets to `sender`, tagged with the pcapng
    /// `interface_id` and truncated to `snaplen` bytes.
    pub fn spawn_reader(
        self,
        interface_id: u32,
        snaplen: u32,
        sender: mpsc::Sender<CapturedPacket>,
    ) -> io::Result<Tap> {
        let socket = Arc::new(watch_readable(self.socket)?);
        let reader = tokio::spawn(read(socket.clone(), interface_id, snaplen, sender));
        Ok(Tap {
            socket,
            netns: self.netns,
            interface: self.interface,
            reader,
        })
    }
}

async fn read(
    socket: Arc<AsyncFd<OwnedFd>>,
    interface_id: u32,
    snaplen: u32,
    sender: mpsc::Sender<CapturedPacket>,
) {
    let mut buffer = vec![0; snaplen as usize];
    loop {
        let Ok(mut ready) = socket.readable().await else {
            return;
        };
        let received = ready.try_io(|socket| {
            let received = packet_socket::receive(socket, &mut buffer)?;
            Ok((received, packet_socket::last_timestamp(socket)?))
        });
        let (received, time) = match received {
            Ok(Ok(received)) => received,
            // The interface was deleted or is temporarily down.
            Ok(Err(error)) if error.raw_os_error() == Some(libc::ENETDOWN) => continue,
            Ok(Err(_)) => return,
            Err(_not_ready) => continue,
        };
        let direction = match received.kind {
            libc::PACKET_OUTGOING => PacketDirection::Sent,
            _ => PacketDirection::Received,
        };
        let packet = CapturedPacket {
            time,
            interface: interface_id,
            direction,
            length: received.length as u32,
            bytes: buffer[..received.length.min(buffer.len())].to_vec(),
            drop_reason: None,
        };
        if sender.send(packet).await.is_err() {
            return;
        }
    }
}

impl Tap {
    /// Returns whether this tap is still capturing on `interface` in the namespace `netns`.
    pub fn is_attached_to(&self, netns: &Named, interface: &str) -> bool {
        self.interface == interface
            && !self.reader.is_finished()
            && netns::refers_to(&NetnsRef::from(netns.clone()), self.netns)
    }

    /// Stops the capture and returns the number of packets that the socket dropped because its
    /// receive buffer was full.
    pub fn close(self) -> u64 {
        self.reader.abort();
        packet_socket::take_drop_count(&self.socket.as_raw_fd()).map_or(0, u64::from)
    }
}
