//! Lists the sockets on which the host's processes accept traffic, from the tables in `/proc/net`.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
};

use overlay_primitives::address::host_socket::HostSocket;

use crate::proc_net::parse_socket_line;

/// Returns the listening TCP sockets and the UDP sockets in the calling thread's network namespace.
///
/// Connected UDP sockets are included, because a reply that has no conntrack entry looks like a new
/// incoming flow.
pub fn list() -> io::Result<Vec<HostSocket>> {
    let mut sockets = Vec::new();
    for name in ["tcp", "tcp6", "udp", "udp6"] {
        let table = match File::open(format!("/proc/thread-self/net/{name}")) {
            // A kernel without IPv6 has no tables for it.
            Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => {
                continue;
            }
            table => BufReader::new(table?),
        };
        let is_udp = name.starts_with("udp");
        for line in table.lines().skip(1) {
            match parse_socket_line(&line?, is_udp) {
                Some(socket) => sockets.push(socket),
                None if is_udp => {}
                // The kernel lists all listeners before the connections, which can be numerous.
                None => break,
            }
        }
    }
    Ok(sockets)
}
