//! The VXLAN header (RFC 7348 section 5).
//!
//! ```text
//! |R|R|R|R|I|R|R|R|            Reserved (24)             |
//! |       VXLAN network identifier (24)   | Reserved (8) |
//! ```
//!
//! Reserved bits are zero on transmission and ignored on receipt. An extension such as VXLAN-GPE
//! uses those bits to carry payloads other than Ethernet frames. Such a payload is dropped later,
//! because it does not have an endpoint's source address.

use super::bytes;
use crate::abi::DropReason;

/// Length of the VXLAN header in bytes.
pub const HEADER_LEN: usize = 8;

/// The first 32-bit word of the header, with only the I flag ("the VNI is valid") set.
pub const FLAGS: u32 = (FLAG_VNI as u32) << 24;
/// The I flag, in the header's first byte.
pub(super) const FLAG_VNI: u8 = 0x08;

/// The reason why a VXLAN header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VxlanError {
    /// The I flag is missing, or a reserved bit is set on transmission.
    Flags,
    /// The VNI is 0, which no network uses.
    VniZero,
}

impl From<VxlanError> for DropReason {
    #[inline(always)]
    fn from(error: VxlanError) -> Self {
        match error {
            VxlanError::Flags => Self::BadVxlanFlags,
            VxlanError::VniZero => Self::VniZero,
        }
    }
}

/// Returns the nonzero VNI of a received header, in host byte order.
#[inline(always)]
pub const fn parse(header: &[u8; HEADER_LEN]) -> Result<u32, VxlanError> {
    if bytes::byte::<0, _>(header) & FLAG_VNI == 0 {
        return Err(VxlanError::Flags);
    }
    match bytes::be32::<4, _>(header) >> 8 {
        0 => Err(VxlanError::VniZero),
        vni => Ok(vni),
    }
}

/// Like [`parse`], for an outgoing header. Also requires all reserved bits to be zero.
#[inline(always)]
pub const fn parse_outgoing(header: &[u8; HEADER_LEN]) -> Result<u32, VxlanError> {
    if bytes::be32::<0, _>(header) != FLAGS || bytes::byte::<7, _>(header) != 0 {
        return Err(VxlanError::Flags);
    }
    parse(header)
}

/// Builds the header for `vni`, which is in host byte order and is truncated to 24 bits.
#[inline(always)]
pub const fn to_bytes(vni: u32) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    bytes::write::<0, _, _>(&mut header, &FLAGS.to_be_bytes());
    bytes::write::<4, _, _>(&mut header, &(vni << 8).to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::captures;

    #[test]
    fn captured_vxlan_headers_are_parsed() {
        assert_eq!(
            parse(&bytes::read::<42, 8, _>(&captures::VXLAN_V4)),
            Ok(4097)
        );
        assert_eq!(
            parse(&bytes::read::<62, 8, _>(&captures::VXLAN_V6)),
            Ok(70_000)
        );
    }

    #[test]
    fn reserved_vxlan_bits_are_ignored_on_rx_and_rejected_on_tx() {
        const I: u32 = 4;
        for bit in 0..64 {
            let header = (u64::from_be_bytes(to_bytes(0xabcdef)) ^ 1 << (63 - bit)).to_be_bytes();
            let (received, outgoing) = match bit {
                I => (Err(VxlanError::Flags), Err(VxlanError::Flags)),
                32..56 => {
                    let vni = Ok(0xabcdef ^ 1 << (55 - bit));
                    (vni, vni)
                }
                _ => (Ok(0xabcdef), Err(VxlanError::Flags)),
            };
            assert_eq!(parse(&header), received, "bit {bit}");
            assert_eq!(parse_outgoing(&header), outgoing, "bit {bit}");
        }
    }

    #[test]
    fn vni_zero_returns_distinct_error() {
        assert_eq!(parse(&to_bytes(0)), Err(VxlanError::VniZero));
        assert_eq!(parse(&[0; 8]), Err(VxlanError::Flags));
        assert_eq!(DropReason::from(VxlanError::VniZero), DropReason::VniZero);
        assert_eq!(
            DropReason::from(VxlanError::Flags),
            DropReason::BadVxlanFlags
        );
    }

    proptest! {
        #[test]
        fn vxlan_header_round_trips(vni in 1u32..1 << 24) {
            prop_assert_eq!(parse(&to_bytes(vni)), Ok(vni));
            prop_assert_eq!(parse_outgoing(&to_bytes(vni)), Ok(vni));
        }

        #[test]
        fn random_vxlan_header_is_accepted_on_tx_only_if_it_round_trips(header: [u8; HEADER_LEN]) {
            let received = parse(&header);
            match parse_outgoing(&header) {
                Ok(vni) => prop_assert_eq!((to_bytes(vni), received), (header, Ok(vni))),
                Err(_) => prop_assert!(received.is_err() || received.map(to_bytes) != Ok(header)),
            }
        }
    }
}
