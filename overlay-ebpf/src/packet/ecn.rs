//! Propagates explicit congestion notification (ECN) across the tunnel, as specified in RFC 6040.
//!
//! The DSCP is copied to the outer header on encapsulation, as in the uniform model of RFC 2983. It
//! is not copied back on decapsulation.

use crate::abi::DropReason;

/// ECN code point Not-ECT: the transport does not support ECN (RFC 3168 section 5).
pub const NOT_ECT: u8 = 0b00;
/// ECN code point ECT(1): ECN-capable transport.
pub const ECT_1: u8 = 0b01;
/// ECN code point ECT(0): ECN-capable transport.
pub const ECT_0: u8 = 0b10;
/// ECN code point CE: congestion experienced.
pub const CE: u8 = 0b11;

/// The outer header has a congestion mark, but the inner packet does not support ECN. The packet
/// must be dropped (RFC 6040 section 4.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Congestion;

impl From<Congestion> for DropReason {
    #[inline(always)]
    fn from(Congestion: Congestion) -> Self {
        Self::EcnCongestion
    }
}

/// Returns the outer DSCP and ECN byte, which is a copy of the inner byte (RFC 6040 section 4.1,
/// normal mode).
#[inline(always)]
pub const fn outer_from_inner(tos: u8) -> u8 {
    tos
}

/// Returns the ECN field of the inner packet after decapsulation (RFC 6040 section 4.2, figure 4).
/// Only the lower two bits of each argument are used.
#[inline(always)]
pub const fn decapsulate(inner_ecn: u8, outer_ecn: u8) -> Result<u8, Congestion> {
    match (inner_ecn & 3, outer_ecn & 3) {
        (NOT_ECT, CE) => Err(Congestion),
        (ECT_0 | ECT_1, CE) => Ok(CE),
        (ECT_0, ECT_1) => Ok(ECT_1),
        (inner, _) => Ok(inner),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected results from RFC 6040 section 4.2, figure 4. Each row is an inner code point.
    /// The columns are the outer code points Not-ECT, ECT(0), ECT(1) and CE.
    const FIGURE_4: [(u8, [Result<u8, Congestion>; 4]); 4] = [
        (
            NOT_ECT,
            [Ok(NOT_ECT), Ok(NOT_ECT), Ok(NOT_ECT), Err(Congestion)],
        ),
        (ECT_0, [Ok(ECT_0), Ok(ECT_0), Ok(ECT_1), Ok(CE)]),
        (ECT_1, [Ok(ECT_1), Ok(ECT_1), Ok(ECT_1), Ok(CE)]),
        (CE, [Ok(CE), Ok(CE), Ok(CE), Ok(CE)]),
    ];

    #[test]
    fn decapsulation_follows_rfc_6040_for_any_dscp() {
        for (inner, row) in FIGURE_4 {
            for (outer, expected) in [NOT_ECT, ECT_0, ECT_1, CE].into_iter().zip(row) {
                for dscp in 0..64 {
                    let result = decapsulate(dscp << 2 | inner, !dscp << 2 | outer);
                    assert_eq!(result, expected, "inner {inner:02b}, outer {outer:02b}");
                }
            }
        }
    }

    #[test]
    fn ecn_is_preserved_without_congestion_marks() {
        for tos in 0..=255 {
            assert_eq!(outer_from_inner(tos), tos);
            assert_eq!(decapsulate(tos, outer_from_inner(tos)), Ok(tos & 3));
        }
    }

    #[test]
    fn ecn_congestion_error_converts_to_its_drop_reason() {
        assert_eq!(DropReason::from(Congestion), DropReason::EcnCongestion);
    }
}
