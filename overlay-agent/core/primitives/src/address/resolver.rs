//! The addresses of DNS resolvers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Returns whether queries can be forwarded to `resolver`: it must be a unicast address with a
/// non-zero port.
pub fn is_valid_resolver(resolver: SocketAddr) -> bool {
    let ip = resolver.ip().to_canonical();
    !ip.is_unspecified()
        && !ip.is_multicast()
        && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        && resolver.port() != 0
}
