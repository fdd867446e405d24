//! The table of connections, which all processors share without a lock.
//!
//! Whoever changes [`Connection::seen`] by compare-and-swap has the entry: a packet keeps it for its connection, and
//! a new connection claims it when it has expired.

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

/// Entries that a new connection tries. In a table that is three quarters full, one in 10,000 finds none.
const MAX_CLAIM_ATTEMPTS: u32 = 32;
/// Source ports that it tries.
const MAX_PORT_ATTEMPTS: u32 = 8;
/// Ticks without a packet after which an entry is asked whether its endpoint is still there.
const ORPHAN_CHECK_TICKS: u64 = 30;
/// An entry number that is out of range for `connections`.
const NO_ENTRY: u32 = u32::MAX;

/// The number of a connection and, in the lowest bit, a [`Side`]; negative for none.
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
        // The map has no entry of a negative number.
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

#[inline(always)]
pub fn load(word: &u64) -> u64 {
    // SAFETY: the reference is valid.
    unsafe { ptr::read_volatile(word) }
}

/// Whether the word was `old`, and is `new` now. What was written before is seen before.
#[inline(always)]
fn compare_and_swap(word: &mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the reference is valid.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new).1 }
}

/// A number below `length`.
#[inline(always)]
pub fn scale(length: u32, random: u32) -> u32 {
    ((u64::from(random) * u64::from(length)) >> 32) as u32
}

#[inline(always)]
fn bucket(hash: u32) -> u32 {
    scale(ConnectionKeys::length(maps::connection_capacity()), hash)
}

/// Finds [`Translation::wanted`], and keeps its connection alive. Returns a [`ConnectionRef`].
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

/// The number of the first connection that a tuple of this hash may be of.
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

/// [`find`] for one entry.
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
        // TCP that has not ended goes on for as long as nobody needs its entry.
        if has_expired && (connection.protocol != TCP || connection.is_closed()) {
            return ConnectionRef::NONE.0;
        }
        // Who was faster is a packet of the same connection, unless the entry was there to be claimed.
        if !compare_and_swap(&mut connection.seen, seen, scratch.now) && has_expired {
            return ConnectionRef::NONE.0;
        }
        if connection.protocol != TCP && side == Side::Client {
            connection.states[0] = OPEN;
        }
    }
    ConnectionRef::new(number, side).0
}

/// Ends a connection that [`find`] has found.
#[inline(always)]
pub fn free(connection: &mut Connection) {
    let seen = load(&connection.seen);
    compare_and_swap(&mut connection.seen, seen, Connection::FREE);
}

/// Marks an entry as `new_state` if nobody needs it. Returns 0 if somebody does.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_reclaim(number: u32, now: u64, new_state: u64) -> Status {
    let Some(connection) = maps::connection(number) else {
        return Status::Failed;
    };
    let seen = load(&connection.seen);
    // An endpoint may go without ending its connections.
    let ifindex = connection.device;
    let is_orphaned = || {
        seen != Connection::CLAIMED
            && seen + ORPHAN_CHECK_TICKS < now
            && maps::local_port(&LocalPortKey { ifindex }).is_none()
    };
    let is_free = connection.has_expired(seen, now) || is_orphaned();
    Status::ok_if(is_free && compare_and_swap(&mut connection.seen, seen, new_state))
}

/// Makes the connection of [`Translation::wanted`] to [`Translation::backend`]. Returns a [`ConnectionRef`]: none if the table
/// is full.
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

/// Returns the number of an entry that is [`Connection::CLAIMED`] now, or [`NO_ENTRY`].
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

/// Gives a new connection a source port by which its answers differ from all else, and leaves their tuple in
/// [`Translation::wanted`]. Returns 0 if there is none.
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

/// Lets [`Translation::wanted`] lead to one side of a new connection. Returns 0 if its bucket is full.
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

/// Whether the connection of a key has ended, or its entry is another's by now.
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

#[inline(always)]
pub fn now() -> u64 {
    // SAFETY: the helper has no preconditions.
    Connection::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// The connection whose client has sent a packet that goes to its backend as this. It is not kept alive by that.
#[inline(always)]
pub fn find_by_translated(translated: &Tuple) -> Option<&'static Connection> {
    let reply = translated.reversed();
    let connection = maps::connection(first_candidate(reply.hash())?)?;
    connection
        .sent_by(Side::Backend)
        .is(&reply)
        .then_some(connection)
}
