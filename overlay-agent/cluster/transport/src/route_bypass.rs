//! Keeps the agent's own traffic out of the routes that the host has chosen, such as an exit node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
};

use overlay_primitives::address::bypass::BYPASS_MARK;
use socket2::{Domain, SockRef, Socket, Type};

/// Must precede `connect`. A process without `CAP_NET_ADMIN` keeps using the routes.
pub fn mark(socket: &impl AsFd) -> io::Result<()> {
    match SockRef::from(socket).set_mark(BYPASS_MARK) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

/// Returns a UDP socket that is connected to `other`.
pub(crate) fn connect_udp(other: SocketAddr, bypasses: bool) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(other), Type::DGRAM, None)?;
    if bypasses {
        mark(&socket)?;
    }
    socket.connect(&other.into())?;
    Ok(socket.into())
}

/// Whether a route applies to the unmarked sockets for `other`. No packet is sent.
pub(crate) fn is_steered(other: SocketAddr) -> bool {
    let source = |bypasses| -> Option<IpAddr> {
        Some(connect_udp(other, bypasses).ok()?.local_addr().ok()?.ip())
    };
    source(true).is_some_and(|own| source(false) != Some(own))
}
