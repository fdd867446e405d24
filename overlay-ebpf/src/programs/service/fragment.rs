//! Translates fragments that arrive before the first fragment of their datagram.
//!
//! BPF programs cannot hold a packet back, and such a fragment has no ports. It is therefore
//! translated like the most recent flow between the same addresses. If the first fragment opens a
//! new flow, that flow uses the same backend.

use core::hint::black_box;

use overlay_ebpf::{
    abi::{Connection, DeviceFlags, Ip, Translation},
    packet::{
        ip_protocol::{ICMP, TCP},
        tuple::Packet,
    },
};

use super::{
    lookup::{self, PortMatch},
    select::{self, Affinity, Pick},
};
use crate::programs::{
    connection_table::{self, ConnectionRef, Table},
    device_flags,
    mac::mac_eq,
    maps, recent,
    subprog::{Status, Unit, scratch_mut},
    words,
};

/// The lifetime of a [`Connection::FRAGMENT_HINT`], in pairs of ticks. It equals Linux's timeout
/// for reassembly.
const HINT_LIFETIME: u16 = 15;

/// Whether the packet is a fragment whose ports are still unknown.
#[inline(always)]
pub const fn is_early(packet: &Packet) -> bool {
    packet.has(Packet::LATER) && packet.has(Packet::REORDERED)
}

/// Returns the most recent flow that has the packet's addresses and protocol. Overwrites
/// [`Translation::wanted`].
#[inline(always)]
pub fn last_flow(scratch: &mut Translation) -> ConnectionRef {
    let found = ConnectionRef(find_last_flow(scratch, Table::Internal));
    if found.is_some() || device_flags::get(scratch.wanted.device) & DeviceFlags::INGRESS == 0 {
        return found;
    }
    ConnectionRef(find_last_flow(scratch, Table::External))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_last_flow(scratch: *mut Translation, table: Table) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    (scratch.wanted.source_port, scratch.wanted.destination_port) = (0, 0);
    let Some(record) = recent::get(recent::hash_wanted(scratch), table) else {
        return ConnectionRef::NONE.0;
    };
    let found = connection_table::if_live(ConnectionRef(record.value() as i32), scratch.now);
    if found.is_none() {
        return ConnectionRef::NONE.0;
    }
    // The entry may have been reused since the record was written.
    recent::load_tuple(scratch, found.0);
    let (flow, packet) = (&scratch.wanted, &scratch.packet.tuple);
    let is_match = flow.device == packet.device
        && flow.source.difference(&packet.source) == 0
        && flow.destination.difference(&packet.destination) == 0;
    if is_match {
        found.0
    } else {
        ConnectionRef::NONE.0
    }
}

/// Global function that records that the packet in the scratch entry has no connection, if it is a
/// first fragment. Early fragments between the same addresses then stay unchanged.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn record_direct_fragment() -> Unit {
    let Some(scratch) = maps::translation(0) else {
        return Unit::Unit;
    };
    if !scratch.packet.has(Packet::FRAGMENT) || scratch.packet.has(Packet::LATER | Packet::ERROR) {
        return Unit::Unit;
    }
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    (scratch.wanted.source_port, scratch.wanted.destination_port) = (0, 0);
    recent::put(
        recent::hash_wanted(scratch),
        Table::Internal,
        recent::FOREIGN,
        scratch.now,
    )
}

/// Chooses a backend for an early fragment from a client that has no flow to the service, and
/// returns the [`Connection::FRAGMENT_HINT`] that records it.
#[inline(always)]
pub fn choose_backend(scratch: &mut Translation) -> ConnectionRef {
    ConnectionRef(open_fragment_hint(scratch))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_fragment_hint(scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    // The port is unknown. The entry for pings has the backends of the service as a whole.
    scratch.wanted.protocol = ICMP.into();
    if scratch.packet.tuple.protocol == u64::from(TCP)
        || !lookup::find_endpoint(scratch).is_ok()
        || !lookup::is_source_valid(scratch).is_true()
        || lookup::find_service(scratch) == PortMatch::None
    {
        return ConnectionRef::NONE.0;
    }
    let table = lookup::table_of_client(scratch);
    scratch.backend = Ip::of([black_box(0); 2]);
    if select::find_affinity_backend(scratch, table) != Affinity::Found
        && select::pick_backend(scratch, table) == Pick::None
    {
        return ConnectionRef::NONE.0;
    }
    scratch.hairpin = mac_eq(&scratch.client_mac, &scratch.backend_mac).into();
    scratch.service.affinity = HINT_LIFETIME;
    scratch.wanted.protocol = Connection::FRAGMENT_HINT.into();
    let found = connection_table::open(scratch, table, 0);
    if found.is_none() {
        return ConnectionRef::NONE.0;
    }
    recent::remember(scratch, found.0);
    found.0
}

/// Sets [`Translation::backend`] to the backend that has received the earlier fragments of the
/// packet's datagram. Fails if that backend does not accept new connections.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn follow_earlier_fragments(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    let flow = last_flow(scratch).connection();
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    let Some(flow) = flow else {
        return Status::Failed;
    };
    words::copy(&flow.backend, &mut scratch.backend);
    Status::ok_if(select::is_ready(scratch) && lookup::find_backend_mac(scratch).is_ok())
}
