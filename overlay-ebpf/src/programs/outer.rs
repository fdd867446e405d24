//! Parses and validates the outer headers of underlay packets: Ethernet, IPv4 or IPv6, and then UDP
//! with VXLAN, or ESP.

use overlay_ebpf::{
    abi::{
        Config, ConfigFlags, Direction, DropReason, NetworkKey, PeerKey, SecurityAssociationKey,
        VtepKey, VtepRole, ids::is_mapped,
    },
    packet::{
        ethernet::ether_type,
        ip_protocol,
        ipv4::Ipv4,
        ipv6::Ipv6,
        udp::Udp,
        vxlan::{self, VxlanError},
    },
};

use super::{frame::Frame, maps, report::Drop, words::mapped};

/// Length of the outer Ethernet, IPv4, UDP and VXLAN headers, which is also the offset of the inner
/// frame.
pub const V4_LEN: usize = 14 + 20 + 8 + 8;
/// Length of the outer Ethernet, IPv6, UDP and VXLAN headers.
pub const V6_LEN: usize = 14 + 40 + 8 + 8;
/// Maximum number of bytes that [`classify`] reads.
pub const MAX_LEN: usize = V6_LEN;

/// The validated outer headers of a VXLAN packet from a known peer.
#[derive(Clone, Copy, Default)]
pub struct Outer {
    pub ipv6: bool,
    /// The outer header's traffic class (IPv6) or type of service (IPv4).
    pub dscp_ecn: u8,
    /// Node index of the source VTEP.
    pub peer: u32,
    /// The VNI, from 1 to 2^24−1. It has not yet been checked against this node's networks.
    pub vni: u32,
}

impl Outer {
    /// Returns the length of the outer headers.
    #[inline(always)]
    pub const fn inner_offset(&self) -> usize {
        if self.ipv6 { V6_LEN } else { V4_LEN }
    }

    /// Describes a drop of this packet, with its VNI and peer.
    #[inline(always)]
    pub const fn drop(&self, reason: DropReason, direction: Direction) -> Drop {
        Drop {
            vni: self.vni,
            peer: self.peer,
            ..Drop::new(reason, direction)
        }
    }
}

/// The kind of an underlay packet, as determined by [`classify`].
///
/// The variants have no fields. LLVM would copy those while they are uninitialized, which the
/// verifier rejects.
#[repr(u32)]
pub enum Class {
    /// Traffic of the host: it is not for the overlay's port on a local VTEP, or it belongs to
    /// other software that shares the port.
    Foreign,
    Vxlan,
    /// Native ESP to any address. The destination is not checked, because `underlay_rx` does not
    /// need to know whether it is a local VTEP.
    Esp,
    /// ESP in UDP (RFC 3948 section 2.1) to a local VTEP, with the SPI of one of this node's
    /// inbound SAs.
    EspInUdp,
}

/// Minimum length of a UDP datagram that contains ESP. A shorter one is a NAT keepalive (RFC 3948
/// section 2.3) or unrelated traffic.
pub const MIN_ESP_IN_UDP_LEN: u16 = 8 + 8;

/// The node index whose SPIs equal the first four bytes of a gossip datagram.
pub const GOSSIP_LIKE_INDEX: u32 = 0x0100_0000 >> 12;

/// Classifies a packet that starts with an Ethernet header. `length` is the length of the whole
/// packet. For [`Class::Vxlan`], fills in `outer`, which must start with its default value.
///
/// Returns an error if the packet is for the overlay's port on a local VTEP and must be dropped.
#[inline(always)]
pub fn classify<F: Frame>(
    frame: &F,
    config: &Config,
    length: u32,
    outer: &mut Outer,
) -> Result<Class, DropReason> {
    let Some(&[high, low]) = frame.bytes::<2>(12) else {
        return Ok(Class::Foreign);
    };
    match u16::from_be_bytes([high, low]) {
        ether_type::IPV4 => ipv4(frame, config, length, outer),
        ether_type::IPV6 => ipv6(frame, config, length, outer),
        _ => Ok(Class::Foreign),
    }
}

#[inline(always)]
fn ipv4<F: Frame>(
    frame: &F,
    config: &Config,
    length: u32,
    outer: &mut Outer,
) -> Result<Class, DropReason> {
    const L3: usize = 14;
    const L4: usize = L3 + 20;
    let Some(header) = frame.bytes::<20>(L3) else {
        return Ok(Class::Foreign);
    };
    let Ok(ip) = Ipv4::parse(header) else {
        return Ok(Class::Foreign);
    };
    match ip.protocol {
        ip_protocol::ESP if !ip.has_options() && !ip.is_fragment() => Ok(Class::Esp),
        ip_protocol::UDP if ip.fragment_offset == 0 => {
            if ip.has_options() {
                // IP options move the UDP header, and overlay packets never have them. If the
                // datagram is for the VXLAN port, the kernel passes it to `ovl-gro`, which drops
                // it.
                return Ok(Class::Foreign);
            }
            let Some(udp) = udp(frame, L4) else {
                return Ok(Class::Foreign);
            };
            if !is_overlay_port(config, udp.destination_port)
                || !is_local(&mapped(ip.destination).bytes)
            {
                return Ok(Class::Foreign);
            }
            let source = &mapped(ip.source).bytes;
            if udp.destination_port != config.port {
                return esp_in_udp(
                    frame,
                    config,
                    &udp,
                    &Datagram {
                        l4: L4,
                        ip_payload: ip.total_len.saturating_sub(20),
                        fragment: ip.is_fragment(),
                        length,
                    },
                    source,
                );
            }
            if ip.is_fragment() {
                return match frame.bytes(L4 + 8).map(vxlan::parse) {
                    Some(Ok(vni)) if is_foreign_vni(config, vni) => Ok(Class::Foreign),
                    _ => Err(DropReason::UnderlayFragment),
                };
            }
            if u32::from(ip.total_len) + L3 as u32 > length {
                return Err(DropReason::TooShort);
            }
            if u32::from(udp.length) + 20 != u32::from(ip.total_len) {
                return Err(DropReason::BadUdpLength);
            }
            vxlan(frame, config, L4 + 8, ip.dscp << 2 | ip.ecn, source, outer)
        }
        _ => Ok(Class::Foreign),
    }
}

#[inline(always)]
fn ipv6<F: Frame>(
    frame: &F,
    config: &Config,
    length: u32,
    outer: &mut Outer,
) -> Result<Class, DropReason> {
    const L3: usize = 14;
    const L4: usize = L3 + 40;
    let Some(header) = frame.bytes::<40>(L3) else {
        return Ok(Class::Foreign);
    };
    let Ok(ip) = Ipv6::parse(header) else {
        return Ok(Class::Foreign);
    };
    match ip.next_header {
        ip_protocol::ESP => Ok(Class::Esp),
        ip_protocol::UDP => {
            let Some(udp) = udp(frame, L4) else {
                return Ok(Class::Foreign);
            };
            let [source, destination] = ipv6_addresses(header);
            if !is_overlay_port(config, udp.destination_port) || !is_local(destination) {
                return Ok(Class::Foreign);
            }
            if udp.destination_port != config.port {
                return esp_in_udp(
                    frame,
                    config,
                    &udp,
                    &Datagram {
                        l4: L4,
                        ip_payload: ip.payload_len,
                        fragment: false,
                        length,
                    },
                    source,
                );
            }
            if u32::from(ip.payload_len) + L4 as u32 > length {
                return Err(DropReason::TooShort);
            }
            if udp.length != ip.payload_len {
                return Err(DropReason::BadUdpLength);
            }
            if is_mapped(source) {
                // The maps store IPv4 VTEPs in IPv4-mapped form, so this source would match one. No
                // host uses such an address on the wire.
                return Err(DropReason::UnknownVtep);
            }
            outer.ipv6 = true;
            vxlan(frame, config, L4 + 8, ip.traffic_class, source, outer)
        }
        // This case includes fragment headers and other extension headers. If they hide a datagram
        // for the VXLAN port, the kernel reassembles it and passes it to `ovl-gro`, which drops it.
        _ => Ok(Class::Foreign),
    }
}

/// Returns the source and the destination address of an IPv6 header without copying them.
#[inline(always)]
pub fn ipv6_addresses(header: &[u8; 40]) -> &[[u8; 16]; 2] {
    let [_, _, _, _, _, _, _, _, addresses @ ..] = header;
    bytemuck::cast_ref(addresses)
}

/// Whether `port` is the VXLAN port or a port for ESP in UDP. An unused port is 0.
#[inline(always)]
pub fn is_overlay_port(config: &Config, port: u16) -> bool {
    port == config.port || port == config.esp_in_udp_port || port == config.udp_port()
}

/// Whether VXLAN with this VNI belongs to other software that shares the overlay's UDP port.
#[inline(always)]
pub fn is_foreign_vni(config: &Config, vni: u32) -> bool {
    config.flags & ConfigFlags::SHARED_PORT != 0 && maps::network(&NetworkKey { vni }).is_none()
}

#[inline(always)]
pub fn udp<F: Frame>(frame: &F, l4: usize) -> Option<Udp> {
    frame.bytes::<8>(l4).map(Udp::parse)
}

/// Whether ESP in UDP is enabled and uses `port`.
#[inline(always)]
pub fn is_esp_in_udp(config: &Config, port: u16) -> bool {
    port != 0 && port == config.esp_in_udp_port
}

/// The IP-level properties of a UDP datagram that may contain ESP.
struct Datagram {
    l4: usize,
    ip_payload: u16,
    fragment: bool,
    /// Length of the whole packet, including the Ethernet header.
    length: u32,
}

/// Classifies a UDP datagram to a local VTEP that may contain ESP.
///
/// An IKE daemon may share the port, so a datagram without one of this node's SPIs is
/// [`Class::Foreign`]. That includes keepalives, and IKE messages, which start with the non-ESP
/// marker (SPI 0, RFC 3948 section 2.2). The agent's own datagrams are foreign in the same way.
#[inline(always)]
fn esp_in_udp<F: Frame>(
    frame: &F,
    config: &Config,
    udp: &Udp,
    ip: &Datagram,
    source: &[u8; 16],
) -> Result<Class, DropReason> {
    let port = udp.destination_port;
    if port == 0 || udp.length < MIN_ESP_IN_UDP_LEN {
        return Ok(Class::Foreign);
    }
    let Some(spi) = frame.bytes::<4>(ip.l4 + 8) else {
        return Ok(Class::Foreign);
    };
    let spi = u32::from_be_bytes(*spi);
    // Only the checksum distinguishes gossip from the ESP of the node whose SPIs start alike.
    if spi >> 12 == GOSSIP_LIKE_INDEX && port == config.udp_port() && udp.checksum != 0 {
        return Ok(Class::Foreign);
    }
    let key = SecurityAssociationKey {
        spi,
        receiver: config.node,
    };
    if maps::security_association(&key).is_none() {
        return Ok(Class::Foreign);
    }
    if ip.fragment {
        return Err(DropReason::UnderlayFragment);
    }
    if u32::from(ip.ip_payload) + ip.l4 as u32 > ip.length {
        return Err(DropReason::TooShort);
    }
    if udp.length != ip.ip_payload {
        return Err(DropReason::BadUdpLength);
    }
    if ip.l4 == 14 + 40 && is_mapped(source) {
        return Err(DropReason::UnknownVtep);
    }
    Ok(Class::EspInUdp)
}

/// Checks that an ESP packet with the SPI of one of this node's inbound SAs comes from that SA's
/// peer. Packets with other SPIs pass. The caller has checked that the destination is a local VTEP.
///
/// A peer behind NAT may use any address. For such a peer, the result is the mark with which the
/// packet passes the host's firewall. Otherwise, the result is 0.
#[inline(always)]
pub fn check_esp_source(config: &Config, source: &[u8; 16], spi: u32) -> Result<u32, Drop> {
    let key = SecurityAssociationKey {
        spi,
        receiver: config.node,
    };
    let Some(sa) = maps::security_association(&key) else {
        return Ok(0);
    };
    match maps::vtep(source) {
        Some(vtep) if vtep.peer == sa.peer => Ok(0),
        _ => nat_mark(sa.peer).ok_or(Drop {
            peer: sa.peer,
            ..Drop::new(DropReason::UnknownVtep, Direction::FromUnderlay)
        }),
    }
}

#[inline(always)]
fn nat_mark(peer: u32) -> Option<u32> {
    let peer = maps::peer(&PeerKey { peer })?;
    // SAFETY: a `VtepKey` consists of one address, and has no alignment requirement.
    let key = unsafe { &*(&raw const peer.vtep).cast::<VtepKey>() };
    Some(maps::udp_path(key)?.nat_mark).filter(|mark| *mark != 0)
}

#[inline(always)]
pub fn is_local(address: &[u8; 16]) -> bool {
    match maps::vtep(address) {
        Some(vtep) => vtep.role == VtepRole::Local,
        None => false,
    }
}

#[inline(always)]
fn vxlan<F: Frame>(
    frame: &F,
    config: &Config,
    l5: usize,
    dscp_ecn: u8,
    source: &[u8; 16],
    outer: &mut Outer,
) -> Result<Class, DropReason> {
    let header = frame.bytes::<8>(l5).ok_or(DropReason::TooShort)?;
    let vni = vxlan::parse(header).map_err(|error| match error {
        VxlanError::Flags => DropReason::BadVxlanFlags,
        VxlanError::VniZero => DropReason::VniZero,
    })?;
    if is_foreign_vni(config, vni) {
        return Ok(Class::Foreign);
    }
    match maps::vtep(source) {
        Some(vtep) if vtep.role == VtepRole::Remote => {
            (outer.dscp_ecn, outer.peer, outer.vni) = (dscp_ecn, vtep.peer, vni);
            Ok(Class::Vxlan)
        }
        _ => Err(DropReason::UnknownVtep),
    }
}
