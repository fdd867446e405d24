//! The table of service connections, which all CPUs share without a lock.
//!
//! Ownership of an entry is decided by a compare-and-swap on [`Connection::seen`]. A packet of the
//! entry's connection refreshes that timestamp, and a new connection can claim the entry after it
//! has expired.

use core::{
    intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg},
    ptr,
};

use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use overlay_ebpf::{
    abi::{Connection, ConnectionKeys, DropReason, LocalPortKey, OPEN, Side, Translation},
    packet::{ip_protocol::TCP, tuple::Tuple},
};

use super::{
    maps,
    subprog::{Bool, Status, scratch_mut},
    words,
};

/// Maximum number of random entries that a new connection tries to claim. If the table is three
/// quarters full, one connection in 10,000 finds no free entry.
const MAX_CLAIM_ATTEMPTS: u32 = 32;
/// Maximum number of source ports that are tried for a new connection.
const MAX_PORT_ATTEMPTS: u32 = 8;
/// Idle time, in [ticks](Connection::tick), after which an entry can be reclaimed if its client
/// endpoint no longer exists.
const ORPHAN_CHECK_TICKS: u64 = 30;
/// An entry number that is out of range for `connections`.
const NO_ENTRY: u32 = u32::MAX;

/// The result of a connection lookup, in one integer so that a global function can return it.
///
/// A non-negative value holds the entry's number in `connections` and, in the lowest bit, the
/// [`Side`] that sent the packet. A negative value means that there is no connection.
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
        use DropReason::{ServiceNoBackend, ServiceNoConnection, ServiceNoPort, ServiceTableFull};
        match self {
            _ if self == Self::rejected(ServiceNoPort) => Some(ServiceNoPort),
            _ if self == Self::rejected(ServiceNoBackend) => Some(ServiceNoBackend),
            _ if self == Self::rejected(ServiceNoConnection) => Some(ServiceNoConnection),
            _ if self == Self::rejected(ServiceTableFull) => Some(ServiceTableFull),
            _ => None,
        }
    }

    #[inline(always)]
    const fn is_some(self) -> bool {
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
    pub fn connection(self) -> Option<&'static mut Connection> {
        // A negative value gives an out-of-range number, for which the lookup fails.
        maps::connection(self.number())
    }

    #[inline(always)]
    pub const fn side(self) -> Side {
        match self.0 & 1 {
            0 => Side::Client,
            _ => Side::Backend,
        }
    }
}

/// Reads a word that other CPUs write, with a single load.
#[inline(always)]
pub fn load(word: &u64) -> u64 {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { ptr::read_volatile(word) }
}

/// Atomically replaces `old` with `new`, and returns whether `word` held `old`. Other CPUs see all
/// earlier writes before they see the new value.
#[inline(always)]
fn compare_and_swap(word: &mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new).1 }
}

/// Maps a uniformly distributed `random` to the range `0..length`, without a division.
#[inline(always)]
pub fn scale(length: u32, random: u32) -> u32 {
    ((u64::from(random) * u64::from(length)) >> 32) as u32
}

#[inline(always)]
fn bucket(hash: u32) -> u32 {
    scale(ConnectionKeys::length(maps::connection_capacity()), hash)
}

/// Looks up the connection of the tuple [`Translation::wanted`], and refreshes its timestamp.
#[inline(always)]
pub fn find(scratch: &mut Translation) -> ConnectionRef {
    ConnectionRef(find_connection(scratch))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_connection(scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let hash = scratch.wanted.hash();
    let Some(bucket) = maps::connection_keys(bucket(hash)) else {
        return ConnectionRef::NONE.0;
    };
    let wanted = ConnectionKeys::key(hash, 0);
    for pair in &bucket.pairs {
        let pair = load(pair);
        if pair == 0 {
            break;
        }
        for key in [pair as u32, (pair >> 32) as u32] {
            if key ^ wanted < Connection::MOST {
                let found = ConnectionRef(match_and_refresh(scratch, key ^ wanted));
                if found.is_some() {
                    return found.0;
                }
            }
        }
    }
    ConnectionRef::NONE.0
}

/// Returns the number of the first connection whose key matches `hash`. The caller must still
/// compare the tuples.
#[inline(always)]
pub fn first_candidate(hash: u32) -> Option<u32> {
    let wanted = ConnectionKeys::key(hash, 0);
    let pairs = maps::connection_keys(bucket(hash))?.pairs.iter().map(load);
    for pair in pairs {
        if pair == 0 {
            break;
        }
        for key in [pair as u32, (pair >> 32) as u32] {
            if key ^ wanted < Connection::MOST {
                return Some(key ^ wanted);
            }
        }
    }
    None
}

/// Checks whether entry `number` is the live connection of [`Translation::wanted`], and if so
/// refreshes its timestamp. Returns a [`ConnectionRef`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn match_and_refresh(scratch: *mut Translation, number: u32) -> i32 {
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), maps::connection(number)) else {
        return ConnectionRef::NONE.0;
    };
    let seen = load(&connection.seen);
    let side = if seen <= Connection::CLAIMED {
        return ConnectionRef::NONE.0;
    } else if connection.sent_by(Side::Client).is(&scratch.wanted) {
        Side::Client
    } else if connection.sent_by(Side::Backend).is(&scratch.wanted) {
        Side::Backend
    } else {
        return ConnectionRef::NONE.0;
    };
    if seen != scratch.now {
        let has_expired = connection.has_expired(seen, scratch.now);
        // An expired TCP connection that is not closed stays usable until its entry is reclaimed.
        if has_expired && (connection.protocol != TCP || connection.is_closed()) {
            return ConnectionRef::NONE.0;
        }
        // The swap fails if another CPU wrote the timestamp first. For a live entry, that was a
        // packet of the same connection, which is harmless. An expired entry may instead have been
        // claimed by a new connection.
        if !compare_and_swap(&mut connection.seen, seen, scratch.now) && has_expired {
            return ConnectionRef::NONE.0;
        }
        if connection.protocol != TCP && side == Side::Client {
            connection.states[0] = OPEN;
        }
    }
    ConnectionRef::new(number, side).0
}

/// Frees the entry of a connection that [`find`] has returned.
#[inline(always)]
pub fn free(connection: &mut Connection) {
    let seen = load(&connection.seen);
    compare_and_swap(&mut connection.seen, seen, Connection::FREE);
}

/// Sets [`Connection::seen`] of entry `number` to `new_state` if the entry is free, expired or
/// orphaned. Fails if the entry is in use.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_reclaim(number: u32, now: u64, new_state: u64) -> Status {
    let Some(connection) = maps::connection(number) else {
        return Status::Failed;
    };
    let seen = load(&connection.seen);
    // An endpoint can be deleted without closing its connections.
    let ifindex = connection.device;
    let is_orphaned = || {
        seen != Connection::CLAIMED
            && seen + ORPHAN_CHECK_TICKS < now
            && maps::local_port(&LocalPortKey { ifindex }).is_none()
    };
    let is_free = connection.has_expired(seen, now) || is_orphaned();
    Status::ok_if(is_free && compare_and_swap(&mut connection.seen, seen, new_state))
}

/// Creates the connection from the tuple [`Translation::wanted`] to [`Translation::backend`].
/// Returns [`ConnectionRef::NONE`] if the table is full.
#[inline(always)]
pub fn open(scratch: &mut Translation) -> ConnectionRef {
    ConnectionRef(open_connection(scratch))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_connection(scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let number = claim_connection(scratch.now);
    let Some(connection) = maps::connection(number) else {
        return ConnectionRef::NONE.0;
    };
    let wanted = &scratch.wanted;
    words::copy(&wanted.source, &mut connection.client);
    words::copy(&wanted.destination, &mut connection.service);
    words::copy(&scratch.backend, &mut connection.backend);
    connection.device = wanted.device;
    connection.client_port = wanted.source_port;
    connection.service_port = wanted.destination_port;
    connection.backend_port = match scratch.service.target_port {
        0 => wanted.destination_port,
        port => port,
    };
    connection.generation = scratch.generation;
    let [a, b, c] = scratch.backend_mac;
    connection.backend_mac = [a, b, c];
    connection.states = [0; 2];
    connection.protocol = wanted.protocol as u8;
    connection.hairpin = scratch.hairpin as u8;
    connection.affinity = scratch.service.affinity;
    let client = ConnectionRef::new(number, Side::Client);
    let backend = ConnectionRef::new(number, Side::Backend);
    let is_linked = link_connection(scratch, client.0).is_ok()
        && (connection.protocol == Connection::AFFINITY
            || find_source_port(scratch, client.0).is_ok()
                && link_connection(scratch, backend.0).is_ok());
    let (seen, found) = match is_linked {
        true => (scratch.now, client),
        false => (Connection::FREE, ConnectionRef::NONE),
    };
    compare_and_swap(&mut connection.seen, Connection::CLAIMED, seen);
    found.0
}

/// Marks a random unused entry as [`Connection::CLAIMED`]. Returns its number, or [`NO_ENTRY`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_connection(now: u64) -> u32 {
    for _ in 0..MAX_CLAIM_ATTEMPTS {
        // SAFETY: the helper has no preconditions.
        let number = scale(maps::connection_capacity(), unsafe {
            bpf_get_prandom_u32()
        });
        if try_reclaim(number, now, Connection::CLAIMED).is_ok() {
            return number;
        }
    }
    NO_ENTRY
}

/// Assigns a new connection a source port that makes its reply tuple unique, and stores the reply
/// tuple in [`Translation::wanted`]. Fails if every port that it tries is in use.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_source_port(scratch: *mut Translation, found: i32) -> Status {
    let (Some(scratch), Some(connection)) =
        (scratch_mut(scratch), ConnectionRef(found).connection())
    else {
        return Status::Failed;
    };
    for attempt in 0..MAX_PORT_ATTEMPTS {
        connection.source_port = Connection::source_port(connection.client_port, attempt);
        scratch.wanted = connection.sent_by(Side::Backend);
        if !scratch.wanted.is(&scratch.packet.tuple) && find(scratch).is_none() {
            return Status::Ok;
        }
    }
    Status::Failed
}

/// Adds a key to `connection_keys` that maps the tuple [`Translation::wanted`] to one side of a new
/// connection. Fails if the tuple's bucket is full.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn link_connection(scratch: *mut Translation, found: i32) -> Status {
    let (Some(scratch), Some(connection)) =
        (scratch_mut(scratch), ConnectionRef(found).connection())
    else {
        return Status::Failed;
    };
    let hash = scratch.wanted.hash();
    let number = bucket(hash);
    let Some(bucket) = maps::connection_keys(number) else {
        return Status::Failed;
    };
    let new = ConnectionKeys::key(hash, ConnectionRef(found).number());
    for way in 0..ConnectionKeys::WAYS {
        let (pair, shift) = (&mut bucket.pairs[way as usize / 2], way % 2 * 32);
        let (old, position) = (load(pair), number * ConnectionKeys::WAYS + way);
        let key = (old >> shift) as u32;
        if (key == 0 || is_stale_key(key, position, scratch.now).is_true())
            && compare_and_swap(pair, old, old ^ u64::from(key ^ new) << shift)
        {
            match ConnectionRef(found).side() {
                Side::Client => connection.keys[0] = position as u16,
                Side::Backend => connection.keys[1] = position as u16,
            }
            return Status::Ok;
        }
    }
    Status::Failed
}

/// Whether the key at `position` in `connection_keys` can be overwritten, because its connection
/// has ended or its entry has been reused. Frees the entry if it has expired.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_stale_key(key: u32, position: u32, now: u64) -> Bool {
    let number = key % Connection::MOST;
    let Some(connection) = maps::connection(number) else {
        return Bool::True;
    };
    if load(&connection.seen) == Connection::CLAIMED {
        return Bool::False;
    }
    let [client, backend] = connection.keys;
    if client != position as u16 && backend != position as u16 {
        return Bool::True;
    }
    Bool::from(try_reclaim(number, now, Connection::FREE).is_ok())
}

/// The current time in [ticks](Connection::tick).
#[inline(always)]
pub fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    Connection::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// Looks up a connection by the tuple that its client's packets have after translation. Does not
/// refresh the connection's timestamp.
#[inline(always)]
pub fn find_by_translated(translated: &Tuple) -> Option<&'static Connection> {
    let reply = translated.reversed();
    let connection = maps::connection(first_candidate(reply.hash())?)?;
    connection
        .sent_by(Side::Backend)
        .is(&reply)
        .then_some(connection)
}
