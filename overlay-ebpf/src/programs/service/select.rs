//! Backend selection. It runs for the first packet of a connection, and again for the first packet
//! after each change to the maps.

use core::{
    hint::black_box,
    intrinsics::{AtomicOrdering::Relaxed, atomic_xadd},
};

use aya_ebpf::helpers::bpf_get_prandom_u32;
use overlay_ebpf::{
    abi::{
        Address, AddressKey, BackendKey, BackendStatsKey, Connection, DropReason, FINISHED, Ip,
        LocalPortKey, ServiceKey, Translation,
    },
    packet::{ip_protocol::TCP, tcp},
};

use super::mac::{SERVICE_MAC_WORDS, mac_eq};
use crate::programs::{
    connection_table::{self, ConnectionRef},
    maps,
    subprog::{Bool, Status, scratch_mut},
    words,
};

/// Returns the packet's connection, or the reason to reject the packet. `existing` is the result of
/// the table lookup. That connection is kept if its backend is still valid, and otherwise a new one
/// is opened.
#[inline(always)]
pub fn connection(scratch: &mut Translation, existing: ConnectionRef) -> ConnectionRef {
    ConnectionRef(select_connection(scratch, existing.0))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn select_connection(scratch: *mut Translation, existing: i32) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    let ifindex = scratch.packet.tuple.device;
    let Some(port) = maps::local_port(&LocalPortKey { ifindex }) else {
        return ConnectionRef::NONE.0;
    };
    scratch.vni = port.vni;
    let [_, _, a, b, c, _]: [u16; 6] = bytemuck::cast(*port);
    scratch.client_mac = [a, b, c];
    let opens = scratch.packet.tuple.protocol != u64::from(TCP)
        || tcp::is_initial_syn(scratch.packet.flags as u8);
    scratch.backend = Ip::of([black_box(0); 2]);
    if let Some(connection) = ConnectionRef(existing).connection() {
        words::copy(&connection.backend, &mut scratch.backend);
        if can_keep_backend(scratch, existing, opens.into()).is_true() {
            connection.generation = scratch.generation;
            return existing;
        }
        connection_table::free(connection);
    }
    if !opens {
        return ConnectionRef::rejected(DropReason::ServiceNoConnection).0;
    }
    if !is_source_valid(scratch).is_true() {
        // A packet with a spoofed source must not use up an entry. The anti-spoofing check drops it
        // later.
        return ConnectionRef::NONE.0;
    }
    if !find_service(scratch).is_ok() {
        return ConnectionRef::rejected(DropReason::ServiceNoPort).0;
    }
    let has_affinity = scratch.service.affinity != 0;
    if !(has_affinity && find_affinity_backend(scratch).is_ok()) {
        if !pick_random_backend(scratch).is_ok() {
            return ConnectionRef::rejected(DropReason::ServiceNoBackend).0;
        }
        if has_affinity && connection_table::open(scratch).is_none() {
            return ConnectionRef::rejected(DropReason::ServiceTableFull).0;
        }
    }
    scratch.hairpin = mac_eq(&scratch.client_mac, &scratch.backend_mac).into();
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    let found = connection_table::open(scratch);
    if found.is_none() {
        return ConnectionRef::rejected(DropReason::ServiceTableFull).0;
    }
    count_connection(scratch);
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
    if !find_backend_mac(scratch).is_ok() || !mac_eq(&scratch.backend_mac, &connection.backend_mac)
    {
        return Bool::False;
    }
    if connection.protocol == TCP {
        if !opens.is_true() {
            return Bool::from(destination_owner(scratch) == Owner::Service);
        }
        // If the backend never replied, a retransmitted SYN is sent to another backend. A SYN after
        // a reply is either a duplicate or a new connection from the same port.
        let [client, backend] = connection.states;
        if connection.is_closed() || backend == 0 || client == FINISHED {
            return Bool::False;
        }
    }
    if !find_service(scratch).is_ok() {
        return Bool::False;
    }
    let port = match scratch.service.target_port {
        0 => connection.service_port,
        port => port,
    };
    Bool::from(port == connection.backend_port && is_backend_listed(scratch).is_true())
}

/// Whether the sending endpoint owns the packet's source address.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_source_valid(scratch: *mut Translation) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    let (vni, address) = (scratch.vni, scratch.packet.tuple.source.bytes);
    let owner = maps::source_owner(AddressKey { vni, address }).map(mac_words);
    Bool::from(owner.is_some_and(|owner| mac_eq(&owner, &scratch.client_mac)))
}

#[inline(always)]
fn mac_words(entry: &Address) -> [u16; 3] {
    let [a, b, c, _]: [u16; 4] = bytemuck::cast(*entry);
    [a, b, c]
}

#[inline(always)]
fn mac_of(vni: u32, address: &Ip) -> Option<[u16; 3]> {
    let address = address.bytes;
    maps::address(&AddressKey { vni, address }).map(mac_words)
}

/// The kind of owner that an address has in the `addresses` map.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Owner {
    None = 0,
    Endpoint = 1,
    Service = 2,
}

/// Looks up the owner of the packet's destination address.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn destination_owner(scratch: *mut Translation) -> Owner {
    match scratch_mut(scratch)
        .and_then(|scratch| mac_of(scratch.vni, &scratch.packet.tuple.destination))
    {
        Some(mac) if mac_eq(&mac, &SERVICE_MAC_WORDS) => Owner::Service,
        Some(_) => Owner::Endpoint,
        None => Owner::None,
    }
}

/// Sets [`Translation::backend_mac`]. Fails if the backend's endpoint no longer exists.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_backend_mac(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let mac = mac_of(scratch.vni, &scratch.backend);
    Status::ok_if(mac.map(|mac| scratch.backend_mac = mac).is_some())
}

/// Sets [`Translation::service`]. Fails if no service has the packet's destination address and
/// port.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_service(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let tuple = &scratch.packet.tuple;
    let mut key = ServiceKey {
        address: tuple.destination,
        vni: scratch.vni,
        port: tuple.destination_port,
        protocol: tuple.protocol as u16,
    };
    let mut entry = maps::service(&key);
    if entry.is_none() {
        key.port = 0;
        entry = maps::service(&key);
    }
    // The agent replaces entries without waiting for running programs, so an entry's memory can be
    // reused while it is being copied. Accept the copy only if a second lookup returns the same
    // value.
    for _ in 0..3 {
        let Some(first) = entry else {
            return Status::Failed;
        };
        words::copy(first, &mut scratch.service);
        entry = maps::service(&key);
        if entry.is_some_and(|second| words::equal(second, &scratch.service)) {
            return Status::Ok;
        }
    }
    Status::Failed
}

/// Sets [`Translation::backend`] to a random backend, which differs from the current value if the
/// service has more than one. Fails if there is no backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn pick_random_backend(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let count = scratch.service.backends;
    let mut key = BackendKey {
        list: scratch.service.list,
        // SAFETY: the helper has no preconditions.
        position: connection_table::scale(count, unsafe { bpf_get_prandom_u32() }).into(),
    };
    let mut picked = maps::backend(&key);
    if count > 1 && picked.is_some_and(|picked| picked.difference(&scratch.backend) == 0) {
        // SAFETY: the helper has no preconditions.
        let step = 1 + connection_table::scale(count - 1, unsafe { bpf_get_prandom_u32() });
        key.position = (key.position + u64::from(step)) % u64::from(count);
        picked = maps::backend(&key);
    }
    let Some(picked) = picked else {
        return Status::Failed;
    };
    words::copy(picked, &mut scratch.backend);
    find_backend_mac(scratch)
}

/// Session affinity: sets [`Translation::backend`] to the backend of the client's other
/// connections. Fails if there is none, and leaves the key for a new affinity entry in
/// [`Translation::wanted`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_affinity_backend(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    scratch.wanted.source_port = 0;
    scratch.wanted.destination_port = 0;
    scratch.wanted.protocol = Connection::AFFINITY.into();
    let Some(affinity) = connection_table::find(scratch).connection() else {
        return Status::Failed;
    };
    words::copy(&affinity.backend, &mut scratch.backend);
    if is_backend_listed(scratch).is_true() && find_backend_mac(scratch).is_ok() {
        return Status::Ok;
    }
    connection_table::free(affinity);
    Status::Failed
}

/// Whether [`Translation::backend`] is in the service's backend list, and so accepts new
/// connections. The list is sorted, which allows a binary search.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_backend_listed(scratch: *mut Translation) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    let (mut first, mut end) = (0, scratch.service.backends);
    for _ in 0..BackendKey::MOST.ilog2() {
        let middle = (first + end) / 2;
        match compare_backend(scratch, if first < end { middle } else { u32::MAX }) {
            Comparison::Equal => return Bool::True,
            Comparison::Less => first = middle + 1,
            Comparison::Greater => end = middle,
            Comparison::None => break,
        }
    }
    Bool::False
}

/// How an entry of a backend list compares with [`Translation::backend`].
#[derive(Clone, Copy)]
#[repr(i32)]
enum Comparison {
    /// The list has no entry at that position.
    None = 0,
    Equal = 1,
    Less = 2,
    Greater = 3,
}

/// Compares the entry at `position` in the service's backend list with [`Translation::backend`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_backend(scratch: *mut Translation, position: u32) -> Comparison {
    let Some(scratch) = scratch_mut(scratch) else {
        return Comparison::None;
    };
    let (list, position) = (scratch.service.list, position.into());
    let Some(entry) = maps::backend(&BackendKey { list, position }) else {
        return Comparison::None;
    };
    let (&[a, b], &[c, d]) = (entry.words(), scratch.backend.words());
    match (a, b) < (c, d) {
        true => Comparison::Less,
        false if (a, b) == (c, d) => Comparison::Equal,
        false => Comparison::Greater,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_connection(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let key = BackendStatsKey {
        service: scratch.packet.tuple.destination,
        backend: scratch.backend,
        vni: scratch.vni.into(),
    };
    let Some(count) = maps::backend_stats(&key) else {
        return Status::Failed;
    };
    // SAFETY: `count` points to a map value, which is aligned to 8 bytes.
    unsafe { atomic_xadd::<u64, u64, { Relaxed }>(count, 1) };
    Status::Ok
}
