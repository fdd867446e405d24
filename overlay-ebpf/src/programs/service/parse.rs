//! Extracts a frame's connection tuple. It comes from the frame's own headers, from the packet that
//! an ICMP error quotes, or from the first fragment of the same datagram.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{FRAGMENTS, OwnFragments},
    packet::{
        ethernet::ether_type,
        icmp::{HEADERS_V4_LEN, HEADERS_V6_LEN},
        ip_protocol::TCP,
        tuple::{Packet, Transport},
    },
};

use crate::programs::{
    atomic,
    frame::{self, Frame as _, Tail, words},
    maps,
    subprog::{Status, scratch_mut},
};

pub const L3: usize = 14;
/// Offset of the quoted packet in an ICMP error over IPv4.
pub const QUOTE_V4: usize = L3 + HEADERS_V4_LEN;
pub const QUOTE_V6: usize = L3 + HEADERS_V6_LEN;

/// Global function that fills in all of `packet` except the device. Fails if the frame has no
/// tuple.
#[unsafe(export_name = "parse_tuple")]
#[inline(never)]
pub extern "C" fn tuple(skb: *mut __sk_buff, packet: *mut Packet) -> Status {
    let Some(packet) = scratch_mut(packet) else {
        return Status::Failed;
    };
    Status::ok_if(frame(&TcContext::new(skb), packet).is_some())
}

#[inline(always)]
fn frame(ctx: &TcContext, packet: &mut Packet) -> Option<()> {
    packet.flags = 0;
    let &[ethertype] = words(ctx, 12)?;
    let l4 = match u16::from_be(ethertype) {
        ether_type::IPV4 => ipv4::<L3>(ctx, packet)?,
        ether_type::IPV6 => ipv6::<L3>(ctx, packet)?,
        _ => return None,
    };
    match transport(&Tail::new(ctx, l4), packet, false)? {
        Transport::Ports if packet.has(Packet::FRAGMENT) => fragment(packet),
        Transport::Ports => Some(()),
        Transport::IcmpError => error(ctx, packet),
        Transport::Other => None,
    }
}

/// Reads the IP header at offset `AT`, and returns the offset of the transport header.
#[inline(always)]
fn ipv4<const AT: usize>(ctx: &TcContext, packet: &mut Packet) -> Option<usize> {
    packet.read_ipv4(words(ctx, AT)?).then_some(())?;
    Some(AT + 20)
}

#[inline(always)]
fn ipv6<const AT: usize>(ctx: &TcContext, packet: &mut Packet) -> Option<usize> {
    packet.read_ipv6(words(ctx, AT)?).then_some(())?;
    if !packet.has_fragment_header() {
        return Some(AT + 40);
    }
    packet.read_fragment_header(words(ctx, AT + 40)?);
    Some(AT + 48)
}

#[inline(always)]
fn transport(header: &Tail, packet: &mut Packet, is_quoted: bool) -> Option<Transport> {
    if packet.has(Packet::LATER) {
        return Some(Transport::Ports);
    }
    // An ICMP error may quote only 8 bytes of the transport header, which do not include the TCP
    // flags.
    if packet.tuple.protocol == u64::from(TCP) && !is_quoted {
        let &[flags] = header.bytes(13)?;
        packet.flags = flags.into();
    }
    Some(packet.read_transport(words(header, 0)?))
}

/// Stores the ports of a datagram's first fragment in `fragments` and `own_fragments`, or loads
/// them for a later fragment. A later fragment that arrives first gets and stores the ports 0.
#[inline(always)]
fn fragment(packet: &mut Packet) -> Option<()> {
    let datagram = u64::from(packet.datagram()) << 32;
    let entry = maps::fragment((datagram >> 32) as u32 % FRAGMENTS as u32)?;
    let index = OwnFragments::Services.index(packet.tuple.device, (datagram >> 32) as u32);
    let own = maps::own_fragment(index)?;
    let mut stored = atomic::load(entry) ^ datagram;
    if stored >> 32 != 0 {
        stored = atomic::load(own) ^ datagram;
    }
    if !packet.has(Packet::LATER) {
        let tuple = &packet.tuple;
        let ports = u64::from(tuple.source_port) << 16 | u64::from(tuple.destination_port);
        atomic::store(entry, datagram | ports);
        atomic::store(own, datagram | ports);
        if stored == 0 {
            packet.form |= Packet::REORDERED;
        }
    } else if stored != 0 && stored >> 32 == 0 {
        packet.set_ports((stored >> 16) as u16, stored as u16);
    } else {
        atomic::store(entry, datagram);
        atomic::store(own, datagram);
        packet.set_ports(0, 0);
        packet.form |= Packet::REORDERED;
    }
    Some(())
}

/// Parses an ICMP error. Its tuple is the reverse of the quoted packet's, so the error is
/// translated like a reply to that packet.
#[inline(always)]
fn error(ctx: &TcContext, packet: &mut Packet) -> Option<()> {
    frame::make_linear(ctx, QUOTE_V6 + 48 + 8);
    let receiver = packet.tuple.destination;
    let l4 = match packet.has(Packet::IPV6) {
        true => ipv6::<QUOTE_V6>(ctx, packet)?,
        false => ipv4::<QUOTE_V4>(ctx, packet)?,
    };
    let quoted = transport(&Tail::new(ctx, l4), packet, true)?;
    packet.tuple = packet.tuple.reversed();
    packet.form |= Packet::ERROR;
    let is_for_sender = packet.tuple.destination.difference(&receiver) == 0;
    (quoted == Transport::Ports && !packet.has(Packet::LATER) && is_for_sender).then_some(())
}
