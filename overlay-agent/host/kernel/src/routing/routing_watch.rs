//! Detects changes of the host's devices, addresses and routes, for tasks that run periodically.

use std::{
    io,
    time::{Duration, Instant},
};

use libc::NETLINK_ROUTE;
use netlink_sys::Socket;

use crate::monitor::ROUTE_GROUPS;

/// The kernel does not announce every change, such as a failed next hop of a multipath route.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Watches the network namespace of the calling thread.
#[derive(Debug, Default)]
pub struct RoutingWatch {
    /// A socket without a notification, and the time at which it was opened.
    socket: Option<(Socket, Instant)>,
    was_notified: bool,
}

impl RoutingWatch {
    /// Returns whether anything may have changed since the previous call. The first call and any
    /// error count as a change.
    pub fn has_changed(&mut self) -> bool {
        let is_notified = (self.socket.as_ref()).is_none_or(|(socket, _)| is_readable(socket));
        // The kernel announces that a device is down before it has removed the device's routes, so
        // each notification is reported twice.
        let is_repeated = std::mem::replace(&mut self.was_notified, is_notified);
        let is_old = (self.socket.as_ref()).is_some_and(|(_, at)| at.elapsed() >= MAX_AGE);
        if is_notified || is_old {
            // A new socket discards any number of notifications in one step.
            self.socket = subscribe().ok().map(|socket| (socket, Instant::now()));
        }
        is_notified || is_repeated || is_old
    }
}

fn subscribe() -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind_auto()?;
    for (group, name) in ROUTE_GROUPS {
        if !["NEIGH", "TC"].contains(&name) {
            socket.add_membership(group)?;
        }
    }
    Ok(socket)
}

fn is_readable(socket: &Socket) -> bool {
    let received = socket.recv(&mut [0; 1], libc::MSG_DONTWAIT);
    !received.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}
