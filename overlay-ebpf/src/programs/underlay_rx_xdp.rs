//! The XDP program of an underlay device. It drops invalid overlay packets before the kernel
//! allocates an skb for them.
//!
//! It can also steer ESP to other CPUs by SPI. The kernel decrypts a packet on the CPU that
//! receives it, and a NIC that hashes only addresses sends all packets between two hosts to one
//! CPU.
//!
//! The program inspects only packets to a local VTEP with the overlay's port or SPIs. It
//! decapsulates and redirects the frames of plain networks that do not benefit from GRO, and it
//! converts ESP in UDP to native ESP. All other packets continue to `underlay_rx`.

use aya_ebpf::{
    EbpfContext as _,
    bindings::xdp_action::XDP_PASS,
    helpers::{bpf_redirect, bpf_xdp_adjust_head},
    programs::XdpContext,
};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason},
    packet::{esp::steering_cpu, ethernet::ether_type, ip_protocol, udp},
};

use super::{
    frame::{Frame as _, Tail, xdp_length},
    inner::{self, Delivery, delivery_flags},
    maps,
    outer::{self, Class, Outer},
    report::Drop,
    udp_rx,
    words::mapped,
};

/// Maximum length of a packet whose inner TCP segment is assumed to carry no bulk data, such as an
/// acknowledgement or a short request.
const MAX_SMALL_PACKET_LEN: u32 = 256;

pub fn underlay_rx_xdp(ctx: &XdpContext) -> Result<u32, Drop> {
    let Some(config) = maps::config() else {
        return Ok(XDP_PASS);
    };
    let length = xdp_length(ctx);
    if let Some(mark) = udp_rx::cached_mark(ctx, config, length) {
        return receive_esp_in_udp(ctx, config, mark);
    }
    let drop = |reason| Drop::new(reason, Direction::FromUnderlay);
    let mut outer = Outer::default();
    match outer::classify(ctx, config, length, &mut outer).map_err(drop)? {
        Class::Foreign => Ok(XDP_PASS),
        Class::Esp => receive_esp(ctx, config),
        Class::EspInUdp => receive_esp_in_udp(ctx, config, udp_rx::check_source(ctx, config)?),
        // The program is attached only to steer ESP, and `underlay_rx` validates the inner frame
        // anyway.
        Class::Vxlan if config.processors != 0 && config.flags & ConfigFlags::XDP_DECAP == 0 => {
            Ok(XDP_PASS)
        }
        // While flow monitoring is on, frames must reach `underlay_rx`, which counts them.
        Class::Vxlan if maps::is_counting() => Ok(XDP_PASS),
        Class::Vxlan => {
            let drop = |reason| outer.drop(reason, Direction::FromUnderlay);
            let delivery = inner::check_xdp(ctx, &outer).map_err(drop)?;
            decapsulate(ctx, config, &outer, &delivery, length).map_err(drop)
        }
    }
}

/// Checks the source of native ESP to a local VTEP, and steers the packet.
#[inline(always)]
fn receive_esp(ctx: &XdpContext, config: &Config) -> Result<u32, Drop> {
    let Some(spi) = udp_rx::spi(ctx, 0) else {
        return Ok(XDP_PASS);
    };
    if ctx.bytes(12) == Some(&ether_type::IPV6.to_be_bytes()) {
        if let Some([source, destination]) = ctx.bytes(14).map(outer::ipv6_addresses)
            && outer::is_local(destination)
        {
            outer::check_esp_source(config, source, spi)?;
            return Ok(steer(config, spi));
        }
    } else if let (Some(source), Some(destination)) = (ctx.bytes(14 + 12), ctx.bytes(14 + 16))
        && outer::is_local(&mapped(*destination).bytes)
    {
        outer::check_esp_source(config, &mapped(*source).bytes, spi)?;
        return Ok(steer(config, spi));
    }
    Ok(XDP_PASS)
}

/// Converts and steers ESP in UDP whose source has been checked. XDP cannot set the `mark` that a
/// peer behind NAT needs, so `underlay_rx` converts that peer's packets.
#[inline(always)]
fn receive_esp_in_udp(ctx: &XdpContext, config: &Config, mark: u32) -> Result<u32, Drop> {
    let Some(spi) = udp_rx::spi(ctx, udp::HEADER_LEN) else {
        return Ok(XDP_PASS);
    };
    if mark == 0 {
        udp_rx::remove_udp_header_xdp(ctx)?;
    }
    Ok(steer(config, spi))
}

#[inline(always)]
fn steer(config: &Config, spi: u32) -> u32 {
    steering_cpu(spi, config.processors).map_or(XDP_PASS, maps::redirect_to_cpu)
}

#[inline(always)]
fn decapsulate(
    ctx: &XdpContext,
    config: &Config,
    outer: &Outer,
    delivery: &Delivery,
    length: u32,
) -> Result<u32, DropReason> {
    let (ifindex, overhead) = (delivery.ifindex, outer.inner_offset());
    if config.flags & ConfigFlags::XDP_DECAP == 0
        || ifindex & delivery_flags::ANY != 0
        || outer.dscp_ecn & 3 != 0
        || !benefits_from_xdp(
            &Tail::new(ctx, overhead),
            delivery.ether_type as u16,
            length,
        )
    {
        return Ok(XDP_PASS);
    }
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if unsafe { bpf_xdp_adjust_head(ctx.as_ptr().cast(), overhead as i32) } != 0 {
        return Err(DropReason::DecapFailed);
    }
    maps::count_rx(outer.peer, length - overhead as u32);
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(ifindex, 0) } as u32)
}

/// Whether the inner packet gains little or nothing from GRO, and so is faster in XDP. That applies
/// to UDP, and to TCP without bulk data.
#[inline(always)]
fn benefits_from_xdp(inner: &Tail, ethertype: u16, length: u32) -> bool {
    // Validation has rejected a frame with an incomplete IP header.
    let Some(&[next_header, _, _, protocol]) = inner.bytes(14 + 6) else {
        return false;
    };
    let protocol = match ethertype {
        ether_type::IPV4 => protocol,
        ether_type::IPV6 => next_header,
        _ => return false,
    };
    protocol == ip_protocol::UDP || length <= MAX_SMALL_PACKET_LEN
}
