//! The program at TC ingress of an underlay device, which runs after GRO. It decapsulates the
//! packets of plain networks. It also removes the UDP header from ESP in UDP, so that the IP stack
//! sees native ESP. On a relay, it forwards the datagrams of other nodes.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::abi::Direction;

use super::{
    TC_CONTINUE, deliver, ethernet_header, frame,
    inner::{MAX_HEADERS_LEN, Path},
    maps,
    outer::{self, Class, Outer},
    peer_datagram::allow_fragmentation,
    relay,
    report::Drop,
    rx_cache::{self, CacheLookup},
    udp_rx,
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
    if let Some(mark) = udp_rx::cached_mark(ctx, config, ctx.len()) {
        return Ok(udp_rx::remove_udp_header(ctx.skb.skb, mark));
    }
    let drop = |reason| Drop::new(reason, direction);
    let mut outer = Outer::default();
    match outer::classify(ctx, config, ctx.len(), &mut outer).map_err(drop)? {
        Class::Vxlan => {}
        Class::Esp => return Ok(TC_CONTINUE),
        Class::Foreign if relay::is_relayed(ctx) => return Ok(relay::receive_relayed(ctx.skb.skb)),
        Class::Foreign => return Ok(allow_fragmentation(ctx.skb.skb)),
        Class::EspInUdp => return Ok(udp_rx::receive_esp_in_udp(ctx.skb.skb, config)),
    }
    frame::make_linear(ctx, MAX_HEADERS_LEN);
    let delivery = rx_cache::resolve(ctx, &outer, Path::Plain, entry)
        .map_err(|reason| outer.drop(reason, direction))?;
    Ok(deliver::frame(ctx, &outer, &delivery, direction))
}
