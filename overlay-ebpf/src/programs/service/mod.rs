//! Services, at the client's end: a connection gets a backend, and its answers get the service's address back.
//!
//! A packet is [`read`], its connection is found in the [`table`], or [`choose`] makes one, and then comes
//! [`rewrite`] or [`refuse`]. Each step is a function of its own to the verifier, which so follows it once.
//! [`ordinary`] packets have a shorter way. Those for an address outside the subnet are [`routed`].

mod choose;
mod ordinary;
mod read;
mod refuse;
mod rewrite;
mod routed;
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

use self::table::Found;
use super::{
    TC_DROP,
    frame::{self, SkBuffFields as _, copy_words, store_words},
    maps,
};

/// In place of a verdict: the frame goes on, to whomever it is addressed now.
pub const GO_ON: i32 = -1;

/// [`SERVICE_MAC`] in words.
const MAC: [u16; 3] = {
    let [a, b, c, d, e, f] = SERVICE_MAC;
    [
        u16::from_ne_bytes([a, b]),
        u16::from_ne_bytes([c, d]),
        u16::from_ne_bytes([e, f]),
    ]
};

/// Whether an endpoint's frame is for a service.
#[inline(always)]
pub fn is_addressed(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac: &[u16; 3]| {
        // One word tells it of nearly all.
        match mac[0] == u16::from_ne_bytes(GATEWAY_MAC) {
            true => routed::is_for_service(ctx.skb.skb) != 0,
            false => mac[0] == MAC[0] && is_same_mac(mac, &MAC),
        }
    })
}

#[inline(always)]
fn is_same_mac(&[a, b, c]: &[u16; 3], &[d, e, f]: &[u16; 3]) -> bool {
    (a ^ d) | (b ^ e) | (c ^ f) == 0
}

/// Addresses a client's frame to its backend. Returns [`GO_ON`], after which it is judged as any frame of its
/// endpoint, or the verdict where it goes back there.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> i32 {
    match ordinary::to_backend(skb) {
        ordinary::OTHER => any_to_backend(skb),
        verdict => verdict,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn any_to_backend(skb: *mut __sk_buff) -> i32 {
    if skb.is_null() {
        return TC_DROP;
    }
    let ctx = TcContext::new(skb);
    let Some(work) = begin(&ctx, ctx.ifindex()) else {
        return GO_ON;
    };
    work.generation = maps::generation() as u32;
    let mut found = Found(table::find(work));
    let is_settled = found.connection().is_some_and(|connection| {
        let is_current = connection.generation == work.generation;
        found.side() == Side::Backend || (is_current && !tcp::opens(work.packet.flags as u8))
    });
    if !is_settled && !work.packet.has(Packet::LATER | Packet::ERROR) {
        found = Found(choose::connection(work, found.0));
    }
    let Some(connection) = found.connection() else {
        return refuse::answer(skb, work, found.0);
    };
    let Some(&own) = frame::words::<3>(&ctx, 6) else {
        return TC_DROP;
    };
    if rewrite::packet(skb, work, found.0) == 0 {
        return TC_DROP;
    }
    if connection.hairpin == 0 {
        copy_words(&ctx, 0, &connection.backend_mac);
        return GO_ON;
    }
    copy_words(&ctx, 0, &own);
    store_words(&ctx, 6, MAC);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ctx.ifindex(), 0) as i32 }
}

/// Gives a frame for the endpoint behind `device` the address of a service, if it is a backend's answer.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) {
    if ordinary::from_backend(skb, device) == ordinary::OTHER {
        any_from_backend(skb, device);
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn any_from_backend(skb: *mut __sk_buff, device: u32) -> i32 {
    if skb.is_null() {
        return 0;
    }
    let Some(work) = begin(&TcContext::new(skb), device) else {
        return 0;
    };
    let found = Found(table::find(work));
    if found.0 < 0 || found.side() != Side::Backend {
        return 0;
    }
    rewrite::packet(skb, work, found.0)
}

/// The connection whose client has sent a packet that goes to its backend as this. It is not kept alive by that.
#[inline(always)]
pub fn connection_of(sent: &Tuple) -> Option<&'static Connection> {
    let answer = sent.reversed();
    let connection = maps::connection(table::first_candidate(answer.hash())?)?;
    connection
        .sent_by(Side::Backend)
        .is(&answer)
        .then_some(connection)
}

/// `None` if the packet can be of no connection.
#[inline(always)]
fn begin(ctx: &TcContext, device: u32) -> Option<&'static mut Translation> {
    let work = maps::translation(0)?;
    work.packet.tuple.device = device;
    if read::headers(ctx.skb.skb, &raw mut work.packet) == 0 {
        return None;
    }
    super::words::copy(&work.packet.tuple, &mut work.wanted);
    work.now = now();
    Some(work)
}

#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    Connection::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// What a function of its own is given by a pointer, which the verifier takes for one that may be null.
#[inline(always)]
fn given<'a, T>(pointer: *mut T) -> Option<&'a mut T> {
    // SAFETY: callers pass this processor's entry of `translation`, and do not use it during the call.
    unsafe { pointer.as_mut() }
}
