//! The two tables of service connections, which all CPUs share without a lock.
//!
//! Ownership of an entry is decided by a compare-and-swap on [`Connection::seen`]. A packet of the
//! entry's connection refreshes that timestamp, and a new connection can claim the entry after it
//! has expired.
//!
//! A new connection's timestamp is swapped in after all other fields are written. A reader must
//! therefore load the timestamp first, and reach the fields through an address that
//! [depends on that load](load_with_dependency). It then sees no field of the entry's previous
//! connection, even on a weakly ordered CPU. [`ConnectionRef`]s carry the same dependency.
//!
//! This module looks connections up. [`open`] creates one from an entry that [`claim`] provides.

mod claim;
mod open;
mod share;

use core::ptr;

use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use overlay_ebpf::{
    abi::{Connection, ConnectionKeys, DeviceFlags, DropReason, OPEN, Side, Translation},
    packet::{
        flow,
        ip_protocol::TCP,
        tuple::{Packet, Tuple},
    },
};

pub use self::open::open;
use super::{
    atomic::{compare_and_swap, load, load_with_dependency},
    device_flags, maps,
    subprog::{Bool, scratch_mut, without_unrolling},
    words,
};

/// Number of buckets that can hold a key. The key goes into the first one that has room.
///
/// An endpoint can compute and fill the first [`BUCKETS_PER_HASH`] buckets of a neighbour's key.
/// The remaining buckets depend on a secret. An endpoint's quota is enough to fill three eighths of
/// all buckets, so a key needs many secret buckets.
const BUCKETS_PER_KEY: u32 = 3 * BUCKETS_PER_HASH;
/// Number of buckets after which a key gets its [next hash](next_key_hash).
const BUCKETS_PER_HASH: u32 = 4;

/// One of the two tables. The discriminant is the number of the table's first entry.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Table {
    /// `connections`, for clients inside the network.
    Internal = 0,
    /// `external_conns`, for the clients of published services.
    External = Connection::MOST,
}

impl Table {
    #[inline(always)]
    pub const fn is_external(self) -> bool {
        self as u32 != 0
    }

    #[inline(always)]
    fn capacity(self) -> u32 {
        match self {
            Self::Internal => maps::connection_capacity(),
            Self::External => maps::external_capacity(),
        }
    }

    /// Returns the index of a bucket of keys for a key's hash. `choice` is less than
    /// [`BUCKETS_PER_KEY`].
    #[inline(always)]
    fn bucket(self, hash: u32, choice: u32) -> u32 {
        // The tables survive an upgrade, so the order 0, 16, 8, 24 must not change.
        let rotation = choice % 2 * 16 + choice / 2 * 8;
        let length = ConnectionKeys::length(self.capacity());
        scale(length, hash.rotate_left(rotation))
    }

    #[inline(always)]
    fn keys(self, bucket: u32) -> Option<&'static mut ConnectionKeys> {
        match self {
            Self::Internal => maps::connection_keys(bucket),
            Self::External => maps::external_keys(bucket),
        }
    }
}

/// Returns the entry with this number, from either table.
#[inline(always)]
fn entry(number: u32) -> Option<&'static mut Connection> {
    match number.checked_sub(Table::External as u32) {
        None => maps::connection(number),
        Some(index) => maps::external_connection(index),
    }
}

/// The result of a connection lookup, in one integer so that a global function can return it.
///
/// A non-negative value holds the entry's number and, in the lowest bit, the [`Side`] that sent the
/// packet. A negative value means that there is no connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ConnectionRef(pub i32);

impl ConnectionRef {
    /// No connection, and no reason to reject the packet.
    pub const NONE: Self = Self(-1);

    #[inline(always)]
    const fn new(number: u32, side: Side) -> Self {
        Self((number << 1 | side as u32) as i32)
    }

    /// No connection, because a service rejects the packet for `reason`.
    #[inline(always)]
    pub const fn rejected(reason: DropReason) -> Self {
        Self(-(reason as i32))
    }

    /// The reason that was passed to [`Self::rejected`], if any.
    #[inline(always)]
    pub fn rejection(self) -> Option<DropReason> {
        use DropReason::{
            ExternalTableFull, ServiceNoBackend, ServiceNoConnection, ServiceNoPort,
            ServicePortsExhausted, ServiceQuota, ServiceTableFull,
        };
        match self {
            _ if self == Self::rejected(ServiceNoPort) => Some(ServiceNoPort),
            _ if self == Self::rejected(ServiceNoBackend) => Some(ServiceNoBackend),
            _ if self == Self::rejected(ServiceNoConnection) => Some(ServiceNoConnection),
            _ if self == Self::rejected(ServiceTableFull) => Some(ServiceTableFull),
            _ if self == Self::rejected(ServiceQuota) => Some(ServiceQuota),
            _ if self == Self::rejected(ServicePortsExhausted) => Some(ServicePortsExhausted),
            _ if self == Self::rejected(ExternalTableFull) => Some(ExternalTableFull),
            _ => None,
        }
    }

    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.0 >= 0
    }

    #[inline(always)]
    pub const fn is_none(self) -> bool {
        self.0 < 0
    }

    #[inline(always)]
    const fn number(self) -> u32 {
        self.0 as u32 >> 1
    }

    #[inline(always)]
    pub const fn table(self) -> Table {
        match self.number() & Table::External as u32 {
            0 => Table::Internal,
            _ => Table::External,
        }
    }

    #[inline(always)]
    pub fn connection(self) -> Option<&'static mut Connection> {
        // A negative value gives an out-of-range number, for which the lookup fails.
        entry(self.number())
    }

    #[inline(always)]
    pub const fn side(self) -> Side {
        match self.0 & 1 {
            0 => Side::Client,
            _ => Side::Backend,
        }
    }

    #[inline(always)]
    pub const fn with_side(self, side: Side) -> Self {
        Self(self.0 & !1 | side as i32)
    }
}

/// Maps a uniformly distributed `random` to the range `0..length`, without a division.
#[inline(always)]
fn scale(length: u32, random: u32) -> u32 {
    ((u64::from(random) * u64::from(length)) >> 32) as u32
}

/// Returns a random number in the range `0..length`.
#[inline(always)]
pub fn random_below(length: u32) -> u32 {
    // SAFETY: the helper has no preconditions.
    scale(length, unsafe { bpf_get_prandom_u32() })
}

/// Sets `tuple` to [`Connection::sent_by`]. Copying field by field needs no stack.
#[inline(always)]
pub fn copy_tuple(connection: &Connection, side: Side, tuple: &mut Tuple) {
    tuple.device = connection.device;
    tuple.protocol = connection.protocol.into();
    if side == Side::Client {
        words::copy(&connection.client, &mut tuple.source);
        words::copy(&connection.service, &mut tuple.destination);
        tuple.source_port = connection.client_port;
        tuple.destination_port = connection.service_port;
        return;
    }
    words::copy(&connection.backend, &mut tuple.source);
    match connection.hairpin {
        0 => words::copy(&connection.client, &mut tuple.destination),
        _ => words::copy(&connection.service, &mut tuple.destination),
    }
    tuple.source_port = connection.backend_port;
    tuple.destination_port = connection.source_port;
}

/// Reverses a tuple in place, which needs no stack.
#[inline(always)]
pub fn reverse(tuple: &mut Tuple) {
    let source = tuple.source;
    words::copy(&tuple.destination, &mut tuple.source);
    tuple.destination = source;
    (tuple.source_port, tuple.destination_port) = (tuple.destination_port, tuple.source_port);
}

/// Looks up the connection of the tuple [`Translation::wanted`] in each table that its device uses,
/// and refreshes the connection's timestamp.
#[inline(always)]
pub fn find(scratch: &mut Translation) -> ConnectionRef {
    let found = find_in(Table::Internal, scratch);
    let external = DeviceFlags::INGRESS | DeviceFlags::PUBLISHED;
    if found.is_some() || device_flags::get(scratch.wanted.device) & external == 0 {
        return found;
    }
    find_in(Table::External, scratch)
}

/// Like [`find`], for one table.
#[inline(always)]
pub fn find_in(table: Table, scratch: &mut Translation) -> ConnectionRef {
    ConnectionRef(find_connection(scratch, table, Bool::True))
}

/// Whether a connection has the tuple [`Translation::wanted`]. Does not refresh its timestamp.
#[inline(always)]
pub fn is_taken(table: Table, scratch: &mut Translation) -> bool {
    ConnectionRef(find_connection(scratch, table, Bool::False)).is_some()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_connection(scratch: *mut Translation, table: Table, refresh: Bool) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let mut hash = scratch.wanted.hash();
    for choice in without_unrolling(BUCKETS_PER_KEY) {
        let found = search_bucket(scratch, table, hash, choice, refresh);
        if found != BUCKET_FULL {
            return found;
        }
        hash = next_key_hash(hash, (choice + 1) * ConnectionKeys::WAYS);
    }
    ConnectionRef::NONE.0
}

/// Global function that returns a key's hash for the position after the first `tried` ones. The
/// first hash is that of the tuple, so the fast paths and release 0.5 need no secret.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn next_key_hash(hash: u32, tried: u32) -> u32 {
    if tried % (BUCKETS_PER_HASH * ConnectionKeys::WAYS) != 0 {
        return hash;
    }
    let Some(secret) = maps::key_secret(0) else {
        return hash;
    };
    if load(secret) == 0 {
        // SAFETY: the helper has no preconditions.
        let (high, low) = unsafe { (bpf_get_prandom_u32(), bpf_get_prandom_u32()) };
        compare_and_swap(secret, 0, u64::from(high) << 32 | u64::from(low) | 1);
    }
    flow::mix(load(secret), hash.into())
}

/// Result of [`search_bucket`]: the key may be in its next bucket.
const BUCKET_FULL: i32 = -2;

/// Returns a [`ConnectionRef`], or [`BUCKET_FULL`]. `hash` is that of the wanted tuple's key.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn search_bucket(
    scratch: *mut Translation,
    table: Table,
    hash: u32,
    choice: u32,
    refresh: Bool,
) -> i32 {
    let wanted = ConnectionKeys::key(hash, 0);
    let Some(bucket) = table.keys(table.bucket(hash, choice)) else {
        return ConnectionRef::NONE.0;
    };
    for pair in &bucket.pairs {
        let pair = load(pair);
        if pair == 0 {
            return ConnectionRef::NONE.0;
        }
        for key in [pair as u32, (pair >> 32) as u32] {
            if key ^ wanted < Connection::MOST {
                let found = match_connection(scratch, key ^ wanted | table as u32, refresh);
                if ConnectionRef(found).is_some() {
                    return found;
                }
            }
        }
    }
    BUCKET_FULL
}

/// Returns the first connection whose key matches `hash`. The caller must still compare the tuples.
#[inline(always)]
pub fn first_candidate(table: Table, hash: u32) -> Option<&'static mut Connection> {
    let index = first_index(table, hash)?;
    match table {
        Table::Internal => maps::connection(index),
        Table::External => maps::external_connection(index),
    }
}

#[inline(always)]
fn first_index(table: Table, hash: u32) -> Option<u32> {
    let wanted = ConnectionKeys::key(hash, 0);
    let bucket = table.keys(table.bucket(hash, 0))?;
    for pair in bucket.pairs.iter().map(load) {
        if pair == 0 {
            return None;
        }
        for key in [pair as u32, (pair >> 32) as u32] {
            if key ^ wanted < Connection::MOST {
                return Some(key ^ wanted);
            }
        }
    }
    // The key may be in its next bucket. An arbitrary candidate fails the caller's
    // comparison, which leads to a complete search.
    Some(0)
}

/// Checks whether entry `number` is the live connection of [`Translation::wanted`], and if so
/// optionally refreshes its timestamp. Returns a [`ConnectionRef`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn match_connection(scratch: *mut Translation, number: u32, refresh: Bool) -> i32 {
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), entry(number)) else {
        return ConnectionRef::NONE.0;
    };
    let (seen, zero) = load_with_dependency(&connection.seen);
    if seen <= Connection::CLAIMED {
        return ConnectionRef::NONE.0;
    }
    let (connection, number) = (ordered(connection, zero), number | zero as u32);
    let Some(side) = connection.sender_of(&scratch.wanted) else {
        return ConnectionRef::NONE.0;
    };
    if seen != scratch.now {
        let has_expired = connection.has_expired(seen, scratch.now);
        // An expired TCP connection that is not closed stays usable until its entry is reclaimed.
        if has_expired && (connection.protocol != TCP || connection.is_closed()) {
            return ConnectionRef::NONE.0;
        }
        if refresh.is_true() {
            // The swap fails if another CPU wrote the timestamp first. For a live entry, that was a
            // packet of the same connection, which is harmless. An expired entry may instead have
            // been claimed by a new connection.
            if !compare_and_swap(&mut connection.seen, seen, scratch.now) && has_expired {
                return ConnectionRef::NONE.0;
            }
            scratch.packet.form |= Packet::FIRST_IN_TICK;
            if connection.protocol != TCP && side == Side::Client {
                connection.states[0] = OPEN;
            }
        }
    }
    ConnectionRef::new(number, side).0
}

/// Makes the entry's address depend on `zero`, which comes from [`load_with_dependency`].
#[inline(always)]
fn ordered(connection: &mut Connection, zero: usize) -> &mut Connection {
    // SAFETY: the offset is 0, so the result is the same entry.
    unsafe { &mut *ptr::from_mut(connection).byte_add(zero) }
}

/// Returns the entry if its connection has already had a packet in this tick.
#[inline(always)]
pub fn if_refreshed(connection: &mut Connection) -> Option<&mut Connection> {
    let now = now();
    let (seen, zero) = load_with_dependency(&connection.seen);
    (seen == now).then_some(ordered(connection, zero))
}

/// Returns `found` if its entry holds a connection that has not expired, and otherwise
/// [`ConnectionRef::NONE`].
#[inline(always)]
pub fn if_live(found: ConnectionRef, now: u64) -> ConnectionRef {
    let Some(connection) = found.connection() else {
        return ConnectionRef::NONE;
    };
    let (seen, zero) = load_with_dependency(&connection.seen);
    if seen == Connection::CLAIMED || ordered(connection, zero).has_expired(seen, now) {
        return ConnectionRef::NONE;
    }
    ConnectionRef(found.0 | zero as i32)
}

/// Frees the entry of a connection that [`find`] has returned.
#[inline(always)]
pub fn free(connection: &mut Connection) {
    let seen = load(&connection.seen);
    if seen != Connection::CLAIMED {
        compare_and_swap(&mut connection.seen, seen, Connection::FREE);
    }
}

/// The current time in [ticks](Connection::tick).
#[inline(always)]
pub fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    Connection::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// Looks up a connection to a service by the tuple that its client's packets have after
/// translation. Does not refresh the connection's timestamp.
#[inline(always)]
pub fn find_by_translated(translated: &Tuple) -> Option<&'static Connection> {
    let reply = translated.reversed();
    let connection = first_candidate(Table::Internal, reply.hash())?;
    let is_match = connection.sent_by(Side::Backend).is(&reply) && !connection.is_direct();
    is_match.then_some(&*connection)
}
