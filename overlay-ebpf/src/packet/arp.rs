//! ARP for IPv4 over Ethernet (RFC 826), with the probes of RFC 5227.

use super::{bytes, ethernet::ether_type};

/// Length of an ARP packet in bytes, excluding the Ethernet header.
pub const PACKET_LEN: usize = 28;

/// Operation code of an ARP request.
pub const REQUEST: u16 = 1;
/// Operation code of an ARP reply.
pub const REPLY: u16 = 2;

/// Hardware type of Ethernet (IANA registry "ARP Parameters").
const HARDWARE_TYPE_ETHERNET: u16 = 1;

/// The reason why a packet is not valid ARP for IPv4 over Ethernet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArpError {
    /// The hardware type is not 1, Ethernet.
    HardwareType,
    /// The protocol type is not 0x0800, IPv4.
    ProtocolType,
    /// The address lengths are not 6 and 4 bytes.
    AddressLength,
}

/// A parsed ARP packet for IPv4 over Ethernet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arp {
    /// The operation code. Operations other than [`REQUEST`] and [`REPLY`] are parsed, but never
    /// get a reply.
    pub operation: u16,
    pub sender_mac: [u8; 6],
    pub sender_ip: [u8; 4],
    pub target_mac: [u8; 6],
    pub target_ip: [u8; 4],
}

impl Arp {
    #[inline(always)]
    pub const fn parse(packet: &[u8; PACKET_LEN]) -> Result<Self, ArpError> {
        if bytes::be16::<0, _>(packet) != HARDWARE_TYPE_ETHERNET {
            return Err(ArpError::HardwareType);
        }
        if bytes::be16::<2, _>(packet) != ether_type::IPV4 {
            return Err(ArpError::ProtocolType);
        }
        if bytes::be16::<4, _>(packet) != 0x0604 {
            return Err(ArpError::AddressLength);
        }
        Ok(Self {
            operation: bytes::be16::<6, _>(packet),
            sender_mac: bytes::read::<8, 6, _>(packet),
            sender_ip: bytes::read::<14, 4, _>(packet),
            target_mac: bytes::read::<18, 6, _>(packet),
            target_ip: bytes::read::<24, 4, _>(packet),
        })
    }

    #[inline(always)]
    pub const fn to_bytes(&self) -> [u8; PACKET_LEN] {
        let mut packet = [0; PACKET_LEN];
        bytes::write::<0, _, _>(&mut packet, &HARDWARE_TYPE_ETHERNET.to_be_bytes());
        bytes::write::<2, _, _>(&mut packet, &ether_type::IPV4.to_be_bytes());
        bytes::write::<4, _, _>(&mut packet, &[6, 4]);
        bytes::write::<6, _, _>(&mut packet, &self.operation.to_be_bytes());
        bytes::write::<8, _, _>(&mut packet, &self.sender_mac);
        bytes::write::<14, _, _>(&mut packet, &self.sender_ip);
        bytes::write::<18, _, _>(&mut packet, &self.target_mac);
        bytes::write::<24, _, _>(&mut packet, &self.target_ip);
        packet
    }

    /// Returns whether this is an ARP probe: a request from 0.0.0.0 with which the sender checks
    /// that an address is unused (RFC 5227 section 1.1).
    #[inline(always)]
    pub const fn is_probe(&self) -> bool {
        self.operation == REQUEST && u32::from_be_bytes(self.sender_ip) == 0
    }

    /// Returns whether the sender and target addresses are equal and nonzero. That is the case in
    /// an announcement (RFC 5227 section 3) and in the gratuitous reply of older systems.
    #[inline(always)]
    pub const fn is_gratuitous(&self) -> bool {
        let sender = u32::from_be_bytes(self.sender_ip);
        sender != 0 && sender == u32::from_be_bytes(self.target_ip)
    }

    /// Builds the reply to this request, which resolves the target address to `mac`.
    #[inline(always)]
    pub const fn reply(&self, mac: [u8; 6]) -> [u8; PACKET_LEN] {
        Self {
            operation: REPLY,
            sender_mac: mac,
            sender_ip: self.target_ip,
            target_mac: self.sender_mac,
            target_ip: self.sender_ip,
        }
        .to_bytes()
    }
}

#[cfg(test)]
mod tests {
    use etherparse::ArpPacketSlice;
    use proptest::prelude::*;

    use super::*;
    use crate::packet::captures;

    fn request() -> [u8; PACKET_LEN] {
        bytes::read::<14, 28, _>(&captures::ARP_REQUEST)
    }

    #[test]
    fn captured_arp_request_is_parsed() {
        let arp = Arp::parse(&request()).unwrap();
        assert_eq!(
            arp,
            Arp {
                operation: REQUEST,
                sender_mac: [2, 0, 0, 0, 0, 0x0a],
                sender_ip: [192, 0, 2, 10],
                target_mac: [0; 6],
                target_ip: [192, 0, 2, 11],
            }
        );
        assert!(!arp.is_probe() && !arp.is_gratuitous());
    }

    #[test]
    fn arp_reply_matches_kernel_capture() {
        let reply = Arp::parse(&request()).unwrap().reply([2, 0, 0, 0, 0, 0x0b]);
        assert_eq!(reply, bytes::read::<14, 28, _>(&captures::ARP_REPLY));
    }

    #[test]
    fn malformed_arp_packets_return_specific_errors() {
        for (at, value, expected) in [
            (1, 6, ArpError::HardwareType),
            (2, 0x86, ArpError::ProtocolType),
            (4, 8, ArpError::AddressLength),
            (5, 16, ArpError::AddressLength),
        ] {
            let mut packet = request();
            packet[at] = value;
            assert_eq!(Arp::parse(&packet), Err(expected), "byte {at} = {value:#x}");
        }
    }

    #[test]
    fn arp_probe_is_distinguished_from_gratuitous_arp() {
        let own = [10, 0, 9, 2];
        for (operation, sender_ip, target_ip, probe, gratuitous) in [
            (REQUEST, [0; 4], own, true, false),
            (REQUEST, [0; 4], [0; 4], true, false),
            // A reply from 0.0.0.0 must not count as a probe, or it would pass the anti-spoofing
            // check.
            (REPLY, [0; 4], own, false, false),
            (REQUEST, own, own, false, true),
            (REPLY, own, own, false, true),
            (REQUEST, own, [10, 0, 9, 3], false, false),
        ] {
            let arp = Arp {
                operation,
                sender_mac: [2; 6],
                sender_ip,
                target_mac: [0; 6],
                target_ip,
            };
            assert_eq!(
                (arp.is_probe(), arp.is_gratuitous()),
                (probe, gratuitous),
                "{arp:?}"
            );
        }
    }

    #[test]
    fn reply_to_arp_probe_targets_unspecified_address() {
        let probe = Arp {
            sender_ip: [0; 4],
            ..Arp::parse(&request()).unwrap()
        };
        let reply = Arp::parse(&probe.reply([6; 6])).unwrap();
        assert_eq!(reply.target_ip, [0; 4]);
        assert_eq!(reply.sender_ip, probe.target_ip);
    }

    proptest! {
        #[test]
        fn arp_packet_round_trips(mut packet: [u8; PACKET_LEN]) {
            packet[..6].copy_from_slice(&[0, 1, 8, 0, 6, 4]);
            prop_assert_eq!(Arp::parse(&packet).unwrap().to_bytes(), packet);
        }

        #[test]
        fn random_bytes_are_rejected_or_round_trip_as_arp(random: [u8; PACKET_LEN], start in 0usize..=6) {
            let mut packet = random;
            packet[..start].copy_from_slice(&[0, 1, 8, 0, 6, 4][..start]);
            if let Ok(arp) = Arp::parse(&packet) {
                prop_assert_eq!(arp.to_bytes(), packet);
            }
        }

        #[test]
        fn arp_reply_swaps_sender_and_target(mut packet: [u8; PACKET_LEN], mac: [u8; 6]) {
            packet[..6].copy_from_slice(&[0, 1, 8, 0, 6, 4]);
            let reply = Arp::parse(&packet).unwrap().reply(mac);
            let oracle = ArpPacketSlice::from_slice(&reply).unwrap();
            prop_assert_eq!(oracle.operation().0, REPLY);
            prop_assert_eq!(oracle.sender_hw_addr(), mac);
            prop_assert_eq!(oracle.sender_protocol_addr(), &packet[24..28]);
            prop_assert_eq!(oracle.target_hw_addr(), &packet[8..14]);
            prop_assert_eq!(oracle.target_protocol_addr(), &packet[14..18]);
        }
    }
}
