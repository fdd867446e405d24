//! The program at TC ingress of the XFRM interfaces. It receives packets that IPsec has
//! authenticated and decrypted.
//!
//! In BEET mode, the outer addresses come from the SA's selector and not from the wire, so the
//! outer source address identifies the authenticated peer. The program accepts only unfragmented
//! UDP datagrams to the VXLAN port that were decrypted by an SA that the agent installed.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::abi::{Config, Direction, DropReason, SaDirection, SecurityAssociationKey};

use super::{
    deliver, ethernet_header,
    frame::{self, SkBuffFields as _},
    inner::{MAX_HEADERS_LEN, Path},
    maps,
    outer::{self, Class, Outer},
    report::Drop,
    rx_cache::{self, CacheLookup},
};

pub fn decrypted_rx(ctx: &TcContext) -> Result<i32, Drop> {
    let direction = Direction::FromIpsec;
    let drop = |reason| Drop::new(reason, direction);
    let config = maps::config().ok_or(drop(DropReason::NotConfigured))?;
    maps::count_decrypted(ctx.len());
    frame::make_linear(ctx, outer::MAX_LEN);
    if !ethernet_header::normalize_decrypted(ctx) {
        return Err(drop(DropReason::DecapFailed));
    }
    let (has_sa, spi) = frame::xfrm_spi(ctx);
    maps::count_lane(spi, ctx.queue_mapping(), ctx.len());
    // Clear the mark that the firewall sets on ESP from peers.
    ctx.set_mark(0);
    let cached = match has_sa {
        true => rx_cache::lookup(ctx, config, Path::Ipsec, spi),
        false => CacheLookup::Miss(None),
    };
    let entry = match cached {
        CacheLookup::Hit(result) => return Ok(deliver::finish(ctx, result, true)),
        CacheLookup::Miss(entry) => entry,
    };
    let mut outer = Outer::default();
    match outer::classify(ctx, config, ctx.len(), &mut outer).map_err(drop)? {
        Class::Vxlan => {}
        Class::Foreign | Class::Esp | Class::EspInUdp => {
            return Err(drop(DropReason::ForeignTraffic));
        }
    }
    let drop = |reason| outer.drop(reason, direction);
    if !has_sa {
        return Err(drop(DropReason::ForeignTraffic));
    }
    check_sa(config, spi, &outer).map_err(drop)?;
    frame::make_linear(ctx, MAX_HEADERS_LEN);
    let delivery = rx_cache::resolve(ctx, &outer, Path::Ipsec, entry).map_err(drop)?;
    Ok(deliver::frame(ctx, &outer, &delivery, direction))
}

/// Checks that the SA that decrypted the packet was installed by the agent for the sending peer.
///
/// Any other process with `CAP_NET_ADMIN` can install an SA with the overlay's `if_id` and an
/// arbitrary selector.
#[inline(always)]
fn check_sa(config: &Config, spi: u32, outer: &Outer) -> Result<(), DropReason> {
    let key = SecurityAssociationKey {
        spi,
        receiver: config.node,
    };
    match maps::security_association(&key) {
        Some(sa) if sa.direction != SaDirection::In => Err(DropReason::UnknownSa),
        Some(sa) if sa.peer != outer.peer => Err(DropReason::SpoofedSpi),
        Some(_) => Ok(()),
        None => Err(DropReason::UnknownSa),
    }
}
