//! Validates the inner frame of a received packet, for all receive programs. It checks that the
//! sending peer may deliver the frame, and finds the destination endpoint.

use aya_ebpf::{
    bindings::{__sk_buff, xdp_md},
    programs::{TcContext, XdpContext},
};
use overlay_ebpf::{
    abi::{
        DropReason, Endpoint, EndpointKey, GATEWAY_MAC, Location, MacAddr, MembershipKey,
        NetworkFlags, NetworkKey,
    },
    packet::ethernet::{Ethernet, ether_type},
};

use super::{
    anti_spoof::{self, Verdict},
    frame::{Frame, Tail},
    maps,
    outer::{self, Outer},
    policy,
    subprog::{Status, scratch_mut},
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

/// The destination of a frame that has passed validation.
#[derive(Clone, Copy, Default)]
pub struct Delivery {
    /// The endpoint's host-side device, combined with [`delivery_flags`], or [`Self::FLOOD`].
    pub ifindex: u32,
    /// Ethertype of the inner frame.
    pub ether_type: u32,
}

impl Delivery {
    /// The frame is for all local endpoints of the network.
    pub const FLOOD: u32 = delivery_flags::ANY;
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

/// Validates the inner frame of an skb and looks up its destination.
#[inline(always)]
pub fn check_skb(ctx: &TcContext, outer: &Outer, path: Path) -> Result<Delivery, DropReason> {
    let mut call = Call::new(outer, path);
    let status = check_inner_skb(ctx.skb.skb, &mut call);
    call.result(status)
}

/// Like [`check_skb`], for an XDP buffer.
#[inline(always)]
pub fn check_xdp(ctx: &XdpContext, outer: &Outer) -> Result<Delivery, DropReason> {
    let mut call = Call::new(outer, Path::Plain);
    let status = check_inner_xdp(ctx.ctx, &mut call);
    call.result(status)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_inner_skb(skb: *mut __sk_buff, call: *mut Call) -> Status {
    scratch_mut(call).map_or(Status::Failed, |call| {
        call.run(&TcContext::new(skb), |offset, vni| {
            anti_spoof::check_skb(skb, offset, vni)
        })
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_inner_xdp(xdp: *mut xdp_md, call: *mut Call) -> Status {
    scratch_mut(call).map_or(Status::Failed, |call| {
        call.run(&XdpContext::new(xdp), |offset, vni| {
            anti_spoof::check_xdp(xdp, offset, vni)
        })
    })
}

/// The arguments and results of [`check`], in a form that a global function accepts.
struct Call {
    offset: u32,
    vni: u32,
    peer: u32,
    path: Path,
    delivery: Delivery,
    reason: DropReason,
}

impl Call {
    #[inline(always)]
    fn new(outer: &Outer, path: Path) -> Self {
        Self {
            offset: outer.inner_offset() as u32,
            vni: outer.vni,
            peer: outer.peer,
            path,
            delivery: Delivery::default(),
            reason: DropReason::DecapFailed,
        }
    }

    #[inline(always)]
    fn run(
        &mut self,
        packet: &impl Frame,
        check_source: impl FnOnce(u32, u32) -> Verdict,
    ) -> Status {
        // The mask proves to the verifier that the offset is small and even.
        let frame = Tail::new(packet, self.offset as usize & 0x7e);
        let check_source = || check_source(self.offset, self.vni);
        match check(frame, self.vni, self.peer, self.path, check_source) {
            Ok(delivery) => {
                self.delivery = delivery;
                Status::Ok
            }
            Err(reason) => {
                self.reason = reason;
                Status::Failed
            }
        }
    }

    #[inline(always)]
    fn result(&self, status: Status) -> Result<Delivery, DropReason> {
        status.is_ok().then_some(self.delivery).ok_or(self.reason)
    }
}

#[inline(always)]
fn check(
    frame: Tail,
    vni: u32,
    peer: u32,
    path: Path,
    check_source: impl FnOnce() -> Verdict,
) -> Result<Delivery, DropReason> {
    let network = maps::network(&NetworkKey { vni }).ok_or(DropReason::UnknownNetwork)?;
    let encrypted = network.flags & NetworkFlags::ENCRYPTED != 0;
    match path {
        _ if network.flags & NetworkFlags::MIXED != 0 => {}
        Path::Plain if encrypted => return Err(DropReason::CleartextEncryptedVni),
        Path::Ipsec if !encrypted => return Err(DropReason::PlainInEsp),
        Path::Plain | Path::Ipsec => {}
    }
    let bytes = frame.bytes::<14>(0).ok_or(DropReason::TooShort)?;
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
    let external = match check_source().result() {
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

    let ifindex = if MacAddr(ethernet.destination).is_multicast() {
        if network.flags & NetworkFlags::REPLICATE == 0 {
            return Err(DropReason::MulticastNotReplicated);
        }
        Delivery::FLOOD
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
                endpoint.ifindex | gateway | client | external | selected
            }
            _ => return Err(DropReason::DestinationNotLocal),
        }
    };
    Ok(Delivery {
        ifindex,
        ether_type: ethernet.ether_type.into(),
    })
}
