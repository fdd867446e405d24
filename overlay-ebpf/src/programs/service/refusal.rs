//! Records in `refusals` which services have refused a client, so that the agent can name them.
//!
//! Only a service without a ready backend gets a record. A client could otherwise displace the other
//! records by connecting to closed ports. A connection to a last-resort backend counts as refused.

use overlay_ebpf::abi::{AddressKey, Ip, LocalPortKey};

use crate::programs::{atomic, connection_table, maps, subprog::Unit};

/// Records that `service` has refused the client behind `device`.
#[inline(always)]
pub fn record(service: &Ip, device: u32) {
    let &[high, low] = service.words();
    record_service_refusal(high, low, device);
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_service_refusal(high: u64, low: u64, ifindex: u32) -> Unit {
    let Some(port) = maps::local_port(&LocalPortKey { ifindex }) else {
        return Unit::Unit;
    };
    let (vni, address) = (port.vni, Ip::of([high, low]).bytes);
    if let Some(tick) = maps::last_refusal(&AddressKey { vni, address }) {
        atomic::store(tick, connection_table::now());
    }
    Unit::Unit
}
