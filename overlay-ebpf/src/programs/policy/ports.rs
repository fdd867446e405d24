//! Finds out which end opened a connection that is older than its endpoint's first policy.
//!
//! Tracking the connections of all endpoints would slow down those that no policy selects. Such an
//! endpoint only leaves a record of each server port in the SYNs and SYN-ACKs that it sends. An
//! endpoint that has been selected from its start has no records.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_get_prandom_u32, programs::TcContext};
use overlay_ebpf::{
    abi::{LocalPortKey, PolicyConnection as Flags, PolicyPacket, PolicyPorts},
    packet::{ethernet::ether_type, ip_protocol::TCP, policy_tuple::PolicyTuple, tcp},
};

use crate::programs::{
    atomic::{load, store},
    frame::{self, SkBuffFields as _},
    maps,
    subprog::{Unit, scratch_mut, without_unrolling},
};

/// The start of Linux's default range of ephemeral ports.
const FIRST_EPHEMERAL_PORT: u64 = 32_768;

/// Global function that records the server's port in a SYN or a SYN-ACK of an endpoint that no policy
/// selects. It ignores IPv4 packets with options. Any other frame must have the SYN flag.
#[unsafe(export_name = "record_policy_port")]
#[inline(never)]
pub extern "C" fn record_handshake(skb: *mut __sk_buff) -> Unit {
    record(&TcContext::new(skb));
    Unit::Unit
}

#[inline(always)]
fn record(ctx: &TcContext) -> Option<()> {
    let &[kind, first, _, _, fragment] = frame::words(ctx, 12)?;
    let is_simple_ipv4 = first.to_ne_bytes()[0] == 0x45 && fragment & 0x1fff_u16.to_be() == 0;
    let l4 = match u16::from_be(kind) {
        ether_type::IPV4 if is_simple_ipv4 => 14 + 20,
        ether_type::IPV6 => 14 + 40,
        _ => return None,
    };
    let &[source, destination, _, _, _, _, flags] = frame::words(&frame::Tail::new(ctx, l4), 0)?;
    let is_server = flags.to_ne_bytes()[1] & tcp::ACK != 0;
    let port = u16::from_be(if is_server { source } else { destination });
    let record = PolicyPorts::record(ctx.ifindex(), port, is_server);
    let records = &mut maps::policy_ports(PolicyPorts::bucket(record))?.records;
    for slot in records.iter_mut() {
        match load(slot) {
            0 => {
                store(slot, record);
                return Some(());
            }
            stored if stored == record => return Some(()),
            _ => {}
        }
    }
    let weights = without_unrolling(records.len() as u32).map(|way| weigh_policy_port(record, way));
    let victim = weights.fold(0, u32::max) as usize % records.len();
    store(&mut records[victim], record);
    Some(())
}

/// Global function that weighs the record at `way` of the full bucket into which `new` goes. The
/// highest result is evicted: a record of a removed endpoint, or else one of the endpoint that would
/// have the most. Ties are broken at random. The result's lowest byte is `way`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn weigh_policy_port(new: u64, way: u32) -> u32 {
    let Some(PolicyPorts { records }) = maps::policy_ports(PolicyPorts::bucket(new)) else {
        return way;
    };
    let device = |record: u64| (record >> 32) as u32;
    let ifindex = device(records[way as usize % records.len()]);
    let held = records.iter().filter(|it| device(**it) == ifindex).count() as u32;
    let weight = match maps::local_port(&LocalPortKey { ifindex }) {
        Some(_) => held + u32::from(device(new) == ifindex),
        None => 0xff,
    };
    // SAFETY: the helper has no preconditions.
    weight << 24 | (unsafe { bpf_get_prandom_u32() } & 0x00ff_ff00) | way
}

#[inline(always)]
fn is_recorded(packet: &PolicyPacket, end: usize) -> bool {
    let port = packet.tuple.ends[end].port as u16;
    let record = PolicyPorts::record(packet.device, port, end == PolicyTuple::LOCAL);
    let bucket = maps::policy_ports(PolicyPorts::bucket(record));
    bucket.is_some_and(|bucket| bucket.records.iter().any(|it| load(it) == record))
}

/// The end that opened a packet's connection.
#[derive(Clone, Copy)]
#[repr(i32)]
pub enum Opener {
    Sender = 0,
    Receiver = 1,
    /// There is no record, but the packet goes from a server's port to an ephemeral port.
    ProbablyReceiver = 2,
}

/// Global function that finds the opener of an unknown connection from a packet in its middle.
#[unsafe(export_name = "find_connection_opener")]
#[inline(never)]
pub extern "C" fn opener(packet: *mut PolicyPacket) -> Opener {
    let Some(packet) = scratch_mut(packet) else {
        return Opener::Sender;
    };
    let is_inbound = packet.flags & Flags::INBOUND != 0;
    let known = |is_opened_by_remote: bool| match is_opened_by_remote == is_inbound {
        true => Opener::Sender,
        false => Opener::Receiver,
    };
    if packet.tuple.protocol == TCP {
        if is_recorded(packet, PolicyTuple::LOCAL) {
            return known(true);
        }
        if is_recorded(packet, PolicyTuple::REMOTE) {
            return known(false);
        }
    }
    let [local, remote] = &packet.tuple.ends;
    let (from, to) = match is_inbound {
        true => (remote.port, local.port),
        false => (local.port, remote.port),
    };
    // On Docker's bridge, a SYN can reach a starting container before its port is filtered.
    let is_syn_ack = packet.flags & Flags::BRIDGE != 0 && packet.tuple.flags & tcp::SYN != 0;
    match is_syn_ack || (from < FIRST_EPHEMERAL_PORT && to >= FIRST_EPHEMERAL_PORT) {
        true => Opener::ProbablyReceiver,
        false => Opener::Sender,
    }
}
