//! Builds the frames of one connection.

use std::net::IpAddr;

use overlay_tests::testrun::{
    fixture::TestEndpoint,
    frames::{self, ICMP, ICMPV6, IPV6_FRAGMENT, Ipv4Fields, Ipv6Fields, SCTP, TCP, UDP},
};

use crate::kernel_programs::common::{packet4, packet6, tcp_segment};

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const SCTP_INIT: u8 = 1;
const SCTP_INIT_ACK: u8 = 2;
const SCTP_DATA: u8 = 0;

/// One direction of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Flow {
    pub from: TestEndpoint,
    pub to: TestEndpoint,
    pub is_ipv6: bool,
    /// TCP, UDP, SCTP, or ICMP for an echo in either IP family.
    pub protocol: u8,
    /// An echo request has the source port as its identifier.
    pub source_port: u16,
    pub port: u16,
}

impl Flow {
    /// Returns an IPv4 flow from an ephemeral port.
    pub const fn new(from: TestEndpoint, to: TestEndpoint, protocol: u8, port: u16) -> Self {
        Self {
            from,
            to,
            is_ipv6: false,
            protocol,
            source_port: 50_000,
            port,
        }
    }

    pub const fn with_ipv6(self, is_ipv6: bool) -> Self {
        Self { is_ipv6, ..self }
    }

    pub const fn with_source_port(self, source_port: u16) -> Self {
        Self {
            source_port,
            ..self
        }
    }

    pub const fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
            source_port: self.port,
            port: self.source_port,
            ..self
        }
    }

    pub fn address_of(self, host: TestEndpoint) -> IpAddr {
        match self.is_ipv6 {
            true => host.ip6.into(),
            false => host.ip4.into(),
        }
    }

    /// The packet that opens the connection.
    pub fn request(self) -> Vec<u8> {
        self.frame(&self.opening_header())
    }

    pub fn opening_header(self) -> Vec<u8> {
        self.header(SYN, SCTP_INIT, false)
    }

    /// The server's response to [`Self::request`].
    pub fn reply(self) -> Vec<u8> {
        let back = self.reversed();
        back.frame(&back.header(SYN | ACK, SCTP_INIT_ACK, true))
    }

    /// A packet from the middle of the connection.
    pub fn data(self) -> Vec<u8> {
        self.frame(&self.header(ACK, SCTP_DATA, false))
    }

    fn header(self, tcp_flags: u8, sctp_chunk: u8, is_reply: bool) -> Vec<u8> {
        let (source, destination) = (self.source_port, self.port);
        match self.protocol {
            TCP => frames::patch8(tcp_segment(source, destination, 4), 13, tcp_flags),
            UDP => frames::udp(source, destination, &[0x5a; 16]),
            SCTP => frames::patch8(tcp_segment(source, destination, 12), 12, sctp_chunk),
            _ => {
                let (kind, identifier) = match (self.is_ipv6, is_reply) {
                    (false, false) => (8, source),
                    (false, true) => (0, destination),
                    (true, false) => (128, source),
                    (true, true) => (129, destination),
                };
                frames::patch16(frames::patch8(vec![0; 24], 0, kind), 4, identifier)
            }
        }
    }

    /// Puts a transport header and its payload into a frame.
    pub fn frame(self, payload: &[u8]) -> Vec<u8> {
        match (self.is_ipv6, self.protocol) {
            (true, ICMP) => self.frame6(ICMPV6, payload),
            (true, protocol) => self.frame6(protocol, payload),
            (false, _) => self.frame4(&Ipv4Fields::default(), payload),
        }
    }

    pub fn frame4(self, ip: &Ipv4Fields, payload: &[u8]) -> Vec<u8> {
        packet4(self.from, self.to, ip, self.protocol, payload)
    }

    pub fn frame6(self, next: u8, payload: &[u8]) -> Vec<u8> {
        packet6(self.from, self.to, &Ipv6Fields::default(), next, payload)
    }

    /// Returns the two fragments of an opening packet. The data of the second one looks like a
    /// transport header for `decoy_port`.
    pub fn fragments(self, identification: u16, decoy_port: u16) -> [Vec<u8>; 2] {
        let decoy = Self {
            port: decoy_port,
            ..self
        };
        [(0, self), (3, decoy)].map(|(offset, flow): (u16, Self)| {
            let (payload, more_fragments) = (flow.opening_header(), offset == 0);
            if self.is_ipv6 {
                let [a, b] = ((offset << 3) | u16::from(more_fragments)).to_be_bytes();
                let [c, d] = identification.to_be_bytes();
                let header = [self.protocol, 0, a, b, 0, 0, c, d];
                return self.frame6(IPV6_FRAGMENT, &[&header[..], &payload].concat());
            }
            let ip = Ipv4Fields {
                dont_fragment: false,
                more_fragments,
                offset,
                ..Ipv4Fields::default()
            };
            frames::patch16(self.frame4(&ip, &payload), 14 + 4, identification)
        })
    }

    /// Returns a "destination unreachable" error from `from` to `to`, which quotes the IP header of
    /// [`Self::request`] and the next 8 bytes.
    pub fn error(self, from: TestEndpoint, to: TestEndpoint) -> Vec<u8> {
        let (kind, header_len) = if self.is_ipv6 { (1, 40) } else { (3, 20) };
        let request = self.request();
        let quote = &request[14..14 + header_len + 8];
        let message = [&[kind, 1, 0, 0, 0, 0, 0, 0][..], quote].concat();
        (Self::new(from, to, ICMP, 0).with_ipv6(self.is_ipv6)).frame(&message)
    }
}
