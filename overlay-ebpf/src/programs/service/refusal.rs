//! Records in `refusals` which services refused their latest client, so that the agent can name them.
//!
//! Only a service without a ready backend gets an entry. A client could otherwise displace the other
//! entries by connecting to closed ports.

use overlay_ebpf::abi::{AddressKey, Ip, LocalPortKey};

use crate::programs::{atomic, connection_table, maps, subprog::Unit};

/// Records that `service` has no backend for the client behind `device`.
#[inline(always)]
pub fn record_without_backend(service: &Ip, device: u32) {
    let &[high, low] = service.words();
    record_service_refusal(high, low, device, 1);
}

/// Records that a backend of `service` has refused the client behind `device`.
#[inline(always)]
pub fn record(service: &Ip, device: u32) {
    let &[high, low] = service.words();
    record_service_refusal(high, low, device, 0);
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_service_refusal(high: u64, low: u64, ifindex: u32, may_add: u32) -> Unit {
    if let Some(port) = maps::local_port(&LocalPortKey { ifindex }) {
        let (vni, address) = (port.vni, Ip::of([high, low]).bytes);
        store(
            &AddressKey { vni, address },
            may_add != 0,
            connection_table::now(),
        );
    }
    Unit::Unit
}

/// Clears the record of `service` when a new connection gets a backend. A backend that is not ready
/// may still refuse the connection, so [`record`] must find an entry in that case.
#[inline(always)]
pub fn clear(service: &Ip, vni: u32, is_ready: bool) {
    let address = service.bytes;
    store(&AddressKey { vni, address }, !is_ready, 0);
}

#[inline(always)]
fn store(key: &AddressKey, may_add: bool, tick: u64) {
    if let Some(entry) = maps::last_refusal(key, may_add) {
        atomic::store(entry, tick);
    }
}
