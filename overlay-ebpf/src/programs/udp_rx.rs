//! Converts received ESP in UDP (RFC 3948) to native ESP, after checking its source.
//!
//! XDP does this if it is attached, because it runs before GRO, which then decrypts the packet.
//! Otherwise `underlay_rx` does it, and the packet reaches XFRM through the IP stack.
//!
//! The UDP checksum is not verified: the ESP ICV protects more, and RFC 3948 section 2.1 tells
//! receivers not to depend on the checksum.

use aya_ebpf::{
    EbpfContext as _,
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    helpers::bpf_xdp_adjust_head,
    programs::{TcContext, XdpContext},
};
use overlay_ebpf::{
    abi::{Config, Direction, DropReason, FLOWS, ReceivedFlow},
    packet::{checksum, ethernet::ether_type, flow_key::FlowKey, ip_protocol, ipv4, udp},
};

use super::{
    TC_CONTINUE, TC_DROP,
    frame::{self, Frame},
    maps, outer,
    report::{self, Drop},
    rx_cache,
    subprog::argument,
    udp_tx::{L3, UDP_LEN, V4_L4, V6_L4, esp_bytes},
    words,
};

const DECAP_FAILED: Drop = Drop::new(DropReason::DecapFailed, Direction::FromUnderlay);

/// Returns the result of [`check_source`] if the packet is well-formed ESP in UDP over IPv4, and an
/// earlier packet had the same addresses and SPI. This saves four hash lookups per packet.
#[inline(always)]
pub fn cached_mark(frame: &impl Frame, config: &Config, length: u32) -> Option<u32> {
    let &[kind, ref ip @ .., _, port, udp_len, udp_checksum, high, low] =
        frame::words::<17>(frame, L3 - 2)?;
    let port = u16::from_be(port);
    let is_candidate = port == config.udp_port() || port == config.esp_in_udp_port;
    if !is_candidate || port == 0 || udp_checksum != 0 || kind != ether_type::IPV4.to_be() {
        return None;
    }
    let header = ipv4::Unfragmented::parse(ip)?;
    let (total_len, udp_len) = (u32::from(header.total_len), u16::from_be(udp_len));
    if header.protocol != ip_protocol::UDP
        || total_len + L3 as u32 > length
        || u32::from(udp_len) + ipv4::HEADER_LEN as u32 != total_len
        || udp_len < outer::MIN_ESP_IN_UDP_LEN
    {
        return None;
    }
    let spi = u32::from(u16::from_be(high)) << 16 | u32::from(u16::from_be(low));
    let entry = cache_entry(spi)?;
    let is_valid = entry.key == FlowKey::NONE
        && entry.spi == spi
        && Some(entry.vteps) == rx_cache::vteps(frame)
        && entry.generation != 0
        && entry.generation == maps::generation();
    is_valid.then_some(entry.ifindex)
}

/// Checks the source of a packet of the class [`outer::Class::EspInUdp`]. Returns the mark of
/// [`outer::check_esp_source`].
#[inline(always)]
pub fn check_source(frame: &impl Frame, config: &Config) -> Result<u32, Drop> {
    let spi = spi(frame, udp::HEADER_LEN).ok_or(DECAP_FAILED)?;
    if is_ipv6(frame) {
        let source = frame.bytes(L3 + 8).ok_or(DECAP_FAILED)?;
        return outer::check_esp_source(config, source, spi);
    }
    let generation = maps::generation();
    let source = *frame.bytes(L3 + 12).ok_or(DECAP_FAILED)?;
    let mark = outer::check_esp_source(config, &words::mapped(source).bytes, spi)?;
    if let (Some(entry), Some(vteps)) = (cache_entry(spi), rx_cache::vteps(frame)) {
        (entry.key, entry.vteps, entry.spi) = (FlowKey::NONE, vteps, spi);
        (entry.ifindex, entry.generation) = (mark, generation);
    }
    Ok(mark)
}

/// Returns the SPI of an ESP packet whose UDP header has `udp_len` bytes.
#[inline(always)]
pub fn spi(frame: &impl Frame, udp_len: usize) -> Option<u32> {
    esp_bytes(frame, is_ipv6(frame), udp_len).map(|it| u32::from_be_bytes(*it))
}

/// The cache shares `received_flows` with the inner flows, whose key is never [`FlowKey::NONE`].
#[inline(always)]
fn cache_entry(spi: u32) -> Option<&'static mut ReceivedFlow> {
    maps::received_flow((spi.wrapping_mul(0x9e37_79b1) >> 16) % FLOWS as u32)
}

#[inline(always)]
fn is_ipv6(frame: &impl Frame) -> bool {
    frame::words(frame, L3 - 2) == Some(&[ether_type::IPV6.to_be()])
}

/// Global function that checks and converts a packet of the class [`outer::Class::EspInUdp`].
/// Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn receive_esp_in_udp(skb: *mut __sk_buff, config: *const Config) -> i32 {
    let ctx = &TcContext::new(skb);
    match argument(config).map(|config| check_source(ctx, config)) {
        Some(Ok(mark)) => remove_udp_header(skb, mark),
        Some(Err(drop)) => report::dropped(ctx, &drop),
        None => TC_DROP,
    }
}

/// Global function that converts a checked packet, and sets its mark unless `mark` is 0. Returns
/// the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn remove_udp_header(skb: *mut __sk_buff, mark: u32) -> i32 {
    let ctx = &TcContext::new(skb);
    // `adjust_room` fails for UDP GRO packets, which occur if `rx-udp-gro-forwarding` is on.
    let removed = ctx.adjust_room(-i32::from(UDP_LEN), BPF_ADJ_ROOM_NET, 0);
    if removed.is_err() || update_ip_header(ctx).is_none() {
        return report::dropped(ctx, &DECAP_FAILED);
    }
    if mark != 0 {
        ctx.set_mark(mark);
    }
    TC_CONTINUE
}

/// Converts a checked packet in XDP.
#[inline(always)]
pub fn remove_udp_header_xdp(ctx: &XdpContext) -> Result<(), Drop> {
    let is_moved = match is_ipv6(ctx) {
        true => frame::advance_words::<{ V6_L4 / 2 }>(ctx, udp::HEADER_LEN),
        false => frame::advance_words::<{ V4_L4 / 2 }>(ctx, udp::HEADER_LEN),
    };
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if !is_moved || unsafe { bpf_xdp_adjust_head(ctx.as_ptr().cast(), UDP_LEN.into()) } != 0 {
        return Err(DECAP_FAILED);
    }
    update_ip_header(ctx).ok_or(DECAP_FAILED)
}

/// Corrects the length and the protocol after the UDP header has been removed.
#[inline(always)]
fn update_ip_header(frame: &impl Frame) -> Option<()> {
    let shorten = |length: u16| u16::from_be(length).wrapping_sub(UDP_LEN).to_be();
    let is_stored = if is_ipv6(frame) {
        let &[length, next_and_limit] = frame::words(frame, L3 + 4)?;
        let next_and_limit =
            u16::from_ne_bytes([ip_protocol::ESP, next_and_limit.to_ne_bytes()[1]]);
        frame::store_words(frame, L3 + 4, [shorten(length), next_and_limit])
    } else {
        let &[length, id, offset, ttl_udp, sum] = frame::words(frame, L3 + 2)?;
        let ttl_esp = u16::from_ne_bytes([ttl_udp.to_ne_bytes()[0], ip_protocol::ESP]);
        // The one's complement sum does not depend on the byte order.
        let sum = checksum::update(sum, length, shorten(length));
        let sum = checksum::update(sum, ttl_udp, ttl_esp);
        frame::store_words(frame, L3 + 2, [shorten(length), id, offset, ttl_esp, sum])
    };
    is_stored.then_some(())
}
