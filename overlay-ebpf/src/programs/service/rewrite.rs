//! NAT for service connections: rewrites a packet's addresses, ports and checksums to what the
//! other side of the connection expects.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR},
    helpers::{bpf_l4_csum_replace, generated::bpf_csum_update},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Connection, Ip, OPEN, Side, Translation},
    packet::{
        checksum,
        ip_protocol::{ICMP, TCP, UDP},
        tcp,
        tuple::{Packet, Tuple, address_checksum_diff, address_words},
    },
};

use super::parse::{L3, QUOTE_V4, QUOTE_V6};
use crate::programs::{
    connection_table::{ConnectionRef, copy_tuple, reverse},
    frame::{Frame, Tail, copy_words, store_words, words},
    subprog::{Status, scratch_mut},
};

/// Translates the packet, and updates the connection's TCP state. Fails if the kernel rejects a
/// change to the packet.
#[inline(always)]
pub fn packet(skb: *mut __sk_buff, scratch: &mut Translation, found: ConnectionRef) -> Status {
    match translate_tuple(scratch, found.0) {
        Change::Failed => Status::Failed,
        Change::None => Status::Ok,
        Change::Headers => rewrite_headers(skb, scratch),
        Change::Error => rewrite_error(skb, scratch),
    }
}

/// The part of a packet that its translation changes.
#[derive(Clone, Copy)]
#[repr(i32)]
enum Change {
    Failed = 0,
    None = 1,
    Headers = 2,
    /// The headers of an ICMP error, and of the packet that it quotes.
    Error = 3,
}

/// Global function that updates the connection's TCP state, and stores the packet's new tuple in
/// [`Translation::wanted`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_tuple(scratch: *mut Translation, found: i32) -> Change {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Change::Failed;
    };
    if found.side() == Side::Client {
        update_state(&scratch.packet, connection, Side::Client);
        copy_tuple(connection, Side::Backend, &mut scratch.wanted);
    } else {
        update_state(&scratch.packet, connection, Side::Backend);
        copy_tuple(connection, Side::Client, &mut scratch.wanted);
        if connection.is_return() {
            crate::programs::words::copy(&connection.backend, &mut scratch.wanted.destination);
        }
    }
    reverse(&mut scratch.wanted);
    if scratch.packet.has(Packet::ERROR) {
        Change::Error
    } else if connection.is_return() && connection.source_port == connection.client_port {
        Change::None
    } else {
        Change::Headers
    }
}

/// Updates the state of `side` for a packet that it has sent.
#[inline(always)]
pub fn update_state(packet: &Packet, connection: &mut Connection, side: Side) {
    if packet.flags != 0 {
        let state = &mut connection.states[side as usize];
        let new = Connection::after(*state, side, packet.flags as u8);
        // Write only on a change, because the CPU that handles the other direction reads the same
        // cache line.
        if new != *state {
            *state = new;
        }
    } else if side == Side::Backend
        && connection.states[side as usize] == 0
        && connection.protocol != TCP
        && !packet.has(Packet::ERROR)
    {
        connection.states[side as usize] = OPEN;
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_headers(skb: *mut __sk_buff, scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let (ctx, old, new) = (TcContext::new(skb), &scratch.packet, &scratch.wanted);
    let done = if !old.has(Packet::IPV6) {
        headers::<false, { L3 + 20 }>(&ctx, old, new)
    } else if old.has(Packet::FRAGMENT) {
        headers::<true, { L3 + 48 }>(&ctx, old, new)
    } else {
        headers::<true, { L3 + 40 }>(&ctx, old, new)
    };
    Status::ok_if(done.is_some())
}

#[inline(always)]
fn headers<const IPV6: bool, const L4: usize>(
    ctx: &TcContext,
    old: &Packet,
    new: &Tuple,
) -> Option<()> {
    let change = addresses::<IPV6, L3>(ctx, &old.tuple, &new.source, &new.destination)?;
    if IPV6 {
        // The NIC may have stored a checksum of the whole packet in the skb. That checksum needs an
        // update, because IPv6 has no header checksum that cancels out the address change.
        // SAFETY: the context pointer is the one that the kernel passed to this program.
        unsafe { bpf_csum_update(ctx.skb.skb, change) };
    }
    if old.has(Packet::LATER) {
        return Some(());
    }
    transport::<IPV6, L4>(ctx, old, new, change)
}

/// Writes the ports of the transport header at offset `L4`, and updates its checksum. `change` is
/// the checksum difference of the addresses.
#[inline(always)]
pub fn transport<const IPV6: bool, const L4: usize>(
    ctx: &TcContext,
    old: &Packet,
    new: &Tuple,
    change: u32,
) -> Option<()> {
    let skb = ctx.skb.skb;
    let (at, flags) = match new.protocol as u8 {
        TCP => (L4 + tcp::CHECKSUM_OFFSET, 0),
        // A UDP checksum of 0 means that there is none, and must stay 0.
        UDP => (L4 + 6, BPF_F_MARK_MANGLED_0),
        _ => (L4 + 2, 0),
    };
    // With checksum offload, the field covers only the pseudo-header. The helper takes that into
    // account.
    let add = |change: u32, flags: u32| {
        // SAFETY: the context pointer is the one that the kernel passed to this program.
        unsafe { bpf_l4_csum_replace(skb, at as u32, 0, change.into(), flags.into()) == 0 }
    };
    let sums_addresses = IPV6 || new.protocol != u64::from(ICMP);
    if sums_addresses
        && old.tuple.source_port == new.source_port
        && old.tuple.destination_port == new.destination_port
    {
        return add(change, flags | BPF_F_PSEUDO_HDR).then_some(());
    }
    ports::<L4>(ctx, new)?;
    if sums_addresses {
        let &[before] = words(ctx, at)?;
        add(change, flags | BPF_F_PSEUDO_HDR).then_some(())?;
        let &[after] = words(ctx, at)?;
        // If the field did not change as a complete checksum would, the checksum is offloaded.
        // `bpf_l4_csum_replace` would then ignore the port change, so skip the second call.
        if after % 0xffff != checksum::apply_diff(before, change) % 0xffff {
            return Some(());
        }
    }
    add(old.tuple.port_change(new), flags).then_some(())
}

/// Writes the addresses of the IP header at offset `AT`. Returns the value to add to checksums that
/// cover the addresses.
#[inline(always)]
fn addresses<const IPV6: bool, const AT: usize>(
    ctx: &TcContext,
    old: &Tuple,
    source: &Ip,
    destination: &Ip,
) -> Option<u32> {
    let change = address_checksum_diff::<IPV6>(&old.source, source)
        + address_checksum_diff::<IPV6>(&old.destination, destination);
    let (source, destination) = (address_words(source), address_words(destination));
    let stored = if IPV6 {
        copy_words(ctx, AT + 8, source) && copy_words(ctx, AT + 24, destination)
    } else {
        let (&[sum], &[.., s0, s1], &[.., d0, d1]) = (words(ctx, AT + 10)?, source, destination);
        let sum = checksum::apply_diff(sum, change);
        store_words(ctx, AT + 10, [sum, s0, s1, d0, d1])
    };
    stored.then_some(change)
}

#[inline(always)]
fn ports<const AT: usize>(ctx: &impl Frame, new: &Tuple) -> Option<()> {
    let [source, destination] = new.ports();
    let stored = match new.protocol as u8 {
        ICMP => store_words(ctx, AT + 4, [source | destination]),
        _ => store_words(ctx, AT, [source, destination]),
    };
    stored.then_some(())
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_error(skb: *mut __sk_buff, scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let ctx = TcContext::new(skb);
    let done = match scratch.packet.has(Packet::IPV6) {
        false => error::<false, QUOTE_V4>(&ctx, scratch),
        true => error::<true, QUOTE_V6>(&ctx, scratch),
    };
    Status::ok_if(done.is_some())
}

/// Translates an ICMP error: its own IP header, and the packet that it quotes. The quoted TCP or
/// UDP checksum is left unchanged, because no receiver can verify it.
#[inline(always)]
fn error<const IPV6: bool, const QUOTE: usize>(
    ctx: &TcContext,
    scratch: &mut Translation,
) -> Option<()> {
    let (old, new) = (&mut scratch.packet, &scratch.wanted);
    let mut change = old.tuple.port_change(new);
    let quoted = addresses::<IPV6, QUOTE>(ctx, &old.tuple, &new.destination, &new.source)?;
    let header_len = match IPV6 {
        false => 20,
        true if old.has(Packet::FRAGMENT) => 48,
        true => 40,
    };
    ports::<QUOTE>(&Tail::new(ctx, header_len), &new.reversed())?;
    // Any router on the path may have sent the error, so read its actual addresses from its own IP
    // header.
    match IPV6 {
        true => old.read_ipv6(words(ctx, L3)?),
        false => old.read_ipv4(words(ctx, L3)?),
    };
    // Otherwise LLVM keeps copies of all addresses on the stack, which is scarce in this call chain.
    core::hint::black_box(&mut *scratch);
    let (old, new) = (&scratch.packet, &scratch.wanted);
    let outer = addresses::<IPV6, L3>(ctx, &old.tuple, &new.source, &new.destination)?;
    if IPV6 {
        change += quoted + outer;
    }
    let &[sum] = words(ctx, QUOTE - 6)?;
    store_words(ctx, QUOTE - 6, [checksum::apply_diff(sum, change)]).then_some(())
}
