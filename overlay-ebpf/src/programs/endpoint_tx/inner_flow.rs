//! Parses the fields of an outgoing frame that determine its IPsec SA lane, its outer source port
//! and whether it fits the path MTU.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, DropReason, Network, NetworkFlags, Peer},
    packet::{
        ethernet::ether_type,
        flow, ip_protocol,
        ipv4::{Ipv4, Unfragmented},
        ipv6::Ipv6,
        mtu::{self, Encapsulation, Family},
        tcp,
    },
};

use crate::programs::{
    frame::{self, Frame as _, SkBuffFields as _},
    subprog::{Status, scratch_mut},
    words,
};

/// The properties of an inner frame that encapsulation depends on.
///
/// The struct has no padding, because a global function's argument must be fully initialized.
#[derive(Default)]
pub struct InnerFlow {
    pub vni: u32,
    /// Whether the frame's network is encrypted.
    pub encrypted: bool,
    /// Length of the frame in bytes, including its Ethernet header.
    pub frame_len: u32,
    pub hash: u32,
    /// Traffic class of the inner IP header, or 0 if the frame is not IP.
    pub dscp_ecn: u8,
    /// IP version (4 or 6), or 0 if the frame is not IP.
    pub ip_version: u16,
    /// Length of the network-layer packet in bytes. For a GSO frame, the length of one segment.
    pub packet_len: u32,
}

const _: () = assert!(size_of::<InnerFlow>() == 20);

impl InnerFlow {
    /// The smallest MTU that an ICMP error can make the sender use. It is `u32::MAX` for a frame
    /// that is not IP, because ICMP does not apply to it.
    #[inline(always)]
    pub const fn min_mtu(&self) -> u32 {
        match self.ip_version {
            4 => mtu::MIN_PATH_MTU_IPV4,
            6 => mtu::MIN_INNER_MTU_IPV6,
            _ => u32::MAX,
        }
    }

    /// Whether an ICMP error can make the sender use smaller packets.
    ///
    /// If not, the packet is sent regardless of the path MTU, because anyone can lower that MTU
    /// with a forged ICMP message.
    #[inline(always)]
    pub const fn can_shrink(&self) -> bool {
        self.packet_len > self.min_mtu()
    }

    /// The transport between the hosts: plain VXLAN, ESP, or ESP in UDP.
    #[inline(always)]
    pub fn carrier(&self, config: &Config) -> Encapsulation {
        Encapsulation::new(self.encrypted, config.esp_in_udp_port)
    }

    /// Length of the outer IP packet that carries this packet, or one of its GSO segments, to
    /// `peer`. Saturates at `u16::MAX`.
    #[inline(always)]
    pub fn outer_len(&self, config: &Config, peer: &Peer) -> u16 {
        let len = mtu::outer_len(self.packet_len, family(peer), self.carrier(config));
        if len > u32::from(u16::MAX) {
            u16::MAX
        } else {
            len as u16
        }
    }
}

/// Address family of the outer IP header for `peer`.
#[inline(always)]
pub fn family(peer: &Peer) -> Family {
    if words::has_ipv4_vtep(peer) {
        Family::V4
    } else {
        Family::V6
    }
}

/// Parses the headers of an outgoing frame. Fails if the frame is truncated or its IP header is
/// invalid.
#[inline(always)]
pub fn parse(ctx: &TcContext, vni: u32, network: &Network) -> Result<InnerFlow, DropReason> {
    let mut flow = InnerFlow::default();
    match parse_inner_flow(ctx.skb.skb, vni, network.flags, &mut flow).is_ok() {
        true => Ok(flow),
        false => Err(DropReason::TooShort),
    }
}

/// Global function behind [`parse`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn parse_inner_flow(
    skb: *mut __sk_buff,
    vni: u32,
    network_flags: u32,
    flow: *mut InnerFlow,
) -> Status {
    let encrypted = network_flags & NetworkFlags::ENCRYPTED != 0;
    let (Some(flow), Some(parsed)) = (
        scratch_mut(flow),
        parse_any(&TcContext::new(skb), vni, encrypted),
    ) else {
        return Status::Failed;
    };
    *flow = parsed;
    Status::Ok
}

#[inline(always)]
fn parse_any(ctx: &TcContext, vni: u32, encrypted: bool) -> Option<InnerFlow> {
    let l3 = 14;
    let &[high, low] = ctx.bytes::<2>(12)?;
    let l3_len = ctx.len() - l3 as u32;
    match u16::from_be_bytes([high, low]) {
        ether_type::IPV4 => {
            let header = ctx.bytes::<20>(l3)?;
            let ip = Ipv4::parse(header).ok()?;
            // A total length of 0 is valid only in a GSO packet over 64 KiB.
            if u32::from(ip.total_len) > l3_len || (ip.total_len == 0 && l3_len <= 0xffff) {
                return None;
            }
            // All fragments of a datagram must use the same SA lane. Only the first fragment has
            // ports, so ports are left out of the hash.
            let ports = if ip.is_fragment() || ip.has_options() {
                0
            } else {
                ports(ctx, l3 + 20, ip.protocol)
            };
            let hash = flow::hash_v4(ip.source, ip.destination, ip.protocol, ports);
            let selects_lane = encrypted && ports != 0;
            Some(InnerFlow {
                vni,
                encrypted,
                frame_len: l3_len + 14,
                hash: lane_hash(ctx, l3 + 20, ip.protocol, selects_lane, hash),
                dscp_ecn: ip.dscp << 2 | ip.ecn,
                ip_version: 4,
                packet_len: segment_len(ctx, l3, 20, ip.protocol, l3_len),
            })
        }
        ether_type::IPV6 => {
            let header = frame::words::<20>(ctx, l3)?;
            let ip = Ipv6::parse(bytemuck::cast_ref(header)).ok()?;
            if u32::from(ip.payload_len) + 40 > l3_len {
                return None;
            }
            let ports = ports(ctx, l3 + 40, ip.next_header);
            let hash = hash_ipv6(header, ip.next_header, ports);
            Some(InnerFlow {
                vni,
                encrypted,
                frame_len: l3_len + 14,
                hash: lane_hash(ctx, l3 + 40, ip.next_header, encrypted, hash),
                dscp_ecn: ip.traffic_class,
                ip_version: 6,
                packet_len: segment_len(ctx, l3, 40, ip.next_header, l3_len),
            })
        }
        _ => Some(InnerFlow {
            vni,
            encrypted,
            frame_len: l3_len + 14,
            hash: flow::hash_ethernet(ctx.bytes::<14>(0)?),
            dscp_ecn: 0,
            ip_version: 0,
            packet_len: l3_len,
        }),
    }
}

/// Like [`parse`], for the most common frames only: valid, unfragmented TCP or UDP in IPv4 without
/// options. Returns `None` for any other frame.
#[inline(always)]
pub fn parse_common(ctx: &TcContext, vni: u32, network: &Network) -> Option<InnerFlow> {
    // The words from the EtherType to the ports.
    let &[kind, ref header @ .., p0, p1]: &[u16; 13] = frame::words(ctx, 12)?;
    if kind != ether_type::IPV4.to_be() {
        return None;
    }
    let ip = Unfragmented::parse(header)?;
    let l3_len = ctx.len() - 14;
    if !matches!(ip.protocol, ip_protocol::TCP | ip_protocol::UDP)
        || u32::from(ip.total_len) > l3_len
    {
        return None;
    }
    let &[.., s0, s1, d0, d1] = header;
    let join = |high, low| u32::from(u16::from_be(high)) << 16 | u32::from(u16::from_be(low));
    let (source, destination) = (join(s0, s1).to_be_bytes(), join(d0, d1).to_be_bytes());
    let hash = flow::hash_v4(source, destination, ip.protocol, join(p0, p1));
    let encrypted = network.flags & NetworkFlags::ENCRYPTED != 0;
    Some(InnerFlow {
        vni,
        encrypted,
        frame_len: l3_len + 14,
        hash: lane_hash(ctx, 14 + 20, ip.protocol, encrypted, hash),
        dscp_ecn: ip.tos,
        ip_version: 4,
        packet_len: segment_len(ctx, 14, 20, ip.protocol, l3_len),
    })
}

/// Returns the flow hash of an IPv6 packet. Reading the addresses as words halves the loads.
#[inline(always)]
fn hash_ipv6(header: &[u16; 20], protocol: u8, ports: u32) -> u32 {
    let [_, _, _, _, addresses @ ..] = *header;
    let [source, destination]: [[u8; 16]; 2] = bytemuck::cast(addresses);
    flow::hash_v6(source, destination, protocol, ports)
}

/// Applies [`flow::for_tcp_segment`] to `hash` if the packet has a TCP header at `l4` and
/// `selects_lane` is set. Otherwise the hash selects the underlay path, which must not change.
#[inline(always)]
fn lane_hash(ctx: &TcContext, l4: usize, protocol: u8, selects_lane: bool, hash: u32) -> u32 {
    if protocol != ip_protocol::TCP || !selects_lane {
        return hash;
    }
    match ctx.bytes::<1>(l4 + tcp::FLAGS_OFFSET) {
        Some(&[flags]) => flow::for_tcp_segment(hash, flags),
        None => hash,
    }
}

/// Returns the TCP or UDP source and destination ports as one big-endian word, or 0 if the packet
/// has none.
#[inline(always)]
fn ports(ctx: &TcContext, l4: usize, protocol: u8) -> u32 {
    match protocol {
        ip_protocol::TCP | ip_protocol::UDP => match ctx.bytes::<4>(l4) {
            Some(bytes) => u32::from_be_bytes(*bytes),
            None => 0,
        },
        _ => 0,
    }
}

/// Returns the length of the IP packet or, with GSO, of each of its segments. `gso_size` counts
/// only the payload after the transport header.
#[inline(always)]
fn segment_len(ctx: &TcContext, l3: usize, ip_header: u32, protocol: u8, l3_len: u32) -> u32 {
    let segment = ctx.gso_size();
    if segment == 0 {
        return l3_len;
    }
    let transport = match protocol {
        ip_protocol::TCP => match ctx.bytes::<1>(l3 + ip_header as usize + 12) {
            Some(&[offset]) => u32::from(offset >> 4) * 4,
            None => 20,
        },
        _ => 8,
    };
    ip_header + transport + segment
}
