//! The [`fast_path`] for the connections of external clients, on the ingress node and on the
//! backend's node. Each function returns an [`Action`].

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{Connection, Side},
    packet::{tcp, tuple::Packet},
};

use super::{action::Action, fast_path, mesh, rewrite};
use crate::programs::{
    connection_table::{self, Table},
    frame::{self, SkBuffFields as _, copy_words},
    maps,
};

/// Runs `translate` on a frame that the fast path can handle, and that does not open a connection.
#[inline(always)]
fn run(
    skb: *mut __sk_buff,
    device: Option<u32>,
    translate: impl FnOnce(&TcContext, Packet) -> Option<Action>,
) -> i32 {
    let ctx = TcContext::new(skb);
    let packet = fast_path::parse(&ctx, device.unwrap_or_else(|| ctx.ifindex()));
    let packet = packet.filter(|it| !tcp::is_initial_syn(it.flags as u8));
    let action = packet.and_then(|packet| translate(&ctx, packet));
    action.unwrap_or(Action::SLOW_PATH).0
}

#[inline(always)]
fn candidate(packet: &Packet) -> Option<&'static mut Connection> {
    connection_table::first_candidate(Table::External, packet.tuple.hash())
        .and_then(connection_table::if_refreshed)
}

/// Translates a frame that the ingress node's gateway sends to a service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn fast_path_from_ingress(skb: *mut __sk_buff) -> i32 {
    run(skb, None, |ctx, packet| {
        fast_path::translate_known(ctx, &packet, candidate(&packet)?, Side::Client)
    })
}

/// Reverse-translates a backend's reply for the ingress node's gateway, which is behind `device`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn fast_path_to_ingress(skb: *mut __sk_buff, device: u32) -> i32 {
    run(skb, Some(device), |ctx, packet| {
        let connection = candidate(&packet).filter(|it| !it.is_return())?;
        fast_path::translate_known(ctx, &packet, connection, Side::Backend)
    })
}

/// Admits a frame that a gateway sends to the backend behind `device`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn fast_path_to_published(skb: *mut __sk_buff, device: u32) -> i32 {
    run(skb, Some(device), |ctx, mut packet| {
        let backend = packet.tuple.destination;
        packet.tuple.destination = mesh::return_key(*frame::words(ctx, 6)?);
        let connection = candidate(&packet)?;
        let is_valid = connection.backend.difference(&backend) == 0
            && connection.is_validated(maps::generation() as u32);
        is_valid.then_some(())?;
        pass_unchanged(&packet, connection, Side::Client)
    })
}

/// Addresses a backend's reply to the gateway of the ingress node.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn fast_path_from_published(skb: *mut __sk_buff) -> i32 {
    run(skb, None, |ctx, packet| {
        let connection = candidate(&packet).filter(|it| it.is_return())?;
        let action = pass_unchanged(&packet, connection, Side::Backend)?;
        copy_words(ctx, 0, &connection.backend_mac).then_some(action)
    })
}

/// Updates the state of a return entry, if the packet belongs to it and keeps its ports.
#[inline(always)]
fn pass_unchanged(packet: &Packet, connection: &mut Connection, side: Side) -> Option<Action> {
    let is_match = connection.source_port == connection.client_port
        && connection.hairpin == 0
        && connection.sent_by(side).is(&packet.tuple);
    is_match.then_some(())?;
    rewrite::update_state(packet, connection, side);
    Some(Action::CONTINUE)
}
