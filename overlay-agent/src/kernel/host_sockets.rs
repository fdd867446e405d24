//! Lists the sockets on which the host's processes accept traffic, from the tables in `/proc/net`.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use overlay_core::address::host_socket::HostSocket;

/// `TCP_LISTEN` and `TCP_CLOSE` (include/net/tcp_states.h). An unconnected UDP socket is in the
/// latter state.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";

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
            match parse_line(&line?, is_udp) {
                Some(socket) => sockets.push(socket),
                None if is_udp => {}
                // The kernel lists all listeners before the connections, which can be numerous.
                None => break,
            }
        }
    }
    Ok(sockets)
}

/// Parses a line of a socket table. Returns `None` for a TCP connection.
///
/// The second column is `ADDRESS:PORT` in hexadecimal, with the address as 32-bit words in host
/// byte order. The fourth column is the state, and the eighth is the user ID (proc_pid_net(5)).
fn parse_line(line: &str, is_udp: bool) -> Option<HostSocket> {
    let mut columns = line.split_whitespace();
    let (address, port) = columns.nth(1)?.split_once(':')?;
    let state = columns.nth(1)?;
    if state != LISTENING && !is_udp {
        return None;
    }
    let word = |at: usize| {
        Some(
            u32::from_str_radix(address.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    let address: IpAddr = match address.len() {
        8 => Ipv4Addr::from(word(0)?).into(),
        _ => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            Ipv6Addr::from(bytemuck::cast::<_, [u8; 16]>(words)).to_canonical()
        }
    };
    Some(HostSocket {
        port: u16::from_str_radix(port, 16).ok()?,
        is_udp,
        address,
        is_root: columns.nth(3) == Some("0"),
        is_connected: is_udp && state != UNCONNECTED,
    })
}
