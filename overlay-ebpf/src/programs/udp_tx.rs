//! Wraps ESP in UDP (RFC 3948), and sends it to the peer's address in the `udp_paths` map.
//!
//! The SAs know nothing of UDP. A peer can therefore change its transport or its address while its
//! SAs and their sequence numbers stay as they are.
//!
//! At TC egress, a packet has its ESP header, but the kernel segments and encrypts it only when it
//! reaches a device (`validate_xmit_xfrm` in net/xfrm/xfrm_device.c). Encryption starts at the skb's
//! transport header, so `underlay_audit` can insert the UDP header in front of it. Segmentation
//! follows the IP header's protocol instead. `underlay_audit` therefore sends a GSO packet on the
//! [`detour`], and `reentry` adds the UDP header to each segment.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason, UdpPath, Vni, VtepKey},
    packet::{
        bytes, checksum,
        esp::{self, Esp},
        ethernet::{self, ether_type},
        ip_protocol,
        ipv4::{self, Ipv4},
        ipv6, udp, vxlan,
    },
};

use super::{
    TC_CONTINUE, detour,
    frame::{self, Frame, SkBuffFields as _},
    maps, origin, outer, relay,
    subprog::{Status, scratch_mut},
    words,
};

/// The offsets of the IP header, and of the header that follows it.
pub const L3: usize = ethernet::HEADER_LEN;
pub const V4_L4: usize = L3 + ipv4::HEADER_LEN;
pub const V6_L4: usize = L3 + ipv6::HEADER_LEN;
pub const UDP_LEN: u16 = udp::HEADER_LEN as u16;

/// Keeps a probe of [`UdpPath::NATIVE_PROBE_LEN`] bytes in native ESP. The packet must be VXLAN that
/// has not been encrypted yet.
#[inline(always)]
pub fn exempt_native_probe(ctx: &TcContext) {
    const FRAME_LEN: usize = L3 + UdpPath::NATIVE_PROBE_LEN as usize;
    let is_probe = |header: Option<&[u8; 8]>| matches!(header.map(vxlan::parse), Some(Ok(vni)) if vni == Vni::ENCRYPTED_PROBES.get());
    let is_native = match (ctx.protocol(), (ctx.len() as usize).wrapping_sub(FRAME_LEN)) {
        (ether_type::IPV4, outer::V4_LEN) => is_probe(ctx.bytes(outer::V4_LEN - 8)),
        (ether_type::IPV6, outer::V6_LEN) => is_probe(ctx.bytes(outer::V6_LEN - 8)),
        _ => false,
    };
    if is_native {
        ctx.set_tc_index(origin::ENCRYPT);
    }
}

/// Handles an ESP packet at TC egress of an underlay device. It must have an Ethernet header.
/// Returns the TC verdict.
#[inline(always)]
pub fn leave(ctx: &TcContext, config: &Config) -> Result<i32, DropReason> {
    let tail = maps::hop_tail(0).ok_or(DropReason::NotConfigured)?;
    // A packet must not overtake the segments that are still waiting behind `ovl-hop`.
    if ctx.gso_size() == 0 && *tail == 0 && !detour::may_skip_encryption(ctx) {
        match wrap(ctx) {
            // A packet for a relay may leave through another device, so it must be encrypted first.
            Err(DropReason::NotRelayed) => {}
            wrapped => return wrapped.map(|()| TC_CONTINUE),
        }
    }
    let first = esp_header(ctx).ok_or(DropReason::TooShort)?;
    *tail = first.id_of_last(if ctx.gso_size() == 0 {
        1
    } else {
        ctx.gso_segs()
    });
    Ok(detour::start(ctx, config, origin::ADD_UDP, false))
}

/// Adds the UDP header to a packet at the end of its [`detour`]. Returns the TC verdict.
#[inline(always)]
pub fn send(ctx: &TcContext) -> Result<i32, DropReason> {
    detour::check(ctx)?;
    // If the awaited packet is lost, the next packet is diverted and takes its place.
    if let (Some(tail), Some(header)) = (maps::hop_tail(0), esp_header(ctx))
        && *tail == header.id_of_last(1)
    {
        *tail = 0;
    }
    let mark = ctx.mark();
    match wrap(ctx) {
        Err(DropReason::NotRelayed) => Ok(relay::send_to_relay(ctx.skb.skb)),
        wrapped => wrapped.map(|()| detour::redirect_back(mark)),
    }
}

#[inline(always)]
fn esp_header(ctx: &TcContext) -> Option<Esp> {
    esp_bytes(ctx, ctx.protocol() != ether_type::IPV4, 0).map(Esp::parse)
}

/// Returns the first `N` bytes of the ESP header, which follows a UDP header of `udp_len` bytes.
#[inline(always)]
pub fn esp_bytes<const N: usize>(
    packet: &impl Frame,
    is_ipv6: bool,
    udp_len: usize,
) -> Option<&[u8; N]> {
    match is_ipv6 {
        true => packet.bytes(V6_L4 + udp_len),
        false => packet.bytes(V4_L4 + udp_len),
    }
}

/// Inserts the UDP header, and tags the packet as ready to leave. If the peer is reached through a
/// relay, leaves the packet unchanged and fails with [`DropReason::NotRelayed`].
#[inline(always)]
fn wrap(ctx: &TcContext) -> Result<(), DropReason> {
    let mut reason = DropReason::EncapFailed;
    match add_udp_header(ctx.skb.skb, &mut reason).is_ok() {
        true => Ok(()),
        false => Err(reason),
    }
}

/// Global function behind [`wrap`]. It sets `reason` on failure.
///
/// It writes only through helpers. With a direct write, the kernel would copy the headers of every
/// cloned packet, such as the host's TCP, before it runs `underlay_audit`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn add_udp_header(skb: *mut __sk_buff, reason: *mut DropReason) -> Status {
    let ctx = &TcContext::new(skb);
    // A packet keeps its SA until the kernel has encrypted it.
    let (lacks_trailer, _) = frame::xfrm_spi(ctx);
    let wrapped = match ctx.protocol() {
        ether_type::IPV4 => wrap_ipv4(ctx, lacks_trailer),
        _ => wrap_ipv6(ctx, lacks_trailer),
    };
    if let Err(error) = wrapped {
        if let Some(reason) = scratch_mut(reason) {
            *reason = error;
        }
        return Status::Failed;
    }
    ctx.set_mark(0);
    ctx.set_tc_index(origin::ESP_IN_UDP);
    Status::Ok
}

#[inline(always)]
fn direct_path(vtep: &VtepKey) -> Result<&'static UdpPath, DropReason> {
    match maps::udp_path(vtep) {
        Some(path) if path.relay() == 0 => Ok(path),
        Some(_) => Err(DropReason::NotRelayed),
        None => Err(DropReason::NoPeer),
    }
}

#[inline(always)]
fn wrap_ipv4(ctx: &TcContext, lacks_trailer: bool) -> Result<(), DropReason> {
    let header = ctx.bytes(L3).ok_or(DropReason::TooShort)?;
    let ip = Ipv4::parse(header).map_err(|_| DropReason::TooShort)?;
    if ip.protocol != ip_protocol::ESP || ip.has_options() || ip.is_fragment() {
        return Err(DropReason::UnderlayFragment);
    }
    let address = words::mapped(ip.destination).bytes;
    let vtep = &VtepKey { address };
    let path = direct_path(vtep)?;
    let esp_len = ip.total_len.wrapping_sub(ipv4::HEADER_LEN as u16);
    let udp = udp_header::<V4_L4>(ctx, vtep, path, esp_len, lacks_trailer)?;
    let mut new = *header;
    [new[2], new[3]] = ip.total_len.wrapping_add(UDP_LEN).to_be_bytes();
    [new[9], new[10], new[11]] = [ip_protocol::UDP, 0, 0];
    [.., new[16], new[17], new[18], new[19]] = path.address;
    [new[10], new[11]] = checksum::finish(checksum::sum(&new)).to_be_bytes();
    replace_header(ctx, &Headers { ip: new, udp })
}

#[inline(always)]
fn wrap_ipv6(ctx: &TcContext, lacks_trailer: bool) -> Result<(), DropReason> {
    let header = ctx.bytes(L3).ok_or(DropReason::TooShort)?;
    if header[6] != ip_protocol::ESP {
        return Err(DropReason::UnderlayFragment);
    }
    let [_, destination] = outer::ipv6_addresses(header);
    let vtep = bytemuck::cast_ref(destination);
    let path = direct_path(vtep)?;
    let esp_len = bytes::be16::<4, _>(header);
    let udp = udp_header::<V6_L4>(ctx, vtep, path, esp_len, lacks_trailer)?;
    let mut new = *header;
    [new[4], new[5]] = esp_len.wrapping_add(UDP_LEN).to_be_bytes();
    new[6] = ip_protocol::UDP;
    bytemuck::cast_mut::<_, [[u8; 8]; 5]>(&mut new)[3..]
        .copy_from_slice(bytemuck::cast_ref::<_, [[u8; 8]; 2]>(&path.address));
    replace_header(ctx, &Headers { ip: new, udp })
}

/// Returns the UDP header for `esp_len` bytes of ESP at offset `L4`. The checksum is 0, because the
/// ESP ICV protects the payload (RFC 3948 section 2.1, RFC 6935 section 5).
///
/// When the kernel appends the trailer, it corrects only the length in the IP header.
#[inline(always)]
fn udp_header<const L4: usize>(
    ctx: &TcContext,
    vtep: &VtepKey,
    path: &UdpPath,
    esp_len: u16,
    lacks_trailer: bool,
) -> Result<[u8; udp::HEADER_LEN], DropReason> {
    let spi = ctx.bytes::<4>(L4).ok_or(DropReason::TooShort)?[3].into();
    let esp_len = if lacks_trailer {
        esp::with_trailer(esp_len)
    } else {
        esp_len
    };
    let mut source_port = path.source_port_for(spi);
    if path.spreads_lanes()
        && let Some(ports) = maps::lane_ports(vtep)
    {
        source_port = source_port.wrapping_add(ports.offset_for(spi));
    }
    let [a, b] = source_port.to_be_bytes();
    let ([c, d], [e, f]) = (
        path.port.to_be_bytes(),
        esp_len.wrapping_add(UDP_LEN).to_be_bytes(),
    );
    Ok([a, b, c, d, e, f, 0, 0])
}

/// An IP header of `N` bytes, and the UDP header that follows it.
#[repr(C)]
struct Headers<const N: usize> {
    ip: [u8; N],
    udp: [u8; udp::HEADER_LEN],
}

/// Replaces the packet's IP header with `headers`.
#[inline(always)]
fn replace_header<const N: usize>(ctx: &TcContext, headers: &Headers<N>) -> Result<(), DropReason> {
    ctx.adjust_room(UDP_LEN.into(), BPF_ADJ_ROOM_NET, 0)
        .and_then(|()| ctx.store(L3, headers, 0))
        .map_err(|_| DropReason::EncapFailed)
}
