//! Anti-spoofing for sent and received frames: the IP addresses that a frame claims must belong to
//! its source MAC.
//!
//! Addresses are 16-bit words in memory order, which take half the instructions of bytes.

use aya_ebpf::{
    bindings::{__sk_buff, xdp_md},
    programs::{TcContext, XdpContext},
};
use bytemuck::{Zeroable as _, cast_mut, cast_ref};
use overlay_ebpf::{
    abi::{DropReason, PrefixKey},
    packet::{
        arp::Arp,
        ethernet::ether_type,
        ip_protocol,
        ipv4::Ipv4,
        ipv6::Ipv6,
        ndp::{self, NeighbourAdvertisement},
    },
};

use super::{
    frame::{Frame, Tail, words},
    mac::{mac_eq, mac_words},
    maps, router_source,
};

/// Offset of the Ethernet payload.
const L3: usize = 14;

/// The result of [`check`], in a form that a global function can return.
#[derive(Clone, Copy)]
#[repr(i32)]
pub enum Verdict {
    Valid = 0,
    TooShort = 1,
    Spoofed = 2,
}

impl Verdict {
    #[inline(always)]
    pub fn result(self) -> Result<(), DropReason> {
        match self {
            Self::Valid => Ok(()),
            Self::TooShort => Err(DropReason::TooShort),
            Self::Spoofed => Err(DropReason::SpoofedAddress),
        }
    }
}

/// Global function that [`check`]s the frame at `offset` in an skb.
#[unsafe(export_name = "check_source_skb")]
#[inline(never)]
pub extern "C" fn check_skb(skb: *mut __sk_buff, offset: u32, vni: u32) -> Verdict {
    check_at(&TcContext::new(skb), offset, vni)
}

/// Like [`check_skb`], for an XDP buffer.
#[unsafe(export_name = "check_source_xdp")]
#[inline(never)]
pub extern "C" fn check_xdp(xdp: *mut xdp_md, offset: u32, vni: u32) -> Verdict {
    check_at(&XdpContext::new(xdp), offset, vni)
}

#[inline(always)]
fn check_at(packet: &impl Frame, offset: u32, vni: u32) -> Verdict {
    // The mask proves to the verifier that the offset is small and even.
    match check(Tail::new(packet, offset as usize & 0x7e), vni) {
        Ok(()) => Verdict::Valid,
        Err(DropReason::TooShort) => Verdict::TooShort,
        Err(_) => Verdict::Spoofed,
    }
}

/// Checks the network-layer source address of an Ethernet frame.
///
/// The caller has already checked that the source MAC belongs to the sending endpoint. Frames that
/// are neither IP nor ARP have no address to check, so they pass.
#[inline(always)]
fn check(frame: Tail, vni: u32) -> Result<(), DropReason> {
    let frame = &frame;
    let [mac @ .., ethertype] = words::<4>(frame, L3 - 8).ok_or(DropReason::TooShort)?;
    let [high, low] = match u16::from_be(*ethertype) {
        ether_type::IPV4 => {
            let header = words::<10>(frame, L3).ok_or(DropReason::TooShort)?;
            Ipv4::parse(cast_ref(header)).map_err(|_| DropReason::TooShort)?;
            [header[6], header[7]]
        }
        ether_type::IPV6 => return check_ipv6(frame, vni, mac),
        ether_type::ARP => {
            let body = words::<14>(frame, L3).ok_or(DropReason::TooShort)?;
            let arp = Arp::parse(cast_ref(body)).map_err(|_| DropReason::SpoofedAddress)?;
            let [_, _, _, _, sender_mac @ .., high, low, _, _, _, _, _] = body;
            if !mac_eq(sender_mac, mac) {
                return Err(DropReason::SpoofedAddress);
            }
            // An ARP probe tests whether an address is free and claims none (RFC 5227 section
            // 2.1.1).
            if arp.is_probe() {
                return Ok(());
            }
            [*high, *low]
        }
        _ => return Ok(()),
    };
    check_owner(frame, vni, &[0, 0, 0, 0, 0, 0xffff, high, low], mac)
}

#[inline(always)]
fn check_ipv6(frame: &Tail, vni: u32, mac: &[u16; 3]) -> Result<(), DropReason> {
    let header = words::<20>(frame, L3).ok_or(DropReason::TooShort)?;
    let ip = Ipv6::parse(cast_ref(header)).map_err(|_| DropReason::TooShort)?;
    let [_, _, _, _, source @ .., _, _, _, _, _, _, _, _] = header;
    match source {
        // Duplicate address detection and multicast listener reports have the source `::`. Both are
        // sent only to multicast groups.
        [0, 0, 0, 0, 0, 0, 0, 0] if ip.destination[0] == 0xff => return Ok(()),
        // The maps store IPv4 addresses in IPv4-mapped form, so such a source would match an IPv4
        // entry. No endpoint owns it as an IPv6 address.
        [0, 0, 0, 0, 0, 0, 0, 0] | [0, 0, 0, 0, 0, 0xffff, _, _] => {
            return Err(DropReason::SpoofedAddress);
        }
        _ if is_own_link_local(source, mac) => {}
        _ => check_owner(frame, vni, source, mac)?,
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
        && let Some(icmp @ [_, _, _, _, target @ ..]) = words::<12>(frame, L3 + 40)
        && NeighbourAdvertisement::parse(cast_ref(icmp)).is_ok()
        && !is_own_link_local(target, mac)
    {
        // A neighbour advertisement claims its target address, so the sender must own that address
        // too.
        return check_owner(frame, vni, target, mac);
    }
    Ok(())
}

/// Whether `address` is the link-local address that the kernel derives from `mac` (RFC 4291
/// appendix A).
#[inline(always)]
pub fn is_own_link_local(address: &[u16; 8], mac: &[u16; 3]) -> bool {
    let [third, fourth] = mac[1].to_ne_bytes();
    ndp::is_link_local(*cast_ref(address))
        && address[4] == mac[0] ^ u16::from_ne_bytes([2, 0])
        && address[5] == u16::from_ne_bytes([third, 0xff])
        && address[6] == u16::from_ne_bytes([0xfe, fourth])
        && address[7] == mac[2]
}

/// Prepares a key for [`maps::owner`], and returns its address for the caller to fill in.
#[inline(always)]
pub fn init_owner_key(key: &mut PrefixKey, vni: u32) -> &mut [u16; 8] {
    (key.length, key.first.vni) = (PrefixKey::WHOLE, vni);
    let [_, _, _, _, address @ ..]: &mut [u16; 12] = cast_mut(key);
    address
}

#[inline(always)]
fn check_owner(
    frame: &Tail,
    vni: u32,
    address: &[u16; 8],
    mac: &[u16; 3],
) -> Result<(), DropReason> {
    let mut key = PrefixKey::zeroed();
    *init_owner_key(&mut key, vni) = *address;
    match maps::owner(&key) {
        Some(owner) if mac_eq(&mac_words(owner), mac) => Ok(()),
        _ if router_source::is_permitted(frame, mac, &key) => Ok(()),
        _ => Err(DropReason::SpoofedAddress),
    }
}
