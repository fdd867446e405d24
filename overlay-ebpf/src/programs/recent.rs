//! The lossy cache of facts about recently used tuples. The kind of tuple determines the fact:
//!
//! | Tuple | Value |
//! |---|---|
//! | The replies of a connection | The [`owner`] that last used the source port |
//! | The replies of a UDP flow, with source port 0 | The flow that awaits its first reply |
//! | Either direction of a UDP or ICMP flow, without ports | The last flow between the addresses |
//! | A backend's address and port | None: the backend has refused a connection |

use overlay_ebpf::{
    abi::{Connection, RecentTuples, Record, Side, Translation},
    packet::{
        ip_protocol::{TCP, UDP},
        tuple::Tuple,
    },
};

use super::{
    atomic::{load, store},
    connection_table::{ConnectionRef, Table},
    maps,
    subprog::{Unit, scratch_mut},
};

/// How long a source port stays with its owner, in ticks. This covers Linux's TIME_WAIT of 60 s.
const OWNER_TICKS: u64 = 60;
/// A value that refers to no entry as a [`ConnectionRef`], and almost never equals an [`owner`].
pub const FOREIGN: u32 = Record::MAX_VALUE;

/// Returns the value that identifies the connections of a client that uses `tuple`.
#[inline(always)]
pub fn owner(tuple: &Tuple) -> u32 {
    tuple.hash() & Record::MAX_VALUE
}

/// Returns the record for a tuple's hash, however old it is.
#[inline(always)]
pub fn get(hash: u32, table: Table) -> Option<Record> {
    let record = find_record(hash, table);
    (record != 0).then_some(Record(record))
}

/// Whether a client other than `owner` has recently used the reply tuple with this hash.
#[inline(always)]
pub fn has_other_owner(hash: u32, table: Table, owner: u32, now: u64) -> bool {
    get(hash, table).is_some_and(|it| it.value() != owner && it.age(now) <= OWNER_TICKS)
}

/// Whether `owner` has recently used the reply tuple with this hash.
#[inline(always)]
pub fn is_owned_by(hash: u32, table: Table, owner: u32, now: u64) -> bool {
    get(hash, table).is_some_and(|it| it.value() == owner && it.age(now) <= OWNER_TICKS)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_record(hash: u32, table: Table) -> u64 {
    let Some(bucket) = maps::recent_tuples(RecentTuples::bucket(hash, table.is_external())) else {
        return 0;
    };
    let wanted = Record::new(hash, 0, 0);
    for record in &bucket.records {
        let record = load(record);
        if record == 0 || wanted.has_same_tuple(Record(record)) {
            return record;
        }
    }
    0
}

/// Global function that stores `value` for a tuple's hash.
#[unsafe(export_name = "put_record")]
#[inline(never)]
pub extern "C" fn put(hash: u32, table: Table, value: u32, now: u64) -> Unit {
    let Some(bucket) = maps::recent_tuples(RecentTuples::bucket(hash, table.is_external())) else {
        return Unit::Unit;
    };
    let new = Record::new(hash, value, now);
    // The greatest age so far, followed by three bits for the position of that record.
    let mut oldest = 0;
    for (position, record) in bucket.records.iter_mut().enumerate() {
        let old = Record(load(record));
        if old.0 == 0 || new.has_same_tuple(old) {
            store(record, new.0);
            return Unit::Unit;
        }
        oldest = branchless_max(oldest, old.age(now) << 3 | position as u64);
    }
    store(&mut bucket.records[oldest as usize & 7], new.0);
    Unit::Unit
}

/// Returns the greater of two values below 2⁶³. A branch would double the paths that the verifier
/// checks in each iteration of a loop.
#[inline(always)]
fn branchless_max(a: u64, b: u64) -> u64 {
    let difference = a.wrapping_sub(b);
    a.wrapping_sub(difference & core::hint::black_box((difference as i64 >> 63) as u64))
}

/// Global function that records the facts about a connection. Overwrites [`Translation::wanted`].
#[unsafe(export_name = "remember_connection")]
#[inline(never)]
pub extern "C" fn remember(scratch: *mut Translation, found: i32) -> Unit {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Unit::Unit;
    };
    let table = found.table();
    let client = load_tuple(scratch, found.with_side(Side::Client).0) & Record::MAX_VALUE;
    if connection.protocol != Connection::FRAGMENT_HINT {
        let reply = load_tuple(scratch, found.with_side(Side::Backend).0);
        put(reply, table, client, scratch.now);
    }
    if connection.protocol != TCP && !connection.is_return() {
        remember_datagrams(scratch, found.0);
    }
    Unit::Unit
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn remember_datagrams(scratch: *mut Translation, found: i32) -> Unit {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Unit::Unit;
    };
    let table = found.table();
    if connection.protocol != Connection::FRAGMENT_HINT {
        let reply = found.with_side(Side::Backend).0 as u32;
        scratch.wanted.source_port = 0;
        if connection.protocol == UDP && connection.states[Side::Backend as usize] == 0 {
            put(hash_wanted(scratch), table, reply, scratch.now);
        }
        scratch.wanted.destination_port = 0;
        put(hash_wanted(scratch), table, reply, scratch.now);
    }
    let request = found.with_side(Side::Client).0;
    load_tuple(scratch, request);
    scratch.wanted.protocol = scratch.packet.tuple.protocol;
    (scratch.wanted.source_port, scratch.wanted.destination_port) = (0, 0);
    put(hash_wanted(scratch), table, request as u32, scratch.now)
}

/// Global function that sets [`Translation::wanted`] to the tuple that one side of a connection
/// sends, and returns its hash.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn load_tuple(scratch: *mut Translation, found: i32) -> u32 {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return 0;
    };
    super::connection_table::copy_tuple(connection, found.side(), &mut scratch.wanted);
    scratch.wanted.hash()
}

/// Global function that returns the hash of [`Translation::wanted`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn hash_wanted(scratch: *mut Translation) -> u32 {
    scratch_mut(scratch).map_or(0, |scratch| scratch.wanted.hash())
}
