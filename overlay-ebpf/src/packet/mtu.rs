//! Converts between the underlay's MTU and the MTU inside an overlay network.
//!
//! All sizes are IP packet sizes in bytes. Like an interface's MTU, they exclude the packet's own
//! Ethernet header.
//!
//! ```text
//! plain      outer IP | UDP 8 | VXLAN 8 | Ethernet 14 | inner
//! encrypted  outer IP | ESP 8 | IV 8 | UDP 8 | VXLAN 8 | Ethernet 14 | inner | padding | trailer 2 | ICV 16
//!                                     └──────────── a multiple of 4 bytes ───────────────────────┘
//! ```
//!
//! ESP in UDP (RFC 3948 section 2.1) adds another 8-byte UDP header before the ESP header.
//!
//! ESP uses the wire format of transport mode (RFC 4303 section 3.1.1) with AES-GCM (RFC 4106).
//! That adds an 8-byte IV (section 3.1), a 16-byte ICV (section 6), and padding to a multiple of 4
//! bytes (RFC 4303 section 2.4). An underlay MTU of 1500 gives an unencrypted MTU of 1450 over IPv4
//! and 1430 over IPv6, and an encrypted MTU of 1416 and 1396.

use super::{ethernet, ipv4, ipv6, udp, vxlan};

/// Combined length of the UDP, VXLAN and inner Ethernet headers.
pub const TUNNEL_LEN: u32 = (udp::HEADER_LEN + vxlan::HEADER_LEN + ethernet::HEADER_LEN) as u32;
/// Combined length of the SPI and the sequence number (RFC 4303 section 2).
pub const ESP_HEADER_LEN: u32 = 8;
/// Length of the explicit AES-GCM IV (RFC 4106 section 3.1).
pub const ESP_IV_LEN: u32 = 8;
/// Combined length of the pad length and next header fields (RFC 4303 section 2).
pub const ESP_TRAILER_LEN: u32 = 2;
/// The encrypted part of an ESP packet is padded to a multiple of this many bytes (RFC 4303 section
/// 2.4).
pub const ESP_ALIGNMENT: u32 = 4;
/// Length of the 128-bit integrity check value (RFC 4106 section 6).
pub const ESP_ICV_LEN: u32 = 16;

/// The minimum MTU of IPv4 (RFC 791 section 3.2), which is also Linux's minimum for an Ethernet
/// device.
pub const MIN_INNER_MTU: u32 = 68;
/// The minimum MTU of IPv6 (RFC 8200 section 5). A network with a smaller MTU cannot carry IPv6.
pub const MIN_INNER_MTU_IPV6: u32 = 1280;

/// An IPv4 sender may be unable to reduce its packets below this size. Linux accepts no path MTU
/// below 552 bytes (`net.ipv4.route.min_pmtu`), and every host must accept 576 bytes (RFC 791
/// section 3.1). The IPv6 equivalent is [`MIN_INNER_MTU_IPV6`].
pub const MIN_PATH_MTU_IPV4: u32 = 576;

/// The IP family of the outer header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns the length of the outer IP header in bytes.
    #[inline(always)]
    pub const fn header_len(self) -> u32 {
        match self {
            Self::V4 => ipv4::HEADER_LEN as u32,
            Self::V6 => ipv6::HEADER_LEN as u32,
        }
    }
}

/// The tunnel format between two VTEPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encapsulation {
    /// Unencrypted VXLAN.
    Plain,
    Esp,
    /// VXLAN in ESP, with an additional outer UDP header (RFC 3948).
    EspInUdp,
}

impl Encapsulation {
    /// Selects the encapsulation for a network. `esp_in_udp_port` is 0 if the node uses native ESP.
    #[inline(always)]
    pub const fn new(encrypted: bool, esp_in_udp_port: u16) -> Self {
        match (encrypted, esp_in_udp_port) {
            (false, _) => Self::Plain,
            (true, 0) => Self::Esp,
            (true, _) => Self::EspInUdp,
        }
    }

    /// Returns the number of bytes that ESP adds around the encrypted part (headers, IV and ICV),
    /// excluding the IP header. Returns `None` for unencrypted VXLAN.
    #[inline(always)]
    pub const fn esp_len(self) -> Option<u32> {
        let esp = ESP_HEADER_LEN + ESP_IV_LEN + ESP_ICV_LEN;
        match self {
            Self::Plain => None,
            Self::Esp => Some(esp),
            Self::EspInUdp => Some(esp + udp::HEADER_LEN as u32),
        }
    }
}

/// Returns the size of the largest inner packet that fits in `outer_mtu`, or `None` if that size is
/// below [`MIN_INNER_MTU`].
#[inline(always)]
pub const fn inner_mtu(outer_mtu: u32, family: Family, encap: Encapsulation) -> Option<u32> {
    let ip = family.header_len();
    let inner = if let Some(esp) = encap.esp_len() {
        let ciphertext = outer_mtu.saturating_sub(ip + esp) & !(ESP_ALIGNMENT - 1);
        ciphertext.saturating_sub(TUNNEL_LEN + ESP_TRAILER_LEN)
    } else {
        outer_mtu.saturating_sub(ip + TUNNEL_LEN)
    };
    if inner < MIN_INNER_MTU {
        None
    } else {
        Some(inner)
    }
}

/// Returns the size of the outer packet that carries an inner packet of `inner_mtu` bytes,
/// saturating at `u32::MAX`.
#[inline(always)]
pub const fn outer_len(inner_mtu: u32, family: Family, encap: Encapsulation) -> u32 {
    let ip = family.header_len();
    if let Some(esp) = encap.esp_len() {
        let ciphertext = inner_mtu
            .saturating_add(TUNNEL_LEN + ESP_TRAILER_LEN)
            .checked_next_multiple_of(ESP_ALIGNMENT);
        match ciphertext {
            Some(len) => len.saturating_add(ip + esp),
            None => u32::MAX,
        }
    } else {
        inner_mtu.saturating_add(ip + TUNNEL_LEN)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        Encapsulation::{Esp, EspInUdp, Plain},
        Family::{V4, V6},
        *,
    };

    #[test]
    fn inner_mtu_for_common_underlays() {
        for (outer, v4_plain, v6_plain, v4_encrypted, v6_encrypted) in [
            (1500, 1450, 1430, 1416, 1396),
            // Larger underlay MTUs: an Ethernet "baby giant", and common jumbo frame sizes.
            (1600, 1550, 1530, 1516, 1496),
            (8500, 8450, 8430, 8416, 8396),
            (9000, 8950, 8930, 8916, 8896),
            (9001, 8951, 8931, 8916, 8896),
            // The smallest underlay MTUs that still allow IPv6 inside the network.
            (1330, 1280, 1260, 1244, 1224),
            (1364, 1314, 1294, 1280, 1260),
            (65535, 65485, 65465, 65448, 65428),
        ] {
            assert_eq!(inner_mtu(outer, V4, Plain), Some(v4_plain), "{outer}");
            assert_eq!(inner_mtu(outer, V6, Plain), Some(v6_plain), "{outer}");
            assert_eq!(inner_mtu(outer, V4, Esp), Some(v4_encrypted), "{outer}");
            assert_eq!(inner_mtu(outer, V6, Esp), Some(v6_encrypted), "{outer}");
        }
    }

    #[test]
    fn unencrypted_mtu_overhead_matches_outer_header_length() {
        use crate::packet::outer::{OVERHEAD_V4, OVERHEAD_V6};
        // The overhead constants count the outer Ethernet header, whereas the MTU calculation
        // counts the inner one. Both have the same length.
        assert_eq!(outer_len(1000, V4, Plain), 1000 + OVERHEAD_V4 as u32);
        assert_eq!(outer_len(1000, V6, Plain), 1000 + OVERHEAD_V6 as u32);
    }

    #[test]
    fn padding_rounds_the_ciphertext_up_to_four_bytes() {
        // Outer length = IP 20 + ESP 8 + IV 8 + (tunnel 30 + inner + padding + trailer 2) + ICV 16.
        for (inner, outer) in [(1413, 1500), (1415, 1500), (1416, 1500), (1417, 1504)] {
            assert_eq!(outer_len(inner, V4, Esp), outer, "{inner}");
        }
    }

    #[test]
    fn esp_in_udp_adds_eight_bytes() {
        assert_eq!(inner_mtu(1500, V4, EspInUdp), Some(1408));
        assert_eq!(inner_mtu(1500, V6, EspInUdp), Some(1388));
        for inner in 68..2000 {
            for family in [V4, V6] {
                assert_eq!(
                    outer_len(inner, family, EspInUdp),
                    outer_len(inner, family, Esp) + 8
                );
            }
        }
    }

    #[test]
    fn too_small_underlay_has_no_inner_mtu() {
        assert_eq!(inner_mtu(0, V6, Esp), None);
        assert_eq!(inner_mtu(117, V4, Plain), None);
        assert_eq!(inner_mtu(118, V4, Plain), Some(MIN_INNER_MTU));
        assert_eq!(inner_mtu(u32::MAX, V4, Plain), Some(u32::MAX - 50));
        assert_eq!(outer_len(u32::MAX, V6, Esp), u32::MAX);
    }

    proptest! {
        #[test]
        fn inner_mtu_is_the_largest_that_fits(outer in 0u32..70_000, v6: bool, encrypted: bool, port in 0u16..2) {
            let family = if v6 { V6 } else { V4 };
            let encap = Encapsulation::new(encrypted, port);
            match inner_mtu(outer, family, encap) {
                Some(inner) => {
                    prop_assert!(outer_len(inner, family, encap) <= outer);
                    prop_assert!(outer_len(inner + 1, family, encap) > outer);
                }
                None => prop_assert!(outer_len(MIN_INNER_MTU, family, encap) > outer),
            }
        }
    }
}
