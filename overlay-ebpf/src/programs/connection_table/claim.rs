//! Finds an entry for a new connection, and enforces each endpoint's [`Quota`].
//!
//! Entries expire without an event, so the usage counters include expired entries until
//! [`sweep`] or a new connection reaches them.

use overlay_ebpf::abi::{Connection, ConnectionFlags, DropReason, LocalPortKey, Quota, Side};

use super::{ConnectionRef, Table, entry, random_below, share};
use crate::programs::{
    atomic::{add, compare_and_swap, load},
    maps,
    subprog::{Bool, Status, Unit, without_unrolling},
};

/// Number of random entries that one [`claim_random`] tries.
const ATTEMPTS: u32 = 16;
/// Maximum number of calls to [`claim_random`] for one connection. Two endpoints at their quota can
/// leave 6% of the table free, and a third can leave 1.5%. Even then, only one connection in 2,000
/// finds no free entry.
const MAX_ROUNDS: u32 = 32;
/// Idle time, in [ticks](Connection::tick), after which an entry can be reclaimed if its endpoint
/// no longer exists.
const ORPHAN_CHECK_TICKS: u64 = 4;
/// Number of entries that one [`sweep`] checks.
const SWEEP_LEN: u32 = 16;
/// Maximum number of sweeps before a connection is rejected for exceeding its quota.
const MAX_SWEEPS: u32 = 12;

/// Global function that marks a random unused entry as [`Connection::CLAIMED`]. Returns a
/// [`ConnectionRef`]. `restriction` is the result of [`share::restriction`].
#[unsafe(export_name = "claim_connection")]
#[inline(never)]
pub extern "C" fn claim(table: Table, now: u64, restriction: u32) -> i32 {
    for round in without_unrolling(MAX_ROUNDS) {
        let found = ConnectionRef(claim_random(table, now, round, restriction));
        if found.is_some() {
            uncount(found.number());
            return found.0;
        }
    }
    table_full(table).0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_random(table: Table, now: u64, round: u32, restriction: u32) -> i32 {
    let may_evict = Bool::from(table.is_external() && round > 0);
    let capacity = table.capacity();
    for _ in without_unrolling(ATTEMPTS) {
        let number = random_below(capacity) | table as u32;
        if try_claim(number, now, may_evict, restriction).is_ok() {
            return ConnectionRef::new(number, Side::Client).0;
        }
    }
    ConnectionRef::NONE.0
}

/// An owner that has used up its quota may only evict one of its own entries.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_claim(number: u32, now: u64, may_evict: Bool, restriction: u32) -> Status {
    let may_evict = match restriction {
        share::UNRESTRICTED => may_evict,
        owner if share::holds(owner, number % Connection::MOST, now) => Bool::True,
        _ => return Status::Failed,
    };
    try_reclaim(number, now, Connection::CLAIMED, may_evict)
}

#[inline(always)]
pub fn table_full(table: Table) -> ConnectionRef {
    ConnectionRef::rejected(match table {
        Table::Internal => DropReason::ServiceTableFull,
        Table::External => DropReason::ExternalTableFull,
    })
}

/// Global function that sets [`Connection::seen`] of entry `number` to `new_state` if the entry is
/// free, expired, orphaned or, with `may_evict`, evictable. Fails if the entry is in use.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn try_reclaim(number: u32, now: u64, new_state: u64, may_evict: Bool) -> Status {
    let Some(connection) = entry(number) else {
        return Status::Failed;
    };
    let seen = load(&connection.seen);
    let is_free = connection.has_expired(seen, now)
        || (may_evict.is_true() && connection.is_evictable(seen, now))
        || is_orphaned(connection, seen, now);
    Status::ok_if(is_free && compare_and_swap(&mut connection.seen, seen, new_state))
}

/// Whether an entry's endpoint no longer exists. An endpoint can be deleted without closing its
/// connections.
#[inline(always)]
pub fn is_orphaned(connection: &Connection, seen: u64, now: u64) -> bool {
    let ifindex = connection.device;
    seen != Connection::CLAIMED
        && seen + ORPHAN_CHECK_TICKS < now
        && maps::local_port(&LocalPortKey { ifindex }).is_none()
}

/// Global function that counts a new entry against the quota of the endpoint behind `ifindex`.
/// Fails if the quota is used up, or if the endpoint already holds `limit` entries.
#[unsafe(export_name = "charge_quota")]
#[inline(never)]
pub extern "C" fn charge(ifindex: u32, limit: u64, now: u64) -> Status {
    let (Some(held), Some(total)) = (
        maps::client_usage(&LocalPortKey { ifindex }),
        maps::total_usage(0),
    ) else {
        return Status::Failed;
    };
    for _ in without_unrolling(MAX_SWEEPS) {
        if load(&total.held) > u64::from(maps::connection_capacity() / 2) {
            sweep(now);
        }
        if is_within_quota(load(held), load(&total.held), limit).is_true() {
            add(held, 1);
            add(&mut total.held, 1);
            return Status::Ok;
        }
    }
    Status::Failed
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_within_quota(held: u64, total: u64, limit: u64) -> Bool {
    Bool::from(held < limit && Quota::admits(held, total, maps::connection_capacity().into()))
}

/// Global function that undoes one [`charge`].
#[unsafe(export_name = "refund_quota")]
#[inline(never)]
pub extern "C" fn refund(ifindex: u32) -> Unit {
    let key = LocalPortKey { ifindex };
    if let Some(total) = maps::total_usage(0) {
        decrement(&mut total.held);
    }
    if let Some(held) = maps::client_usage(&key) {
        decrement(held);
        if load(held) == 0 && maps::local_port(&key).is_none() {
            maps::remove_client_usage(&key);
        }
    }
    Unit::Unit
}

/// Subtracts 1 from a counter. A counter is already 0 if its map was recreated.
#[inline(always)]
fn decrement(counter: &mut u64) {
    if load(counter) != 0 {
        add(counter, u64::MAX);
    }
}

/// Removes a claimed entry from the usage counters.
#[inline(always)]
fn uncount(number: u32) {
    if let Some(connection) = maps::connection(number)
        && connection.has_flag(ConnectionFlags::COUNTED)
    {
        connection.generation = 0;
        refund(connection.device);
    }
}

/// Global function that removes the next [`SWEEP_LEN`] entries from the usage counters if they are
/// unused. CPUs that sweep at the same time may check the same entries, which is harmless.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sweep(now: u64) -> Unit {
    let Some(total) = maps::total_usage(0) else {
        return Unit::Unit;
    };
    let first = load(&total.cursor) as u32;
    let next = first.wrapping_add(SWEEP_LEN);
    total.cursor = if next < maps::connection_capacity() {
        next.into()
    } else {
        0
    };
    for offset in without_unrolling(SWEEP_LEN) {
        sweep_entry(first.wrapping_add(offset), now);
    }
    Unit::Unit
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sweep_entry(number: u32, now: u64) -> Unit {
    if let Some(connection) = maps::connection(number)
        && connection.has_flag(ConnectionFlags::COUNTED)
        && try_reclaim(number, now, Connection::CLAIMED, Bool::False).is_ok()
    {
        uncount(number);
        compare_and_swap(&mut connection.seen, Connection::CLAIMED, Connection::FREE);
    }
    Unit::Unit
}
