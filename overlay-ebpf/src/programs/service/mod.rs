//! Services, at the client's end: a connection gets a backend, and its answers get the service's address back.
//!
//! A packet is [`read`], its connection is found in the [`table`], or [`select`] makes one, and then comes
//! [`rewrite`] or [`reject`]. Each step is a function of its own to the verifier, which so follows it once.
//! [`fast_path`] packets have a shorter way. Those for an address outside the subnet are [`cluster_ip`].

mod cluster_ip;
mod fast_path;
mod parse;
mod reject;
mod rewrite;
mod select;
mod table;

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_ktime_get_coarse_ns, bpf_redirect},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Connection, GATEWAY_MAC, SERVICE_MAC, Side, Translation},
    packet::{
        tcp,
        tuple::{Packet, Tuple},
    },
};

use self::table::ConnectionRef;
use super::{
    TC_DROP,
    frame::{self, SkBuffFields as _, copy_words, store_words},
    maps,
};

/// In place of a verdict: the frame goes on, to whomever it is addressed now.
pub const CONTINUE: i32 = -1;

/// [`SERVICE_MAC`] in words.
const SERVICE_MAC_WORDS: [u16; 3] = {
    let [a, b, c, d, e, f] = SERVICE_MAC;
    [
        u16::from_ne_bytes([a, b]),
        u16::from_ne_bytes([c, d]),
        u16::from_ne_bytes([e, f]),
    ]
};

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

#[inline(always)]
fn mac_eq(&[a, b, c]: &[u16; 3], &[d, e, f]: &[u16; 3]) -> bool {
    (a ^ d) | (b ^ e) | (c ^ f) == 0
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
    let mut found = ConnectionRef(table::find(scratch));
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
    let found = ConnectionRef(table::find(scratch));
    if found.0 < 0 || found.side() != Side::Backend {
        return 0;
    }
    rewrite::packet(skb, scratch, found.0)
}

/// The connection whose client has sent a packet that goes to its backend as this. It is not kept alive by that.
#[inline(always)]
pub fn find_by_translated(translated: &Tuple) -> Option<&'static Connection> {
    let reply = translated.reversed();
    let connection = maps::connection(table::first_candidate(reply.hash())?)?;
    connection
        .sent_by(Side::Backend)
        .is(&reply)
        .then_some(connection)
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
    scratch.now = now();
    Some(scratch)
}

#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    Connection::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// What a function of its own is given by a pointer, which the verifier takes for one that may be null.
#[inline(always)]
fn scratch_mut<'a, T>(pointer: *mut T) -> Option<&'a mut T> {
    // SAFETY: callers pass this processor's entry of `translation`, and do not use it during the call.
    unsafe { pointer.as_mut() }
}
