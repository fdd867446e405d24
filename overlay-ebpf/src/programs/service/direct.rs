//! Keeps an endpoint's direct connections to a backend apart from its connections through a
//! service.
//!
//! The client's kernel sees two different destinations, so it may use the same source port for
//! both. The backend sees only one tuple. The connection that comes second therefore gets another
//! source port. A direct connection has an entry in the connection table only in that case.
//! Otherwise it is recorded in [`recent`].

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{DeviceFlags, FINISHED, GATEWAY_MAC, Record, Side, Translation},
    packet::{
        ethernet::ether_type,
        ip_protocol::TCP,
        tcp,
        tuple::{Packet, Tuple},
    },
};

use super::{action::Action, cluster_ip, fast_path, init_scratch, lookup, parse::L3, translate};
use crate::programs::{
    connection_table::{self, ConnectionRef, Table},
    device_flags,
    frame::{self, Frame as _, SkBuffFields as _},
    recent,
    subprog::{Bool, Unit, scratch_mut},
    words,
};

/// Global function that decides whether the frames of a flow must be passed to [`track`]. The flow
/// cache stores the result.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn may_collide(skb: *mut __sk_buff) -> Bool {
    let ctx = TcContext::new(skb);
    if frame::words(&ctx, 0) == Some(&[u16::from_ne_bytes(GATEWAY_MAC)]) {
        return Bool::False;
    }
    // A client's connections outlive their destination's role as a backend.
    Bool::from(
        device_flags::get(ctx.ifindex()) & (DeviceFlags::CLIENT | DeviceFlags::INGRESS) != 0
            || cluster_ip::is_for_backend(&ctx),
    )
}

/// Records the connection of a frame for a backend's own address, and translates the frame's source
/// port if necessary. The frame has passed the anti-spoofing check.
///
/// `stamp` is kept with the frame's cached flow, and is never set to 0.
#[inline(always)]
pub fn track(skb: *mut __sk_buff, stamp: &mut u32) {
    match triage_direct_frame(skb, stamp) {
        Triage::Unchanged => {}
        Triage::MayBeTranslated if fast_path::to_backend(skb) != Action::SLOW_PATH => {}
        Triage::MayBeTranslated | Triage::SlowPath => {
            track_direct_connection(skb);
        }
    }
}

#[derive(Clone, Copy)]
#[repr(i32)]
enum Triage {
    Unchanged = 0,
    /// The frame cannot open a connection, but may belong to one in `connections`.
    MayBeTranslated = 1,
    SlowPath = 2,
}

/// Global function that recognizes the common frames that need neither a record nor a translation.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn triage_direct_frame(skb: *mut __sk_buff, stamp: *mut u32) -> Triage {
    let Some(stamp) = scratch_mut(stamp) else {
        return Triage::Unchanged;
    };
    let ctx = TcContext::new(skb);
    if let Some(packet) = fast_path::parse(&ctx, ctx.ifindex())
        && packet.tuple.protocol != u64::from(TCP)
    {
        return triage_datagram(&packet.tuple, stamp);
    }
    if tcp_flags(&ctx).is_some_and(|flags| !tcp::is_initial_syn(flags)) {
        return match device_flags::get(ctx.ifindex()) {
            flags if flags & DeviceFlags::MOVED == 0 => Triage::Unchanged,
            flags if flags & DeviceFlags::INGRESS == 0 => Triage::MayBeTranslated,
            _ => Triage::SlowPath,
        };
    }
    Triage::SlowPath
}

/// Checks whether a UDP flow has been recorded in this tick. `stamp` identifies the last flow and
/// tick for which that was true, which saves the lookup for consecutive datagrams.
#[inline(always)]
fn triage_datagram(tuple: &Tuple, stamp: &mut u32) -> Triage {
    let now = connection_table::now();
    let ports = u32::from(tuple.source_port) << 16 | u32::from(tuple.destination_port);
    let current = ports ^ (now as u32).wrapping_mul(0x9e37_79b1);
    if current == *stamp {
        return Triage::Unchanged;
    }
    let reply = tuple.reversed().hash();
    if recent::get(reply, Table::Internal) != Some(Record::new(reply, recent::owner(tuple), now)) {
        return Triage::SlowPath;
    }
    *stamp = current.max(1);
    Triage::Unchanged
}

/// Returns the flags of a TCP segment without IP options or extension headers. For a non-first IPv4
/// fragment the result is arbitrary, which is harmless because such a fragment has no port.
#[inline(always)]
fn tcp_flags(ctx: &TcContext) -> Option<u8> {
    let &[ethertype] = frame::words(ctx, L3 - 2)?;
    let l4 = match u16::from_be(ethertype) {
        ether_type::IPV4 if ctx.bytes(L3 + 9) == Some(&[TCP]) => L3 + 20,
        ether_type::IPV6 if ctx.bytes(L3 + 6) == Some(&[TCP]) => L3 + 40,
        _ => return None,
    };
    frame::Tail::new(ctx, l4)
        .bytes(tcp::FLAGS_OFFSET)
        .map(|&[flags]| flags)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn track_direct_connection(skb: *mut __sk_buff) -> Unit {
    let ctx = TcContext::new(skb);
    let (Some(scratch), Some(&[a, b, c])) =
        (init_scratch(&ctx, ctx.ifindex()), frame::words(&ctx, 0))
    else {
        return Unit::Unit;
    };
    if scratch.packet.has(Packet::LATER) {
        return Unit::Unit;
    }
    scratch.backend_mac = [a, b, c];
    let is_syn = tcp::is_initial_syn(scratch.packet.flags as u8);
    let mut found = connection_table::find(scratch);
    if let Some(connection) = found.connection() {
        if found.side() != Side::Client || !connection.is_direct() {
            return Unit::Unit;
        }
        let [a, b, c] = scratch.backend_mac;
        connection.backend_mac = [a, b, c];
        connection.set_validated(scratch.generation);
        if is_syn && (connection.is_closed() || connection.states[0] == FINISHED) {
            connection_table::free(connection);
            found = ConnectionRef::NONE;
        }
    }
    let opens = is_syn || scratch.packet.tuple.protocol != u64::from(TCP);
    if found.is_none() && opens && !scratch.packet.has(Packet::ERROR) {
        let Some(&[a, b, c]) = frame::words(&ctx, 6) else {
            return Unit::Unit;
        };
        scratch.client_mac = [a, b, c];
        found = ConnectionRef(open_direct_connection(scratch));
    }
    // A connection that gets no entry is sent unchanged, as if there were no services.
    if found.is_some() {
        translate(skb, scratch, found);
    }
    Unit::Unit
}

/// Global function that opens an entry if the packet's connection collides with another one, and
/// otherwise records its tuple. Returns a [`ConnectionRef`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_direct_connection(scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let table = match lookup::is_client_gateway(scratch) && lookup::find_endpoint(scratch).is_ok() {
        true => lookup::table_of_client(scratch),
        false => Table::Internal,
    };
    if !record_direct_tuple(scratch, table).is_true() {
        return ConnectionRef::NONE.0;
    }
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    words::copy(&scratch.packet.tuple.destination, &mut scratch.backend);
    scratch.service.target_port = 0;
    scratch.hairpin = 0;
    connection_table::open(scratch, table, 0).0
}

/// Global function that records the packet's connection as the owner of its reply tuple. Returns
/// true, and records nothing, if that tuple collides.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_direct_tuple(scratch: *mut Translation, table: Table) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    let owner = recent::hash_wanted(scratch) & Record::MAX_VALUE;
    connection_table::reverse(&mut scratch.wanted);
    let hash = recent::hash_wanted(scratch);
    // Only TCP has a TIME_WAIT state, in which a finished connection still collides.
    let is_tcp = scratch.wanted.protocol == u64::from(TCP);
    if is_tcp && recent::has_other_owner(hash, table, owner, scratch.now)
        || connection_table::is_taken(table, scratch)
    {
        return Bool::True;
    }
    recent::put(hash, table, owner, scratch.now);
    if !is_tcp {
        // Early fragments from the backend now most likely belong to this flow.
        (scratch.wanted.source_port, scratch.wanted.destination_port) = (0, 0);
        recent::put(
            recent::hash_wanted(scratch),
            table,
            recent::FOREIGN,
            scratch.now,
        );
    }
    Bool::False
}
