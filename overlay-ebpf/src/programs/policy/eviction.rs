//! Chooses the entry of `policy_conns` that a new connection takes, by the rules of
//! [`policy_sharing`](overlay_ebpf::abi::policy_sharing).
//!
//! A set of entries is a mask with one bit for each position in the bucket.

use overlay_ebpf::{
    abi::{
        EvictedConnection, EvictionCandidate, LocalPortKey, PolicyBucket, PolicyConnection,
        PolicyOwners, PolicyPacket,
    },
    packet::{policy_tuple::PolicyTuple, tcp},
};

use crate::programs::{
    maps,
    subprog::{Bool, Unit, argument, opaque, without_unrolling},
};

const WAYS: u32 = PolicyBucket::WAYS as u32;

/// An entry's [order](EvictionCandidate::order), eviction rank and position, from the highest bits
/// to the lowest. The lowest value is the best choice.
#[derive(Clone, Copy)]
pub struct Victim(u64);

impl Victim {
    const NONE: Self = Self(u64::MAX >> 1);

    #[inline(always)]
    const fn new(order: u32, rank: u32, way: u32) -> Self {
        Self((order as u64) << 40 | (rank as u64) << 8 | way as u64)
    }

    #[inline(always)]
    pub const fn rank(self) -> u32 {
        (self.0 >> 8) as u32
    }

    /// The entry's position, which is out of range if every entry must stay.
    #[inline(always)]
    pub const fn way(self) -> u32 {
        self.0 as u8 as u32
    }
}

/// Chooses an entry in the packet's bucket. The call chain has room for only two more frames.
#[inline(always)]
pub fn choose(packet: &PolicyPacket) -> Victim {
    let lowest = Victim(lowest_policy_connection(packet.bucket, packet.now));
    if PolicyConnection::has_ended(lowest.rank()) {
        return lowest;
    }
    let established = established_policy_connections(packet.bucket, packet.now);
    let own = count_policy_connections(packet.bucket, packet.device, established);
    let pool = own << WAYS | established;
    let mut best = Victim::NONE.0;
    for way in without_unrolling(WAYS) {
        best = min(best, weigh_policy_connection(packet, way, pool));
    }
    if Victim(best).way() < WAYS {
        record_policy_eviction(packet.bucket, Victim(best).way());
    }
    Victim(best)
}

/// Global function that copies an entry to `policy_evicted`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_policy_eviction(bucket: u32, way: u32) -> Unit {
    let Some(bucket) = maps::policy_bucket(bucket) else {
        return Unit::Unit;
    };
    let entry = &bucket.connections[(way % WAYS) as usize];
    if let Some(record) = maps::policy_evicted(EvictedConnection::index(entry.fingerprint)) {
        record.fingerprint = entry.fingerprint;
        record.expires = entry.expires;
        record.flags = entry.flags.into();
    }
    Unit::Unit
}

/// Global function that checks whether the packet, which counts as a connection with these flags,
/// is a reply on an evicted connection that would still be live.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_evicted_reply(flags: u32) -> Bool {
    let Some(packet) = maps::policy_packet(0) else {
        return Bool::False;
    };
    // An untracked packet has no fingerprint of its own.
    if packet.tuple.has(PolicyTuple::UNTRACKED) || tcp::is_initial_syn(packet.tuple.flags) {
        return Bool::False;
    }
    let record = maps::policy_evicted(EvictedConnection::index(packet.fingerprint));
    Bool::from(record.is_some_and(|it| {
        it.fingerprint == packet.fingerprint
            && it.expires > packet.now
            && (it.flags ^ flags) & u32::from(PolicyConnection::INBOUND) != 0
    }))
}

/// Global function that returns the entry with the lowest rank as a [`Victim`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lowest_policy_connection(bucket: u32, now: u32) -> u64 {
    let mut best = Victim::NONE.0;
    for way in without_unrolling(WAYS) {
        best = min(best, rank_policy_connection(bucket, way, now));
        if Victim(best).rank() == 0 {
            break;
        }
    }
    best
}

/// Global function that returns an entry as a [`Victim`] without an order. The verifier checks its
/// branches only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rank_policy_connection(bucket: u32, way: u32, now: u32) -> u64 {
    let Some(bucket) = maps::policy_bucket(bucket) else {
        return Victim::NONE.0;
    };
    let expires = bucket.connections[(way % WAYS) as usize].expires;
    Victim::new(0, PolicyConnection::eviction_rank(expires, now), way).0
}

/// Global function that returns an entry as a [`Victim`]. The lowest bits of `established` are the
/// set of established connections, and the others count those of the packet's endpoint. Separate
/// arguments would need more stack than Linux 6.1 allows.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn weigh_policy_connection(
    packet: *const PolicyPacket,
    way: u32,
    established: u32,
) -> u64 {
    let Some(packet) = argument(packet) else {
        return Victim::NONE.0;
    };
    let way = way % WAYS;
    let owner = policy_connection_owner(packet.bucket, way);
    // For an entry that is not established, this is the complement of `established`.
    let pool = established ^ ((established >> way) & 1).wrapping_sub(1);
    let held = count_policy_connections(packet.bucket, owner, pool);
    let victim = Victim(rank_policy_connection(packet.bucket, way, packet.now));
    if owner == REMOVED {
        return victim.0;
    }
    let (rank, way) = (victim.rank(), victim.way());
    let candidate = EvictionCandidate {
        owner,
        claimant: packet.device,
        rank,
        is_established: (established >> (way % WAYS)) & 1 != 0,
        held,
        established: (established as u16).count_ones(),
        claimant_established: established >> WAYS,
    };
    (candidate.order()).map_or(Victim::NONE.0, |order| Victim::new(order, rank, way).0)
}

/// The owner of an entry whose endpoint no longer exists. Interface indexes have 31 bits.
const REMOVED: u32 = u32::MAX;

/// Global function that returns an entry's owner, or [`REMOVED`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_connection_owner(bucket: u32, way: u32) -> u32 {
    let (Some(entries), Some(owners)) = (maps::policy_bucket(bucket), maps::policy_owners(bucket))
    else {
        return PolicyOwners::UNKNOWN;
    };
    let way = (way % WAYS) as usize;
    let ifindex = entries.connections[way].owner(owners.devices[way]);
    let is_removed =
        ifindex != PolicyOwners::UNKNOWN && maps::local_port(&LocalPortKey { ifindex }).is_none();
    if is_removed { REMOVED } else { ifindex }
}

/// Global function that returns the set of established TCP connections in a bucket.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn established_policy_connections(bucket: u32, now: u32) -> u32 {
    let Some(bucket) = maps::policy_bucket(bucket) else {
        return 0;
    };
    // No other entry has a longer timeout. Another CPU may already be one tick ahead.
    let limit = now + PolicyConnection::HALF_CLOSED_TIMEOUT + 1;
    let bit = |way: u32| is_less(limit, bucket.connections[(way % WAYS) as usize].expires) << way;
    without_unrolling(WAYS).map(bit).sum()
}

/// Global function that counts the entries in `set` that belong to `owner`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_policy_connections(bucket: u32, owner: u32, set: u32) -> u32 {
    let Some(owners) = maps::policy_owners(bucket) else {
        return 0;
    };
    let bit = |way: u32| is_less(owners.devices[(way % WAYS) as usize] ^ owner, 1) & (set >> way);
    without_unrolling(WAYS).map(bit).sum()
}

/// Returns 1 if `a < b`, and 0 otherwise. A branch would double the verifier's paths for each entry.
#[inline(always)]
fn is_less(a: u32, b: u32) -> u32 {
    (opaque(u64::from(a).wrapping_sub(b.into())) >> 63) as u32
}

/// Returns the lower of two numbers below 2⁶³, without a branch.
#[inline(always)]
fn min(a: u64, b: u64) -> u64 {
    let difference = a.wrapping_sub(b);
    b.wrapping_add(difference & opaque((difference as i64 >> 63) as u64))
}
