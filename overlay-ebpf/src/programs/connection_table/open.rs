//! Creates a connection: fills in a claimed entry, chooses the source port that the backend sees,
//! and adds a key for each direction.

use overlay_ebpf::{
    abi::{
        Connection, ConnectionFlags, ConnectionKeys, DeviceFlags, DropReason, Record, Side,
        Translation,
    },
    packet::tuple::Packet,
};

use super::{
    BUCKETS_PER_KEY, ConnectionRef, Table, claim, copy_tuple, entry, is_taken, next_key_hash, share,
};
use crate::programs::{
    atomic::{compare_and_swap, load},
    device_flags, maps, recent,
    subprog::{Bool, Status, Unit, scratch_mut, without_unrolling},
    words,
};

/// Creates the connection from the tuple [`Translation::wanted`] to [`Translation::backend`], or
/// returns the reason why it cannot be created. Overwrites `wanted`.
///
/// `flags` are [`ConnectionFlags`]. With `RELATED`, the connection's reply tuple is that of the
/// current packet.
#[inline(always)]
pub fn open(scratch: &mut Translation, table: Table, flags: u32) -> ConnectionRef {
    let mut flags = flags;
    if table == Table::Internal {
        // A backend opens related flows, so they must not use up its client's quota.
        let limit = match flags & ConnectionFlags::RELATED {
            0 => u64::MAX,
            _ => u64::from(maps::connection_capacity() / 8 * 5),
        };
        if !claim::charge(scratch.wanted.device, limit, scratch.now).is_ok() {
            return ConnectionRef::rejected(DropReason::ServiceQuota);
        }
        flags |= ConnectionFlags::COUNTED;
    }
    ConnectionRef(open_connection(scratch, table, flags))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_connection(scratch: *mut Translation, table: Table, flags: u32) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let restriction = share::restriction(scratch, table);
    let client = ConnectionRef(claim::claim(table, scratch.now, restriction));
    let Some(connection) = client.connection() else {
        if flags & ConnectionFlags::COUNTED != 0 {
            claim::refund(scratch.wanted.device);
        }
        return client.0;
    };
    init_connection(scratch, client.0, flags);
    let backend = client.with_side(Side::Backend);
    let found = if !link_connection(scratch, client.0).is_ok() {
        claim::table_full(table)
    } else if connection.protocol >= Connection::FRAGMENT_HINT {
        // The pseudo protocols have no replies.
        client
    } else if !assign_source_port(scratch, connection, client, table) {
        ConnectionRef::rejected(DropReason::ServicePortsExhausted)
    } else if !link_connection(scratch, backend.0).is_ok() {
        claim::table_full(table)
    } else {
        client
    };
    let seen = if found.is_some() {
        scratch.now
    } else {
        Connection::FREE
    };
    compare_and_swap(&mut connection.seen, Connection::CLAIMED, seen);
    scratch.packet.form |= Packet::FIRST_IN_TICK;
    found.0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn init_connection(scratch: *mut Translation, found: i32, flags: u32) -> Unit {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Unit::Unit;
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
    connection.generation = flags;
    connection.set_validated(scratch.generation);
    let [a, b, c] = scratch.backend_mac;
    connection.backend_mac = [a, b, c];
    connection.states = [0; 2];
    connection.protocol = wanted.protocol as u8;
    connection.hairpin = scratch.hairpin as u8;
    connection.affinity = scratch.service.affinity;
    let role = match found.table() {
        Table::Internal => DeviceFlags::CLIENT,
        Table::External if connection.is_return() => DeviceFlags::PUBLISHED,
        Table::External => DeviceFlags::INGRESS,
    };
    let moved = if connection.is_direct() {
        DeviceFlags::MOVED
    } else {
        0
    };
    device_flags::add(connection.device, role | moved);
    Unit::Unit
}

/// Assigns a new connection a source port that makes its reply tuple unique. Replaces the client's
/// tuple in [`Translation::wanted`] with the reply tuple. Fails if every port that it tries is in
/// use.
#[inline(always)]
fn assign_source_port(
    scratch: &mut Translation,
    connection: &mut Connection,
    found: ConnectionRef,
    table: Table,
) -> bool {
    let owner = recent::hash_wanted(scratch) & Record::MAX_VALUE;
    copy_tuple(connection, Side::Backend, &mut scratch.wanted);
    if connection.has_flag(ConnectionFlags::RELATED) {
        connection.source_port = scratch.packet.tuple.destination_port;
        scratch.wanted.destination_port = connection.source_port;
        return true;
    }
    (0..Connection::PORT_ATTEMPTS / GROUP_LEN)
        .any(|group| choose_source_port(scratch, found.0, table, owner, group * GROUP_LEN).is_ok())
}

/// Number of attempts in one call of [`choose_source_port`].
const GROUP_LEN: u32 = 16;
const _: () = assert!(Connection::PORT_ATTEMPTS % GROUP_LEN == 0);

/// Global function that makes the attempts of [`assign_source_port`] from number `first` on.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn choose_source_port(
    scratch: *mut Translation,
    found: i32,
    table: Table,
    owner: u32,
    first: u32,
) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    for offset in without_unrolling(GROUP_LEN) {
        if propose_source_port(scratch, found, owner, first + offset).is_ok()
            && !is_taken(table, scratch)
        {
            return Status::Ok;
        }
    }
    Status::Failed
}

/// Sets the source port for one attempt. Fails if that port is unsuitable, even though no
/// connection in the table may use it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn propose_source_port(
    scratch: *mut Translation,
    found: i32,
    owner: u32,
    attempt: u32,
) -> Status {
    let found = ConnectionRef(found);
    let (Some(scratch), Some(connection)) = (scratch_mut(scratch), found.connection()) else {
        return Status::Failed;
    };
    connection.source_port = Connection::candidate_port(connection.client_port, owner, attempt);
    scratch.wanted.destination_port = connection.source_port;
    // The two directions of a hairpin connection must have different tuples.
    if connection.hairpin != 0
        && connection.client_port == connection.backend_port
        && connection.source_port == connection.service_port
    {
        return Status::Failed;
    }
    // The previous user of a port may be a direct connection, or may have left the backend in
    // TIME_WAIT. The later attempts accept that risk, because it only delays the connection.
    let hash = recent::hash_wanted(scratch);
    Status::ok_if(
        attempt >= Connection::PORT_ATTEMPTS / 2
            || !recent::has_other_owner(hash, found.table(), owner, scratch.now),
    )
}

/// Adds a key that maps the tuple [`Translation::wanted`] to one side of a new connection. Fails if
/// all of the tuple's buckets are full.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn link_connection(scratch: *mut Translation, found: i32) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let mut hash = scratch.wanted.hash();
    for way in without_unrolling(BUCKETS_PER_KEY * ConnectionKeys::WAYS) {
        if try_link(found, hash, way, scratch.now).is_ok() {
            return Status::Ok;
        }
        hash = next_key_hash(hash, way + 1);
    }
    Status::Failed
}

/// Writes a connection's key at position `way` of its buckets. Fails if that position is in use.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_link(found: i32, hash: u32, way: u32, now: u64) -> Status {
    let found = ConnectionRef(found);
    let table = found.table();
    let bucket = table.bucket(hash, way / ConnectionKeys::WAYS);
    let position = bucket * ConnectionKeys::WAYS + way % ConnectionKeys::WAYS;
    let Some(bucket) = table.keys(bucket) else {
        return Status::Failed;
    };
    let (pair, shift) = (
        &mut bucket.pairs[position as usize / 2 % 8],
        position % 2 * 32,
    );
    let old = load(pair);
    let key = (old >> shift) as u32;
    let number = key % Connection::MOST | table as u32;
    if key != 0 && !is_stale_key(number, position, now).is_true() {
        return Status::Failed;
    }
    let new = ConnectionKeys::key(hash, found.number() % Connection::MOST);
    let (true, Some(connection)) = (
        compare_and_swap(pair, old, old ^ u64::from(key ^ new) << shift),
        found.connection(),
    ) else {
        return Status::Failed;
    };
    match found.side() {
        Side::Client => connection.keys[0] = position as u16,
        Side::Backend => connection.keys[1] = position as u16,
    }
    Status::Ok
}

/// Whether the key at `position`, which points to entry `number`, can be overwritten because its
/// connection has ended or the entry has been reused. Frees the entry if it has expired.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_stale_key(number: u32, position: u32, now: u64) -> Bool {
    let Some(connection) = entry(number) else {
        return Bool::True;
    };
    if load(&connection.seen) == Connection::CLAIMED {
        return Bool::False;
    }
    let [client, backend] = connection.keys;
    if client != position as u16 && backend != position as u16 {
        return Bool::True;
    }
    Bool::from(claim::try_reclaim(number, now, Connection::FREE, Bool::False).is_ok())
}
