//! Validates the inner frame of a received packet, for all receive programs. It checks that the
//! sending peer may deliver the frame, and finds the destination endpoint.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{
        DropReason, Endpoint, EndpointKey, GATEWAY_MAC, Location, MacAddr, MembershipKey,
        NetworkFlags, NetworkKey,
    },
    packet::ethernet::{Ethernet, ether_type},
};

use super::{
    anti_spoof,
    frame::Frame,
    maps,
    outer::{self, Outer},
    policy,
};

/// Number of bytes that validation reads from a packet: the outer headers, and the inner headers up
/// to the end of an ND message.
pub const MAX_HEADERS_LEN: usize = outer::MAX_LEN + 14 + 40 + 24;

/// The transport over which a packet reached this node.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Path {
    /// Cleartext VXLAN.
    Plain = 0,
    /// VXLAN that was decrypted from ESP.
    Ipsec = 1,
}

/// The sender and destination of a frame that has passed validation.
pub struct Delivery {
    pub peer: u32,
    pub target: Target,
    /// Ethertype of the inner frame.
    pub ether_type: u16,
}

pub enum Target {
    /// A single endpoint. `ifindex` is its host-side device, combined with [`delivery_flags`].
    Endpoint { ifindex: u32 },
    /// All local endpoints of the network.
    Flood,
}

/// Flags in the upper bits of an ifindex, for frames that need more than a direct redirect. Real
/// interface indexes never have these bits set.
pub mod delivery_flags {
    /// Set whenever any other flag is set, so that one sign test identifies frames without flags.
    pub const ANY: u32 = 1 << 31;
    /// The endpoint is a [gateway](overlay_ebpf::abi::Endpoint::GATEWAY).
    pub const GATEWAY: u32 = 1 << 30;
    /// The endpoint's network has services, so the frame may be a backend's reply that needs
    /// reverse translation.
    pub const CLIENT: u32 = 1 << 29;
    /// After decapsulation, `skb->protocol` does not match the inner frame.
    pub const WRONG_PROTOCOL: u32 = 1 << 28;
    /// The sending gateway does not own the frame's source address. The frame must be dropped
    /// unless it comes from an external client of a published service.
    pub const EXTERNAL: u32 = 1 << 27;
    /// A network policy selects the endpoint.
    pub const POLICY: u32 = 1 << 26;
    pub const ALL: u32 = ANY | GATEWAY | CLIENT | WRONG_PROTOCOL | EXTERNAL | POLICY;
}

/// Calls [`check`] with the offsets for the packet's outer address family.
#[inline(always)]
pub fn check_skb(ctx: &TcContext, outer: &Outer, path: Path) -> Result<Delivery, DropReason> {
    if outer.ipv6 {
        check::<_, { outer::V6_LEN }, { outer::V6_LEN + 14 }>(ctx, outer, path)
    } else {
        check::<_, { outer::V4_LEN }, { outer::V4_LEN + 14 }>(ctx, outer, path)
    }
}

/// Validates the inner frame and looks up its destination. `INNER` is the offset of its Ethernet
/// header, and `L3` the offset of its payload.
#[inline(always)]
pub fn check<F: Frame, const INNER: usize, const L3: usize>(
    frame: &F,
    outer: &Outer,
    path: Path,
) -> Result<Delivery, DropReason> {
    let &Outer { vni, peer, .. } = outer;
    let network = maps::network(&NetworkKey { vni }).ok_or(DropReason::UnknownNetwork)?;
    let encrypted = network.flags & NetworkFlags::ENCRYPTED != 0;
    match path {
        Path::Plain if encrypted => return Err(DropReason::CleartextEncryptedVni),
        Path::Ipsec if !encrypted => return Err(DropReason::PlainInEsp),
        Path::Plain | Path::Ipsec => {}
    }
    let bytes = frame.bytes::<14>(INNER).ok_or(DropReason::TooShort)?;
    let ethernet = Ethernet::parse(bytes);
    if matches!(ethernet.ether_type, ether_type::VLAN | ether_type::QINQ) {
        return Err(DropReason::VlanTag);
    }
    if MacAddr(ethernet.source).is_multicast() {
        return Err(DropReason::SourceMacMulticast);
    }
    match maps::endpoint(&EndpointKey {
        vni,
        mac: ethernet.source,
        reserved: [0; 2],
    }) {
        Some(endpoint) if endpoint.location == Location::Remote && endpoint.peer == peer => {}
        _ => {
            return Err(match maps::membership(&MembershipKey { vni, peer }) {
                Some(_) => DropReason::SourceNotOwned,
                None => DropReason::NotMember,
            });
        }
    }
    let external =
        match anti_spoof::check::<_, L3>(frame, ethernet.ether_type, vni, &ethernet.source) {
            Ok(()) => 0,
            Err(DropReason::SpoofedAddress)
                if network.flags & NetworkFlags::PUBLISHED != 0
                    && [ethernet.source[0], ethernet.source[1]] == GATEWAY_MAC
                    && !MacAddr(ethernet.destination).is_multicast() =>
            {
                delivery_flags::ANY | delivery_flags::EXTERNAL
            }
            Err(reason) => return Err(reason),
        };

    let target = if MacAddr(ethernet.destination).is_multicast() {
        if network.flags & NetworkFlags::REPLICATE == 0 {
            return Err(DropReason::MulticastNotReplicated);
        }
        Target::Flood
    } else {
        let key = EndpointKey {
            vni,
            mac: ethernet.destination,
            reserved: [0; 2],
        };
        match maps::endpoint(&key) {
            Some(endpoint) if endpoint.location == Location::Local => {
                // The flags are computed without branches, because the verifier would check the
                // rest of the program again for each branch.
                let gateway = endpoint.peer / Endpoint::GATEWAY
                    * (delivery_flags::ANY | delivery_flags::GATEWAY);
                let services = network.flags / NetworkFlags::SERVICES % 2;
                let client =
                    services.wrapping_neg() & (delivery_flags::ANY | delivery_flags::CLIENT);
                let selected = u32::from(policy::selects(&key, network.flags))
                    * (delivery_flags::ANY | delivery_flags::POLICY);
                Target::Endpoint {
                    ifindex: endpoint.ifindex | gateway | client | external | selected,
                }
            }
            _ => return Err(DropReason::DestinationNotLocal),
        }
    };
    Ok(Delivery {
        peer,
        target,
        ether_type: ethernet.ether_type,
    })
}
