//! Replies to ARP requests and IPv6 neighbour solicitations from the `addresses` map, so that these
//! requests never leave the host.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_redirect, bpf_skb_change_tail},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{AddressKey, DropReason, EndpointKey, ids::mapped},
    packet::{
        arp::{self, Arp},
        ethernet::{Ethernet, ether_type},
        ip_protocol,
        ipv6::Ipv6,
        ndp::{self, NeighbourSolicitation},
    },
};

use crate::programs::{
    frame::{Frame as _, SkBuffFields as _, store},
    maps,
};

/// The result of handling a frame that may be an ARP request or a neighbour solicitation.
pub enum Neighbour {
    /// The frame was turned into a reply and redirected to the container. Holds the TC verdict.
    Replied(i32),
    /// No endpoint has the requested address, or the sender itself has it.
    Unknown,
    NotRequest,
}

const NOT_REQUEST: i32 = -1;
const UNKNOWN: i32 = -2;
const MALFORMED: i32 = -3;
const FAILED: i32 = -4;

/// Replies to the frame if it is an ARP request or a neighbour solicitation.
#[inline(always)]
pub fn reply(ctx: &TcContext, ethertype: u16, vni: u32) -> Result<Neighbour, DropReason> {
    if ethertype != ether_type::ARP && ethertype != ether_type::IPV6 {
        return Ok(Neighbour::NotRequest);
    }
    if ethertype == ether_type::IPV6
        && let Some(&[protocol]) = ctx.bytes::<1>(14 + 6)
        && protocol != ip_protocol::ICMPV6
    {
        return Ok(Neighbour::NotRequest);
    }
    match reply_to_neighbour_request(ctx.skb.skb, vni) {
        NOT_REQUEST => Ok(Neighbour::NotRequest),
        UNKNOWN => Ok(Neighbour::Unknown),
        MALFORMED => Err(DropReason::SpoofedAddress),
        FAILED => Err(DropReason::EncapFailed),
        verdict => Ok(Neighbour::Replied(verdict)),
    }
}

/// Global function behind [`reply`]. Returns a TC verdict, [`NOT_REQUEST`], [`UNKNOWN`],
/// [`MALFORMED`] or [`FAILED`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reply_to_neighbour_request(skb: *mut __sk_buff, vni: u32) -> i32 {
    let ctx = TcContext::new(skb);
    let Some(ethernet) = ctx.bytes::<14>(0).map(Ethernet::parse) else {
        return MALFORMED;
    };
    let ifindex = ctx.ifindex();
    let result = match ethernet.ether_type {
        ether_type::ARP => reply_arp(&ctx, &ethernet, vni, ifindex),
        _ => reply_nd(&ctx, &ethernet, vni, ifindex),
    };
    match result {
        Ok(Neighbour::Replied(verdict)) => verdict,
        Ok(Neighbour::Unknown) => UNKNOWN,
        Ok(Neighbour::NotRequest) => NOT_REQUEST,
        Err(DropReason::EncapFailed) => FAILED,
        Err(_) => MALFORMED,
    }
}

#[inline(always)]
fn reply_arp(
    ctx: &TcContext,
    ethernet: &Ethernet,
    vni: u32,
    ifindex: u32,
) -> Result<Neighbour, DropReason> {
    let body = ctx.bytes::<28>(14).ok_or(DropReason::TooShort)?;
    let arp = Arp::parse(body).map_err(|_| DropReason::SpoofedAddress)?;
    if arp.operation != arp::REQUEST {
        return Ok(Neighbour::NotRequest);
    }
    let Some(owner) = maps::address(&AddressKey {
        vni,
        address: mapped(arp.target_ip),
    }) else {
        return Ok(Neighbour::Unknown);
    };
    if owner.mac == ethernet.source {
        // A reply for the sender's own address would signal an address conflict (RFC 5227).
        return Ok(Neighbour::Unknown);
    }
    let header = Ethernet {
        destination: ethernet.source,
        source: owner.mac,
        ether_type: ether_type::ARP,
    };
    let reply = arp.reply(owner.mac);
    if !store(ctx, 0, &header.to_bytes()) || !store(ctx, 14, &reply) {
        return Err(DropReason::EncapFailed);
    }
    // SAFETY: the helper has no preconditions.
    Ok(Neighbour::Replied(
        unsafe { bpf_redirect(ifindex, 0) } as i32
    ))
}

#[inline(always)]
fn reply_nd(
    ctx: &TcContext,
    ethernet: &Ethernet,
    vni: u32,
    ifindex: u32,
) -> Result<Neighbour, DropReason> {
    const L4: usize = 14 + 40;
    let header = ctx.bytes::<40>(14).ok_or(DropReason::TooShort)?;
    let ip = Ipv6::parse(header).map_err(|_| DropReason::TooShort)?;
    if ip.next_header != ip_protocol::ICMPV6 {
        return Ok(Neighbour::NotRequest);
    }
    let Some(icmp) = ctx.bytes::<24>(L4) else {
        return Ok(Neighbour::NotRequest);
    };
    let Ok(solicitation) = NeighbourSolicitation::parse(icmp) else {
        return Ok(Neighbour::NotRequest);
    };
    if !ndp::is_valid_hop_limit(ip.hop_limit) {
        return Err(DropReason::SpoofedAddress);
    }
    let owner = match owner(vni, solicitation.target) {
        Some(mac) if mac != ethernet.source => mac,
        _ => return Ok(Neighbour::Unknown),
    };
    // A duplicate address detection probe (RFC 4862 section 5.4) has no source address, so the
    // reply goes to the all-nodes group.
    let probe = ip.source == [0; 16];
    let destination = if probe { ndp::ALL_NODES } else { ip.source };
    let reply = ndp::build_advertisement(solicitation.target, owner, destination, !probe);
    let header = Ethernet {
        destination: ethernet.source,
        source: owner,
        ether_type: ether_type::IPV6,
    };
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    let resized = unsafe { bpf_skb_change_tail(ctx.skb.skb, 14 + reply.len() as u32, 0) };
    if resized != 0 || !store(ctx, 0, &header.to_bytes()) || !store(ctx, 14, &reply) {
        return Err(DropReason::EncapFailed);
    }
    // SAFETY: the helper has no preconditions.
    Ok(Neighbour::Replied(
        unsafe { bpf_redirect(ifindex, 0) } as i32
    ))
}

/// Returns the MAC of the endpoint that owns `address`. The address is either assigned by the
/// network, or the link-local address that the endpoint's kernel derives from its MAC. Link-local
/// addresses are not in the `addresses` map.
#[inline(always)]
fn owner(vni: u32, address: [u8; 16]) -> Option<[u8; 6]> {
    if let Some(owner) = maps::address(&AddressKey { vni, address }) {
        return Some(owner.mac);
    }
    let mac = ndp::mac_from_link_local(address)?;
    maps::endpoint(&EndpointKey {
        vni,
        mac,
        reserved: [0; 2],
    })?;
    Some(mac)
}
