//! Reads the addresses that software in a container has assigned, and announces the new MAC address
//! of a floating address to the local endpoints.

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc};

use nix::net::if_::if_nametoindex;
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::{
    abi::MacAddr,
    packet::{
        arp::{self, Arp},
        ethernet::{Ethernet, ether_type},
        ndp,
    },
};
use overlay_kernel::{
    devices::address_query::assigned_addresses,
    namespaces::{netns::Netns, netns_worker::NetnsWorker},
};
use overlay_syscalls::packet_socket;
use rustix::net::{SendFlags, send};

/// Returns the addresses of `interface` in `netns`, except those that failed duplicate address
/// detection. No socket stays open, because a socket would keep the namespace alive.
pub async fn interface_addresses(
    worker: &NetnsWorker,
    netns: &NetnsRef,
    interface: &str,
) -> io::Result<BTreeSet<IpAddr>> {
    let netns = Arc::new(Netns::open(netns).map_err(io::Error::other)?);
    let interface = interface.to_owned();
    let read = move || match if_nametoindex(interface.as_str()) {
        Ok(index) => assigned_addresses(index),
        Err(_) => Ok(BTreeSet::new()),
    };
    worker.run(&netns, read).await.map_err(io::Error::other)?
}

/// An announcement of the new MAC address of `address`, for the endpoint behind `device`.
#[derive(Debug, Clone)]
pub struct Announcement {
    pub device: String,
    pub address: IpAddr,
    pub mac: MacAddr,
}

impl Announcement {
    /// Builds an ARP announcement (RFC 5227 section 3) or an unsolicited neighbour advertisement
    /// (RFC 4861 section 7.2.6). Both update a neighbour entry, but create none.
    fn frame(&self) -> Vec<u8> {
        let mac = self.mac.0;
        let (destination, ether_type, payload) = match self.address {
            IpAddr::V4(address) => {
                let request = Arp {
                    operation: arp::REQUEST,
                    sender_mac: mac,
                    sender_ip: address.octets(),
                    target_mac: [0; 6],
                    target_ip: address.octets(),
                };
                ([0xff; 6], ether_type::ARP, request.to_bytes().to_vec())
            }
            IpAddr::V6(address) => {
                let packet = ndp::build_advertisement(address.octets(), mac, ndp::ALL_NODES, false);
                (
                    ndp::multicast_mac(ndp::ALL_NODES),
                    ether_type::IPV6,
                    packet.to_vec(),
                )
            }
        };
        let header = Ethernet {
            destination,
            source: mac,
            ether_type,
        };
        [&header.to_bytes()[..], &payload].concat()
    }
}

/// Sends the announcements. Blocks for some milliseconds, because closing a packet socket does.
pub fn announce(announcements: &[Announcement]) -> io::Result<()> {
    let socket = packet_socket::open()?;
    for announcement in announcements {
        // Ignore failures, because an endpoint may be detached or down at any time.
        if let Ok(index) = if_nametoindex(announcement.device.as_str())
            && packet_socket::bind(&socket, index, 0).is_ok()
        {
            let _unsent = send(&socket, &announcement.frame(), SendFlags::empty());
        }
    }
    Ok(())
}
