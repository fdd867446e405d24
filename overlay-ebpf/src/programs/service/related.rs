//! Translates a UDP reply that a backend sends from a new port, as a TFTP server does.
//!
//! The reply opens a second flow, between the client's port and the same new port of the service.
//! Only a flow that has had no reply from its own port can have related flows.

use overlay_ebpf::{
    abi::{ConnectionFlags, Side, Translation},
    packet::{ip_protocol::UDP, tuple::Packet},
};

use crate::programs::{
    connection_table::{self, ConnectionRef, Table},
    maps, recent,
    subprog::{Status, scratch_mut},
    words,
};

/// How long after a request the reply may come from a new port, in ticks.
const REPLY_TICKS: u64 = 6;

/// Global function that opens the flow for the packet in the scratch entry. Fails if the packet is
/// not a backend's reply from a new port.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn open_related_flow() -> Status {
    let Some(scratch) = maps::translation(0) else {
        return Status::Failed;
    };
    let is_related = scratch.packet.tuple.protocol == u64::from(UDP)
        && !scratch.packet.has(Packet::LATER | Packet::ERROR)
        && prepare_related_flow(scratch).is_ok()
        && !connection_table::is_taken(Table::Internal, scratch);
    Status::ok_if(
        is_related
            && connection_table::open(scratch, Table::Internal, ConnectionFlags::RELATED).is_some(),
    )
}

/// Finds the flow that awaits the packet, and fills in the scratch entry for the related flow.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn prepare_related_flow(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    scratch.wanted.source_port = 0;
    let record = recent::get(recent::hash_wanted(scratch), Table::Internal);
    let Some(record) = record.filter(|it| it.age(scratch.now) <= REPLY_TICKS) else {
        return Status::Failed;
    };
    let found = connection_table::if_live(ConnectionRef(record.value() as i32), scratch.now);
    let Some(request) = found.connection() else {
        return Status::Failed;
    };
    let reply = &scratch.packet.tuple;
    let is_awaited = request.protocol == UDP
        && request.states[Side::Backend as usize] == 0
        && request.device == reply.device
        && request.source_port == reply.destination_port
        && request.backend.difference(&reply.source) == 0
        && request.client.difference(&reply.destination) == 0;
    if !is_awaited {
        return Status::Failed;
    }
    // The client may have its own direct flow to the new port, whose replies must stay unchanged.
    scratch.wanted.source_port = reply.source_port;
    let hash = recent::hash_wanted(scratch);
    connection_table::reverse(&mut scratch.wanted);
    let direct = recent::owner(&scratch.wanted);
    if recent::is_owned_by(hash, Table::Internal, direct, scratch.now) {
        return Status::Failed;
    }
    words::copy(&request.service, &mut scratch.wanted.destination);
    scratch.wanted.source_port = request.client_port;
    words::copy(&request.backend, &mut scratch.backend);
    let [a, b, c] = request.backend_mac;
    scratch.backend_mac = [a, b, c];
    scratch.service.target_port = 0;
    scratch.hairpin = 0;
    Status::Ok
}
