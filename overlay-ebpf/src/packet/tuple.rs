//! The addresses and ports by which a packet belongs to a connection, and what a change of them does to checksums.
//!
//! Headers are 16-bit words in memory order.

use bytemuck::{Pod, Zeroable};

use super::{
    flow, icmpv6_type,
    ip_protocol::{FRAGMENT, ICMP, ICMPV6, TCP, UDP},
};
use crate::abi::Ip;

/// Types of ICMP (RFC 792).
const ECHO_REPLY: u8 = 0;
const UNREACHABLE: u8 = 3;
const ECHO_REQUEST: u8 = 8;
const TIME_EXCEEDED: u8 = 11;
const PARAMETER_PROBLEM: u8 = 12;

/// One direction of a connection.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Tuple {
    pub source: Ip,
    pub destination: Ip,
    /// Host-side device of the client's endpoint, which also says the network.
    pub device: u32,
    /// The identifier of an echo is the port of the one who asks; the other one is 0.
    pub source_port: u16,
    pub destination_port: u16,
    /// TCP, UDP, or ICMP for the echoes of both families.
    pub protocol: u64,
}

impl Tuple {
    #[inline(always)]
    pub const fn reversed(self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            source_port: self.destination_port,
            destination_port: self.source_port,
            ..self
        }
    }

    #[inline(always)]
    const fn device_and_ports(&self) -> u64 {
        self.device as u64 | (self.source_port as u64) << 32 | (self.destination_port as u64) << 48
    }

    /// `==`, with one branch.
    #[inline(always)]
    pub fn is(&self, other: &Self) -> bool {
        self.source.difference(&other.source)
            | self.destination.difference(&other.destination)
            | (self.device_and_ports() ^ other.device_and_ports())
            | (self.protocol ^ other.protocol)
            == 0
    }

    #[inline(always)]
    pub fn hash(&self) -> u32 {
        let (&[a, b], &[c, d]) = (self.source.words(), self.destination.words());
        // The addresses of a network differ in their last four bytes.
        flow::mix(
            a ^ b ^ c ^ d.rotate_left(32) ^ self.protocol,
            self.device_and_ports(),
        )
    }

    /// Both ports as they stand in a TCP or UDP header.
    #[inline(always)]
    pub const fn ports(&self) -> [u16; 2] {
        [self.source_port.to_be(), self.destination_port.to_be()]
    }

    /// What another tuple's ports add to a checksum in place of these.
    #[inline(always)]
    pub const fn port_change(&self, new: &Self) -> u32 {
        let ([a, b], [c, d]) = (self.ports(), new.ports());
        !a as u32 + !b as u32 + c as u32 + d as u32
    }
}

/// What one address adds to a checksum in place of another; less than 2¹⁹.
#[inline(always)]
pub fn address_checksum_diff<const IPV6: bool>(old: &Ip, new: &Ip) -> u32 {
    let (&[a, b], &[c, d]) = (old.words(), new.words());
    let halves = |word: u64| (word >> 32) + (word & 0xffff_ffff);
    let sum = halves(!b) + halves(d) + if IPV6 { halves(!a) + halves(c) } else { 0 };
    ((sum >> 32) + (sum >> 16 & 0xffff) + (sum & 0xffff)) as u32
}

/// What is read of a packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Packet {
    /// Of an ICMP error, the reverse of what it quotes.
    pub tuple: Tuple,
    /// Of its datagram, if it is a fragment.
    pub identification: u32,
    /// Bits: [`Self::IPV6`] and those after it.
    pub form: u16,
    /// Of a TCP header that is not quoted, else 0.
    pub flags: u16,
}

/// What follows an IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// The packet has its ports now.
    Ports,
    /// An ICMP error, whose quote has them.
    IcmpError,
    Other,
}

impl Packet {
    pub const IPV6: u16 = 1;
    pub const FRAGMENT: u16 = 2;
    /// A fragment that is not the first, and has no ports.
    pub const LATER: u16 = 4;
    /// An ICMP error. The other bits are of what it quotes.
    pub const ERROR: u16 = 8;

    #[inline(always)]
    pub const fn has(&self, form: u16) -> bool {
        self.form & form != 0
    }

    /// Reads an IPv4 header; `false` if it has options.
    #[inline(always)]
    pub fn read_ipv4(&mut self, header: &[u16; 10]) -> bool {
        let &[first, _, id, fragment, ttl_protocol, _, s0, s1, d0, d1] = header;
        self.tuple.source = Ip::of([0, pack_native([0, 0xffff, s0, s1])]);
        self.tuple.destination = Ip::of([0, pack_native([0, 0xffff, d0, d1])]);
        self.tuple.protocol = ttl_protocol.to_ne_bytes()[1].into();
        self.identification = id.into();
        let fragment = u16::from_be(fragment);
        self.form = Self::fragment_bits(fragment & 0x3fff != 0, fragment & 0x1fff != 0);
        first.to_ne_bytes()[0] == 0x45
    }

    /// Reads an IPv6 header; `false` if it is none, or has an address that the maps would take for one of IPv4.
    #[inline(always)]
    pub fn read_ipv6(&mut self, header: &[u16; 20]) -> bool {
        let at = |n: usize| pack_native([header[n], header[n + 1], header[n + 2], header[n + 3]]);
        self.tuple.source = Ip::of([at(4), at(8)]);
        self.tuple.destination = Ip::of([at(12), at(16)]);
        self.tuple.protocol = header[3].to_ne_bytes()[0].into();
        self.form = Self::IPV6;
        header[0].to_ne_bytes()[0] >> 4 == 6 && at(4) != 0 && at(12) != 0
    }

    /// Whether IPv6's fragment header comes next.
    #[inline(always)]
    pub const fn has_fragment_header(&self) -> bool {
        self.tuple.protocol == FRAGMENT as u64
    }

    #[inline(always)]
    pub fn read_fragment_header(&mut self, &[next, offset, i0, i1]: &[u16; 4]) {
        self.tuple.protocol = next.to_ne_bytes()[0].into();
        self.identification = u32::from(i0) << 16 | u32::from(i1);
        self.form |= Self::fragment_bits(true, u16::from_be(offset) >> 3 != 0);
    }

    #[inline(always)]
    const fn fragment_bits(fragment: bool, later: bool) -> u16 {
        fragment as u16 * Self::FRAGMENT + later as u16 * Self::LATER
    }

    /// Reads the eight bytes behind the IP headers.
    #[inline(always)]
    pub fn read_transport(&mut self, &[first, second, third, _]: &[u16; 4]) -> Transport {
        let (protocol, kind) = (self.tuple.protocol as u8, first.to_ne_bytes()[0]);
        let (source, destination) = match (protocol, self.has(Self::IPV6), kind) {
            (TCP | UDP, ..) => (first, second),
            (ICMP, false, ECHO_REQUEST) | (ICMPV6, true, icmpv6_type::ECHO_REQUEST) => (third, 0),
            (ICMP, false, ECHO_REPLY) | (ICMPV6, true, icmpv6_type::ECHO_REPLY) => (0, third),
            (ICMP, false, UNREACHABLE | TIME_EXCEEDED | PARAMETER_PROBLEM)
            | (ICMPV6, true, 1..=4)
                if !self.has(Self::FRAGMENT) =>
            {
                return Transport::IcmpError;
            }
            _ => return Transport::Other,
        };
        self.set_ports(u16::from_be(source), u16::from_be(destination));
        Transport::Ports
    }

    #[inline(always)]
    pub fn set_ports(&mut self, source: u16, destination: u16) {
        (self.tuple.source_port, self.tuple.destination_port) = (source, destination);
        if self.tuple.protocol == u64::from(ICMPV6) {
            self.tuple.protocol = ICMP.into();
        }
    }

    /// A hash that all fragments of its datagram have.
    #[inline(always)]
    pub fn datagram(&self) -> u32 {
        let tuple = &self.tuple;
        let (&[a, b], &[c, d]) = (tuple.source.words(), tuple.destination.words());
        let rest = u64::from(tuple.device) << 32 | u64::from(self.identification);
        flow::mix_five([a, b, c, d, rest])
    }
}

/// Four words as one, each where it is in memory.
#[inline(always)]
const fn pack_native([a, b, c, d]: [u16; 4]) -> u64 {
    super::flow_key::pack_words(if cfg!(target_endian = "little") {
        [a, b, c, d]
    } else {
        [d, c, b, a]
    })
}

/// An address as it stands in a header; of IPv4 the last two words.
#[inline(always)]
pub fn address_words(address: &Ip) -> &[u16; 8] {
    bytemuck::cast_ref(address)
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    use super::*;
    use crate::{abi::ids::mapped, packet::checksum};

    fn words<const N: usize>(bytes: &[u8]) -> [u16; N] {
        core::array::from_fn(|n| u16::from_ne_bytes([bytes[2 * n], bytes[2 * n + 1]]))
    }

    /// The tuple of a datagram, and its checksum in memory order.
    fn datagram<const IPV6: bool>(addresses: [[u8; 16]; 2], ports: [u16; 2]) -> (Tuple, u16) {
        let [from, to] = addresses.map(|mut address| {
            address[0] |= 0x20;
            address
        });
        let v4 = |address: [u8; 16]| *address.last_chunk::<4>().unwrap();
        let builder = match IPV6 {
            true => PacketBuilder::ipv6(from, to, 64),
            false => PacketBuilder::ipv4(v4(from), v4(to), 64),
        };
        let mut bytes = Vec::new();
        let builder = builder.udp(ports[0], ports[1]);
        builder.write(&mut bytes, b"some data").unwrap();
        let mut packet = Packet::zeroed();
        let (rest, source) = if IPV6 {
            assert!(packet.read_ipv6(&words(&bytes)));
            (&bytes[40..], from)
        } else {
            assert!(packet.read_ipv4(&words(&bytes)));
            (&bytes[20..], mapped(v4(from)))
        };
        let udp = words(rest);
        assert_eq!(packet.read_transport(&udp), Transport::Ports);
        assert_eq!(packet.tuple.source.bytes, source);
        assert_eq!(packet.tuple.destination_port, ports[1]);
        (packet.tuple, udp[3])
    }

    fn assert_checksum_diffs<const IPV6: bool>(
        addresses: [[[u8; 16]; 2]; 2],
        ports: [[u16; 2]; 2],
    ) {
        let [(old, before), (new, after)] =
            [0, 1].map(|n| datagram::<IPV6>(addresses[n], ports[n]));
        let change = address_checksum_diff::<IPV6>(&old.source, &new.source)
            + address_checksum_diff::<IPV6>(&old.destination, &new.destination)
            + old.port_change(&new);
        // 0 and 0xffff are the same number.
        assert_eq!(
            checksum::apply_diff(before, change) % 0xffff,
            after % 0xffff
        );
        assert_eq!(old.is(&new), old == new);
    }

    proptest! {
        #[test]
        fn incremental_checksum_matches_rewritten_packet(addresses: [[[u8; 16]; 2]; 2], ports: [[u16; 2]; 2]) {
            assert_checksum_diffs::<false>(addresses, ports);
            assert_checksum_diffs::<true>(addresses, ports);
        }
    }

    #[test]
    fn client_ports_hash_evenly_across_buckets() {
        let (mut tuple, _) = datagram::<false>([[1; 16], [2; 16]], [0, 80]);
        let mut buckets = vec![0; 7000];
        for port in 32_768..60_768 {
            tuple.source_port = port;
            buckets[((u64::from(tuple.hash()) * 7000) >> 32) as usize] += 1;
        }
        assert!(buckets.iter().all(|keys| *keys <= 16), "{buckets:?}");
    }
}
