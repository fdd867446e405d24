//! Anti-spoofing for sent and received frames: the IP addresses that a frame claims must belong to
//! its source MAC.

use overlay_ebpf::{
    abi::{AddressKey, DropReason, MacAddr, ids::is_mapped},
    packet::{
        arp::Arp,
        ethernet::ether_type,
        ip_protocol,
        ipv4::Ipv4,
        ipv6::Ipv6,
        ndp::{self, NeighbourAdvertisement},
    },
};

use super::{frame::Frame, maps, words::mapped};

/// Checks the network-layer source address of a frame whose Ethernet payload starts at offset `L3`.
///
/// The caller has already checked that `mac` belongs to the sending endpoint. Frames that are
/// neither IP nor ARP have no address to check, so they pass.
///
/// Not inlined, so that later calls can reuse its stack space.
#[inline(never)]
pub fn check<F: Frame, const L3: usize>(
    frame: &F,
    ethertype: u16,
    vni: u32,
    mac: &[u8; 6],
) -> Result<(), DropReason> {
    let (l3, mac) = (L3, *mac);
    match ethertype {
        ether_type::IPV4 => {
            let header = frame.bytes::<20>(l3).ok_or(DropReason::TooShort)?;
            let ip = Ipv4::parse(header).map_err(|_| DropReason::TooShort)?;
            check_owner(vni, mapped(ip.source), mac)
        }
        ether_type::IPV6 => check_ipv6(frame, l3, vni, mac),
        ether_type::ARP => {
            let body = frame.bytes::<28>(l3).ok_or(DropReason::TooShort)?;
            let arp = Arp::parse(body).map_err(|_| DropReason::SpoofedAddress)?;
            if arp.sender_mac != mac {
                return Err(DropReason::SpoofedAddress);
            }
            // An ARP probe tests whether an address is free and claims none (RFC 5227 section
            // 2.1.1).
            if arp.is_probe() {
                Ok(())
            } else {
                check_owner(vni, mapped(arp.sender_ip), mac)
            }
        }
        _ => Ok(()),
    }
}

#[inline(always)]
fn check_ipv6<F: Frame>(frame: &F, l3: usize, vni: u32, mac: [u8; 6]) -> Result<(), DropReason> {
    let header = frame.bytes::<40>(l3).ok_or(DropReason::TooShort)?;
    let ip = Ipv6::parse(header).map_err(|_| DropReason::TooShort)?;
    if ip.source == [0; 16] {
        // Duplicate address detection and multicast listener reports have the source `::`. Both are
        // sent only to multicast groups.
        return if ip.destination[0] == 0xff {
            Ok(())
        } else {
            Err(DropReason::SpoofedAddress)
        };
    }
    if is_mapped(&ip.source) {
        // The maps store IPv4 addresses in IPv4-mapped form, so this source would match an IPv4
        // entry. No endpoint owns it as an IPv6 address.
        return Err(DropReason::SpoofedAddress);
    }
    if !is_own_link_local(&ip.source, mac) {
        check_owner(vni, ip.source, mac)?;
    }
    if ndp::is_valid_hop_limit(ip.hop_limit)
        && matches!(
            ip.next_header,
            ip_protocol::HOP_BY_HOP | ip_protocol::ROUTING | ip_protocol::DESTINATION_OPTIONS
        )
    {
        // A neighbour advertisement could hide behind the extension header (RFC 7113 section 3).
        // Only ND needs a hop limit of 255 (RFC 4861 section 7.1), and ND never uses these headers.
        // The fragment header needs no check, because receivers ignore fragmented ND (RFC 6980).
        return Err(DropReason::SpoofedAddress);
    }
    if ip.next_header == ip_protocol::ICMPV6
        && let Some(icmp) = frame.bytes::<24>(l3 + 40)
        && let Ok(advertisement) = NeighbourAdvertisement::parse(icmp)
        && !is_own_link_local(&advertisement.target, mac)
    {
        // A neighbour advertisement claims its target address, so the sender must own that address
        // too.
        return check_owner(vni, advertisement.target, mac);
    }
    Ok(())
}

/// Whether `address` is the link-local address that the kernel derives from `mac` (RFC 4291
/// appendix A).
#[inline(always)]
pub fn is_own_link_local(address: &[u8; 16], mac: [u8; 6]) -> bool {
    let [_, _, _, _, _, _, _, _, a, b, c, d, e, f, g, h] = *address;
    ndp::is_link_local(*address) && [a, b, c, d, e, f, g, h] == MacAddr(mac).eui64()
}

#[inline(always)]
fn check_owner(vni: u32, address: [u8; 16], mac: [u8; 6]) -> Result<(), DropReason> {
    match maps::source_owner(AddressKey { vni, address }) {
        Some(entry) if entry.mac == mac => Ok(()),
        _ => Err(DropReason::SpoofedAddress),
    }
}
