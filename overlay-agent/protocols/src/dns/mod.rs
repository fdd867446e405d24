//! DNS messages and `resolv.conf`. Queries are answered from the name table in [`overlay_core::dns_names`].

pub mod answer;
pub mod upstream;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Whether a query can be forwarded there: not to nobody, and not to a group.
pub fn is_valid_resolver(resolver: SocketAddr) -> bool {
    let ip = resolver.ip().to_canonical();
    !ip.is_unspecified()
        && !ip.is_multicast()
        && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        && resolver.port() != 0
}
