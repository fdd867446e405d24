//! The program at TC ingress of an underlay device, which runs after GRO. It decapsulates the
//! packets of plain networks. It also removes the UDP header from ESP in UDP, so that the IP stack
//! sees native ESP.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, Direction, DropReason},
    packet::{bytes, checksum, ethernet::ether_type, ip_protocol, udp},
};

use super::{
    TC_CONTINUE, TC_DROP, deliver, ethernet_header,
    frame::{self, Frame as _, SkBuffFields as _, store},
    inner::{MAX_HEADERS_LEN, Path},
    maps,
    outer::{self, Class, Outer},
    peer_datagram::allow_fragmentation,
    report::{self, Drop},
    rx_cache::{self, CacheLookup},
    subprog::argument,
    udp_tx::{L3, V4_L4, V6_L4},
    words,
};

pub fn underlay_rx(ctx: &TcContext) -> Result<i32, Drop> {
    // An unconfigured node has no VTEP, so all traffic belongs to the host.
    let Some(config) = maps::config() else {
        return Ok(TC_CONTINUE);
    };
    frame::make_linear(ctx, outer::MAX_LEN);
    if !ethernet_header::normalize_received(ctx) {
        return Ok(TC_CONTINUE);
    }
    let direction = Direction::FromUnderlay;
    let entry = match rx_cache::lookup(ctx, config, Path::Plain, 0) {
        CacheLookup::Hit(result) => return Ok(deliver::finish(ctx, result, false)),
        CacheLookup::Miss(entry) => entry,
    };
    let drop = |reason| Drop::new(reason, direction);
    let mut outer = Outer::default();
    match outer::classify(ctx, config, ctx.len(), &mut outer).map_err(drop)? {
        Class::Vxlan => {}
        Class::Esp => return Ok(TC_CONTINUE),
        Class::Foreign => return Ok(allow_fragmentation(ctx.skb.skb)),
        Class::EspInUdp => return Ok(receive_esp_in_udp(ctx.skb.skb, config)),
    }
    frame::make_linear(ctx, MAX_HEADERS_LEN);
    let delivery = rx_cache::resolve(ctx, &outer, Path::Plain, entry)
        .map_err(|reason| outer.drop(reason, direction))?;
    Ok(deliver::frame(ctx, &outer, &delivery, direction))
}

/// Checks the source of ESP in UDP, and passes it to the IP stack as native ESP. Returns the TC
/// verdict.
///
/// This is a global function, so it reads the headers again.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn receive_esp_in_udp(skb: *mut __sk_buff, config: *const Config) -> i32 {
    let ctx = &TcContext::new(skb);
    let Some(config) = argument(config) else {
        return TC_DROP;
    };
    if ctx.protocol() == ether_type::IPV6 {
        if let Some(source) = ctx.bytes(L3 + 8) {
            return receive_from::<V6_L4>(ctx, config, source);
        }
    } else if let Some(&source) = ctx.bytes(L3 + 12) {
        return receive_from::<V4_L4>(ctx, config, &words::mapped(source).bytes);
    }
    decap_failed(ctx)
}

#[inline(always)]
fn decap_failed(ctx: &TcContext) -> i32 {
    report::dropped(
        ctx,
        &Drop::new(DropReason::DecapFailed, Direction::FromUnderlay),
    )
}

/// `L4` is the offset of the UDP header.
#[inline(always)]
fn receive_from<const L4: usize>(ctx: &TcContext, config: &Config, source: &[u8; 16]) -> i32 {
    let Some(&spi) = ctx.bytes(L4 + udp::HEADER_LEN) else {
        return decap_failed(ctx);
    };
    let mark = match outer::check_esp_source(config, source, u32::from_be_bytes(spi)) {
        Ok(mark) => mark,
        Err(drop) => return report::dropped(ctx, &drop),
    };
    if !strip_udp(ctx, L4 == V6_L4) {
        return decap_failed(ctx);
    }
    if mark != 0 {
        ctx.set_mark(mark);
    }
    TC_CONTINUE
}

/// Converts ESP in UDP to native ESP. Returns `false` if the kernel rejects the change.
///
/// The UDP checksum is not verified: the ESP ICV protects more, and RFC 3948 section 2.1 tells
/// receivers not to depend on the checksum.
#[inline(always)]
fn strip_udp(ctx: &TcContext, ipv6: bool) -> bool {
    const UDP_LEN: u16 = udp::HEADER_LEN as u16;
    // `adjust_room` fails for UDP GRO packets, which occur if `rx-udp-gro-forwarding` is on.
    if ctx
        .adjust_room(-(udp::HEADER_LEN as i32), BPF_ADJ_ROOM_NET, 0)
        .is_err()
    {
        return false;
    }
    if ipv6 {
        let Some(header) = ctx.bytes::<8>(L3) else {
            return false;
        };
        let length = bytes::be16::<4, _>(header).wrapping_sub(UDP_LEN);
        return store(ctx, L3 + 4, &length.to_be_bytes())
            && store(ctx, L3 + 6, &[ip_protocol::ESP]);
    }
    let Some(header) = ctx.bytes::<20>(L3) else {
        return false;
    };
    let (length, ttl_protocol) = (bytes::be16::<2, _>(header), bytes::be16::<8, _>(header));
    let shorter = length.wrapping_sub(UDP_LEN);
    let ttl_esp = ttl_protocol & 0xff00 | u16::from(ip_protocol::ESP);
    let sum = checksum::update(bytes::be16::<10, _>(header), length, shorter);
    let sum = checksum::update(sum, ttl_protocol, ttl_esp);
    store(ctx, L3 + 2, &shorter.to_be_bytes())
        && store(ctx, L3 + 8, &ttl_esp.to_be_bytes())
        && store(ctx, L3 + 10, &sum.to_be_bytes())
}
