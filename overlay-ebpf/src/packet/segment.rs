//! Parses the fields that flow monitoring needs from a frame: its tuple and its TCP sequence
//! numbers.

use bytemuck::{Pod, Zeroable};

use super::{
    ethernet::ether_type,
    ip_protocol::{TCP, UDP},
    tcp::{self, FIN, SYN},
    tuple::{Packet, Transport, Tuple},
};

/// An upper bound on the number of bytes that are read from the start of a frame.
pub const MAX_HEADERS_LEN: usize = 128;

/// The headers of a frame, as 16-bit words in memory order.
pub trait Headers {
    /// Returns the `N` words at the byte offset `offset`, or `None` if the frame ends before them.
    fn words<const N: usize>(&self, offset: usize) -> Option<&[u16; N]>;
}

impl<const WORDS: usize> Headers for [u16; WORDS] {
    fn words<const N: usize>(&self, offset: usize) -> Option<&[u16; N]> {
        self.get(offset / 2..)?.first_chunk()
    }
}

/// The fields of an IP packet that flow monitoring uses. Both ports are 0 if the packet has none,
/// as in a non-first fragment or an ICMP error.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Segment {
    /// The packet's tuple and TCP flags. `packet.flags` is 0 unless the sequence fields below were
    /// read from a TCP header.
    pub packet: Packet,
    pub sequence: u32,
    pub acknowledged: u32,
    /// The amount of sequence space that the segment consumes: its payload length, plus one each
    /// for SYN and FIN.
    pub numbers: u32,
    pub reserved: u32,
}

impl Segment {
    /// Parses a frame of `length` bytes. Returns `false` if the frame is not an IP packet.
    #[inline(always)]
    pub fn read(&mut self, frame: &impl Headers, length: u32) -> bool {
        self.packet.flags = 0;
        let ether_type = frame.words(12).map_or(0, |&[it]| u16::from_be(it));
        match ether_type {
            ether_type::IPV4 if length >= 14 + 20 => {
                let Some(header) = frame.words(14) else {
                    return false;
                };
                let has_no_options = self.packet.read_ipv4(header);
                self.packet.set_ports(0, 0);
                if has_no_options && !self.packet.has(Packet::LATER) {
                    let stated = u32::from(u16::from_be(header[1]));
                    self.read_transport(frame, 14 + 20, payload_len(stated, 20, length - 14 - 20));
                }
                true
            }
            ether_type::IPV6 if length >= 14 + 40 => {
                let Some(header) = frame.words(14) else {
                    return false;
                };
                let is_valid = self.packet.read_ipv6(header);
                let stated = u32::from(u16::from_be(header[2]));
                let length = payload_len(stated, 0, length - 14 - 40);
                match self.packet.has_fragment_header() {
                    true => self.read_ipv6_fragment(frame, length),
                    false => self.read_transport(frame, 14 + 40, length),
                }
                is_valid
            }
            _ => false,
        }
    }

    /// Parses the `length` bytes of payload of an IPv6 packet that starts with a fragment header.
    #[inline(always)]
    fn read_ipv6_fragment(&mut self, frame: &impl Headers, length: u32) {
        if let Some(header) = frame.words(14 + 40).filter(|_| length >= 8) {
            self.packet.read_fragment_header(header);
            if !self.packet.has(Packet::LATER) {
                return self.read_transport(frame, 14 + 40 + 8, length - 8);
            }
        }
        self.packet.set_ports(0, 0);
    }

    /// Parses the transport header at `offset`, where `length` bytes of IP payload begin.
    #[inline(always)]
    fn read_transport(&mut self, frame: &impl Headers, offset: usize, length: u32) {
        let first = frame.words(offset).filter(|_| length >= 8);
        if first.is_none_or(|first| self.packet.read_transport(first) != Transport::Ports) {
            return self.packet.set_ports(0, 0);
        }
        if self.packet.tuple.protocol != u64::from(TCP) {
            return;
        }
        let Some(&[_, _, s0, s1, a0, a1, offset_flags]) = frame.words(offset) else {
            return;
        };
        let [offset, flags] = offset_flags.to_ne_bytes();
        let header = u32::from(offset >> 4) * 4;
        if length < header.max(tcp::HEADER_LEN as u32) {
            return;
        }
        let number = |high, low| u32::from(u16::from_be(high)) << 16 | u32::from(u16::from_be(low));
        self.packet.flags = flags.into();
        self.sequence = number(s0, s1);
        self.acknowledged = number(a0, a1);
        self.numbers = length - header + u32::from(flags & FIN) + u32::from(flags & SYN) / 2;
    }
}

/// Returns the tuple of an unfragmented UDP datagram in IPv4 without options, or `None` for any
/// other frame. `headers` runs from the Ethernet header to the end of the UDP header.
#[inline(always)]
pub fn datagram_tuple(headers: &[u16; (14 + 20 + 8) / 2]) -> Option<Tuple> {
    let &[
        _,
        _,
        _,
        _,
        _,
        _,
        kind,
        ref ip @ ..,
        source,
        destination,
        _,
        _,
    ] = headers;
    let mut packet = Packet::zeroed();
    let is_datagram = kind == ether_type::IPV4.to_be()
        && packet.read_ipv4(ip)
        && packet.tuple.protocol == u64::from(UDP)
        && !packet.has(Packet::FRAGMENT)
        && u16::from_be(ip[1]) >= 20 + 8;
    packet.set_ports(u16::from_be(source), u16::from_be(destination));
    is_datagram.then_some(packet.tuple)
}

/// Returns the IP payload length: the IP header's length field, `stated`, minus the `header_len`
/// bytes that it includes, capped at `available`. The frame length alone is not enough, because
/// Ethernet pads short frames. In a GSO packet above 64 KiB, `stated` is 0, and the result is
/// `available`.
#[inline(always)]
fn payload_len(stated: u32, header_len: u32, available: u32) -> u32 {
    stated
        .wrapping_sub(header_len + 1)
        .saturating_add(1)
        .min(available)
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    use super::*;
    use crate::packet::ip_protocol::ICMP;

    fn read(frame: &[u8]) -> Option<Segment> {
        // Fill the buffer with stale data, as an earlier frame would have left it.
        let mut words = [0xaaaa; MAX_HEADERS_LEN / 2];
        let copied = frame.len().min(MAX_HEADERS_LEN);
        bytemuck::bytes_of_mut(&mut words)[..copied].copy_from_slice(&frame[..copied]);
        let mut segment: Segment = bytemuck::cast([0x55_u8; size_of::<Segment>()]);
        segment.read(&words, frame.len() as u32).then_some(segment)
    }

    fn ip(ipv6: bool) -> etherparse::PacketBuilderStep<etherparse::IpHeaders> {
        let ethernet = PacketBuilder::ethernet2([2; 6], [4; 6]);
        match ipv6 {
            true => ethernet.ipv6([0xfd; 16], [0xfc; 16], 64),
            false => ethernet.ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64),
        }
    }

    fn ports(segment: &Segment) -> (u8, u16, u16) {
        let tuple = &segment.packet.tuple;
        let protocol = tuple.protocol as u8;
        (protocol, tuple.source_port, tuple.destination_port)
    }

    proptest! {
        #[test]
        fn tcp_sequence_numbers_ignore_ethernet_padding(ipv6: bool, sequence: u32, acknowledged: u32, data in 0..300_usize, fin: bool, padding in 0..8_usize) {
            let tcp = ip(ipv6).tcp(40_000, 80, sequence, 512).ack(acknowledged);
            let mut frame = Vec::new();
            if fin { tcp.fin() } else { tcp }.write(&mut frame, &vec![1; data]).unwrap();
            frame.resize(frame.len() + padding, 0);
            let segment = read(&frame).unwrap();
            prop_assert_eq!(ports(&segment), (TCP, 40_000, 80));
            prop_assert_eq!((segment.sequence, segment.acknowledged), (sequence, acknowledged));
            prop_assert_eq!(segment.numbers, data as u32 + u32::from(fin));
        }

        #[test]
        fn datagram_shortcut_agrees_with_the_full_parser(changes in prop::collection::vec((0..42_usize, any::<u8>()), 0..3)) {
            let mut frame = Vec::new();
            ip(false).udp(5, 53).write(&mut frame, &[0; 20]).unwrap();
            for &(offset, value) in &changes {
                frame[offset] = value;
            }
            let shortcut = datagram_tuple(&bytemuck::pod_read_unaligned(&frame[..42]));
            prop_assert!(shortcut.is_some() || !changes.is_empty());
            if shortcut.is_some() {
                let full = read(&frame).map(|it| Tuple { device: 0, ..it.packet.tuple });
                prop_assert_eq!(shortcut, full);
            }
        }

        #[test]
        fn truncated_frame_yields_no_ports_from_beyond_its_end(ipv6: bool, length in 0..80_usize) {
            let mut frame = Vec::new();
            ip(ipv6).udp(5, 53).write(&mut frame, &[0; 60]).unwrap();
            let header = if ipv6 { 54 } else { 34 };
            let expected = match length {
                _ if length < header => None,
                _ if length < header + 8 => Some((UDP, 0, 0)),
                _ => Some((UDP, 5, 53)),
            };
            prop_assert_eq!(read(&frame[..length]).as_ref().map(ports), expected);
        }
    }

    #[test]
    fn only_the_first_ipv6_fragment_has_ports() {
        for (offset, expected) in [(0, (UDP, 5, 53)), (8, (UDP, 0, 0))] {
            let mut frame = Vec::new();
            ip(true).udp(5, 53).write(&mut frame, &[0; 16]).unwrap();
            frame.splice(54..54, [UDP, 0, 0, offset | 1, 0, 0, 0, 7]);
            (frame[14 + 5], frame[14 + 6]) = (32, crate::packet::ip_protocol::FRAGMENT);
            assert_eq!(ports(&read(&frame).unwrap()), expected);
        }
    }

    #[test]
    fn icmp_echo_identifier_is_used_as_port() {
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        let request = ip(false).icmpv4_echo_request(7, 1);
        request.write(&mut v4, &[]).unwrap();
        let reply = ip(true).icmpv6_echo_reply(7, 1);
        reply.write(&mut v6, &[]).unwrap();
        assert_eq!(ports(&read(&v4).unwrap()), (ICMP, 7, 0));
        assert_eq!(ports(&read(&v6).unwrap()), (ICMP, 0, 7));
    }
}
