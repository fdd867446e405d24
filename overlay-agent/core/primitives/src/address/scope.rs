//! Distinguishes the addresses that the internet routes from those that are valid only in one site.

use std::net::IpAddr;

use super::subnet::special_use;

/// Whether `address` is outside the private (RFC 1918), shared (RFC 6598), unique local (RFC 4193)
/// and special-use ranges.
pub fn is_public(address: IpAddr) -> bool {
    let is_local = match address {
        IpAddr::V4(v4) => v4.is_private() || v4.to_bits() >> 22 == 0x6440_0000 >> 22,
        IpAddr::V6(v6) => v6.is_unique_local(),
    };
    !is_local && special_use(&address.into()).is_none()
}

/// Whether `other` is the public address of a host whose VTEP is in a private network.
pub fn is_public_uplink(vtep: IpAddr, other: IpAddr) -> bool {
    vtep.is_ipv4() == other.is_ipv4() && !is_public(vtep) && is_public(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_the_internet_routes_are_public() {
        let local = [
            "10.0.0.1",
            "100.64.0.1",
            "100.127.255.255",
            "fd00::1",
            "fe80::1",
        ];
        let public = [
            "100.63.255.255",
            "100.128.0.0",
            "203.0.113.1",
            "2001:db8::1",
        ];
        for (addresses, expected) in [(&local[..], false), (&public, true)] {
            for address in addresses {
                assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
            }
        }
    }
}
