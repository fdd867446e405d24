//! Recognizes the host's own datagrams to a peer when fragmentation, IP options or extension headers
//! keep `underlay_audit` from reading the UDP port at its usual offset.
//!
//! Only the first fragment has a port, but any fragment of VXLAN would reveal cleartext. A later
//! fragment therefore passes only if `host_fragments` shows that its first fragment passed.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{HOST_FRAGMENTS, SecurityAssociationKey},
    packet::{
        flow,
        ip_protocol::{DESTINATION_OPTIONS, FRAGMENT, HOP_BY_HOP, ICMPV6, ROUTING, TCP, UDP},
        ipv4::{self, Ipv4},
        ipv6,
        udp::{self, Udp},
        vxlan,
    },
};

use super::{
    atomic, maps, outer,
    subprog::{Bool, without_unrolling},
};

/// The number of extension headers in the longest chain without IPsec (RFC 8200 section 4.1).
const MAX_EXTENSION_HEADERS: u32 = 5;

/// Identifies a fragmented datagram exactly: IP version, peer index and IP identification. The value
/// is never 0.
#[derive(Clone, Copy)]
struct DatagramId(u64);

impl DatagramId {
    #[inline(always)]
    fn new(version: u8, peer: u32, identification: u32) -> Self {
        Self(u64::from(version) << 56 | u64::from(peer) << 32 | u64::from(identification))
    }

    #[inline(always)]
    fn entry(self) -> Option<&'static mut u64> {
        maps::host_fragment(flow::mix(self.0, 0) % HOST_FRAGMENTS as u32)
    }

    /// Records the verdict of the first fragment. A denial removes an older datagram with the same
    /// identification, so entries need not expire.
    #[inline(always)]
    fn record(self, is_allowed: bool) {
        if let Some(entry) = self.entry() {
            atomic::store(entry, if is_allowed { self.0 } else { 0 });
        }
    }

    #[inline(always)]
    fn is_allowed(self) -> bool {
        self.entry()
            .is_some_and(|entry| atomic::load(entry) == self.0)
    }
}

/// Global function that checks whether a packet to `peer` is provably not a tunnel packet of the
/// overlay. `l3` is the offset of the IP header.
#[unsafe(export_name = "is_host_datagram")]
#[inline(never)]
pub extern "C" fn is_allowed(skb: *mut __sk_buff, l3: u32, peer: u32) -> Bool {
    let (ctx, l3) = (&TcContext::new(skb), l3 as usize);
    Bool::from(match ctx.load::<[u8; ipv4::HEADER_LEN]>(l3) {
        Ok(header) if header[0] >> 4 == 6 => allows_ipv6(ctx, l3, header[6], peer),
        Ok(header) => Ipv4::parse(&header).is_ok_and(|ip| allows_ipv4(ctx, l3, &ip, peer)),
        Err(_) => false,
    })
}

#[inline(always)]
fn allows_ipv4(ctx: &TcContext, l3: usize, ip: &Ipv4, peer: u32) -> bool {
    let id = DatagramId::new(4, peer, ip.identification.into());
    if ip.fragment_offset != 0 {
        return id.is_allowed();
    }
    let is_allowed = allows_payload(ctx, l3 + usize::from(ip.header_len), ip.protocol, peer);
    if ip.more_fragments {
        id.record(is_allowed);
    }
    is_allowed
}

#[inline(always)]
fn allows_ipv6(ctx: &TcContext, l3: usize, mut protocol: u8, peer: u32) -> bool {
    let (mut offset, mut fragmented) = (l3 + ipv6::HEADER_LEN, None);
    for _ in without_unrolling(MAX_EXTENSION_HEADERS) {
        if !matches!(
            protocol,
            HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS
        ) {
            break;
        }
        let Ok([next, length, high, low, identification @ ..]) = ctx.load::<[u8; 8]>(offset) else {
            break;
        };
        if protocol == FRAGMENT {
            if fragmented.is_some() {
                break;
            }
            let id = DatagramId::new(6, peer, u32::from_be_bytes(identification));
            if u16::from_be_bytes([high, low]) >> 3 != 0 {
                return id.is_allowed();
            }
            fragmented = Some(id);
        } else {
            offset += 8 * usize::from(length);
        }
        (offset, protocol) = (offset + 8, next);
    }
    let is_allowed = allows_payload(ctx, offset, protocol, peer);
    if let Some(id) = fragmented {
        id.record(is_allowed);
    }
    is_allowed
}

/// Whether the transport header at offset `l4` belongs to other software. That software may share
/// the VXLAN port or, like an IKE daemon, the port for ESP in UDP.
#[inline(always)]
fn allows_payload(ctx: &TcContext, l4: usize, protocol: u8, peer: u32) -> bool {
    if protocol != UDP {
        return matches!(protocol, TCP | ICMPV6);
    }
    let (Some(config), Ok(header)) = (maps::config(), ctx.load::<[u8; udp::HEADER_LEN]>(l4)) else {
        return false;
    };
    let port = Udp::parse(&header).destination_port;
    if port != config.port && !outer::is_esp_in_udp(config, port) {
        return true;
    }
    let Ok(start @ [a, b, c, d, ..]) = ctx.load::<[u8; 8]>(l4 + udp::HEADER_LEN) else {
        return false;
    };
    if port == config.port {
        return vxlan::parse(&start).is_ok_and(|vni| outer::is_foreign_vni(config, vni));
    }
    let key = SecurityAssociationKey {
        spi: u32::from_be_bytes([a, b, c, d]),
        receiver: peer,
    };
    maps::security_association(&key).is_none()
}
