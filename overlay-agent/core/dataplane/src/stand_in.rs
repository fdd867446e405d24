//! The addresses that stand in for the VTEPs of peers behind NAT.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_ebpf::abi::PeerIndex;

/// Returns the VTEP that stands in for a peer behind NAT, in the IP family of `address`.
///
/// The kernel finds an SA by its destination, and several peers can share a public address or
/// change it. The stand-in is unique and stable, and never appears on the wire. It comes from
/// 240.0.0.0/4 (reserved, RFC 1112) or 100::/64 (discard-only, RFC 6666).
pub fn stand_in_vtep(peer: PeerIndex, address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::from_bits(0xf000_0000 | peer.get()).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(0x100 << 112 | u128::from(peer.get())).into(),
    }
}

/// Whether `address` is in the range of [`stand_in_vtep`].
pub const fn is_stand_in(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.to_bits() >> 28 == 0xf,
        IpAddr::V6(v6) => v6.to_bits() >> 64 == 0x100 << 48,
    }
}
