//! Handles the replies to a SYN that are not a SYN-ACK, so that the client tries again instead of
//! failing or waiting for its retransmission timeout.
//!
//! Both cases use the same behavior of Linux: a client that receives an unacceptable
//! acknowledgement for its first SYN sends the SYN again after two jiffies
//! (`tcp_rcv_synsent_state_process` in net/ipv4/tcp_input.c). If that segment is a reset, the client
//! does not reply to it. Other clients ignore the segment, and send the SYN again after a second.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_l4_csum_replace, programs::TcContext};
use overlay_ebpf::{
    abi::{Connection, ConnectionFlags, Ip, Service, Side, Translation},
    packet::{flow, ip_protocol::TCP, tcp, tuple::Packet},
};

use super::{lookup::PortMatch, parse::L3, refusal};
use crate::programs::{
    connection_table::{self, ConnectionRef, Table},
    frame::{store_words, words},
    recent,
    subprog::{Unit, scratch_mut},
};

/// How long new connections avoid a backend that has refused one, in ticks. Its agent reports the
/// backend as not ready within that time.
const REFUSAL_TICKS: u64 = 4;

/// Whether a backend's first TCP segment with these flags is something other than a SYN-ACK.
#[inline(always)]
pub fn is_unexpected(connection: &Connection, flags: u8) -> bool {
    connection.states[Side::Backend as usize] == 0
        && flags & tcp::SYN == 0
        && connection.protocol == TCP
}

/// Returns [`ConnectionFlags::RETRIES`] for the connection that replaces `previous`.
#[inline(always)]
pub fn retries_after(previous: &Connection) -> u32 {
    let retries = previous.generation & ConnectionFlags::RETRIES;
    match previous.protocol == TCP && previous.states == [0; 2] {
        true => ConnectionFlags::RETRIES.min(retries + ConnectionFlags::RETRY),
        false => 0,
    }
}

/// Returns [`ConnectionFlags::MAY_RETRY`] if another backend may be tried after this attempt, which
/// has the given `retries`.
///
/// Only the first retry is quick, and the second takes a second. If the port is not declared on its
/// own, it may well be closed on every backend. The client then gets only the quick retry.
#[inline(always)]
pub fn retry_flag(scratch: &Translation, port: PortMatch, retries: u32) -> u32 {
    let service = &scratch.service;
    let limit = match port {
        _ if service.list & Service::NONE_READY != 0 => 0,
        PortMatch::Exact => 2,
        _ => 1,
    };
    let retries = retries / ConnectionFlags::RETRY;
    match retries < limit && retries + 1 < service.backends {
        true => ConnectionFlags::MAY_RETRY,
        false => 0,
    }
}

#[inline(always)]
fn refusal_hash(backend: &Ip, device: u32, service_port: u16) -> u32 {
    let &[high, low] = backend.words();
    flow::mix(
        high ^ low,
        u64::from(device) << 16 | u64::from(service_port),
    )
}

/// Whether [`Translation::backend`] has recently refused this client's connection to the same port.
#[inline(always)]
pub fn has_refused(scratch: &Translation, table: Table) -> bool {
    let tuple = &scratch.packet.tuple;
    tuple.protocol == u64::from(TCP) && {
        let hash = refusal_hash(&scratch.backend, tuple.device, tuple.destination_port);
        recent::get(hash, table).is_some_and(|record| record.age(scratch.now) <= REFUSAL_TICKS)
    }
}

/// The handling of a packet that has a connection's reply tuple.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Check {
    Translate = 0,
    /// The packet belongs to a direct connection with the same tuple. Deliver it unchanged.
    Foreign = 1,
    /// The backend has another connection with the same tuple. Translate the packet, and then call
    /// [`give_up_port`].
    Collision = 2,
}

/// Global function that checks a backend's packet, and changes it if the client must send its SYN
/// again.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn check_reply(skb: *mut __sk_buff, scratch: *mut Translation, found: i32) -> Check {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Check::Translate;
    };
    if scratch.packet.has(Packet::FRAGMENT | Packet::ERROR) {
        // A backend refuses a UDP flow with an ICMP error.
        if scratch.packet.has(Packet::ERROR) && !connection.is_return() {
            refusal::record(&connection.service, connection.device);
        }
        return Check::Translate;
    }
    let flags = scratch.packet.flags as u8;
    if !is_unexpected(connection, flags) || connection.is_return() {
        return Check::Translate;
    }
    let is_refusal = flags & tcp::RST != 0;
    if is_refusal {
        let hash = refusal_hash(
            &connection.backend,
            connection.device,
            connection.service_port,
        );
        recent::put(hash, found.table(), 1, scratch.now);
        if !connection.has_flag(ConnectionFlags::MAY_RETRY) {
            refusal::record(&connection.service, connection.device);
            return Check::Translate;
        }
    }
    let ctx = TcContext::new(skb);
    let is_changed = match scratch.packet.has(Packet::IPV6) {
        true => request_new_syn::<{ L3 + 40 }>(&ctx, is_refusal),
        false => request_new_syn::<{ L3 + 20 }>(&ctx, is_refusal),
    };
    // The backend has not accepted the connection, so its state must stay unchanged.
    scratch.packet.flags = 0;
    match is_changed {
        _ if is_refusal => Check::Translate,
        Some(()) => Check::Collision,
        None => Check::Foreign,
    }
}

/// Turns a refusal or a bare acknowledgement into a reset whose acknowledgement number the client
/// does not accept. Returns `None` for any other segment.
///
/// A bare acknowledgement is the backend's reply to a SYN for an existing connection (RFC 5961
/// section 4). The client would answer it with a reset, which would end that connection.
#[inline(always)]
fn request_new_syn<const L4: usize>(ctx: &TcContext, is_refusal: bool) -> Option<()> {
    let old = *words::<3>(ctx, L4 + tcp::ACKNOWLEDGEMENT_OFFSET)?;
    let new = match is_refusal {
        true => tcp::with_previous_acknowledgement(old),
        false => tcp::bare_acknowledgement_as_reset(old, ctx.len() - L4 as u32)?,
    };
    store_words(ctx, L4 + tcp::ACKNOWLEDGEMENT_OFFSET, new).then_some(())?;
    let change = |word: usize| u64::from(!old[word]) + u64::from(new[word]);
    let (at, change) = (
        (L4 + tcp::CHECKSUM_OFFSET) as u32,
        change(0) + change(1) + change(2),
    );
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    (unsafe { bpf_l4_csum_replace(ctx.skb.skb, at, 0, change, 0) } == 0).then_some(())
}

/// Global function that ends a connection after a [`Check::Collision`], and makes the client's next
/// SYN use another source port.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn give_up_port(scratch: *mut Translation, found: i32) -> Unit {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Unit::Unit;
    };
    let hash = recent::load_tuple(scratch, found.0);
    connection_table::free(connection);
    recent::put(hash, found.table(), recent::FOREIGN, scratch.now)
}
