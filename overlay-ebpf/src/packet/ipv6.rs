//! The IPv6 header (RFC 8200 section 3).

use super::bytes;

/// Length of the IPv6 header in bytes, without extension headers.
pub const HEADER_LEN: usize = 40;

/// The reason why an IPv6 header is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ipv6Error {
    /// The version is not 6.
    Version,
}

/// A parsed IPv6 header, without extension headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ipv6 {
    /// DSCP in the upper 6 bits and ECN in the lower 2 bits, like the IPv4 type-of-service byte.
    pub traffic_class: u8,
    /// The 20-bit flow label (RFC 6437).
    pub flow_label: u32,
    /// Number of bytes after this header, including any extension headers.
    pub payload_len: u16,
    /// One of the [`ip_protocol`](super::ip_protocol) constants.
    pub next_header: u8,
    pub hop_limit: u8,
    pub source: [u8; 16],
    pub destination: [u8; 16],
}

impl Ipv6 {
    #[inline(always)]
    pub const fn parse(header: &[u8; HEADER_LEN]) -> Result<Self, Ipv6Error> {
        let word = bytes::be32::<0, _>(header);
        if word >> 28 != 6 {
            return Err(Ipv6Error::Version);
        }
        Ok(Self {
            traffic_class: (word >> 20) as u8,
            flow_label: word & 0xf_ffff,
            payload_len: bytes::be16::<4, _>(header),
            next_header: bytes::byte::<6, _>(header),
            hop_limit: bytes::byte::<7, _>(header),
            source: bytes::read::<8, 16, _>(header),
            destination: bytes::read::<24, 16, _>(header),
        })
    }

    /// Differentiated services code point, 6 bits (RFC 2474 section 3).
    #[inline(always)]
    pub const fn dscp(&self) -> u8 {
        self.traffic_class >> 2
    }

    /// Explicit congestion notification, 2 bits (RFC 3168 section 5).
    #[inline(always)]
    pub const fn ecn(&self) -> u8 {
        self.traffic_class & 3
    }

    /// Serializes the header. The flow label is truncated to 20 bits.
    #[inline(always)]
    pub const fn to_bytes(&self) -> [u8; HEADER_LEN] {
        let word = 6 << 28 | (self.traffic_class as u32) << 20 | (self.flow_label & 0xf_ffff);
        let mut header = [0; HEADER_LEN];
        bytes::write::<0, _, _>(&mut header, &word.to_be_bytes());
        bytes::write::<4, _, _>(&mut header, &self.payload_len.to_be_bytes());
        bytes::write::<6, _, _>(&mut header, &[self.next_header, self.hop_limit]);
        bytes::write::<8, _, _>(&mut header, &self.source);
        bytes::write::<24, _, _>(&mut header, &self.destination);
        header
    }
}

#[cfg(test)]
mod tests {
    use etherparse::Ipv6HeaderSlice;
    use proptest::prelude::*;

    use super::*;
    use crate::packet::{captures, ip_protocol};

    #[test]
    fn captured_ipv6_header_is_parsed() {
        let mut source = [0; 16];
        source[..4].copy_from_slice(&[0x20, 0x01, 0x0d, 0xb8]);
        let mut destination = source;
        source[15] = 0x0a;
        destination[15] = 0x0b;
        assert_eq!(
            Ipv6::parse(&bytes::read::<14, 40, _>(&captures::VXLAN_V6)),
            Ok(Ipv6 {
                traffic_class: 0,
                flow_label: 0,
                payload_len: 114,
                next_header: ip_protocol::UDP,
                hop_limit: 64,
                source,
                destination,
            })
        );
    }

    #[test]
    fn traffic_class_and_flow_label_cross_byte_boundaries() {
        let mut header = [0; HEADER_LEN];
        header[..4].copy_from_slice(&[0x6b, 0x9a, 0xbc, 0xde]);
        let ip = Ipv6::parse(&header).unwrap();
        assert_eq!((ip.dscp(), ip.ecn(), ip.flow_label), (0x2e, 1, 0xa_bcde));
    }

    #[test]
    fn ip_versions_other_than_6_are_rejected() {
        for version in (0..16).filter(|version| *version != 6) {
            let mut header = [0; HEADER_LEN];
            header[0] = version << 4;
            assert_eq!(Ipv6::parse(&header), Err(Ipv6Error::Version));
        }
    }

    proptest! {
        #[test]
        fn ipv6_header_round_trips(mut header: [u8; HEADER_LEN]) {
            header[0] = 0x60 | (header[0] & 0xf);
            prop_assert_eq!(Ipv6::parse(&header).unwrap().to_bytes(), header);
        }

        #[test]
        fn ipv6_parser_matches_etherparse_on_random_input(header: [u8; HEADER_LEN]) {
            let oracle = Ipv6HeaderSlice::from_slice(&header);
            prop_assert_eq!(Ipv6::parse(&header).is_ok(), oracle.is_ok());
            let (Ok(ip), Ok(oracle)) = (Ipv6::parse(&header), oracle) else { return Ok(()) };
            prop_assert_eq!(ip.traffic_class, oracle.traffic_class());
            prop_assert_eq!(ip.flow_label, oracle.flow_label().value());
            prop_assert_eq!(ip.payload_len, oracle.payload_length());
            prop_assert_eq!(ip.next_header, oracle.next_header().0);
            prop_assert_eq!(ip.hop_limit, oracle.hop_limit());
        }
    }
}
