//! Whether `bpf_redirect_peer` delivers a packet as a device would.
//!
//! It used to hand a packet over as it was, with its security path: a container, which has no policy
//! for that, drops such a packet (`XfrmInNoPols`). Since "bpf: Scrub packet on bpf_redirect_peer"
//! (Linux 6.16, stable kernels of 2025) it calls `skb_scrub_packet`, which drops the security path,
//! and makes the packet one for this host, whomever it was addressed to. The latter shows without
//! IPsec.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    thread,
    time::Duration,
};

use rtnetlink::{
    LinkMessageBuilder, LinkUnspec, LinkVeth,
    packet_route::link::{InfoData, InfoVeth},
};

use super::{
    bpf::{self, BpfError},
    links,
    netns::{self, Netns},
    packet_socket, probe_thread, rtnl,
};

/// Name of both ends of the pair, each in its namespace.
const DEVICE: &str = "probe";
/// IEEE 802 "Local Experimental Ethertype 1": the kernel has no protocol for it.
const ETHER_TYPE: u16 = 0x88b5;
/// The frame comes back within the call that sends it, or in a softirq soon after.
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

/// In namespaces that end with the attempt: sends a frame for another host out of a container, has
/// it sent back there by `bpf_redirect_peer`, and looks for whom the kernel takes it then.
pub async fn scrubs_packets() -> Result<bool, RedirectPeerError> {
    probe_thread::run_on_thread(run_probe)
        .await
        .map_err(RedirectPeerError::Namespace)?
}

async fn run_probe() -> Result<bool, RedirectPeerError> {
    probe_thread::unshare_network().map_err(RedirectPeerError::Namespace)?;
    let container = Netns::current()?;
    let inside = rtnl::Handle::open()?;
    // It receives nothing before it is bound.
    let socket = packet_socket::open().map_err(RedirectPeerError::Socket)?;
    probe_thread::unshare_network().map_err(RedirectPeerError::Namespace)?;
    let host = rtnl::Handle::open()?;

    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(DEVICE)
        .setns_by_fd(container.as_fd().as_raw_fd())
        .build();
    let pair = LinkVeth::new(DEVICE, DEVICE)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
        .build();
    links::add(&host, DEVICE, pair).await?;
    for handle in [&inside, &host] {
        let up = LinkUnspec::new_with_index(links::index(handle, DEVICE).await?).up();
        links::change(handle, format!("bring device {DEVICE} up"), up.build()).await?;
    }
    let index = links::index(&inside, DEVICE).await?;
    packet_socket::bind(&socket, index, ETHER_TYPE).map_err(RedirectPeerError::Socket)?;
    let _attached = bpf::attach_redirect_peer_probe(links::index(&host, DEVICE).await?)?;

    let mut frame = [0u8; 60];
    // Nobody's address, nobody's address, type.
    frame[..6].copy_from_slice(&[2, 0, 0, 0, 0, 1]);
    frame[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 2]);
    frame[12..14].copy_from_slice(&ETHER_TYPE.to_be_bytes());
    for _ in 0..MAX_ATTEMPTS {
        // Again each time: a busy kernel takes a while to notice that the other end is up, and until then
        // the device drops what it is to send (`linkwatch_event`, net/core/link_watch.c).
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
