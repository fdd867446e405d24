//! Applies the [`Quota`] to the owners of `external_conns`: published services and their backends.
//!
//! Connections take random entries, so the first entries of the table are a sample of all of them.
//! The quota is checked on that sample, which needs no counters. The sample is fixed, because a
//! flood would retry until it drew a favourable one.

use overlay_ebpf::abi::{AddressKey, Connection, LocalPortKey, Quota, Translation};

use super::{Table, claim::is_orphaned, random_below};
use crate::programs::{
    atomic::{compare_and_swap, load},
    mac::{SERVICE_MAC_WORDS, mac_eq, mac_words},
    maps,
    subprog::{Unit, argument, without_unrolling},
};

/// A value that no [`Connection::external_owner`] has.
pub const UNRESTRICTED: u32 = 0;

/// The sample has this many groups of this many entries. The verifier checks one group only.
const GROUP_LEN: u32 = 8;

/// The units of two counters in one integer: the free entries, and those of the new connection's
/// owner.
const FREE: u32 = 1;
const OWN: u32 = 1 << 8;

/// Global function that returns the owner of the new connection [`Translation::wanted`] if that
/// owner has used up its quota, and [`UNRESTRICTED`] otherwise.
#[unsafe(export_name = "check_external_quota")]
#[inline(never)]
pub extern "C" fn restriction(scratch: *const Translation, table: Table) -> u32 {
    let (Some(scratch), true) = (argument(scratch), table.is_external()) else {
        return UNRESTRICTED;
    };
    let owner = Connection::external_owner(&scratch.wanted.destination, scratch.wanted.device);
    let mut counts = 0;
    for group in without_unrolling(GROUP_LEN) {
        counts += sample_external_group(group * GROUP_LEN, owner, scratch.now);
        // The quota holds even if the owner has all entries that are not known to be free.
        if admits(GROUP_LEN * GROUP_LEN - counts % OWN, counts % OWN) {
            return UNRESTRICTED;
        }
    }
    sweep_removed_services();
    let own = counts / OWN;
    // The table may have free entries although the sample has none.
    match own == 0 || admits(own, counts % OWN) {
        true => UNRESTRICTED,
        false => owner,
    }
}

/// Whether the entry at `index` counts towards the quota of `owner`.
#[inline(always)]
pub fn holds(owner: u32, index: u32, now: u64) -> bool {
    sample_external_entry(index, owner, now) == OWN
}

#[inline(always)]
fn admits(held: u32, free: u32) -> bool {
    Quota::admits(held.into(), 0, free.into())
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sample_external_group(first: u32, owner: u32, now: u64) -> u32 {
    let sample = |offset| sample_external_entry(first + offset, owner, now);
    without_unrolling(GROUP_LEN).map(sample).sum()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sample_external_entry(index: u32, owner: u32, now: u64) -> u32 {
    let Some(connection) = maps::external_connection(index) else {
        return 0;
    };
    let seen = load(&connection.seen);
    if connection.is_closed()
        || connection.has_expired(seen, now)
        || is_orphaned(connection, seen, now)
    {
        FREE
    } else if Connection::external_owner(&connection.service, connection.device) == owner {
        OWN
    } else {
        0
    }
}

/// Global function that frees the entries of removed services in a random group. Their clients may
/// never send another packet. Sweeping the sample instead would make the table look empty.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sweep_removed_services() -> Unit {
    for _ in without_unrolling(GROUP_LEN) {
        free_if_service_removed(random_below(maps::external_capacity()));
    }
    Unit::Unit
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn free_if_service_removed(index: u32) -> Unit {
    let Some(connection) = maps::external_connection(index) else {
        return Unit::Unit;
    };
    let seen = load(&connection.seen);
    if seen <= Connection::CLAIMED || connection.is_return() || connection.is_direct() {
        return Unit::Unit;
    }
    let ifindex = connection.device;
    let Some(port) = maps::local_port(&LocalPortKey { ifindex }) else {
        return Unit::Unit;
    };
    let (vni, address) = (port.vni, connection.service.bytes);
    let owner = maps::address(&AddressKey { vni, address }).map(mac_words);
    if !owner.is_some_and(|mac| mac_eq(&mac, &SERVICE_MAC_WORDS)) {
        compare_and_swap(&mut connection.seen, seen, Connection::FREE);
    }
    Unit::Unit
}
