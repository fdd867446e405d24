//! Which backend has a connection: asked for its first packet, and for the first one after each change of the maps.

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

use super::{
    MAC, given, is_same_mac,
    refuse::code,
    table::{self, Found, NONE},
};
use crate::programs::{maps, words};

/// Returns the [`Found`] that the packet is of, or why it has none ([`code`]). `known` is what the table has.
#[unsafe(export_name = "choose_connection")]
#[inline(never)]
pub extern "C" fn connection(work: *mut Translation, known: i32) -> i32 {
    let Some(work) = given(work) else {
        return NONE;
    };
    let ifindex = work.packet.tuple.device;
    let Some(port) = maps::local_port(&LocalPortKey { ifindex }) else {
        return NONE;
    };
    work.vni = port.vni;
    let [_, _, a, b, c, _]: [u16; 6] = bytemuck::cast(*port);
    work.client_mac = [a, b, c];
    let opens = work.packet.tuple.protocol != u64::from(TCP) || tcp::opens(work.packet.flags as u8);
    work.backend = Ip::of([black_box(0); 2]);
    if let Some(connection) = Found(known).connection() {
        words::copy(&connection.backend, &mut work.backend);
        if keeps_backend(work, known, opens.into()) != 0 {
            connection.generation = work.generation;
            return known;
        }
        table::end(connection);
    }
    if !opens {
        return code(DropReason::ServiceNoConnection);
    }
    if is_its_source(work) == 0 {
        // It takes no entry, and is dropped as any such frame.
        return NONE;
    }
    if find_service(work) == 0 {
        return code(DropReason::ServiceNoPort);
    }
    let together = work.service.affinity != 0;
    if !(together && recall_backend(work) != 0) {
        if draw_backend(work) == 0 {
            return code(DropReason::ServiceNoBackend);
        }
        if together && table::open(work) < 0 {
            return code(DropReason::ServiceTableFull);
        }
    }
    work.hairpin = is_same_mac(&work.client_mac, &work.backend_mac).into();
    words::copy(&work.packet.tuple, &mut work.wanted);
    let found = table::open(work);
    if found < 0 {
        return code(DropReason::ServiceTableFull);
    }
    count_connection(work);
    found
}

/// Whether a known connection goes on with [`Translation::backend`]. One that `opens` could begin anew.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn keeps_backend(work: *mut Translation, known: i32, opens: u32) -> i32 {
    let (Some(work), Some(connection)) = (given(work), Found(known).connection()) else {
        return 0;
    };
    if find_mac(work) == 0 || !is_same_mac(&work.backend_mac, &connection.backend_mac) {
        return 0;
    }
    if connection.protocol == TCP {
        if opens == 0 {
            return i32::from(find_owner(work) == SERVICE);
        }
        // A SYN that comes again without an answer tries another backend. One that had an answer may be a duplicate,
        // or of a new connection from the same port.
        let [client, backend] = connection.states;
        if connection.is_closed() || backend == 0 || client == FINISHED {
            return 0;
        }
    }
    if find_service(work) == 0 {
        return 0;
    }
    let port = match work.service.target_port {
        0 => connection.service_port,
        port => port,
    };
    i32::from(port == connection.backend_port && is_listed(work) != 0)
}

/// Whether the packet's source is an address of its endpoint.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_its_source(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let (vni, address) = (work.vni, work.packet.tuple.source.bytes);
    let owner = maps::sender(AddressKey { vni, address }).map(mac_in_words);
    i32::from(owner.is_some_and(|owner| is_same_mac(&owner, &work.client_mac)))
}

#[inline(always)]
fn mac_in_words(entry: &Address) -> [u16; 3] {
    let [a, b, c, _]: [u16; 4] = bytemuck::cast(*entry);
    [a, b, c]
}

#[inline(always)]
fn mac_of(vni: u32, address: &Ip) -> Option<[u16; 3]> {
    let address = address.bytes;
    maps::address(&AddressKey { vni, address }).map(mac_in_words)
}

pub const ENDPOINT: i32 = 1;
const SERVICE: i32 = 2;

/// Whose address the packet's destination is: [`ENDPOINT`], [`SERVICE`], or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_owner(work: *mut Translation) -> i32 {
    match given(work).and_then(|work| mac_of(work.vni, &work.packet.tuple.destination)) {
        Some(mac) if is_same_mac(&mac, &MAC) => SERVICE,
        Some(_) => ENDPOINT,
        None => 0,
    }
}

/// Sets [`Translation::backend_mac`]. Returns 0 if the backend is gone.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_mac(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let mac = mac_of(work.vni, &work.backend);
    i32::from(mac.map(|mac| work.backend_mac = mac).is_some())
}

/// Sets [`Translation::service`]. Returns 0 if the packet is for no port of a service.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_service(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let tuple = &work.packet.tuple;
    let mut key = ServiceKey {
        address: tuple.destination,
        vni: work.vni,
        port: tuple.destination_port,
        protocol: tuple.protocol as u16,
    };
    let mut entry = maps::service(&key);
    if entry.is_none() {
        key.port = 0;
        entry = maps::service(&key);
    }
    // The agent replaces entries without waiting for the programs, so the memory of one may be another's while it is
    // read. What is read twice is right.
    for _ in 0..3 {
        let Some(first) = entry else {
            return 0;
        };
        words::copy(first, &mut work.service);
        entry = maps::service(&key);
        if entry.is_some_and(|second| words::are_same(second, &work.service)) {
            return 1;
        }
    }
    0
}

/// Draws [`Translation::backend`]; another than it is, if there are others. Returns 0 if there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn draw_backend(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let count = work.service.backends;
    let mut key = BackendKey {
        list: work.service.list,
        // SAFETY: the helper has no preconditions.
        position: table::below(count, unsafe { bpf_get_prandom_u32() }).into(),
    };
    let mut drawn = maps::backend(&key);
    if count > 1 && drawn.is_some_and(|drawn| drawn.difference(&work.backend) == 0) {
        // SAFETY: as above.
        let further = 1 + table::below(count - 1, unsafe { bpf_get_prandom_u32() });
        key.position = (key.position + u64::from(further)) % u64::from(count);
        drawn = maps::backend(&key);
    }
    let Some(drawn) = drawn else {
        return 0;
    };
    words::copy(drawn, &mut work.backend);
    find_mac(work)
}

/// Sets [`Translation::backend`] to that of the client's other connections. Returns 0 if there is none, and leaves
/// [`Translation::wanted`] at the entry that would say so.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn recall_backend(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    work.wanted.source_port = 0;
    work.wanted.destination_port = 0;
    work.wanted.protocol = Connection::AFFINITY.into();
    let Some(affinity) = Found(table::find(work)).connection() else {
        return 0;
    };
    words::copy(&affinity.backend, &mut work.backend);
    if is_listed(work) != 0 && find_mac(work) != 0 {
        return 1;
    }
    table::end(affinity);
    0
}

/// Whether the service gives [`Translation::backend`] new connections.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_listed(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let (mut first, mut end) = (0, work.service.backends);
    for _ in 0..BackendKey::MOST.ilog2() {
        let middle = (first + end) / 2;
        match compare_backend(work, if first < end { middle } else { u32::MAX }) {
            SAME => return 1,
            BEFORE => first = middle + 1,
            BEHIND => end = middle,
            _ => break,
        }
    }
    0
}

const SAME: i32 = 1;
const BEFORE: i32 = 2;
const BEHIND: i32 = 3;

/// Where an entry of the service's list stands to [`Translation::backend`]; 0 if there is no such entry.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_backend(work: *mut Translation, position: u32) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let (list, position) = (work.service.list, position.into());
    let Some(entry) = maps::backend(&BackendKey { list, position }) else {
        return 0;
    };
    let (&[a, b], &[c, d]) = (entry.words(), work.backend.words());
    match (a, b) < (c, d) {
        true => BEFORE,
        false if (a, b) == (c, d) => SAME,
        false => BEHIND,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_connection(work: *mut Translation) -> i32 {
    let Some(work) = given(work) else {
        return 0;
    };
    let key = BackendStatsKey {
        service: work.packet.tuple.destination,
        backend: work.backend,
        vni: work.vni.into(),
    };
    let Some(count) = maps::backend_stats(&key) else {
        return 0;
    };
    // SAFETY: a map value, aligned to eight bytes.
    unsafe { atomic_xadd::<u64, u64, { Relaxed }>(count, 1) };
    1
}
