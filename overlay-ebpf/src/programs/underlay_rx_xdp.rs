//! The XDP program of an underlay device. It drops invalid overlay packets before the kernel
//! allocates an skb for them.
//!
//! It can also steer ESP to other CPUs by SPI. The kernel decrypts a packet on the CPU that
//! receives it, and a NIC that hashes only addresses sends all packets between two hosts to one
//! CPU.
//!
//! The program inspects only packets to a local VTEP with the overlay's port or SPIs. It
//! decapsulates and redirects the frames of plain networks that do not benefit from GRO. All other
//! packets continue to `underlay_rx`.

use aya_ebpf::{
    EbpfContext as _,
    bindings::xdp_action::XDP_PASS,
    helpers::{bpf_redirect, bpf_xdp_adjust_head},
    programs::XdpContext,
};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason},
    packet::{esp::steering_cpu, ethernet::ether_type, ip_protocol},
};

use super::{
    frame::{Frame, xdp_length},
    inner::{self, Delivery, Path, Target, delivery_flags},
    maps,
    outer::{self, Class, Outer},
    report::Drop,
};

/// Maximum length of a packet whose inner TCP segment is assumed to carry no bulk data, such as an
/// acknowledgement or a short request.
const MAX_SMALL_PACKET_LEN: u32 = 256;

pub fn underlay_rx_xdp(ctx: &XdpContext) -> Result<u32, Drop> {
    let Some(config) = maps::config() else {
        return Ok(XDP_PASS);
    };
    let length = xdp_length(ctx);
    let drop = |reason| Drop::new(reason, Direction::FromUnderlay);
    match outer::classify(ctx, config, length).map_err(drop)? {
        Class::Foreign => Ok(XDP_PASS),
        Class::Esp(esp) if !outer::is_local(&esp.destination) => Ok(XDP_PASS),
        Class::Esp(esp) | Class::EspInUdp(esp) => {
            outer::check_esp_source(config, esp.source, esp.spi)?;
            Ok(match steering_cpu(esp.spi, config.processors) {
                Some(cpu) => maps::redirect_to_cpu(cpu),
                None => XDP_PASS,
            })
        }
        // The program is attached only to steer ESP, and `underlay_rx` validates the inner frame
        // anyway.
        Class::Vxlan(_) if config.processors != 0 && config.flags & ConfigFlags::XDP_DECAP == 0 => {
            Ok(XDP_PASS)
        }
        // While flow monitoring is on, frames must reach `underlay_rx`, which counts them.
        Class::Vxlan(_) if maps::is_counting() => Ok(XDP_PASS),
        Class::Vxlan(outer) => {
            let drop = |reason| Drop {
                vni: outer.vni,
                peer: outer.peer,
                ..drop(reason)
            };
            if outer.ipv6 {
                let delivery = inner::check::<_, { outer::V6_LEN }, { outer::V6_LEN + 14 }>(
                    ctx,
                    &outer,
                    Path::Plain,
                )
                .map_err(drop)?;
                decapsulate::<{ outer::V6_LEN }>(ctx, config, &outer, &delivery, length)
                    .map_err(drop)
            } else {
                let delivery = inner::check::<_, { outer::V4_LEN }, { outer::V4_LEN + 14 }>(
                    ctx,
                    &outer,
                    Path::Plain,
                )
                .map_err(drop)?;
                decapsulate::<{ outer::V4_LEN }>(ctx, config, &outer, &delivery, length)
                    .map_err(drop)
            }
        }
    }
}

#[inline(always)]
fn decapsulate<const OVERHEAD: usize>(
    ctx: &XdpContext,
    config: &Config,
    outer: &Outer,
    delivery: &Delivery,
    length: u32,
) -> Result<u32, DropReason> {
    let Target::Endpoint { ifindex } = delivery.target else {
        return Ok(XDP_PASS);
    };
    if config.flags & ConfigFlags::XDP_DECAP == 0
        || ifindex & delivery_flags::ANY != 0
        || outer.dscp_ecn & 3 != 0
        || !benefits_from_xdp::<OVERHEAD>(ctx, delivery.ether_type, length)
    {
        return Ok(XDP_PASS);
    }
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if unsafe { bpf_xdp_adjust_head(ctx.as_ptr().cast(), OVERHEAD as i32) } != 0 {
        return Err(DropReason::DecapFailed);
    }
    maps::count_rx(delivery.peer, length - OVERHEAD as u32);
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(ifindex, 0) } as u32)
}

/// Whether the inner packet gains little or nothing from GRO, and so is faster in XDP. That applies
/// to UDP, and to TCP without bulk data.
#[inline(always)]
fn benefits_from_xdp<const OVERHEAD: usize>(ctx: &XdpContext, ethertype: u16, length: u32) -> bool {
    let protocol = match ethertype {
        ether_type::IPV4 => ctx.bytes::<1>(OVERHEAD + 14 + 9),
        ether_type::IPV6 => ctx.bytes::<1>(OVERHEAD + 14 + 6),
        _ => None,
    };
    match protocol {
        Some(&[ip_protocol::UDP]) => true,
        Some(_) => length <= MAX_SMALL_PACKET_LEN,
        None => false,
    }
}
