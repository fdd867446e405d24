//! The fast path of service translation, which handles most packets: unfragmented TCP or UDP over
//! IPv4, on a connection that has already had a packet in the current clock tick (about one
//! second).
//!
//! It has the same effect as the slow path, but runs in a single function and does not use the
//! [`Translation`](overlay_ebpf::abi::Translation) scratch entry.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{Connection, Ip, Side},
    packet::{
        checksum,
        ethernet::ether_type,
        ip_protocol::{TCP, UDP},
        tcp,
        tuple::{Packet, Tuple, address_words},
    },
};

use super::{action::Action, handshake, parse::L3, rewrite};
use crate::programs::{
    connection_table::{self, Table},
    frame::{Frame as _, SkBuffFields as _, copy_words, store_words, words},
    maps, recent,
};

const L4: usize = L3 + 20;

/// Translates a client's frame for its backend, if the fast path applies.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> Action {
    Action(fast_path_to_backend(skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn fast_path_to_backend(skb: *mut __sk_buff) -> i32 {
    let ctx = TcContext::new(skb);
    translate(&ctx, ctx.ifindex(), Side::Client)
        .unwrap_or(Action::SLOW_PATH)
        .0
}

/// Reverse-translates a frame for the endpoint whose host-side device is `device`, if the fast path
/// applies.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) -> Action {
    Action(fast_path_from_backend(skb, device))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn fast_path_from_backend(skb: *mut __sk_buff, device: u32) -> i32 {
    translate(&TcContext::new(skb), device, Side::Backend)
        .unwrap_or(Action::SLOW_PATH)
        .0
}

#[inline(always)]
fn translate(ctx: &TcContext, device: u32, side: Side) -> Option<Action> {
    let mut packet = parse(ctx, device)?;
    if side == Side::Client && tcp::is_initial_syn(packet.flags as u8) {
        return None;
    }
    let Some(connection) = connection_table::first_candidate(Table::Internal, packet.tuple.hash())
    else {
        if packet.tuple.protocol == u64::from(TCP) {
            return Some(Action::NO_CONNECTION);
        }
        // A datagram for an endpoint may be a backend's reply from a new port.
        packet.tuple.source_port = 0;
        let is_unrelated =
            side == Side::Backend && recent::get(packet.tuple.hash(), Table::Internal).is_none();
        return is_unrelated.then_some(Action::NO_CONNECTION);
    };
    let connection = connection_table::if_refreshed(connection)?;
    translate_known(ctx, &packet, connection, side)
}

/// Translates a packet from `side`, if it belongs to `connection` and needs no further checks.
/// `connection` must come from [`connection_table::if_refreshed`].
#[inline(always)]
pub fn translate_known(
    ctx: &TcContext,
    packet: &Packet,
    connection: &mut Connection,
    side: Side,
) -> Option<Action> {
    if connection.hairpin != 0 || !connection.sent_by(side).is(&packet.tuple) {
        return None;
    }
    let is_usable = match side {
        Side::Client => connection.is_validated(maps::generation() as u32),
        Side::Backend => !handshake::is_unexpected(connection, packet.flags as u8),
    };
    is_usable.then_some(())?;
    rewrite::update_state(packet, connection, side);
    Some(match write(ctx, packet, connection, side) {
        Some(()) => Action::CONTINUE,
        None => Action::DROP,
    })
}

/// Rewrites the packet. Only one address changes, because hairpin connections take the slow path.
#[inline(always)]
fn write(ctx: &TcContext, packet: &Packet, connection: &Connection, side: Side) -> Option<()> {
    let (at, &[.., new0, new1]) = match side {
        Side::Client => (L3 + 16, address_words(&connection.backend)),
        Side::Backend => (L3 + 12, address_words(&connection.service)),
    };
    let (&[sum], &[old0, old1]) = (words(ctx, L3 + 10)?, words(ctx, at)?);
    let change = u32::from(!old0) + u32::from(!old1) + u32::from(new0) + u32::from(new1);
    let is_stored = store_words(ctx, at, [new0, new1])
        && store_words(ctx, L3 + 10, [checksum::apply_diff(sum, change)])
        && (side == Side::Backend || copy_words(ctx, 0, &connection.backend_mac));
    is_stored.then_some(())?;
    let (source_port, destination_port) = match side {
        Side::Client => (connection.source_port, connection.backend_port),
        Side::Backend => (connection.service_port, connection.client_port),
    };
    let new = Tuple {
        source_port,
        destination_port,
        ..packet.tuple
    };
    rewrite::transport::<false, L4>(ctx, packet, &new, change)
}

/// Parses a frame that the fast path can handle.
#[inline(always)]
pub fn parse(ctx: &TcContext, device: u32) -> Option<Packet> {
    let &[ethertype, ref header @ .., source_port, destination_port] = words::<13>(ctx, L3 - 2)?;
    let mut packet = Packet {
        tuple: Tuple {
            source: Ip::of([0; 2]),
            destination: Ip::of([0; 2]),
            device,
            source_port: u16::from_be(source_port),
            destination_port: u16::from_be(destination_port),
            protocol: 0,
        },
        identification: 0,
        form: 0,
        flags: 0,
    };
    let is_simple_ipv4 =
        ethertype == ether_type::IPV4.to_be() && packet.read_ipv4(header) && packet.form == 0;
    is_simple_ipv4.then_some(())?;
    match packet.tuple.protocol as u8 {
        TCP => packet.flags = ctx.bytes::<1>(L4 + 13)?[0].into(),
        UDP => {}
        _ => return None,
    }
    Some(packet)
}
