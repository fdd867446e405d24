//! The routing mesh on the backend's node.
//!
//! The ingress node forwards an external client's packets with their real source address, and with
//! its gateway's MAC as the source MAC. This module admits those packets to published ports only.
//! It records the gateway in a [return entry](Connection::is_return), and the backend's replies are
//! sent to that gateway. The entry also translates the source port if a client uses the same port
//! towards two ingress nodes.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{AddressKey, Connection, DropReason, FINISHED, GATEWAY_MAC, Ip, Side, Translation},
    packet::{ip_protocol::TCP, tcp, tuple::Packet},
};

use super::{
    action::Action, init_scratch, lookup, mesh_fast_path::fast_path_to_published, translate,
};
use crate::programs::{
    connection_table::{self, ConnectionRef, Table},
    frame::{self, store},
    maps,
    subprog::{Bool, Status, scratch_mut},
    words,
};

/// Admits and translates a frame that a gateway sends to the local endpoint behind `device`. Fails
/// unless the frame belongs to an external client of a published port.
#[inline(always)]
pub fn from_external(skb: *mut __sk_buff, device: u32) -> Result<(), DropReason> {
    if Action(fast_path_to_published(skb, device)) == Action::CONTINUE {
        return Ok(());
    }
    match admit_external_frame(skb, device) {
        Admission::Admitted => Ok(()),
        Admission::NotPublished => Err(DropReason::SpoofedAddress),
        Admission::TableFull => Err(DropReason::ExternalTableFull),
        Admission::PortsExhausted => Err(DropReason::ServicePortsExhausted),
    }
}

#[derive(Clone, Copy)]
#[repr(i32)]
enum Admission {
    NotPublished = 0,
    Admitted = 1,
    TableFull = 2,
    PortsExhausted = 3,
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn admit_external_frame(skb: *mut __sk_buff, device: u32) -> Admission {
    let ctx = TcContext::new(skb);
    let Some(scratch) = init_scratch(&ctx, device) else {
        return Admission::NotPublished;
    };
    let Some(&[a, b, c]) = frame::words(&ctx, 6) else {
        return Admission::NotPublished;
    };
    scratch.backend_mac = [a, b, c];
    if scratch.packet.has(Packet::LATER) {
        // The fragment has no port to translate. The backend can use it only together with the
        // first fragment, whose port is checked.
        scratch.wanted.destination_port = 0;
        return match is_published(scratch).is_true() {
            true => Admission::Admitted,
            false => Admission::NotPublished,
        };
    }
    let mut found = ConnectionRef(find_return_entry(scratch));
    if found.is_none() {
        if !prepare_return_entry(scratch).is_ok() {
            return Admission::NotPublished;
        }
        found = connection_table::open(scratch, Table::External, 0);
    }
    if found == ConnectionRef::rejected(DropReason::ServicePortsExhausted) {
        Admission::PortsExhausted
    } else if found.is_none() {
        Admission::TableFull
    } else if translate(skb, scratch, found).is_ok() {
        Admission::Admitted
    } else {
        Admission::NotPublished
    }
}

/// Returns the [`Connection::service`] of a return entry for the gateway with this MAC.
#[inline(always)]
pub fn return_key(gateway: [u16; 3]) -> Ip {
    let [a, b, c] = gateway.map(u64::from);
    Ip::of([Connection::RETURN, a | b << 16 | c << 32])
}

/// Sets [`Translation::wanted`] to the client's tuple in the packet's return entry. The ingress
/// gateway's MAC must be in [`Translation::backend_mac`].
#[inline(always)]
fn set_return_key(scratch: &mut Translation) {
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    scratch.wanted.destination = return_key(scratch.backend_mac);
}

/// Global function that looks up the packet's return entry, and frees the entry if it can no longer
/// be used. Returns a [`ConnectionRef`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_return_entry(scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return ConnectionRef::NONE.0;
    };
    set_return_key(scratch);
    let found = connection_table::find_in(Table::External, scratch);
    let Some(connection) = found.connection() else {
        return ConnectionRef::NONE.0;
    };
    let destination = &scratch.packet.tuple.destination;
    if found.side() != Side::Client || connection.backend.difference(destination) != 0 {
        return ConnectionRef::NONE.0;
    }
    let is_syn = tcp::is_initial_syn(scratch.packet.flags as u8);
    if connection.is_validated(scratch.generation) && !is_syn {
        return found.0;
    }
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    // An established TCP connection continues after its endpoint has stopped being a backend.
    let is_valid = if connection.protocol == TCP && !is_syn {
        lookup::find_endpoint(scratch).is_ok() && lookup::is_source_external(scratch).is_true()
    } else {
        !connection.is_closed()
            && connection.states[0] != FINISHED
            && is_published(scratch).is_true()
    };
    if !is_valid {
        connection_table::free(connection);
        return ConnectionRef::NONE.0;
    }
    connection.set_validated(scratch.generation);
    found.0
}

/// Global function that fills in the scratch entry for a new return entry. Fails if the packet may
/// not open one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn prepare_return_entry(scratch: *mut Translation) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    // In `published_ports`, port 0 stands for non-first fragments.
    if scratch.packet.has(Packet::ERROR)
        || scratch.wanted.destination_port == 0
        || !is_published(scratch).is_true()
    {
        return Status::Failed;
    }
    words::copy(&scratch.packet.tuple.destination, &mut scratch.backend);
    scratch.service.target_port = 0;
    scratch.hairpin = 0;
    set_return_key(scratch);
    Status::Ok
}

/// Global function that checks whether [`Translation::wanted`] leads from an external address to a
/// published port.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_published(scratch: *mut Translation) -> Bool {
    let Some(scratch) = scratch_mut(scratch) else {
        return Bool::False;
    };
    Bool::from(
        lookup::find_endpoint(scratch).is_ok()
            && maps::is_published(&lookup::destination_key(scratch))
            && lookup::is_source_external(scratch).is_true(),
    )
}

/// Global function that addresses a frame to this host's gateway, if the frame is a reply from a
/// published port. Fails otherwise, or if no gateway forwards traffic.
///
/// A backend may route all replies from a published port to the service's MAC. A reply without a
/// return entry then belongs to a connection that came through this host.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn reply_via_local_gateway(
    skb: *mut __sk_buff,
    scratch: *mut Translation,
) -> Status {
    let Some(scratch) = scratch_mut(scratch) else {
        return Status::Failed;
    };
    words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    connection_table::reverse(&mut scratch.wanted);
    if !is_published(scratch).is_true() {
        return Status::Failed;
    }
    let (vni, address) = (scratch.vni, scratch.wanted.source.bytes);
    let gateway = maps::source_owner(AddressKey { vni, address })
        .filter(|owner| [owner.mac[0], owner.mac[1]] == GATEWAY_MAC);
    Status::ok_if(gateway.is_some_and(|gateway| store(&TcContext::new(skb), 0, &gateway.mac)))
}
