//! Services, at the client's end: a connection gets a backend, and its answers get the service's address back.
//!
//! A packet is [`read`], its connection is found in the [`table`], or [`select`] makes one, and then comes
//! [`rewrite`] or [`reject`]. Each step is a function of its own to the verifier, which so follows it once.
//! [`fast_path`] packets have a shorter way. Those for an address outside the subnet are [`cluster_ip`].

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

/// Whether an endpoint's frame is for a service.
#[inline(always)]
pub fn is_destination(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac: &[u16; 3]| {
        // One word tells it of nearly all.
        match mac[0] == u16::from_ne_bytes(GATEWAY_MAC) {
            true => cluster_ip::is_destination(ctx.skb.skb).is_true(),
            false => mac[0] == SERVICE_MAC_WORDS[0] && mac_eq(mac, &SERVICE_MAC_WORDS),
        }
    })
}

/// Addresses a client's frame to its backend. Returns [`CONTINUE`], after which it is judged as any frame of its
/// endpoint, or the verdict where it goes back there.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> Action {
    match fast_path::to_backend(skb) {
        Action::SLOW_PATH => Action(slow_path_to_backend(skb)),
        action => action,
    }
}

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
        found.side() == Side::Backend || (is_current && !tcp::opens(scratch.packet.flags as u8))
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

/// Gives a frame for the endpoint behind `device` the address of a service, if it is a backend's answer.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) {
    if fast_path::from_backend(skb, device) == Action::SLOW_PATH {
        slow_path_from_backend(skb, device);
    }
}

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

/// `None` if the packet can be of no connection.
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
