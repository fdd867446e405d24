//! The Ethernet header (IEEE 802.3 clause 3, RFC 894).

use super::bytes;

/// Length of the Ethernet header in bytes, without a VLAN tag.
pub const HEADER_LEN: usize = 14;

/// Values of [`Ethernet::ether_type`] (IANA registry "IEEE 802 Numbers").
pub mod ether_type {
    pub const IPV4: u16 = 0x0800;
    pub const ARP: u16 = 0x0806;
    /// 802.1Q customer tag.
    pub const VLAN: u16 = 0x8100;
    pub const IPV6: u16 = 0x86dd;
    /// 802.1ad service tag.
    pub const QINQ: u16 = 0x88a8;
}

/// A parsed Ethernet header, with the MAC addresses in transmission order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ethernet {
    pub destination: [u8; 6],
    pub source: [u8; 6],
    /// One of the [`ether_type`] constants. A value below 0x0600 is the length of an 802.3 frame
    /// instead.
    pub ether_type: u16,
}

impl Ethernet {
    #[inline(always)]
    pub const fn parse(header: &[u8; HEADER_LEN]) -> Self {
        Self {
            destination: bytes::read::<0, 6, _>(header),
            source: bytes::read::<6, 6, _>(header),
            ether_type: bytes::be16::<12, _>(header),
        }
    }

    #[inline(always)]
    pub const fn to_bytes(&self) -> [u8; HEADER_LEN] {
        let mut header = [0; HEADER_LEN];
        bytes::write::<0, _, _>(&mut header, &self.destination);
        bytes::write::<6, _, _>(&mut header, &self.source);
        bytes::write::<12, _, _>(&mut header, &self.ether_type.to_be_bytes());
        header
    }

    /// Whether an 802.1Q or 802.1ad tag follows the addresses.
    #[inline(always)]
    pub const fn is_vlan_tagged(&self) -> bool {
        matches!(self.ether_type, ether_type::VLAN | ether_type::QINQ)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::captures;

    #[test]
    fn captured_ethernet_header_is_parsed() {
        assert_eq!(
            Ethernet::parse(&bytes::read::<0, 14, _>(&captures::ARP_REQUEST)),
            Ethernet {
                destination: [0xff; 6],
                source: [2, 0, 0, 0, 0, 0x0a],
                ether_type: ether_type::ARP,
            }
        );
    }

    #[test]
    fn detects_vlan_and_qinq_tags() {
        for (ether_type, tagged) in [
            (0x8100, true),
            (0x88a8, true),
            (0x0800, false),
            (0x86dd, false),
        ] {
            let mut header = [0; HEADER_LEN];
            header[12..].copy_from_slice(&u16::to_be_bytes(ether_type));
            assert_eq!(
                Ethernet::parse(&header).is_vlan_tagged(),
                tagged,
                "{ether_type:#x}"
            );
        }
    }

    proptest! {
        #[test]
        fn ethernet_header_round_trips(header: [u8; HEADER_LEN]) {
            prop_assert_eq!(Ethernet::parse(&header).to_bytes(), header);
        }
    }
}
