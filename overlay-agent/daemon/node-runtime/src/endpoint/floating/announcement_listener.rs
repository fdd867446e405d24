//! Captures the gratuitous ARP packets and unsolicited neighbour advertisements that a container
//! sends. The BPF programs drop them unless the container already holds the address.

use std::{collections::BTreeSet, io, net::IpAddr, os::fd::OwnedFd, sync::Arc};

use nix::net::if_::if_nametoindex;
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::packet::ethernet::ether_type;
use overlay_kernel::{
    devices::announcement::announced_address,
    namespaces::{netns::Netns, netns_worker::NetnsWorker},
};
use overlay_syscalls::packet_socket;
use socket2::{SockFilter, SockRef};

/// Maximum number of frames that one call of [`AnnouncementListener::drain`] reads.
const MAX_FRAMES: usize = 256;
/// The length of the headers up to the target address of a neighbour advertisement.
const SNAP_LEN: usize = 14 + 40 + 24;

const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const LOAD_HALF: u16 = (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS) as u16;
const IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const IF_BIT_SET: u16 = (libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

/// Accepts ARP packets and neighbour advertisements (ICMPv6 type 136) that are sent to a broadcast
/// or multicast MAC address. A unicast reply is not an announcement.
const FILTER: [SockFilter; 11] = [
    SockFilter::new(LOAD_BYTE, 0, 0, 0),
    SockFilter::new(IF_BIT_SET, 0, 8, 1),
    SockFilter::new(LOAD_HALF, 0, 0, 12),
    SockFilter::new(IF_EQUAL, 5, 0, ether_type::ARP as u32),
    SockFilter::new(IF_EQUAL, 0, 5, ether_type::IPV6 as u32),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 6),
    SockFilter::new(IF_EQUAL, 0, 3, libc::IPPROTO_ICMPV6 as u32),
    SockFilter::new(LOAD_BYTE, 0, 0, 14 + 40),
    SockFilter::new(IF_EQUAL, 0, 1, 136),
    SockFilter::new(RETURN, 0, 0, SNAP_LEN as u32),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// A packet socket on a container's interface. The socket keeps the container's namespace alive and
/// slows down its traffic, so keep it only while it is needed.
#[derive(Debug)]
pub struct AnnouncementListener(OwnedFd);

impl AnnouncementListener {
    pub async fn open(worker: &NetnsWorker, netns: &NetnsRef, interface: &str) -> io::Result<Self> {
        let netns = Arc::new(Netns::open(netns).map_err(io::Error::other)?);
        let interface = interface.to_owned();
        let open = move || -> io::Result<Self> {
            let index = if_nametoindex(interface.as_str())?;
            let socket = packet_socket::open()?;
            SockRef::from(&socket).attach_filter(&FILTER)?;
            // Only a socket for all protocols receives outgoing frames.
            packet_socket::bind(&socket, index, libc::ETH_P_ALL as u16)?;
            Ok(Self(socket))
        };
        worker.run(&netns, open).await.map_err(io::Error::other)?
    }

    /// Returns the addresses that the container has announced since the previous call.
    pub fn drain(&self) -> BTreeSet<IpAddr> {
        let mut announced = BTreeSet::new();
        for _ in 0..MAX_FRAMES {
            let mut buffer = [0; SNAP_LEN];
            let Ok(frame) = packet_socket::receive(&self.0, &mut buffer) else {
                break;
            };
            if frame.kind == libc::PACKET_OUTGOING {
                announced.extend(announced_address(&buffer[..frame.length.min(SNAP_LEN)]));
            }
        }
        announced
    }
}
