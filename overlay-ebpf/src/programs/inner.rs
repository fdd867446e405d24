//! What both receive paths ask of a frame once its outer headers are known: may this peer deliver
//! it, and to whom.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{
        DropReason, Endpoint, EndpointKey, Location, MacAddr, MembershipKey, NetworkFlags,
        NetworkKey,
    },
    packet::ethernet::{Ethernet, ether_type},
};

use super::{
    anti_spoof,
    frame::Frame,
    maps,
    outer::{self, Outer},
};

/// Outer and inner headers as far as the checks read: to the end of an inner ND message.
pub const MAX_HEADERS_LEN: usize = outer::MAX_LEN + 14 + 40 + 24;

/// How a frame came to this node.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Path {
    /// Cleartext VXLAN.
    Plain = 0,
    /// VXLAN out of ESP.
    Ipsec = 1,
}

/// A frame that may be delivered.
pub struct Delivery {
    pub peer: u32,
    pub target: Target,
    /// Of the inner frame.
    pub ether_type: u16,
}

pub enum Target {
    /// One endpoint, behind this device, with the bits of [`delivery_flags`].
    Endpoint { ifindex: u32 },
    /// Every local endpoint of the network.
    Flood,
}

/// Bits beside the index of a device, for frames that need more than to be handed over. No index has them.
pub mod delivery_flags {
    /// With each of the others: one comparison tells all frames that have none.
    pub const ANY: u32 = 1 << 31;
    /// The endpoint is a [gateway](overlay_ebpf::abi::Endpoint::GATEWAY).
    pub const GATEWAY: u32 = 1 << 30;
    /// It may be a client of services.
    pub const CLIENT: u32 = 1 << 29;
    /// After decapsulation `skb->protocol` is not that of the frame.
    pub const WRONG_PROTOCOL: u32 = 1 << 28;
    pub const ALL: u32 = ANY | GATEWAY | CLIENT | WRONG_PROTOCOL;
}

/// [`check`], wherever the outer headers of the packet end.
#[inline(always)]
pub fn check_skb(ctx: &TcContext, outer: &Outer, path: Path) -> Result<Delivery, DropReason> {
    if outer.ipv6 {
        check::<_, { outer::V6_LEN }, { outer::V6_LEN + 14 }>(ctx, outer, path)
    } else {
        check::<_, { outer::V4_LEN }, { outer::V4_LEN + 14 }>(ctx, outer, path)
    }
}

/// Checks the inner frame: its Ethernet header begins at `INNER`, its payload at `L3`.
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
    anti_spoof::check::<_, L3>(frame, ethernet.ether_type, vni, &ethernet.source)?;

    let target = if MacAddr(ethernet.destination).is_multicast() {
        if network.flags & NetworkFlags::REPLICATE == 0 {
            return Err(DropReason::MulticastNotReplicated);
        }
        Target::Flood
    } else {
        match maps::endpoint(&EndpointKey {
            vni,
            mac: ethernet.destination,
            reserved: [0; 2],
        }) {
            Some(endpoint) if endpoint.location == Location::Local => {
                // Without a branch, behind which the verifier would follow all once more.
                let gateway = endpoint.peer / Endpoint::GATEWAY
                    * (delivery_flags::ANY | delivery_flags::GATEWAY);
                let services = network.flags / NetworkFlags::SERVICES % 2;
                let client =
                    services.wrapping_neg() & (delivery_flags::ANY | delivery_flags::CLIENT);
                Target::Endpoint {
                    ifindex: endpoint.ifindex | gateway | client,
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
