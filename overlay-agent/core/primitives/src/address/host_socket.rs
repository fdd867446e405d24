//! Sockets on which the host's own processes accept traffic.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use super::{
    kept_sockets::{FIRST_UNPRIVILEGED_PORT, is_wide},
    port::{Protocol, PublishedPort},
};

/// The default start of `net.ipv4.ip_local_port_range`.
pub const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// A listening TCP socket or a UDP socket of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostSocket {
    pub port: u16,
    pub is_udp: bool,
    /// The bound address. `0.0.0.0` means all IPv4 addresses. `::` means all addresses of both
    /// families, because such a socket accepts IPv4 too by default.
    pub address: IpAddr,
    /// Whether root created the socket.
    #[serde(default)]
    pub is_root: bool,
    /// Whether this is a UDP socket that receives only from one peer.
    #[serde(default)]
    pub is_connected: bool,
}

impl HostSocket {
    pub const fn protocol(&self) -> Protocol {
        if self.is_udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        }
    }

    /// Whether the socket is bound to `destination`, which must have an address of the host.
    pub fn receives(&self, destination: SocketAddr) -> bool {
        let is_wildcard =
            self.address.is_unspecified() && (self.address.is_ipv6() || destination.is_ipv4());
        self.port == destination.port() && (is_wildcard || self.address == destination.ip())
    }

    /// Whether `published` would take traffic that is addressed to this socket.
    ///
    /// A connected socket counts only for a [wide](is_wide) range. The kernel can assign any free
    /// port to a client, and that must not close the only port of a server.
    pub fn is_hidden_by(&self, published: &PublishedPort) -> bool {
        let shares_address = match self.address {
            IpAddr::V6(address) if address.is_unspecified() => true,
            // Packets to `::1` are never forwarded.
            IpAddr::V6(address) if address.is_loopback() => false,
            address => {
                let is_wildcard = address.is_unspecified();
                published.serves(address)
                    && (published.only_at()).is_none_or(|at| is_wildcard || at == address)
            }
        };
        shares_address
            && (!self.is_connected || is_wide(published))
            && self.protocol() == published.protocol
            && published.host_ports().contains(self.port)
    }

    /// Whether only a privileged process can have created the socket.
    pub const fn is_privileged(&self) -> bool {
        self.is_root || self.port < FIRST_UNPRIVILEGED_PORT
    }

    /// Whether the socket has a loopback address of its own, like the stub resolver at 127.0.0.53.
    /// No client expects a published port at such an address.
    pub fn has_private_address(&self) -> bool {
        self.address.is_loopback() && self.address != Ipv4Addr::LOCALHOST
    }
}

impl fmt::Display for HostSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            address if address.is_unspecified() => {}
            IpAddr::V4(address) => write!(f, "{address}:")?,
            IpAddr::V6(address) => write!(f, "[{address}]:")?,
        }
        write!(f, "{}/{}", self.port, self.protocol())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_port_hides_sockets_that_share_an_address() {
        for (address, published, is_hidden) in [
            ("0.0.0.0", "22:80", true),
            ("0.0.0.0", "192.0.2.1:22:80", true),
            ("0.0.0.0", "[::]:22:80", false),
            ("0.0.0.0", "22:80/udp", false),
            ("0.0.0.0", "23:80", false),
            ("::", "192.0.2.1:20-29:80-89", true),
            ("::1", "22:80", false),
            ("192.0.2.2", "22:80", true),
            ("192.0.2.2", "192.0.2.1:22:80", false),
        ] {
            let socket = HostSocket {
                port: 22,
                is_udp: false,
                is_root: false,
                is_connected: false,
                address: address.parse().unwrap(),
            };
            let found = socket.is_hidden_by(&published.parse().unwrap());
            assert_eq!(found, is_hidden, "{address} and {published}");
        }
    }
}
