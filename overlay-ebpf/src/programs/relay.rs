//! Carries the datagrams of a pair without a direct path through a third node, the relay.
//!
//! 1. The sender puts a [`RelayHeader`] in front of its ESP packet, and sends it to the relay.
//! 2. The relay checks the source, and rewrites the outer headers. It has no key of the pair.
//! 3. The receiver removes the headers, so that XFRM sees native ESP.
//!
//! The two legs may use different IP families. The agents' own datagrams take the same path, but the
//! agents add and remove the relay header themselves.
//!
//! The functions here write only through helpers, for the reason that [`super::udp_tx`] gives.

use core::ptr;

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, bpf_adj_room_mode::BPF_ADJ_ROOM_NET,
    },
    helpers::{bpf_redirect_neigh, bpf_skb_change_proto, bpf_skb_load_bytes},
    programs::TcContext,
};
use bytemuck::{Pod, Zeroable};
use overlay_ebpf::{
    abi::{Direction, DropReason, Ip, PeerKey, RelayLink, SecurityAssociationKey, ids::is_mapped},
    packet::{
        bytes, checksum,
        ethernet::ether_type,
        ip_protocol, ipv4, ipv6,
        relay::{self, RelayHeader},
        udp,
    },
};

use super::{
    TC_CONTINUE,
    frame::{self, Frame as _, SkBuffFields as _},
    maps, origin, outer,
    report::{self, Drop},
    subprog::{Status, argument, scratch_mut},
    udp_tx::{L3, V4_L4, V6_L4},
    words,
};

/// The length of the UDP header and the relay header.
const OVERHEAD: usize = udp::HEADER_LEN + relay::HEADER_LEN;
const HOP_LIMIT: u8 = 64;
const DONT_FRAGMENT: u16 = 0x4000;

/// The fields of an IP header that a relayed packet keeps or needs.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
struct IpFields {
    source: Ip,
    destination: Ip,
    payload_len: u16,
    traffic_class: u8,
    protocol: u8,
    padding: u32,
}

impl IpFields {
    /// Returns the sum of the addresses in the pseudo header. The prefix of an IPv4-mapped address
    /// adds nothing to a one's complement sum.
    #[inline(always)]
    fn address_sum(&self) -> u16 {
        let [a, b, c, d, _]: &[u64; 5] = bytemuck::cast_ref(self);
        sum(&[*a, *b, *c, *d])
    }
}

/// Returns the one's complement sum of `words`, in network byte order.
#[inline(always)]
fn sum(words: &[u64]) -> u16 {
    let halves: u64 = words.iter().map(|it| (it >> 32) + (it & 0xffff_ffff)).sum();
    checksum::fold(((halves >> 32) + (halves >> 16 & 0xffff) + (halves & 0xffff)) as u32)
}

/// Global function that reads the IP header. Fails for a fragment, for options and for a wrong length.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_relayed_ip_header(skb: *mut __sk_buff, fields: *mut IpFields) -> Status {
    let ctx = &TcContext::new(skb);
    let (Some(ip), Some(header)) = (scratch_mut(fields), ctx.bytes::<{ ipv4::HEADER_LEN }>(L3))
    else {
        return Status::Failed;
    };
    let load = |offset: usize, to: &mut [u8]| {
        let (from, len) = (offset as u32, to.len() as u32);
        // SAFETY: the context pointer comes from the kernel, and `to` is writable for `len` bytes.
        unsafe { bpf_skb_load_bytes(skb.cast(), from, to.as_mut_ptr().cast(), len) == 0 }
    };
    let is_valid = if ctx.protocol() == ether_type::IPV4 {
        ip.payload_len = bytes::be16::<2, _>(header).wrapping_sub(ipv4::HEADER_LEN as u16);
        (ip.traffic_class, ip.protocol) = (header[1], header[9]);
        (ip.source, ip.destination) = (words::mapped([0; 4]), words::mapped([0; 4]));
        header[0] == 0x45
            && bytes::be16::<6, _>(header) & !DONT_FRAGMENT == 0
            && load(L3 + 12, &mut ip.source.bytes[12..])
            && load(L3 + 16, &mut ip.destination.bytes[12..])
    } else {
        ip.payload_len = bytes::be16::<4, _>(header);
        (ip.traffic_class, ip.protocol) = ((bytes::be16::<0, _>(header) >> 4) as u8, header[6]);
        // The maps store IPv4 addresses in the mapped form.
        ctx.protocol() == ether_type::IPV6
            && load(L3 + 8, &mut ip.source.bytes)
            && load(L3 + 24, &mut ip.destination.bytes)
            && !is_mapped(&ip.source.bytes)
    };
    let length = l4_offset(ctx) + usize::from(ip.payload_len);
    Status::ok_if(is_valid && length == ctx.len() as usize)
}

/// Returns the offset of the header that follows the IP header.
#[inline(always)]
fn l4_offset(ctx: &TcContext) -> usize {
    match ctx.protocol() {
        ether_type::IPV4 => V4_L4,
        _ => V6_L4,
    }
}

/// Global function that overwrites the packet's IP header, in the packet's IP family.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_relayed_ip_header(skb: *mut __sk_buff, fields: *const IpFields) -> Status {
    let (ctx, Some(ip)) = (&TcContext::new(skb), argument(fields)) else {
        return Status::Failed;
    };
    if ctx.protocol() == ether_type::IPV4 {
        let [a, b] = (ip.payload_len.wrapping_add(ipv4::HEADER_LEN as u16)).to_be_bytes();
        let [.., source]: &[[u8; 4]; 4] = bytemuck::cast_ref(&ip.source.bytes);
        let [.., destination]: &[[u8; 4]; 4] = bytemuck::cast_ref(&ip.destination.bytes);
        let mut header = [
            [0x45, ip.traffic_class, a, b],
            [0, 0, (DONT_FRAGMENT >> 8) as u8, 0],
            [HOP_LIMIT, ip.protocol, 0, 0],
            *source,
            *destination,
        ]
        .map(u32::from_ne_bytes);
        let sum = checksum::finish(checksum::sum::<20>(bytemuck::cast_ref(&header)));
        let [high, low] = sum.to_be_bytes();
        header[2] = u32::from_ne_bytes([HOP_LIMIT, ip.protocol, high, low]);
        return Status::ok_if(ctx.store(L3, &header, 0).is_ok());
    }
    let ([a, b], class) = (ip.payload_len.to_be_bytes(), ip.traffic_class);
    let start = [
        0x60 | class >> 4,
        class << 4,
        0,
        0,
        a,
        b,
        ip.protocol,
        HOP_LIMIT,
    ];
    Status::ok_if(
        ctx.store(L3, &u64::from_ne_bytes(start), 0).is_ok()
            && ctx.store(L3 + 8, &ip.source, 0).is_ok()
            && ctx.store(L3 + 24, &ip.destination, 0).is_ok(),
    )
}

/// The UDP header and the relay header, in network byte order.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
struct Headers {
    source_port: u16,
    destination_port: u16,
    length: u16,
    checksum: u16,
    relay: u64,
}

impl Headers {
    #[inline(always)]
    fn new(own_port: u16, link: &RelayLink, length: u16, relay: RelayHeader) -> Self {
        Self {
            source_port: own_port.to_be(),
            destination_port: link.port.to_be(),
            length: length.to_be(),
            checksum: 0,
            relay: u64::from_ne_bytes(relay.to_bytes()),
        }
    }

    #[inline(always)]
    fn sum(&self) -> u16 {
        sum(bytemuck::cast_ref::<_, [u64; 2]>(self))
    }
}

#[inline(always)]
fn link(peer: u32, flag: u16) -> Option<&'static RelayLink> {
    maps::relay_link(&PeerKey { peer }).filter(|link| link.flags & flag != 0)
}

#[inline(always)]
fn redirect(ctx: &TcContext, link: &RelayLink) -> i32 {
    ctx.set_mark(0);
    ctx.set_tc_index(origin::ESP_IN_UDP);
    // SAFETY: the helper accepts a null next hop with the length 0.
    unsafe { bpf_redirect_neigh(link.ifindex, ptr::null_mut(), 0, 0) as i32 }
}

/// Global function that sends an encrypted ESP packet to its peer's relay. Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn send_to_relay(skb: *mut __sk_buff) -> i32 {
    let ctx = &TcContext::new(skb);
    send(ctx).unwrap_or_else(|it| report::dropped(ctx, &Drop::new(it, Direction::ToUnderlay)))
}

#[inline(always)]
fn send(ctx: &TcContext) -> Result<i32, DropReason> {
    let config = maps::config().ok_or(DropReason::NotConfigured)?;
    let mut ip = IpFields::zeroed();
    if !read_relayed_ip_header(ctx.skb.skb, &mut ip).is_ok() {
        return Err(DropReason::UnderlayFragment);
    }
    let vtep = &ip.destination.bytes;
    let receiver = maps::vtep(vtep).ok_or(DropReason::NoPeer)?.peer;
    let path = maps::udp_path(bytemuck::cast_ref(vtep)).ok_or(DropReason::NoPeer)?;
    let link = link(path.relay(), RelayLink::TO_RELAY).ok_or(DropReason::NoPeer)?;
    if is_mapped(&link.address.bytes) != (ctx.protocol() == ether_type::IPV4) {
        return Err(DropReason::NoPeer);
    }
    (ip.source, ip.destination, ip.protocol) = (link.source, link.address, ip_protocol::UDP);
    ip.payload_len = ip.payload_len.wrapping_add(OVERHEAD as u16);
    let header = RelayHeader::forward(config.node, receiver);
    let headers = Headers::new(config.udp_port(), link, ip.payload_len, header);
    let is_written = ctx
        .adjust_room(OVERHEAD as i32, BPF_ADJ_ROOM_NET, 0)
        .is_ok()
        && write_relayed_ip_header(ctx.skb.skb, &ip).is_ok()
        && ctx.store(l4_offset(ctx), &headers, 0).is_ok();
    match is_written {
        true => Ok(redirect(ctx, link)),
        false => Err(DropReason::EncapFailed),
    }
}

/// Whether a received packet may be a relayed datagram. It must have an Ethernet header.
#[inline(always)]
pub fn is_relayed(ctx: &TcContext) -> bool {
    let (protocol, header) = match ctx.protocol() {
        ether_type::IPV4 => (ctx.bytes::<1>(L3 + 9), ctx.bytes(V4_L4 + udp::HEADER_LEN)),
        _ => (ctx.bytes::<1>(L3 + 6), ctx.bytes(V6_L4 + udp::HEADER_LEN)),
    };
    protocol == Some(&[ip_protocol::UDP]) && header.and_then(RelayHeader::parse).is_some()
}

/// Global function that handles a packet for which [`is_relayed`] is true. Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn receive_relayed(skb: *mut __sk_buff) -> i32 {
    let ctx = &TcContext::new(skb);
    frame::make_linear(ctx, V6_L4 + OVERHEAD + 4);
    let mut ip = IpFields::zeroed();
    let is_read = read_relayed_ip_header(skb, &mut ip).is_ok();
    let Some(config) = maps::config().filter(|_| is_read) else {
        return TC_CONTINUE;
    };
    let Ok(headers) = ctx.load::<Headers>(l4_offset(ctx)) else {
        return TC_CONTINUE;
    };
    let Some(header) = RelayHeader::parse(&headers.relay.to_ne_bytes()) else {
        return TC_CONTINUE;
    };
    if headers.destination_port != config.udp_port().to_be()
        || headers.length != ip.payload_len.to_be()
        || ctx.gso_size() != 0
        || !outer::is_local(&ip.destination.bytes)
    {
        return TC_CONTINUE;
    }
    let verdict = match header.is_delivery() {
        true => accept(ctx, config.node, &mut ip, header, headers.checksum),
        false => forward(ctx, config.node, &mut ip, header, &headers),
    };
    verdict.unwrap_or_else(|it| report::dropped(ctx, &Drop::new(it, Direction::FromUnderlay)))
}

/// Converts a delivery of ESP to native ESP. Every other delivery continues to the agent.
#[inline(always)]
fn accept(
    ctx: &TcContext,
    own: u32,
    ip: &mut IpFields,
    header: RelayHeader,
    udp_checksum: u16,
) -> Result<i32, DropReason> {
    let Ok(spi) = ctx.load::<u32>(l4_offset(ctx) + OVERHEAD).map(u32::from_be) else {
        return Ok(TC_CONTINUE);
    };
    let sender = header.sender();
    let key = SecurityAssociationKey { spi, receiver: own };
    if spi >> 12 != sender
        || (sender == outer::GOSSIP_LIKE_INDEX && udp_checksum != 0)
        || maps::security_association(&key).is_none()
    {
        return Ok(TC_CONTINUE);
    }
    let link = link(header.other(), RelayLink::TO_RELAY);
    let link = link.filter(|link| words::equal(&link.address, &ip.source));
    let link = link.ok_or(DropReason::UnknownVtep)?;
    // XFRM finds an SA by its destination, which need not be the address that the relay knows.
    let peer = maps::peer(&PeerKey { peer: sender }).ok_or(DropReason::NoPeer)?;
    if words::has_ipv4_vtep(peer) != (ctx.protocol() == ether_type::IPV4) {
        return Err(DropReason::DecapFailed);
    }
    let &[_, _, _, high, low, _] = words::of_peer(peer);
    (ip.destination, ip.protocol) = (Ip::of([high, low]), ip_protocol::ESP);
    ip.payload_len = ip.payload_len.wrapping_sub(OVERHEAD as u16);
    let removed = ctx.adjust_room(-(OVERHEAD as i32), BPF_ADJ_ROOM_NET, 0);
    if removed.is_err() || !write_relayed_ip_header(ctx.skb.skb, ip).is_ok() {
        return Err(DropReason::DecapFailed);
    }
    ctx.set_mark(link.mark);
    Ok(TC_CONTINUE)
}

/// Forwards a member's datagram to another member. The payload keeps its length.
#[inline(always)]
fn forward(
    ctx: &TcContext,
    own: u32,
    ip: &mut IpFields,
    header: RelayHeader,
    old: &Headers,
) -> Result<i32, DropReason> {
    link(header.sender(), RelayLink::FORWARDS)
        .filter(|from| {
            words::equal(&from.address, &ip.source) && from.port.to_be() == old.source_port
        })
        .ok_or(DropReason::NotRelayed)?;
    let to = link(header.other(), RelayLink::FORWARDS).ok_or(DropReason::NotRelayed)?;
    let (protocol, ip_len) = match is_mapped(&to.address.bytes) {
        true => (ether_type::IPV4, ipv4::HEADER_LEN),
        false => (ether_type::IPV6, ipv6::HEADER_LEN),
    };
    if ip_len as u32 + u32::from(ip.payload_len) > to.mtu {
        return Err(DropReason::FrameTooBig);
    }
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if protocol != ctx.protocol()
        && unsafe { bpf_skb_change_proto(ctx.skb.skb, protocol.to_be(), 0) } != 0
    {
        return Err(DropReason::EncapFailed);
    }
    let old_addresses = ip.address_sum();
    (ip.source, ip.destination) = (to.source, to.address);
    let header = RelayHeader::deliver(header.sender(), own);
    let own_port = u16::from_be(old.destination_port);
    let new = Headers {
        checksum: old.checksum,
        ..Headers::new(own_port, to, ip.payload_len, header)
    };
    let l4 = L3 + ip_len;
    // The helper also handles a checksum that a device has yet to compute.
    let update_checksum = |old: u16, new: u16, flags: u32| {
        let flags = u64::from(2 | BPF_F_MARK_MANGLED_0 | flags);
        let updated = ctx.l4_csum_replace(l4 + 6, old.into(), new.into(), flags);
        updated.is_ok()
    };
    let is_written = write_relayed_ip_header(ctx.skb.skb, ip).is_ok()
        && ctx.store(l4, &new, 0).is_ok()
        && (old.checksum == 0
            || (update_checksum(old_addresses, ip.address_sum(), BPF_F_PSEUDO_HDR)
                && update_checksum(old.sum(), new.sum(), 0)));
    match is_written {
        true => Ok(redirect(ctx, to)),
        false => Err(DropReason::EncapFailed),
    }
}
