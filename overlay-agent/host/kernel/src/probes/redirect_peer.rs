//! Probes whether `bpf_redirect_peer` scrubs packets, as delivery through a device does.
//!
//! Older kernels deliver the packet with its IPsec security path (secpath) intact. The container
//! has no matching XFRM policy and drops the packet (`XfrmInNoPols`). Since "bpf: Scrub packet on
//! bpf_redirect_peer" (Linux 6.16, and stable kernels of 2025), the helper calls
//! `skb_scrub_packet`. That function clears the secpath and also sets the packet type to
//! `PACKET_HOST`, which this probe can detect without IPsec.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    thread,
    time::Duration,
};

use overlay_syscalls::packet_socket;
use rtnetlink::{
    LinkMessageBuilder, LinkUnspec, LinkVeth,
    packet_route::link::{InfoData, InfoVeth},
};

use super::probe_thread;
use crate::{
    bpf::{self, BpfError},
    devices::links,
    namespaces::netns::{self, Netns},
    rtnl,
};

/// The name of both veth devices, which are in different namespaces.
const DEVICE: &str = "probe";
/// IEEE 802 "Local Experimental Ethertype 1", for which the kernel has no protocol handler.
const ETHER_TYPE: u16 = 0x88b5;
/// Maximum number of test frames to send. A frame normally returns during the send call, or in a
/// softirq shortly afterwards.
const MAX_ATTEMPTS: u32 = 1000;
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, thiserror::Error)]
pub enum RedirectPeerError {
    #[error("cannot create a network namespace for the test: {0}")]
    Namespace(io::Error),
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    #[error(transparent)]
    Rtnl(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Links(#[from] links::LinkError),
    #[error(transparent)]
    Bpf(#[from] BpfError),
    #[error("packet socket error: {0}")]
    Socket(io::Error),
    #[error("the test frame was not received")]
    Lost,
}

/// Returns whether `bpf_redirect_peer` scrubs packets.
///
/// In temporary namespaces, the probe sends a frame addressed to another host through a veth pair,
/// redirects it back, and checks whether it arrives as `PACKET_HOST`.
pub async fn scrubs_packets() -> Result<bool, RedirectPeerError> {
    probe_thread::run_on_thread(run_probe)
        .await
        .map_err(RedirectPeerError::Namespace)?
}

async fn run_probe() -> Result<bool, RedirectPeerError> {
    probe_thread::unshare_network().map_err(RedirectPeerError::Namespace)?;
    let container = Netns::current()?;
    let inside = rtnl::Handle::open()?;
    // Open the socket while this thread is in the container namespace. It receives no frames until
    // it is bound.
    let socket = packet_socket::open().map_err(RedirectPeerError::Socket)?;
    probe_thread::unshare_network().map_err(RedirectPeerError::Namespace)?;
    let host = rtnl::Handle::open()?;

    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(DEVICE)
        .setns_by_fd(container.as_fd().as_raw_fd())
        .build();
    let pair = LinkVeth::new(DEVICE, DEVICE)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
        .build();
    links::add(&host, DEVICE, pair).await?;
    for handle in [&inside, &host] {
        links::set_up(handle, DEVICE, "the namespace of a kernel probe").await?;
    }
    let index = links::index(&inside, DEVICE).await?;
    packet_socket::bind(&socket, index, ETHER_TYPE).map_err(RedirectPeerError::Socket)?;
    let _attached = bpf::attach_redirect_peer_probe(links::index(&host, DEVICE).await?)?;

    let mut frame = [0u8; 60];
    // Ethernet header: unused destination and source MAC addresses, then the EtherType.
    frame[..6].copy_from_slice(&[2, 0, 0, 0, 0, 1]);
    frame[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 2]);
    frame[12..14].copy_from_slice(&ETHER_TYPE.to_be_bytes());
    for _ in 0..MAX_ATTEMPTS {
        // Resend on every attempt. A busy kernel is slow to notice that the peer is up, and the
        // device drops frames until then (`linkwatch_event`, net/core/link_watch.c).
        rustix::io::write(&socket, &frame)
            .map_err(|error| RedirectPeerError::Socket(error.into()))?;
        match packet_socket::receive(&socket, &mut []) {
            Ok(received) => return Ok(received.kind == libc::PACKET_HOST),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                thread::sleep(RETRY_INTERVAL)
            }
            Err(error) => return Err(RedirectPeerError::Socket(error)),
        }
    }
    Err(RedirectPeerError::Lost)
}
