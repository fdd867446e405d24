//! Parses the address and port tuple that identifies a packet's connection, and computes the
//! checksum adjustments for rewriting that tuple.
//!
//! Headers are passed as 16-bit words in memory order.

use bytemuck::{Pod, Zeroable};

use super::{
    flow, icmpv6_type,
    ip_protocol::{FRAGMENT, ICMP, ICMPV6, TCP, UDP},
};
use crate::abi::Ip;

/// ICMP message types (RFC 792).
const ECHO_REPLY: u8 = 0;
const UNREACHABLE: u8 = 3;
const ECHO_REQUEST: u8 = 8;
const TIME_EXCEEDED: u8 = 11;
const PARAMETER_PROBLEM: u8 = 12;

/// The addresses, ports and protocol that identify one direction of a connection.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Tuple {
    pub source: Ip,
    pub destination: Ip,
    /// Interface index of the host-side device of the client's endpoint, which also identifies the
    /// network.
    pub device: u32,
    /// For ICMP echoes, the identifier serves as the requester's port, and the responder's port is
    /// 0.
    pub source_port: u16,
    pub destination_port: u16,
    /// IP protocol number: TCP, UDP, or ICMP, which covers echoes over both IPv4 and IPv6.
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

    /// Equivalent to `==`, but compiles to a single branch.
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
        // Addresses in one network differ mainly in their last four bytes. The rotation keeps those
        // bytes of the source and destination from cancelling out.
        flow::mix(
            a ^ b ^ c ^ d.rotate_left(32) ^ self.protocol,
            self.device_and_ports(),
        )
    }

    /// Returns the source and destination ports in network byte order, as in a TCP or UDP header.
    #[inline(always)]
    pub const fn ports(&self) -> [u16; 2] {
        [self.source_port.to_be(), self.destination_port.to_be()]
    }

    /// Returns the checksum difference for replacing this tuple's ports with those of `new`.
    #[inline(always)]
    pub const fn port_change(&self, new: &Self) -> u32 {
        let ([a, b], [c, d]) = (self.ports(), new.ports());
        !a as u32 + !b as u32 + c as u32 + d as u32
    }
}

/// Returns the checksum difference for replacing the address `old` with `new`. The result is less
/// than 2¹⁹.
#[inline(always)]
pub fn address_checksum_diff<const IPV6: bool>(old: &Ip, new: &Ip) -> u32 {
    let (&[a, b], &[c, d]) = (old.words(), new.words());
    let halves = |word: u64| (word >> 32) + (word & 0xffff_ffff);
    let sum = halves(!b) + halves(d) + if IPV6 { halves(!a) + halves(c) } else { 0 };
    ((sum >> 32) + (sum >> 16 & 0xffff) + (sum & 0xffff)) as u32
}

/// The header fields of a packet that connection tracking needs.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Packet {
    /// The packet's tuple. For an ICMP error, this is the reversed tuple of the quoted packet.
    pub tuple: Tuple,
    /// The IP identification of the datagram, if the packet is a fragment.
    pub identification: u32,
    /// A bitwise OR of [`Self::IPV6`] and the constants that follow it.
    pub form: u16,
    /// The TCP flags. 0 for other protocols, and for a TCP header quoted in an ICMP error.
    pub flags: u16,
}

/// The result of parsing the transport header of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// The ports were read into the packet's tuple.
    Ports,
    /// The packet is an ICMP error, so the ports must be read from the quoted packet.
    IcmpError,
    Other,
}

impl Packet {
    pub const IPV6: u16 = 1;
    pub const FRAGMENT: u16 = 2;
    /// The packet is a non-first fragment, and therefore has no ports.
    pub const LATER: u16 = 4;
    /// The packet is an ICMP error. The other bits of `form` describe the quoted packet.
    pub const ERROR: u16 = 8;
    /// The datagram's fragments are out of order. A non-first fragment then has no known ports, and
    /// a first fragment follows other fragments that have already been forwarded.
    pub const REORDERED: u16 = 16;
    /// The packet is the first of its connection in the current clock tick.
    pub const FIRST_IN_TICK: u16 = 32;

    #[inline(always)]
    pub const fn has(&self, form: u16) -> bool {
        self.form & form != 0
    }

    /// Reads an IPv4 header. Returns `false` unless it is version 4 without options.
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

    /// Reads an IPv6 header. Returns `false` if the version is not 6, or if an address could be
    /// confused with an IPv4-mapped address.
    #[inline(always)]
    pub fn read_ipv6(&mut self, header: &[u16; 20]) -> bool {
        let at = |n: usize| pack_native([header[n], header[n + 1], header[n + 2], header[n + 3]]);
        self.tuple.source = Ip::of([at(4), at(8)]);
        self.tuple.destination = Ip::of([at(12), at(16)]);
        self.tuple.protocol = header[3].to_ne_bytes()[0].into();
        self.form = Self::IPV6;
        header[0].to_ne_bytes()[0] >> 4 == 6 && at(4) != 0 && at(12) != 0
    }

    /// Returns whether the next header is an IPv6 fragment header.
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

    /// Parses the first eight bytes of the transport header, and sets the ports if it contains any.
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

    /// Returns a hash that is the same for all fragments of this packet's datagram.
    #[inline(always)]
    pub fn datagram(&self) -> u32 {
        let tuple = &self.tuple;
        let (&[a, b], &[c, d]) = (tuple.source.words(), tuple.destination.words());
        let rest = u64::from(tuple.device) << 32 | u64::from(self.identification);
        flow::mix_five([a, b, c, d, rest])
    }
}

/// Packs four 16-bit words into a `u64` that has the same memory layout.
#[inline(always)]
pub(super) const fn pack_native([a, b, c, d]: [u16; 4]) -> u64 {
    super::flow_key::pack_words(if cfg!(target_endian = "little") {
        [a, b, c, d]
    } else {
        [d, c, b, a]
    })
}

/// Views an address as 16-bit words in memory order. An IPv4 address occupies the last two words.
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

    /// Builds and parses a UDP datagram. Returns its tuple, and its checksum in memory order.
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
        // 0 and 0xffff both represent zero in one's complement.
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
