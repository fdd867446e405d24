//! Service load balancing on the client's host. Each connection is assigned a backend, and the
//! backend's replies are rewritten to come from the service's address.
//!
//! Most packets take the [`fast_path`] or the [`mesh_fast_path`]. The slow path has these steps:
//!
//! 1. [`parse`] extracts the packet's tuple.
//! 2. [`connection_table`] finds its connection, or [`select`] picks a backend and creates one.
//! 3. [`rewrite`] translates the packet, or [`reject`] replies with an error.
//!
//! Each step is a global function, so that the verifier checks it only once. The other modules
//! handle special cases:
//!
//! - [`cluster_ip`] recognizes services whose address is outside the network's subnet.
//! - [`direct`] keeps direct connections to a backend apart from connections through a service.
//! - [`handshake`] retries connections that a backend refuses or mistakes for an earlier one.
//! - [`refusal`] records the services that refuse their clients.
//! - [`related`] translates UDP replies that come from a new port.
//! - [`fragment`] translates fragments that arrive before the first fragment.
//! - [`mesh`] runs on the backend's node, and returns replies to an external client's ingress node.

mod action;
pub mod cluster_ip;
pub mod direct;
mod fast_path;
mod fragment;
mod handshake;
mod lookup;
mod mesh;
mod mesh_fast_path;
mod parse;
mod refusal;
mod reject;
mod related;
mod rewrite;
mod select;

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{DeviceFlags, GATEWAY_MAC, NetworkFlags, Side, Translation},
    packet::{ip_protocol::TCP, tcp, tuple::Packet},
};

pub use self::{action::Action, mesh::from_external};
use super::{
    connection_table::{self, ConnectionRef},
    device_flags,
    frame::{self, SkBuffFields as _, copy_words, store_words},
    mac::{SERVICE_MAC_WORDS, mac_eq},
    maps, recent,
    subprog::Status,
};

/// Whether a frame that an endpoint sends is addressed to a service.
#[inline(always)]
pub fn is_destination(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac: &[u16; 3]| {
        // For nearly all frames, the first two bytes of the destination MAC decide the result.
        match mac[0] == u16::from_ne_bytes(GATEWAY_MAC) {
            true => cluster_ip::is_destination(ctx.skb.skb).is_true(),
            false => mac[0] == SERVICE_MAC_WORDS[0] && mac_eq(mac, &SERVICE_MAC_WORDS),
        }
    })
}

/// Translates a client's frame for its backend.
///
/// After [`Action::CONTINUE`], the frame is validated and forwarded like any other frame of the
/// endpoint. Any other result is the TC verdict for a frame that is dropped or sent back to the
/// endpoint.
#[inline(always)]
pub fn to_backend(skb: *mut __sk_buff) -> Action {
    let action = fast_path::to_backend(skb);
    if action.is_final() {
        return action;
    }
    let flags = device_flags::get(TcContext::new(skb).ifindex());
    let action = if flags & DeviceFlags::INGRESS != 0 {
        Action(mesh_fast_path::fast_path_from_ingress(skb))
    } else if flags & DeviceFlags::PUBLISHED != 0 {
        Action(mesh_fast_path::fast_path_from_published(skb))
    } else {
        action
    };
    match action.is_final() {
        true => action,
        false => Action(slow_path_to_backend(skb)),
    }
}

/// Global function that translates any kind of frame from a client. Returns an [`Action`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_to_backend(skb: *mut __sk_buff) -> i32 {
    let ctx = TcContext::new(skb);
    let Some(scratch) = init_scratch(&ctx, ctx.ifindex()) else {
        return Action::CONTINUE.0;
    };
    let mut found = find(scratch);
    let is_backend_valid = found.connection().is_some_and(|connection| {
        found.side() == Side::Backend
            || (connection.is_validated(scratch.generation)
                && !tcp::is_initial_syn(scratch.packet.flags as u8))
    });
    if !is_backend_valid && !scratch.packet.has(Packet::LATER | Packet::ERROR) {
        found = select::connection(scratch, found);
    } else if found.is_none() && fragment::is_early(&scratch.packet) {
        found = fragment::choose_backend(scratch);
    }
    let Some(connection) = found.connection() else {
        return reject::packet(skb, scratch, found).0;
    };
    let Some(&client_mac) = frame::words::<3>(&ctx, 6) else {
        return Action::DROP.0;
    };
    if !translate(skb, scratch, found).is_ok() {
        return Action::DROP.0;
    }
    if connection.hairpin == 0 {
        copy_words(&ctx, 0, &connection.backend_mac);
        return Action::CONTINUE.0;
    }
    copy_words(&ctx, 0, &client_mac);
    store_words(&ctx, 6, SERVICE_MAC_WORDS);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ctx.ifindex(), 0) as i32 }
}

/// Translates a frame that an endpoint sends to the local endpoint behind `device`, in a network
/// with services.
#[inline(always)]
pub fn to_local_endpoint(ctx: &TcContext, device: u32, network_flags: u32) {
    let is_from_gateway = network_flags & NetworkFlags::PUBLISHED != 0
        && frame::words(ctx, 6) == Some(&[u16::from_ne_bytes(GATEWAY_MAC)]);
    if !(is_from_gateway && from_external(ctx.skb.skb, device).is_ok()) {
        from_backend(ctx.skb.skb, device);
    }
}

/// Restores the service's address as the source of a frame, if the frame is a backend's reply.
/// `device` is the host-side device of the destination endpoint.
#[inline(always)]
pub fn from_backend(skb: *mut __sk_buff, device: u32) {
    let flags = device_flags::get(device);
    if flags & (DeviceFlags::CLIENT | DeviceFlags::INGRESS) == 0 {
        return;
    }
    let needs_slow_path = match flags & DeviceFlags::INGRESS {
        0 => fast_path::from_backend(skb, device) == Action::SLOW_PATH,
        _ => !Action(mesh_fast_path::fast_path_to_ingress(skb, device)).is_final(),
    };
    // These calls are not nested, because a call chain is limited to eight frames.
    if needs_slow_path && slow_path_from_backend(skb, device) == Reply::UnknownDatagram {
        if related::open_related_flow().is_ok() {
            slow_path_from_backend(skb, device);
        } else {
            fragment::record_direct_fragment();
        }
    }
}

/// The result of [`slow_path_from_backend`].
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
enum Reply {
    /// The frame is translated, or is not a backend's reply.
    Done = 0,
    /// The frame is not TCP and belongs to no flow. It remains parsed in the scratch entry.
    UnknownDatagram = 1,
}

/// Global function that reverse-translates any kind of frame.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn slow_path_from_backend(skb: *mut __sk_buff, device: u32) -> Reply {
    let Some(scratch) = init_scratch(&TcContext::new(skb), device) else {
        return Reply::Done;
    };
    let found = find(scratch);
    if found.is_none() && scratch.packet.tuple.protocol != u64::from(TCP) {
        return Reply::UnknownDatagram;
    }
    if found.is_some() && found.side() == Side::Backend {
        translate(skb, scratch, found);
    }
    Reply::Done
}

#[inline(always)]
fn find(scratch: &mut Translation) -> ConnectionRef {
    match fragment::is_early(&scratch.packet) {
        true => fragment::last_flow(scratch),
        false => connection_table::find(scratch),
    }
}

/// Rewrites a packet of the connection `found`, and keeps the facts in [`recent`] current. Fails if
/// the kernel rejects a change to the packet.
#[inline(always)]
fn translate(skb: *mut __sk_buff, scratch: &mut Translation, found: ConnectionRef) -> Status {
    let check = match found.side() {
        Side::Client => handshake::Check::Translate,
        Side::Backend => handshake::check_reply(skb, scratch, found.0),
    };
    if check == handshake::Check::Foreign {
        return Status::Ok;
    }
    let status = rewrite::packet(skb, scratch, found);
    if check == handshake::Check::Collision {
        handshake::give_up_port(scratch, found.0);
    } else if scratch.packet.has(Packet::FIRST_IN_TICK | Packet::FRAGMENT)
        && !scratch.packet.has(Packet::LATER | Packet::ERROR)
    {
        recent::remember(scratch, found.0);
    }
    status
}

/// Parses the packet into this CPU's scratch entry. Returns `None` if the packet cannot belong to a
/// connection.
#[inline(always)]
fn init_scratch(ctx: &TcContext, device: u32) -> Option<&'static mut Translation> {
    let scratch = maps::translation(0)?;
    scratch.packet.tuple.device = device;
    if !parse::tuple(ctx.skb.skb, &raw mut scratch.packet).is_ok() {
        return None;
    }
    super::words::copy(&scratch.packet.tuple, &mut scratch.wanted);
    scratch.generation = maps::generation() as u32;
    scratch.now = connection_table::now();
    Some(scratch)
}
