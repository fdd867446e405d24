//! The UDP header (RFC 768).

use super::bytes;

/// Length of the UDP header in bytes.
pub const HEADER_LEN: usize = 8;

/// A parsed UDP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Udp {
    pub source_port: u16,
    pub destination_port: u16,
    /// Length of the datagram in bytes, including this header. The caller must check that it
    /// matches the IP length.
    pub length: u16,
    /// 0 means that the sender computed no checksum (RFC 768, and RFC 6935 section 5 for tunnels
    /// over IPv6).
    pub checksum: u16,
}

impl Udp {
    #[inline(always)]
    pub const fn parse(header: &[u8; HEADER_LEN]) -> Self {
        Self {
            source_port: bytes::be16::<0, _>(header),
            destination_port: bytes::be16::<2, _>(header),
            length: bytes::be16::<4, _>(header),
            checksum: bytes::be16::<6, _>(header),
        }
    }

    /// Serializes the header without recomputing the checksum.
    #[inline(always)]
    pub const fn to_bytes(&self) -> [u8; HEADER_LEN] {
        let mut header = [0; HEADER_LEN];
        bytes::write::<0, _, _>(&mut header, &self.source_port.to_be_bytes());
        bytes::write::<2, _, _>(&mut header, &self.destination_port.to_be_bytes());
        bytes::write::<4, _, _>(&mut header, &self.length.to_be_bytes());
        bytes::write::<6, _, _>(&mut header, &self.checksum.to_be_bytes());
        header
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::captures;

    #[test]
    fn captured_udp_header_is_parsed() {
        assert_eq!(
            Udp::parse(&bytes::read::<34, 8, _>(&captures::VXLAN_V4)),
            Udp {
                source_port: 0xd03a,
                destination_port: 4789,
                length: 114,
                checksum: 0x8499,
            }
        );
    }

    proptest! {
        #[test]
        fn udp_header_round_trips(header: [u8; HEADER_LEN]) {
            prop_assert_eq!(Udp::parse(&header).to_bytes(), header);
        }
    }
}
