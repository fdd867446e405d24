//! Services, at the client's end: a connection gets a backend, and its answers get the service's address back.
//!
//! A packet is [`read`], its connection is found in the [`table`], or [`select`] makes one, and then comes
//! [`rewrite`] or [`reject`]. Each step is a function of its own to the verifier, which so follows it once.
//! [`fast_path`] packets have a shorter way. Those for an address outside the subnet are [`cluster_ip`].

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

use self::mac::{SERVICE_MAC_WORDS, mac_eq};
use super::{
    TC_DROP,
    connection_table::{self, ConnectionRef},
    frame::{self, SkBuffFields as _, copy_words, store_words},
    maps,
};

/// In place of a verdict: the frame goes on, to whomever it is addressed now.
pub const CONTINUE: i32 = -1;

/// Whether an endpoint's frame is for a service.
#[inline(always)]
pub fn is_destination(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac: &[u16; 3]| {
        // One word tells it of nearly all.
        match mac[0] == u16::from_ne_bytes(GATEWAY_MAC) {
            true => cluster_ip::is_destination(ctx.skb.skb) != 0,
            false => mac[0] == SERVICE_MAC_WORDS[0] && mac_eq(mac, &SERVICE_MAC_WORDS),
        }
    })
}

/// Addresses a client's frame to its backend. Returns [`CONTINUE`], after which it is judged as any frame of its
/// endpoint, or the verdict where it goes back there.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> i32 {
    match fast_path::to_backend(skb) {
        fast_path::SLOW_PATH => slow_path_to_backend(skb),
        verdict => verdict,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_to_backend(skb: *mut __sk_buff) -> i32 {
    if skb.is_null() {
        return TC_DROP;
    }
    let ctx = TcContext::new(skb);
    let Some(scratch) = init_scratch(&ctx, ctx.ifindex()) else {
        return CONTINUE;
    };
    scratch.generation = maps::generation() as u32;
    let mut found = ConnectionRef(connection_table::find(scratch));
    let is_backend_valid = found.connection().is_some_and(|connection| {
        let is_current = connection.generation == scratch.generation;
        found.side() == Side::Backend || (is_current && !tcp::opens(scratch.packet.flags as u8))
    });
    if !is_backend_valid && !scratch.packet.has(Packet::LATER | Packet::ERROR) {
        found = ConnectionRef(select::connection(scratch, found.0));
    }
    let Some(connection) = found.connection() else {
        return reject::packet(skb, scratch, found.0);
    };
    let Some(&client_mac) = frame::words::<3>(&ctx, 6) else {
        return TC_DROP;
    };
    if rewrite::packet(skb, scratch, found.0) == 0 {
        return TC_DROP;
    }
    if connection.hairpin == 0 {
        copy_words(&ctx, 0, &connection.backend_mac);
        return CONTINUE;
    }
    copy_words(&ctx, 0, &client_mac);
    store_words(&ctx, 6, SERVICE_MAC_WORDS);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ctx.ifindex(), 0) as i32 }
}

/// Gives a frame for the endpoint behind `device` the address of a service, if it is a backend's answer.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) {
    if fast_path::from_backend(skb, device) == fast_path::SLOW_PATH {
        slow_path_from_backend(skb, device);
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_from_backend(skb: *mut __sk_buff, device: u32) -> i32 {
    if skb.is_null() {
        return 0;
    }
    let Some(scratch) = init_scratch(&TcContext::new(skb), device) else {
        return 0;
    };
    let found = ConnectionRef(connection_table::find(scratch));
    if found.0 < 0 || found.side() != Side::Backend {
        return 0;
    }
    rewrite::packet(skb, scratch, found.0)
}

/// `None` if the packet can be of no connection.
#[inline(always)]
fn init_scratch(ctx: &TcContext, device: u32) -> Option<&'static mut Translation> {
    let scratch = maps::translation(0)?;
    scratch.packet.tuple.device = device;
    if parse::tuple(ctx.skb.skb, &raw mut scratch.packet) == 0 {
        return None;
    }
    super::words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    scratch.now = connection_table::now();
    Some(scratch)
}
