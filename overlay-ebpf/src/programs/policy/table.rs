//! The table of allowed connections, which all CPUs share without a lock.
//!
//! An entry holds a keyed fingerprint instead of the connection's tuple. The tuple is not needed,
//! because a connection is only evaluated when one of its packets is at hand.

use overlay_ebpf::{
    abi::{PolicyBucket, PolicyConnection, PolicyPacket, PolicyState},
    packet::{flow, policy_tuple::PolicyTuple},
};

use super::eviction;
use crate::programs::{
    atomic::{compare_and_swap, load, store},
    maps,
    subprog::{Unit, argument, scratch_mut},
};

const WAYS: usize = PolicyBucket::WAYS;

/// The position of an entry in the bucket [`PolicyPacket::bucket`], or [`Self::NONE`].
#[derive(Clone, Copy)]
pub struct Way(pub u32);

impl Way {
    pub const NONE: Self = Self(WAYS as u32);
}

/// Returns a multilinear hash of the tuple's addresses and two more words. Without the multipliers,
/// a sender cannot find two inputs with the same hash.
#[inline(always)]
pub fn fingerprint(state: &PolicyState, tuple: &PolicyTuple, [first, second]: [u64; 2]) -> u64 {
    let key = &state.multipliers;
    let term = |n: usize, word: u64| {
        (word.wrapping_mul(key[2 * n])).wrapping_add((word >> 32).wrapping_mul(key[2 * n + 1]))
    };
    let &[local_high, local_low] = tuple.ends[0].address.words();
    let &[remote_high, remote_low] = tuple.ends[1].address.words();
    let sum = term(1, local_low)
        .wrapping_add(term(3, remote_low))
        .wrapping_add(term(4, first))
        .wrapping_add(term(5, second));
    // The high words of IPv4 addresses are zero, so their terms would add nothing.
    if local_high | remote_high == 0 {
        return sum;
    }
    sum.wrapping_add(term(0, local_high))
        .wrapping_add(term(2, remote_high))
}

/// Runs [`search`] in a global function, which the verifier checks only once.
#[inline(always)]
pub fn find(packet: &mut PolicyPacket) -> Way {
    Way(find_policy_connection(packet))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_policy_connection(packet: *mut PolicyPacket) -> u32 {
    let (Some(packet), Some(state)) = (scratch_mut(packet), maps::policy_state()) else {
        return Way::NONE.0;
    };
    search(state, packet);
    packet.way
}

/// Finds the entry with the packet's fingerprint, even if it has expired. Stores the fingerprint
/// and the entry's position in `packet`.
#[inline(always)]
pub fn search(
    state: &PolicyState,
    packet: &mut PolicyPacket,
) -> Option<&'static mut PolicyConnection> {
    let [local, remote] = &packet.tuple.ends;
    let ports = local.port | remote.port << 16 | u64::from(packet.device) << 32;
    let interface = u64::from(packet.flags & PolicyConnection::BRIDGE) << 8;
    let kind = u64::from(packet.tuple.protocol) | interface;
    let wanted = fingerprint(state, &packet.tuple, [ports, kind]);
    packet.fingerprint = wanted;
    // Consecutive ports give evenly spaced fingerprints, which could crowd into a few buckets.
    let hash = u64::from(flow::mix(wanted, 0));
    packet.bucket = ((hash * u64::from(maps::policy_bucket_count())) >> 32) as u32;
    packet.way = Way::NONE.0;
    let entries = &mut maps::policy_bucket(packet.bucket)?.connections;
    packet.way = entries
        .iter()
        .position(|entry| load(&entry.fingerprint) == wanted)? as u32;
    // The verifier does not track values in maps. With a known position, it would check the caller
    // once for each entry.
    // SAFETY: the pointer comes from a reference.
    let way = unsafe { core::ptr::read_volatile(&packet.way) };
    Some(&mut entries[way as usize % WAYS])
}

#[inline(always)]
fn entry(packet: &PolicyPacket, way: Way) -> Option<&'static mut PolicyConnection> {
    let bucket = maps::policy_bucket(packet.bucket)?;
    let is_found = way.0 < Way::NONE.0;
    // The mask bounds the index for the verifier, which may lose the result of the comparison.
    is_found.then(|| &mut bucket.connections[core::hint::black_box(way.0) as usize % WAYS])
}

#[inline(always)]
pub fn live_entry(packet: &PolicyPacket, way: Way) -> Option<&'static mut PolicyConnection> {
    entry(packet, way).filter(|entry| entry.expires > packet.now)
}

#[inline(always)]
pub fn observe(packet: &PolicyPacket, entry: &mut PolicyConnection) {
    let is_reply = (packet.flags ^ entry.flags) & PolicyConnection::INBOUND != 0;
    let tuple = &packet.tuple;
    entry.observe(tuple.protocol, tuple.flags, is_reply, packet.now);
}

/// Stores a new connection with these flags, in place of any entry that [`search`] has found.
/// Returns `false` if the bucket is full.
#[inline(always)]
pub fn insert(packet: &mut PolicyPacket, flags: u8) -> bool {
    // A claim also fails if another CPU takes the same entry first.
    for _ in 0..3 {
        if packet.way >= Way::NONE.0 {
            packet.way = claim_policy_connection(packet);
        }
    }
    let Some(entry) = entry(packet, Way(packet.way)) else {
        return false;
    };
    entry.flags = flags;
    entry.state = 0;
    confirm(packet, entry);
    observe(packet, entry);
    true
}

/// Marks the entry as allowed for the packet's revision and next hop.
#[inline(always)]
pub fn confirm(packet: &PolicyPacket, entry: &mut PolicyConnection) {
    record_policy_owner(packet);
    let [a, b, c] = packet.next_hop;
    entry.next_hop = [a, b, c];
    entry.revision = packet.revision;
}

/// Global function that makes the packet's endpoint the owner of its entry, unless it has an owner.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_policy_owner(packet: *const PolicyPacket) -> Unit {
    if let Some(packet) = argument(packet)
        && let Some(bucket) = maps::policy_bucket(packet.bucket)
    {
        let way = packet.way as usize % WAYS;
        let entry = &mut bucket.connections[way];
        if entry.state & PolicyConnection::HAS_OWNER == 0
            && let Some(owners) = maps::policy_owners(packet.bucket)
        {
            owners.devices[way] = packet.device;
            entry.state |= PolicyConnection::HAS_OWNER;
        }
    }
    Unit::Unit
}

/// Global function that takes an expired entry, or else evicts one. Returns a [`Way`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_policy_connection(packet: *mut PolicyPacket) -> u32 {
    let Some(packet) = scratch_mut(packet) else {
        return Way::NONE.0;
    };
    let victim = eviction::choose(packet);
    let Some(entry) = entry(packet, Way(victim.way())) else {
        return Way::NONE.0;
    };
    let [fingerprint, lifetime, _]: &mut [u64; 3] = bytemuck::cast_mut(entry);
    let old = load(lifetime);
    let [expires, revision]: [u32; 2] = bytemuck::cast(old);
    let rank = PolicyConnection::eviction_rank(expires, packet.now);
    let claimed = bytemuck::cast([packet.now + PolicyConnection::ESTABLISHED_TIMEOUT, 0]);
    // If another CPU has taken the entry since it was chosen, it is still claimed or has a new rank.
    if rank == PolicyConnection::PROTECTED && revision == 0
        || rank != victim.rank()
        || !compare_and_swap(lifetime, old, claimed)
    {
        return Way::NONE.0;
    }
    store(fingerprint, packet.fingerprint);
    victim.way()
}
