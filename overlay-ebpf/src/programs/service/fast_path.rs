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
        ethernet::ether_type,
        ip_protocol::{TCP, UDP},
        tcp,
        tuple::{Packet, Tuple},
    },
};

use super::{action::Action, parse::L3, rewrite};
use crate::programs::{
    connection_table,
    frame::{Frame as _, SkBuffFields as _, copy_words, words},
    maps,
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
    if skb.is_null() {
        return Action::SLOW_PATH.0;
    }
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
    if skb.is_null() {
        return Action::SLOW_PATH.0;
    }
    translate(&TcContext::new(skb), device, Side::Backend)
        .unwrap_or(Action::SLOW_PATH)
        .0
}

#[inline(always)]
fn translate(ctx: &TcContext, device: u32, side: Side) -> Option<Action> {
    let packet = parse(ctx, device)?;
    if side == Side::Backend && u32::from(packet.tuple.destination_port) >= Connection::CHOSEN {
        return Some(Action::CONTINUE);
    }
    let Some(number) = connection_table::first_candidate(packet.tuple.hash()) else {
        // No connection matches. If the packet is from a client, the slow path must open one. If it
        // is being delivered to an endpoint, it is not a backend's reply, and stays unchanged.
        return (side == Side::Backend).then_some(Action::CONTINUE);
    };
    let (now, connection) = (connection_table::now(), maps::connection(number)?);
    let is_match = connection_table::load(&connection.seen) == now
        && connection.hairpin == 0
        && connection.sent_by(side).is(&packet.tuple);
    let is_backend_valid = || {
        connection.generation == maps::generation() as u32
            && !tcp::is_initial_syn(packet.flags as u8)
    };
    (is_match && (side == Side::Backend || is_backend_valid())).then_some(())?;
    let new = rewrite::translate(&packet, connection, side);
    let is_done = rewrite::headers::<false, L4>(ctx, &packet, &new).is_some()
        && (side == Side::Backend || copy_words(ctx, 0, &connection.backend_mac));
    Some(if is_done {
        Action::CONTINUE
    } else {
        Action::DROP
    })
}

#[inline(always)]
fn parse(ctx: &TcContext, device: u32) -> Option<Packet> {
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
