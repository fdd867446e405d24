//! Finds bound UDP sockets by parsing `/proc/net/udp` and `udp6`.

use std::{collections::BTreeSet, fs, io, net::IpAddr};

use crate::proc_net::parse_address;

/// Returns the local addresses of the sockets bound to `port` in the calling thread's network
/// namespace.
pub fn bound_to(port: u16) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for family in ["udp", "udp6"] {
        match fs::read_to_string(format!("/proc/thread-self/net/{family}")) {
            Ok(table) => found.extend(parse(&table, port)),
            // `udp6` does not exist on a kernel without IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Returns whether the IPv4 socket with this inode number is bound in the calling thread's network
/// namespace.
pub fn is_bound(inode: u64) -> io::Result<bool> {
    let table = fs::read_to_string("/proc/thread-self/net/udp")?;
    let mut inodes = table
        .lines()
        .filter_map(|line| line.split_whitespace().nth(9));
    Ok(inodes.any(|it| it.parse() == Ok(inode)))
}

/// Returns the local addresses bound to `port` in a socket table. The table's second column is
/// `ADDRESS:PORT` in hexadecimal, with the address as 32-bit words in host byte order
/// (proc_pid_net(5)).
fn parse(table: &str, port: u16) -> impl Iterator<Item = IpAddr> + '_ {
    table.lines().skip(1).filter_map(move |line| {
        let (address, bound) = line.split_whitespace().nth(1)?.split_once(':')?;
        if u16::from_str_radix(bound, 16).ok()? != port {
            return None;
        }
        parse_address(address)
    })
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn bound_sockets_of_both_families_are_found() {
        for address in ["127.0.0.1", "::1"] {
            let address: IpAddr = address.parse().unwrap();
            let Ok(socket) = UdpSocket::bind((address, 0)) else {
                assert!(address.is_ipv6(), "no loopback");
                continue;
            };
            let port = socket.local_addr().unwrap().port();
            assert!(bound_to(port).unwrap().contains(&address), "{address}");
        }
    }

    #[test]
    fn udp_socket_table_parser_ignores_other_ports_and_malformed_lines() {
        let table =
            "  sl  local_address rem_address   st\n 1: 00000000:1194 00000000:0000 07\n 2: xx\n";
        assert_eq!(parse(table, 4500).count(), 1);
        assert_eq!(parse(table, 4501).count(), 0);
    }
}
