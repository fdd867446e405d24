//! Gratuitous ARP packets and unsolicited neighbour advertisements.

use std::net::IpAddr;

use overlay_ebpf::packet::{
    arp::Arp,
    ethernet::{Ethernet, ether_type},
    ndp::NeighbourAdvertisement,
};

/// Returns the address that `frame` announces. The caller must have checked that the frame is
/// either ARP, or ICMPv6 without extension headers.
pub fn announced_address(frame: &[u8]) -> Option<IpAddr> {
    let (header, payload) = frame.split_first_chunk()?;
    if Ethernet::parse(header).ether_type == ether_type::ARP {
        let arp = Arp::parse(payload.first_chunk()?).ok()?;
        return arp.is_gratuitous().then(|| arp.sender_ip.into());
    }
    let advertisement = NeighbourAdvertisement::parse(payload.get(40..)?.first_chunk()?).ok()?;
    Some(advertisement.target.into())
}
