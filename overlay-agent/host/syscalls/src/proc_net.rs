//! The socket tables and the counters in `/proc/net`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_primitives::address::host_socket::HostSocket;

/// `TCP_LISTEN` and `TCP_CLOSE` (include/net/tcp_states.h). An unconnected UDP socket is in the
/// latter state.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";
const ETH_P_ALL: &str = "0003";

/// Parses a line of a socket table. Returns `None` for a TCP connection.
///
/// The second column is `ADDRESS:PORT` in hexadecimal, with the address as 32-bit words in host
/// byte order. The fourth column is the state, and the eighth is the user ID (proc_pid_net(5)).
pub fn parse_socket_line(line: &str, is_udp: bool) -> Option<HostSocket> {
    let mut columns = line.split_whitespace();
    let (address, port) = columns.nth(1)?.split_once(':')?;
    let state = columns.nth(1)?;
    if state != LISTENING && !is_udp {
        return None;
    }
    let address = parse_address(address)?.to_canonical();
    Some(HostSocket {
        port: u16::from_str_radix(port, 16).ok()?,
        is_udp,
        address,
        is_root: columns.nth(3) == Some("0"),
        is_connected: is_udp && state != UNCONNECTED,
    })
}

/// Parses an address of a socket table, which consists of hexadecimal words in host byte order.
pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| {
        let digits = text.get(at..at + 8)?;
        Some(u32::from_str_radix(digits, 16).ok()?.to_ne_bytes())
    };
    match text.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            Some(Ipv6Addr::from(bytemuck::cast::<_, [u8; 16]>(words)).into())
        }
        _ => None,
    }
}

/// Returns whether `table`, the text of `/proc/net/packet`, has a socket that receives all frames
/// of the interface with index `interface`.
pub fn has_socket_for_all_frames(table: &str, interface: u32) -> bool {
    let interface = interface.to_string();
    table.lines().any(|line| {
        let protocol_and_interface = line.split_whitespace().skip(3).take(2);
        protocol_and_interface.eq([ETH_P_ALL, interface.as_str()])
    })
}

/// Returns the counter `name` of `protocol` from `table`, the text of `/proc/net/snmp` or
/// `/proc/net/netstat`. Each protocol has a line of names and a line of values.
pub fn find_counter(table: &str, protocol: &str, name: &str) -> Option<u64> {
    let mut lines = (table.lines()).filter_map(|it| it.strip_prefix(protocol)?.strip_prefix(':'));
    let (names, values) = (lines.next()?, lines.next()?);
    let mut counters = names.split_whitespace().zip(values.split_whitespace());
    counters.find(|(it, _)| *it == name)?.1.parse().ok()
}
