//! Backend selection. It runs for the first packet of a connection, and again for the first packet
//! after each change to the maps.

use core::hint::black_box;

use overlay_ebpf::{
    abi::{
        BackendKey, BackendStatsKey, Connection, ConnectionFlags, DropReason, FINISHED, Ip,
        Service, Translation,
    },
    packet::{ip_protocol::TCP, tcp, tuple::Packet},
};

use super::{
    fragment, handshake,
    lookup::{self, Owner, PortMatch, find_backend_mac},
    refusal,
};
use crate::programs::{
    atomic,
    connection_table::{self, ConnectionRef, Table, random_below},
    mac::mac_eq,
    maps,
    subprog::{Bool, Status, scratch_mut},
    words,
};

/// Maximum number of backends that are considered for one connection.
const MAX_PICKS: u32 = 8;

/// Returns the packet's connection, or the reason to reject the packet. `existing` is the result of
/// the table lookup. That connection is kept if its backend is still valid, and otherwise a new one
/// is opened.
#[inline(always)]
pub fn connection(scratch: &mut Translation, existing: ConnectionRef) -> ConnectionRef {
    let found = ConnectionRef(select_connection(scratch, existing.0));
    if found.0 != ConnectionRef::rejected(DropReason::ServiceNoBackend).0
        || scratch.service.backends == 0
    {
        return found;
    }
    // The service has backends, but its list is gone. The agent has therefore replaced the list
    // since the service was looked up, and a second lookup finds the new list.
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    ConnectionRef(select_connection(scratch, ConnectionRef::NONE.0))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn select_connection(scratch: *mut Translation, existing: i32) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    if !lookup::find_endpoint(scratch).is_ok() {
        return ConnectionRef::NONE.0;
    }
    let opens = scratch.packet.tuple.protocol != u64::from(TCP)
        || tcp::is_initial_syn(scratch.packet.flags as u8);
    scratch.backend = Ip::of([black_box(0); 2]);
    let mut flags = 0;
    if let Some(connection) = ConnectionRef(existing).connection() {
        words::copy(&connection.backend, &mut scratch.backend);
        if can_keep_backend(scratch, existing, opens.into()).is_true() {
            connection.set_validated(scratch.generation);
            return existing;
        }
        flags = handshake::retries_after(connection);
        if flags == 0 {
            // Only a backend that has not accepted the previous SYN is avoided.
            scratch.backend = Ip::of([black_box(0); 2]);
        }
        connection_table::free(connection);
    }
    if !opens {
        return ConnectionRef::rejected(DropReason::ServiceNoConnection).0;
    }
    if !lookup::is_source_valid(scratch).is_true() {
        // A packet with a spoofed source must not use up an entry. The anti-spoofing check drops it
        // later.
        return ConnectionRef::NONE.0;
    }
    let port = lookup::find_service(scratch);
    if port == PortMatch::None {
        return ConnectionRef::rejected(DropReason::ServiceNoPort).0;
    }
    flags |= handshake::retry_flag(scratch, port, flags);
    let table = lookup::table_of_client(scratch);
    let affinity = match scratch.packet.has(Packet::REORDERED)
        && fragment::follow_earlier_fragments(scratch).is_ok()
    {
        true => Affinity::Found,
        false => find_affinity_backend(scratch, table),
    };
    if affinity != Affinity::Found {
        match pick_backend(scratch, table) {
            Pick::None => return ConnectionRef::rejected(DropReason::ServiceNoBackend).0,
            Pick::Refusing if flags & ConnectionFlags::RETRIES != 0 => {
                flags &= !ConnectionFlags::MAY_RETRY;
            }
            Pick::Refusing | Pick::Usable => {}
        }
        if affinity == Affinity::Missing {
            let affinity = connection_table::open(scratch, table, 0);
            if affinity.is_none() {
                return affinity.0;
            }
        }
    }
    if !lookup::find_target_port(scratch).is_ok() {
        return ConnectionRef::rejected(DropReason::ServiceNoBackend).0;
    }
    scratch.hairpin = mac_eq(&scratch.client_mac, &scratch.backend_mac).into();
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    let found = connection_table::open(scratch, table, flags);
    if found.is_some() {
        count_connection(scratch);
    }
    found.0
}

/// Whether an existing connection can keep using [`Translation::backend`]. `opens` is true if the
/// packet could start a new connection instead.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn can_keep_backend(scratch: *mut Translation, existing: i32, opens: Bool) -> Bool {
    let (Some(scratch), Some(connection)) =
        (scratch_mut(scratch), ConnectionRef(existing).connection())
    else {
        return Bool::False;
    };
    if connection.protocol == TCP && opens.is_true() {
        // If the backend never replied, a retransmitted SYN is sent to another backend. A SYN after
        // a reply is either a duplicate or a new connection from the same port.
        let [client, backend] = connection.states;
        if connection.is_closed() || backend == 0 || client == FINISHED {
            return Bool::False;
        }
    }
    if !find_backend_mac(scratch).is_ok() || !mac_eq(&scratch.backend_mac, &connection.backend_mac)
    {
        return Bool::False;
    }
    if !opens.is_true() || connection.has_flag(ConnectionFlags::RELATED) {
        return Bool::from(lookup::destination_owner(scratch) == Owner::Service);
    }
    if lookup::find_service(scratch) == PortMatch::None
        || !lookup::find_target_port(scratch).is_ok()
    {
        return Bool::False;
    }
    let draining = scratch.service.list | Service::DRAINING;
    Bool::from(
        scratch.service.target_port == connection.backend_port
            && (is_ready(scratch)
                || lookup::is_backend_listed(scratch, draining, lookup::MAX_LIST_LEN)),
    )
}

/// Whether [`Translation::backend`] accepts new connections to [`Translation::service`].
#[inline(always)]
pub fn is_ready(scratch: &mut Translation) -> bool {
    lookup::is_backend_listed(scratch, scratch.service.list, scratch.service.backends)
}

/// The result of [`pick_backend`].
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Pick {
    /// The service has no backend.
    None = 0,
    Usable = 1,
    /// Every backend that was considered has recently refused a connection.
    Refusing = 2,
}

/// Sets [`Translation::backend`] to a random backend. If possible, that backend differs from the
/// current value and has not recently refused a connection.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn pick_backend(scratch: *mut Translation, table: Table) -> Pick {
    let Some(scratch) = scratch_mut(scratch) else {
        return Pick::None;
    };
    let count = scratch.service.backends;
    let first = random_below(count);
    // The first picks are random, so that the load of a skipped backend is spread evenly. The later
    // picks are consecutive, so that all backends of a small service are considered.
    for pick in 0..MAX_PICKS {
        let position = match pick {
            1 | 2 => random_below(count),
            _ => first.wrapping_add(pick).checked_rem(count).unwrap_or(0),
        };
        match try_backend(scratch, table, position, Bool::True) {
            Pick::Refusing => {}
            result => return result,
        }
    }
    // Some of the backends may listen again, so any of them is a better choice than the one that
    // has just refused this connection.
    let second = first.wrapping_add(1).checked_rem(count).unwrap_or(0);
    let result = match try_backend(scratch, table, first, Bool::False) {
        Pick::Refusing => try_backend(scratch, table, second, Bool::False),
        result => result,
    };
    match result {
        Pick::None => Pick::None,
        Pick::Usable | Pick::Refusing => Pick::Refusing,
    }
}

/// Sets [`Translation::backend`] to the backend at `position`, unless that is the current value. With
/// `skips_refusing`, a backend that has recently refused a connection is skipped too.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_backend(
    scratch: *mut Translation,
    table: Table,
    position: u32,
    skips_refusing: Bool,
) -> Pick {
    let Some(scratch) = scratch_mut(scratch) else {
        return Pick::None;
    };
    let previous = scratch.backend;
    if !load_backend(scratch, position).is_ok() {
        return Pick::None;
    }
    let has_choice = scratch.service.backends > 1;
    if has_choice
        && (previous.difference(&scratch.backend) == 0
            || (skips_refusing.is_true() && handshake::has_refused(scratch, table)))
    {
        scratch.backend = previous;
        return Pick::Refusing;
    }
    Pick::Usable
}

/// Sets [`Translation::backend`] and its MAC to the backend at `position` in the service's list.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn load_backend(scratch: *mut Translation, position: u32) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let (list, position) = (scratch.service.list, position.into());
    let Some(backend) = maps::backend(&BackendKey { list, position }) else {
        return Status::Failed;
    };
    words::copy(backend, &mut scratch.backend);
    find_backend_mac(scratch)
}

/// The result of [`find_affinity_backend`].
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Affinity {
    /// The service has no session affinity, or the client's backend refuses this port. In the
    /// latter case, the client keeps that backend for its other ports.
    Unused = 0,
    Found = 1,
    /// The client has no backend yet. [`Translation::wanted`] is the key for a new affinity entry.
    Missing = 2,
}

/// Session affinity: sets [`Translation::backend`] to the backend of the client's other
/// connections.
#[inline(always)]
pub fn find_affinity_backend(scratch: &mut Translation, table: Table) -> Affinity {
    match scratch.service.affinity {
        0 => Affinity::Unused,
        _ => find_affinity_entry(scratch, table),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_affinity_entry(scratch: *mut Translation, table: Table) -> Affinity {
    let Some(scratch) = scratch_mut(scratch) else {
        return Affinity::Unused;
    };
    scratch.wanted.source_port = 0;
    scratch.wanted.destination_port = 0;
    scratch.wanted.protocol = Connection::AFFINITY.into();
    let Some(affinity) = connection_table::find_in(table, scratch).connection() else {
        return Affinity::Missing;
    };
    words::copy(&affinity.backend, &mut scratch.backend);
    if !is_ready(scratch) || !find_backend_mac(scratch).is_ok() {
        connection_table::free(affinity);
        return Affinity::Missing;
    }
    match handshake::has_refused(scratch, table) {
        true => Affinity::Unused,
        false => Affinity::Found,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_connection(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let has_ready = scratch.service.list & Service::NONE_READY == 0;
    refusal::clear(&scratch.packet.tuple.destination, scratch.vni, has_ready);
    let key = BackendStatsKey {
        service: scratch.packet.tuple.destination,
        backend: scratch.backend,
        vni: scratch.vni.into(),
    };
    let Some(count) = maps::backend_stats(&key) else {
        return Status::Failed;
    };
    atomic::add(count, 1);
    Status::Ok
}
