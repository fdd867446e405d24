//! The program at TC egress of every device that can carry underlay traffic. It is the last of the
//! three barriers that keep an encrypted network's traffic from leaving the host as cleartext.
//!
//! A packet that `endpoint_tx` sent to XFRM leaves as ESP (native or in UDP) or is dropped. This
//! check relies on the packet's origin tag and bytes, so no emptied or altered map can let it out
//! as cleartext VXLAN.
//!
//! Of the remaining traffic, the program inspects cleartext VXLAN and its fragments from or to a
//! known VTEP. A packet of a plain network passes if `endpoint_tx` created it. Any other packet to
//! the VXLAN port was injected by a local process. ESP that has one of this node's SPIs and comes
//! from a socket was injected too: with only `CAP_NET_RAW`, a process can set the mark that selects
//! the overlay's SA.
//!
//! There are two variants: one for devices with an Ethernet header, and one for devices whose
//! packets start with the IP header (tun, WireGuard, IP tunnels, PPP).

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{
        Config, Direction, DropReason, NetworkFlags, NetworkKey, SecurityAssociationKey, VtepRole,
    },
    packet::{ethernet::ether_type, ip_protocol, ipv4::Ipv4, ipv6::Ipv6, udp::Udp, vxlan},
};

use super::{
    TC_CONTINUE, detour, ethernet_header,
    frame::{self, Frame as _, SkBuffFields as _},
    gso_copies, host_datagram, loopback, maps, origin, outer,
    report::Drop,
    sequence_wrap, udp_tx,
    words::mapped,
};

/// Pattern for the IPv6 extension headers that can precede UDP, except the fragment header.
macro_rules! extension {
    () => {
        ip_protocol::HOP_BY_HOP | ip_protocol::ROUTING | ip_protocol::DESTINATION_OPTIONS
    };
}

/// Offset of the IP header on devices with an Ethernet header.
pub const L3_OFFSET_ETHERNET: usize = 14;
/// Offset of the IP header on devices without a link-layer header.
pub const L3_OFFSET_RAW_IP: usize = 0;

#[inline(always)]
pub fn underlay_audit<const L3: usize>(ctx: &TcContext) -> Result<i32, Drop> {
    frame::make_linear(ctx, outer::MAX_LEN);
    if ctx.tc_index() == origin::ENCRYPT {
        loopback::confirm(ctx);
        // Clear the tag once the packet is encrypted. The host's own tunnels may encapsulate it
        // again, and the next device must not drop the result.
        if is_esp::<L3>(ctx) {
            check_nonces::<L3>(ctx, 0)?;
            if detour::may_skip_encryption(ctx) {
                return divert::<L3>(ctx, origin::CHECK_ENCRYPTED);
            }
            ctx.set_tc_index(0);
        } else if is_esp_in_udp::<L3>(ctx) {
            // XFRM has added the UDP header. It encrypts such packets before TC egress.
            check_nonces::<L3>(ctx, 8)?;
            ctx.set_tc_index(origin::ESP_IN_UDP);
        } else {
            return Err(Drop::new(
                DropReason::CleartextEncryptedVni,
                Direction::ToUnderlay,
            ));
        }
        return Ok(TC_CONTINUE);
    }
    if ctx.tc_index() == origin::ENCRYPT_FOR_UDP {
        loopback::confirm(ctx);
        check_nonces::<L3>(ctx, 0)?;
        let drop = |reason| Err(Drop::new(reason, Direction::ToUnderlay));
        return match maps::config() {
            _ if !is_esp::<L3>(ctx) => drop(DropReason::CleartextEncryptedVni),
            Some(config) if L3 == L3_OFFSET_ETHERNET => udp_tx::leave(ctx, config).or_else(drop),
            _ => divert::<L3>(ctx, origin::ADD_UDP),
        };
    }
    let Some(config) = maps::config() else {
        return Ok(TC_CONTINUE);
    };
    match ethertype::<L3>(ctx) {
        ether_type::IPV4 => {
            let Some(header) = ctx.bytes::<20>(L3) else {
                return Ok(TC_CONTINUE);
            };
            let Ok(ip) = Ipv4::parse(header) else {
                return Ok(TC_CONTINUE);
            };
            if !matches!(ip.protocol, ip_protocol::UDP | ip_protocol::ESP) {
                return Ok(TC_CONTINUE);
            }
            let (source, destination) = (&mapped(ip.source).bytes, &mapped(ip.destination).bytes);
            if ip.protocol == ip_protocol::ESP {
                return match ip.has_options() {
                    true => check_esp_after_options(ctx, source, destination),
                    false => check_esp(ctx, L3 + 20, destination),
                };
            }
            if ip.is_fragment() {
                return check_obscured::<L3>(
                    ctx,
                    DropReason::UnderlayFragment,
                    source,
                    destination,
                );
            }
            if ip.has_options() {
                return check_obscured::<L3>(ctx, DropReason::OuterIpOptions, source, destination);
            }
            check_udp(ctx, L3 + 20, config, source, destination)
        }
        ether_type::IPV6 => {
            let Some(header) = ctx.bytes::<40>(L3) else {
                return Ok(TC_CONTINUE);
            };
            let Ok(ip) = Ipv6::parse(header) else {
                return Ok(TC_CONTINUE);
            };
            let [source, destination] = outer::ipv6_addresses(header);
            match ip.next_header {
                ip_protocol::UDP => check_udp(ctx, L3 + 40, config, source, destination),
                ip_protocol::ESP => check_esp(ctx, L3 + 40, destination),
                ip_protocol::FRAGMENT => match ctx.bytes::<1>(L3 + 40) {
                    // The first byte of every extension header is the protocol of the next header
                    // (RFC 8200 section 4).
                    Some(&[ip_protocol::UDP | extension!()]) => {
                        check_obscured::<L3>(ctx, DropReason::UnderlayFragment, source, destination)
                    }
                    // Only the first fragment has the SPI at this offset. The other fragments are
                    // useless without the first.
                    Some(&[ip_protocol::ESP]) => check_esp(ctx, L3 + 48, destination),
                    _ => Ok(TC_CONTINUE),
                },
                extension!() => match ctx.bytes::<1>(L3 + 40) {
                    // A second extension header could hide any protocol.
                    Some(&[ip_protocol::UDP | ip_protocol::FRAGMENT | extension!()]) => {
                        check_obscured::<L3>(ctx, DropReason::OuterIpOptions, source, destination)
                    }
                    Some(&[ip_protocol::ESP]) => check_esp_after_options(ctx, source, destination),
                    _ => Ok(TC_CONTINUE),
                },
                _ => Ok(TC_CONTINUE),
            }
        }
        _ => Ok(TC_CONTINUE),
    }
}

/// Drops a GSO packet whose segments would repeat nonces. `udp_len` is the length of the UDP header
/// before the ESP header, or 0.
#[inline(always)]
fn check_nonces<const L3: usize>(ctx: &TcContext, udp_len: usize) -> Result<(), Drop> {
    sequence_wrap::check::<L3>(ctx, udp_len)?;
    gso_copies::check::<L3>(ctx, udp_len)
}

/// Sends an ESP packet on the [`detour`], with the origin tag `tag`.
#[inline(always)]
fn divert<const L3: usize>(ctx: &TcContext, tag: u16) -> Result<i32, Drop> {
    match maps::config() {
        Some(config) if L3 == L3_OFFSET_ETHERNET || ethernet_header::prepend(ctx) => {
            Ok(detour::start(ctx, config, tag, L3 == L3_OFFSET_RAW_IP))
        }
        _ => Err(Drop::new(DropReason::EncapFailed, Direction::ToUnderlay)),
    }
}

/// Returns the Ethertype from the Ethernet header or, on a device without one, from the IP version.
/// Returns 0 if it cannot be determined.
#[inline(always)]
fn ethertype<const L3: usize>(ctx: &TcContext) -> u16 {
    if L3 == L3_OFFSET_RAW_IP {
        // Read two bytes. The compiler turns the bounds check for a single byte at offset 0 into a
        // comparison that the verifier cannot use.
        return match ctx.bytes::<2>(0) {
            Some(&[first, _]) if first >> 4 == 4 => ether_type::IPV4,
            Some(&[first, _]) if first >> 4 == 6 => ether_type::IPV6,
            _ => 0,
        };
    }
    match ctx.bytes::<2>(L3_OFFSET_ETHERNET - 2) {
        Some(bytes) => u16::from_be_bytes(*bytes),
        None => 0,
    }
}

/// Whether the packet is ESP or a fragment of ESP. Returns `false` if the headers cannot be parsed.
#[inline(always)]
fn is_esp<const L3: usize>(ctx: &TcContext) -> bool {
    match ethertype::<L3>(ctx) {
        ether_type::IPV4 => match ctx.bytes::<20>(L3).map(Ipv4::parse) {
            Some(Ok(ip)) => ip.protocol == ip_protocol::ESP,
            _ => false,
        },
        ether_type::IPV6 => match ctx.bytes::<40>(L3).map(Ipv6::parse) {
            Some(Ok(ip)) => match ip.next_header {
                ip_protocol::ESP => true,
                ip_protocol::FRAGMENT => {
                    matches!(ctx.bytes::<1>(L3 + 40), Some(&[ip_protocol::ESP]))
                }
                _ => false,
            },
            _ => false,
        },
        _ => false,
    }
}

#[inline(always)]
fn check_udp(
    ctx: &TcContext,
    l4: usize,
    config: &Config,
    source: &[u8; 16],
    destination: &[u8; 16],
) -> Result<i32, Drop> {
    let Some(udp) = ctx.bytes::<8>(l4) else {
        return Ok(TC_CONTINUE);
    };
    let port = Udp::parse(udp).destination_port;
    if port != config.port {
        if outer::is_esp_in_udp(config, port) {
            return check_esp_in_udp(ctx, l4 + 8, destination);
        }
        return Ok(TC_CONTINUE);
    }
    let vni = ctx.bytes::<8>(l4 + 8).map(vxlan::parse_outgoing);
    let plain = matches!(vni, Some(Ok(vni)) if is_plain(vni));
    // The most common case, a plain network's packet from `endpoint_tx`, needs no address lookups.
    if plain && ctx.tc_index() == origin::PLAIN {
        return Ok(TC_CONTINUE);
    }
    if !has_role(source, VtepRole::Local) && !has_role(destination, VtepRole::Remote) {
        return Ok(TC_CONTINUE);
    }
    // Let other software's VXLAN on a shared port pass, unless its source address is a remote VTEP.
    // That address is forged, and the receiver would attribute the packet to the node that owns it.
    let received = ctx.bytes::<8>(l4 + 8).map(vxlan::parse);
    if matches!(received, Some(Ok(vni)) if outer::is_foreign_vni(config, vni))
        && ctx.tc_index() != origin::PLAIN
        && !has_role(source, VtepRole::Remote)
    {
        return Ok(TC_CONTINUE);
    }
    let drop = |reason| Drop::new(reason, Direction::ToUnderlay);
    match vni {
        None => Err(drop(DropReason::TooShort)),
        Some(Err(error)) => Err(drop(error.into())),
        Some(Ok(vni)) => Err(Drop {
            vni,
            ..drop(if plain {
                DropReason::LocalInjection
            } else {
                DropReason::CleartextEncryptedVni
            })
        }),
    }
}

/// Whether `vni` is an unencrypted network on this node. A mixed network counts, because cached flows
/// send cleartext for a moment after it has started to encrypt.
#[inline(always)]
fn is_plain(vni: u32) -> bool {
    match maps::network(&NetworkKey { vni }) {
        Some(network) => {
            let mode = network.flags & (NetworkFlags::ENCRYPTED | NetworkFlags::MIXED);
            mode != NetworkFlags::ENCRYPTED
        }
        None => false,
    }
}

/// Whether the packet is unfragmented ESP in UDP with an SPI of this node.
///
/// VXLAN never matches, whichever port `config` specifies: the VXLAN flags word, which is at the
/// offset of the SPI, is rejected explicitly.
#[inline(always)]
fn is_esp_in_udp<const L3: usize>(ctx: &TcContext) -> bool {
    let Some(config) = maps::config() else {
        return false;
    };
    let l4 = match ethertype::<L3>(ctx) {
        ether_type::IPV4 => match ctx.bytes::<20>(L3).map(Ipv4::parse) {
            Some(Ok(ip))
                if ip.protocol == ip_protocol::UDP && !ip.has_options() && !ip.is_fragment() =>
            {
                L3 + 20
            }
            _ => return false,
        },
        ether_type::IPV6 => match ctx.bytes::<40>(L3).map(Ipv6::parse) {
            Some(Ok(ip)) if ip.next_header == ip_protocol::UDP => L3 + 40,
            _ => return false,
        },
        _ => return false,
    };
    match (outer::udp(ctx, l4), ctx.bytes::<4>(l4 + 8)) {
        (Some(udp), Some(spi)) => {
            let spi = u32::from_be_bytes(*spi);
            outer::is_esp_in_udp(config, udp.destination_port)
                && spi != vxlan::FLAGS
                && spi >> 12 == config.node
        }
        _ => false,
    }
}

/// Drops ESP in UDP that has the SPI of one of this node's outbound SAs but did not come from XFRM.
/// Any process can send such a datagram, whereas native ESP needs a raw socket. Datagrams with
/// other SPIs belong to an IKE daemon, and pass.
#[inline(always)]
fn check_esp_in_udp(ctx: &TcContext, l5: usize, destination: &[u8; 16]) -> Result<i32, Drop> {
    if ctx.tc_index() == origin::ESP_IN_UDP {
        return Ok(TC_CONTINUE);
    }
    drop_outbound_spi(ctx, l5, destination)
}

/// Drops ESP that a local process sent with the SPI of one of this node's outbound SAs.
///
/// The origin tag cannot identify such packets: this program clears it on the first device, and
/// other software's TC program between two devices may overwrite it. So test for an attached
/// socket, which container traffic no longer has at this point. A frame that a packet socket sent
/// through `lo` has lost its socket too, but still names that device.
#[inline(always)]
fn check_esp(ctx: &TcContext, l4: usize, destination: &[u8; 16]) -> Result<i32, Drop> {
    if !ctx.is_from_socket() && !loopback::is_unguarded_source(ctx) {
        return Ok(TC_CONTINUE);
    }
    drop_outbound_spi(ctx, l4, destination)
}

/// Drops ESP between VTEPs that a local socket sent with IP options or extension headers. A socket
/// can request both, but the overlay's own ESP has neither.
#[inline(always)]
fn check_esp_after_options(
    ctx: &TcContext,
    source: &[u8; 16],
    destination: &[u8; 16],
) -> Result<i32, Drop> {
    if ctx.is_from_socket() && peer_between(source, destination).is_some() {
        return Err(Drop::new(DropReason::OuterIpOptions, Direction::ToUnderlay));
    }
    Ok(TC_CONTINUE)
}

/// Drops the packet if the word at offset `spi` is the SPI of an outbound SA to `destination`.
#[inline(always)]
fn drop_outbound_spi(ctx: &TcContext, spi: usize, destination: &[u8; 16]) -> Result<i32, Drop> {
    let Some(spi) = ctx.bytes::<4>(spi) else {
        return Ok(TC_CONTINUE);
    };
    let Some(vtep) = maps::vtep(destination) else {
        return Ok(TC_CONTINUE);
    };
    let key = SecurityAssociationKey {
        spi: u32::from_be_bytes(*spi),
        receiver: vtep.peer,
    };
    if maps::security_association(&key).is_none() {
        return Ok(TC_CONTINUE);
    }
    Err(Drop {
        peer: vtep.peer,
        ..Drop::new(DropReason::LocalInjection, Direction::ToUnderlay)
    })
}

/// Checks a fragment, or a packet with IP options or extension headers. Between VTEPs, such a packet
/// could be hiding VXLAN, so it passes only if it provably belongs to other software.
#[inline(always)]
fn check_obscured<const L3: usize>(
    ctx: &TcContext,
    reason: DropReason,
    source: &[u8; 16],
    destination: &[u8; 16],
) -> Result<i32, Drop> {
    if let Some(peer) = peer_between(source, destination)
        && (ctx.tc_index() == origin::PLAIN
            || !host_datagram::is_allowed(ctx.skb.skb, L3 as u32, peer).is_true())
    {
        return Err(Drop::new(reason, Direction::ToUnderlay));
    }
    Ok(TC_CONTINUE)
}

/// Returns the peer's node index if a packet goes from a local VTEP to a remote VTEP.
#[inline(always)]
fn peer_between(source: &[u8; 16], destination: &[u8; 16]) -> Option<u32> {
    let vtep = maps::vtep(destination)?;
    (vtep.role == VtepRole::Remote && has_role(source, VtepRole::Local)).then_some(vtep.peer)
}

#[inline(always)]
fn has_role(address: &[u8; 16], role: VtepRole) -> bool {
    match maps::vtep(address) {
        Some(vtep) => vtep.role == role,
        None => false,
    }
}
