//! Looks up what the agent has configured: the owners of addresses, services, and backend lists.

use overlay_ebpf::abi::{
    AddressKey, BackendKey, GATEWAY_MAC, Ip, LocalPortKey, PortRangeKey, PrefixKey, Service,
    ServiceKey, Translation,
};

use crate::programs::{
    connection_table::Table,
    mac::{SERVICE_MAC_WORDS, mac_eq, mac_words},
    maps,
    subprog::{Bool, Status, scratch_mut, without_unrolling},
    words,
};

/// Sets [`Translation::vni`] and [`Translation::client_mac`] for the device
/// in the packet's tuple. Fails if the device has no endpoint.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_endpoint(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let ifindex = scratch.packet.tuple.device;
    let Some(port) = maps::local_port(&LocalPortKey { ifindex }) else {
        return Status::Failed;
    };
    scratch.vni = port.vni;
    let [_, _, a, b, c, _]: [u16; 6] = bytemuck::cast(*port);
    scratch.client_mac = [a, b, c];
    Status::Ok
}

/// Whether the sending endpoint owns the packet's source address.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_source_valid(scratch: *mut Translation) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    let (vni, address) = (scratch.vni, scratch.packet.tuple.source.bytes);
    let owner = maps::source_owner(AddressKey { vni, address }).map(mac_words);
    Bool::from(owner.is_some_and(|owner| mac_eq(&owner, &scratch.client_mac)))
}

#[inline(always)]
pub const fn is_client_gateway(scratch: &Translation) -> bool {
    scratch.client_mac[0] == u16::from_ne_bytes(GATEWAY_MAC)
}

/// Returns the table for a connection that the sending endpoint opens.
#[inline(always)]
pub fn table_of_client(scratch: &mut Translation) -> Table {
    match is_client_gateway(scratch) && is_source_external(scratch).is_true() {
        true => Table::External,
        false => Table::Internal,
    }
}

/// Whether the source address of [`Translation::wanted`] is outside the network.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_source_external(scratch: *mut Translation) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    let (vni, address) = (scratch.vni, scratch.wanted.source.bytes);
    Bool::from(maps::is_external(&PrefixKey {
        length: PrefixKey::WHOLE,
        first: AddressKey { vni, address },
    }))
}

/// Returns the key for the destination address, protocol and port of [`Translation::wanted`].
#[inline(always)]
pub fn destination_key(scratch: &Translation) -> PortRangeKey {
    let (vni, address) = (scratch.vni, scratch.wanted.destination.bytes);
    PortRangeKey {
        length: PortRangeKey::WHOLE,
        address: AddressKey { vni, address },
        protocol: scratch.wanted.protocol as u16,
        port: scratch.wanted.destination_port.to_be_bytes(),
    }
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
pub extern "C" fn find_backend_mac(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let mac = mac_of(scratch.vni, &scratch.backend);
    Status::ok_if(mac.map(|mac| scratch.backend_mac = mac).is_some())
}

/// How a service's entry matches the destination port.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum PortMatch {
    None = 0,
    /// The service declares this port on its own.
    Exact = 1,
    /// The port is part of a range, or the service forwards every port.
    Range = 2,
}

/// Sets [`Translation::service`] for the destination of [`Translation::wanted`].
#[inline(always)]
pub fn find_service(scratch: &mut Translation) -> PortMatch {
    if find_service_port(scratch, scratch.wanted.destination_port.into()).is_ok() {
        return PortMatch::Exact;
    }
    match find_service_port(scratch, 0).is_ok() || find_service_range(scratch).is_ok() {
        true => PortMatch::Range,
        false => PortMatch::None,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_service_port(scratch: *mut Translation, port: u32) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let key = ServiceKey {
        address: scratch.wanted.destination,
        vni: scratch.vni,
        port: port as u16,
        protocol: scratch.wanted.protocol as u16,
    };
    let mut entry = maps::service(&key);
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
            if key.port == 0 {
                // Otherwise `find_target_port` would look for a port of the backend.
                scratch.service.target_port = scratch.wanted.destination_port;
            }
            return Status::Ok;
        }
    }
    Status::Failed
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_service_range(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let key = destination_key(scratch);
    // Since Linux 6.13, the memory of a replaced trie entry can also be reused immediately.
    for _ in 0..3 {
        let Some(first) = maps::service_range(&key) else {
            return Status::Failed;
        };
        words::copy(first, &mut scratch.service);
        if maps::service_range(&key).is_some_and(|second| words::equal(second, &scratch.service)) {
            let offset = scratch.service.target_port;
            scratch.service.target_port = scratch.wanted.destination_port.wrapping_add(offset);
            return Status::Ok;
        }
    }
    Status::Failed
}

/// Sets the target port in [`Translation::service`] to the port of [`Translation::backend`], if each
/// backend has its own port. Fails if that backend is neither active nor draining.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_target_port(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    // Only an entry for all ports matches destination port 0, and that entry keeps the port.
    if scratch.service.target_port != 0 || scratch.packet.tuple.destination_port == 0 {
        return Status::Ok;
    }
    let mut list = scratch.service.list;
    let mut position = find_backend_position(scratch, list, scratch.service.backends);
    if position == NOT_LISTED {
        list |= Service::DRAINING;
        position = find_backend_position(scratch, list, MAX_LIST_LEN);
    }
    // No list has an entry at `NOT_LISTED`.
    let position = position.into();
    let Some(entry) = maps::backend(&BackendKey { list, position }.target_port_key()) else {
        return Status::Failed;
    };
    scratch.service.target_port = entry.words()[0] as u16;
    Status::Ok
}

/// Maximum number of backends in one list.
pub const MAX_LIST_LEN: u32 = BackendKey::MOST as u32 / 2;

/// Result of [`find_backend_position`]: the list does not contain the backend.
const NOT_LISTED: u32 = u32::MAX;

/// Whether [`Translation::backend`] is in the backend list with the ID `list`. `length` may exceed
/// the length of the list.
#[inline(always)]
pub fn is_backend_listed(scratch: &mut Translation, list: u64, length: u32) -> bool {
    find_backend_position(scratch, list, length) != NOT_LISTED
}

/// Returns the position of [`Translation::backend`] in a backend list, or [`NOT_LISTED`]. The list
/// is sorted, which allows a binary search.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_backend_position(scratch: *mut Translation, list: u64, length: u32) -> u32 {
    let (mut first, mut end) = (0, length);
    for _ in without_unrolling(BackendKey::MOST.ilog2()) {
        let middle = (first + end) / 2;
        match compare_backend(scratch, list, middle, end.wrapping_sub(first)) {
            Comparison::Equal => return middle,
            Comparison::Less => first = middle + 1,
            Comparison::Greater => end = middle,
            Comparison::None => break,
        }
    }
    NOT_LISTED
}

/// How an entry of a backend list compares with [`Translation::backend`].
#[derive(Clone, Copy)]
#[repr(i32)]
enum Comparison {
    /// No entries remain to be compared.
    None = 0,
    Equal = 1,
    Less = 2,
    Greater = 3,
}

/// Compares the entry at `position` in a backend list with [`Translation::backend`]. A position
/// after the end of the list counts as greater.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_backend(
    scratch: *mut Translation,
    list: u64,
    position: u32,
    remaining: u32,
) -> Comparison {
    let (Some(scratch), 1..) = (scratch_mut(scratch), remaining) else {
        return Comparison::None;
    };
    let position = position.into();
    let Some(entry) = maps::backend(&BackendKey { list, position }) else {
        return Comparison::Greater;
    };
    let (&[a, b], &[c, d]) = (entry.words(), scratch.backend.words());
    match (a, b) < (c, d) {
        true => Comparison::Less,
        false if (a, b) == (c, d) => Comparison::Equal,
        false => Comparison::Greater,
    }
}
