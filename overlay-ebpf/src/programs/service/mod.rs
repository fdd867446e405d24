//! Service load balancing on the client's host. Each connection is assigned a backend, and the
//! backend's replies are rewritten to come from the service's address.
//!
//! Most packets take the [`fast_path`]. The slow path has these steps:
//!
//! 1. [`parse`] extracts the packet's tuple.
//! 2. [`connection_table`] finds its connection, or [`select`] picks a backend and creates one.
//! 3. [`rewrite`] translates the packet, or [`reject`] replies with an error.
//!
//! Each step is a global function, so that the verifier checks it only once. [`cluster_ip`]
//! recognizes services whose address is outside the network's subnet.

mod action;
mod cluster_ip;
mod fast_path;
mod mac;
mod parse;
mod reject;
mod rewrite;
mod select;

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{GATEWAY_MAC, Side, Translation},
    packet::{tcp, tuple::Packet},
};

pub use self::action::Action;
use self::mac::{SERVICE_MAC_WORDS, mac_eq};
use super::{
    connection_table,
    frame::{self, SkBuffFields as _, copy_words, store_words},
    maps,
    subprog::Status,
};

/// Whether a frame that an endpoint sends is addressed to a service.
#[inline(always)]
pub fn is_destination(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac: &[u16; 3]| {
        // For nearly all frames, the first two bytes of the destination MAC decide the result.
        match mac[0] == u16::from_ne_bytes(GATEWAY_MAC) {
            true => cluster_ip::is_destination(ctx.skb.skb).is_true(),
            false => mac[0] == SERVICE_MAC_WORDS[0] && mac_eq(mac, &SERVICE_MAC_WORDS),
        }
    })
}

/// Translates a client's frame for its backend.
///
/// After [`Action::CONTINUE`], the frame is validated and forwarded like any other frame of the
/// endpoint. Any other result is the TC verdict for a frame that is dropped or sent back to the
/// endpoint.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> Action {
    match fast_path::to_backend(skb) {
        Action::SLOW_PATH => Action(slow_path_to_backend(skb)),
        action => action,
    }
}

/// Global function that translates any kind of frame from a client. Returns an [`Action`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_to_backend(skb: *mut __sk_buff) -> i32 {
    if skb.is_null() {
        return Action::DROP.0;
    }
    let ctx = TcContext::new(skb);
    let Some(scratch) = init_scratch(&ctx, ctx.ifindex()) else {
        return Action::CONTINUE.0;
    };
    scratch.generation = maps::generation() as u32;
    let mut found = connection_table::find(scratch);
    let is_backend_valid = found.connection().is_some_and(|connection| {
        let is_current = connection.generation == scratch.generation;
        found.side() == Side::Backend
            || (is_current && !tcp::is_initial_syn(scratch.packet.flags as u8))
    });
    if !is_backend_valid && !scratch.packet.has(Packet::LATER | Packet::ERROR) {
        found = select::connection(scratch, found);
    }
    let Some(connection) = found.connection() else {
        return reject::packet(skb, scratch, found).0;
    };
    let Some(&client_mac) = frame::words::<3>(&ctx, 6) else {
        return Action::DROP.0;
    };
    if !rewrite::packet(skb, scratch, found).is_ok() {
        return Action::DROP.0;
    }
    if connection.hairpin == 0 {
        copy_words(&ctx, 0, &connection.backend_mac);
        return Action::CONTINUE.0;
    }
    copy_words(&ctx, 0, &client_mac);
    store_words(&ctx, 6, SERVICE_MAC_WORDS);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ctx.ifindex(), 0) as i32 }
}

/// Restores the service's address as the source of a frame, if the frame is a backend's reply.
/// `device` is the host-side device of the destination endpoint.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) {
    if fast_path::from_backend(skb, device) == Action::SLOW_PATH {
        slow_path_from_backend(skb, device);
    }
}

/// Global function that reverse-translates any kind of frame. Fails if the frame is not a backend's
/// reply or cannot be rewritten.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_from_backend(skb: *mut __sk_buff, device: u32) -> Status {
    if skb.is_null() {
        return Status::Failed;
    }
    let Some(scratch) = init_scratch(&TcContext::new(skb), device) else {
        return Status::Failed;
    };
    let found = connection_table::find(scratch);
    if found.is_none() || found.side() != Side::Backend {
        return Status::Failed;
    }
    rewrite::packet(skb, scratch, found)
}

/// Parses the packet into this CPU's scratch entry. Returns `None` if the packet cannot belong to a
/// connection.
#[inline(always)]
fn init_scratch(ctx: &TcContext, device: u32) -> Option<&'static mut Translation> {
    let scratch = maps::translation(0)?;
    scratch.packet.tuple.device = device;
    if !parse::tuple(ctx.skb.skb, &raw mut scratch.packet).is_ok() {
        return None;
    }
    super::words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    scratch.now = connection_table::now();
    Some(scratch)
}
