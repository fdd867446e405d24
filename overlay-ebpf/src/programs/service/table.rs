//! The table of connections, which all processors share without a lock.
//!
//! Whoever changes [`Connection::seen`] by compare-and-swap has the entry: a packet keeps it for its connection, and
//! a new connection claims it when it has expired.

use core::{
    intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg},
    ptr,
};

use aya_ebpf::helpers::bpf_get_prandom_u32;
use overlay_ebpf::{
    abi::{Connection, ConnectionKeys, LocalPortKey, OPEN, Side, Translation},
    packet::ip_protocol::TCP,
};

use super::given;
use crate::programs::{maps, words};

/// Entries that a new connection tries. In a table that is three quarters full, one in 10,000 finds none.
const TRIES: u32 = 32;
/// Source ports that it tries.
const PORTS: u32 = 8;
/// Ticks without a packet after which an entry is asked whether its endpoint is still there.
const IDLE: u64 = 30;

/// The number of a connection and, in the lowest bit, a [`Side`]; negative for none.
#[derive(Clone, Copy)]
pub struct Found(pub i32);

pub const NONE: i32 = -1;

impl Found {
    #[inline(always)]
    pub fn connection(self) -> Option<&'static mut Connection> {
        // The map has no entry of a negative number.
        maps::connection(self.0 as u32 >> 1)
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
pub fn read(word: &u64) -> u64 {
    // SAFETY: the reference is valid.
    unsafe { ptr::read_volatile(word) }
}

/// Whether the word was `old`, and is `new` now. What was written before is seen before.
#[inline(always)]
fn swap(word: &mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the reference is valid.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new).1 }
}

/// A number below `length`.
#[inline(always)]
pub fn below(length: u32, random: u32) -> u32 {
    ((u64::from(random) * u64::from(length)) >> 32) as u32
}

#[inline(always)]
fn bucket(hash: u32) -> u32 {
    below(ConnectionKeys::length(maps::connections()), hash)
}

/// Finds [`Translation::wanted`], and keeps its connection alive. Returns a [`Found`].
#[unsafe(export_name = "find_connection")]
#[inline(never)]
pub extern "C" fn find(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return NONE;
    };
    let hash = work.wanted.hash();
    let Some(bucket) = maps::connection_keys(bucket(hash)) else {
        return NONE;
    };
    let wanted = ConnectionKeys::key(hash, 0);
    for pair in &bucket.pairs {
        let pair = read(pair);
        if pair == 0 {
            break;
        }
        for key in [pair as u32, (pair >> 32) as u32] {
            if key ^ wanted < Connection::MOST {
                let found = keep_connection(work, key ^ wanted);
                if found >= 0 {
                    return found;
                }
            }
        }
    }
    NONE
}

/// The number of the first connection that a tuple of this hash may be of.
#[inline(always)]
pub fn first_candidate(hash: u32) -> Option<u32> {
    let wanted = ConnectionKeys::key(hash, 0);
    let pairs = maps::connection_keys(bucket(hash))?.pairs.iter().map(read);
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
extern "C" fn keep_connection(work: *mut Translation, number: u32) -> i32 {
    let (Some(work), Some(connection)) = (given(work), maps::connection(number)) else {
        return NONE;
    };
    let seen = read(&connection.seen);
    let side = if seen <= Connection::CLAIMED {
        return NONE;
    } else if connection.sent_by(Side::Client).is(&work.wanted) {
        Side::Client
    } else if connection.sent_by(Side::Backend).is(&work.wanted) {
        Side::Backend
    } else {
        return NONE;
    };
    if seen != work.now {
        let has_expired = connection.has_expired(seen, work.now);
        // TCP that has not ended goes on for as long as nobody needs its entry.
        if has_expired && (connection.protocol != TCP || connection.is_closed()) {
            return NONE;
        }
        // Who was faster is a packet of the same connection, unless the entry was there to be claimed.
        if !swap(&mut connection.seen, seen, work.now) && has_expired {
            return NONE;
        }
        if connection.protocol != TCP && side == Side::Client {
            connection.states[0] = OPEN;
        }
    }
    (number << 1 | side as u32) as i32
}

/// Ends a connection that [`find`] has found.
#[inline(always)]
pub fn end(connection: &mut Connection) {
    let seen = read(&connection.seen);
    swap(&mut connection.seen, seen, Connection::FREE);
}

/// Marks an entry as `taken` if nobody needs it. Returns 0 if somebody does.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn take_connection(number: u32, now: u64, taken: u64) -> i32 {
    let Some(connection) = maps::connection(number) else {
        return 0;
    };
    let seen = read(&connection.seen);
    // An endpoint may go without ending its connections.
    let ifindex = connection.device;
    let is_left = || {
        seen != Connection::CLAIMED
            && seen + IDLE < now
            && maps::local_port(&LocalPortKey { ifindex }).is_none()
    };
    let is_free = connection.has_expired(seen, now) || is_left();
    i32::from(is_free && swap(&mut connection.seen, seen, taken))
}

/// Makes the connection of [`Translation::wanted`] to [`Translation::backend`]. Returns a [`Found`]: none if the table
/// is full.
#[unsafe(export_name = "open_connection")]
#[inline(never)]
pub extern "C" fn open(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return NONE;
    };
    let number = claim_connection(work.now);
    let Some(connection) = maps::connection(number as u32) else {
        return NONE;
    };
    let wanted = &work.wanted;
    words::copy(&wanted.source, &mut connection.client);
    words::copy(&wanted.destination, &mut connection.service);
    words::copy(&work.backend, &mut connection.backend);
    connection.device = wanted.device;
    connection.client_port = wanted.source_port;
    connection.service_port = wanted.destination_port;
    connection.backend_port = match work.service.target_port {
        0 => wanted.destination_port,
        port => port,
    };
    connection.generation = work.generation;
    let [a, b, c] = work.backend_mac;
    connection.backend_mac = [a, b, c];
    connection.states = [0; 2];
    connection.protocol = wanted.protocol as u8;
    connection.hairpin = work.hairpin as u8;
    connection.affinity = work.service.affinity;
    let found = number << 1;
    let is_linked = link_connection(work, found) != 0
        && (connection.protocol == Connection::AFFINITY
            || find_source_port(work, found) != 0 && link_connection(work, found | 1) != 0);
    let (seen, found) = match is_linked {
        true => (work.now, found),
        false => (Connection::FREE, NONE),
    };
    swap(&mut connection.seen, Connection::CLAIMED, seen);
    found
}

/// Returns the number of an entry that is [`Connection::CLAIMED`] now, or [`NONE`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_connection(now: u64) -> i32 {
    for _ in 0..TRIES {
        // SAFETY: the helper has no preconditions.
        let number = below(maps::connections(), unsafe { bpf_get_prandom_u32() });
        if take_connection(number, now, Connection::CLAIMED) != 0 {
            return number as i32;
        }
    }
    NONE
}

/// Gives a new connection a source port by which its answers differ from all else, and leaves their tuple in
/// [`Translation::wanted`]. Returns 0 if there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_source_port(work: *mut Translation, found: i32) -> i32 {
    let (Some(work), Some(connection)) = (given(work), Found(found).connection()) else {
        return 0;
    };
    for attempt in 0..PORTS {
        connection.source_port = Connection::source_port(connection.client_port, attempt);
        work.wanted = connection.sent_by(Side::Backend);
        if !work.wanted.is(&work.packet.tuple) && find(work) < 0 {
            return 1;
        }
    }
    0
}

/// Lets [`Translation::wanted`] lead to one side of a new connection. Returns 0 if its bucket is full.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn link_connection(work: *mut Translation, found: i32) -> i32 {
    let (Some(work), Some(connection)) = (given(work), Found(found).connection()) else {
        return 0;
    };
    let hash = work.wanted.hash();
    let number = bucket(hash);
    let Some(bucket) = maps::connection_keys(number) else {
        return 0;
    };
    let new = ConnectionKeys::key(hash, found as u32 >> 1);
    for way in 0..ConnectionKeys::WAYS {
        let (pair, shift) = (&mut bucket.pairs[way as usize / 2], way % 2 * 32);
        let (old, place) = (read(pair), number * ConnectionKeys::WAYS + way);
        let key = (old >> shift) as u32;
        if (key == 0 || is_left_key(key, place, work.now) != 0)
            && swap(pair, old, old ^ u64::from(key ^ new) << shift)
        {
            match Found(found).side() {
                Side::Client => connection.keys[0] = place as u16,
                Side::Backend => connection.keys[1] = place as u16,
            }
            return 1;
        }
    }
    0
}

/// Whether the connection of a key has ended, or its entry is another's by now.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_left_key(key: u32, place: u32, now: u64) -> i32 {
    let number = key % Connection::MOST;
    let Some(connection) = maps::connection(number) else {
        return 1;
    };
    if read(&connection.seen) == Connection::CLAIMED {
        return 0;
    }
    let [client, backend] = connection.keys;
    if client != place as u16 && backend != place as u16 {
        return 1;
    }
    take_connection(number, now, Connection::FREE)
}
