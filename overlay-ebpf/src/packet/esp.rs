//! The ESP header (RFC 4303 section 2), which is the only part of an ESP packet that is readable
//! without the key.

use super::bytes;

/// Combined length of the SPI and the sequence number, in bytes.
pub const HEADER_LEN: usize = 8;

/// A parsed ESP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Esp {
    /// Values below 256 are reserved, and 0 is never sent (RFC 4303 section 2.1).
    pub spi: u32,
    /// Lower 32 bits of the sequence number. The upper bits of an extended sequence number are not
    /// transmitted (RFC 4303 section 2.2.1).
    pub sequence: u32,
}

impl Esp {
    #[inline(always)]
    pub const fn parse(header: &[u8; HEADER_LEN]) -> Self {
        Self {
            spi: bytes::be32::<0, _>(header),
            sequence: bytes::be32::<4, _>(header),
        }
    }

    /// Whether a GSO packet that starts with this header has a segment with the sequence number
    /// 0xffffffff or 0.
    #[inline(always)]
    pub const fn wraps_within(self, segments: u32) -> bool {
        self.sequence.wrapping_neg() <= segments
    }

    /// Returns a number that identifies the last segment of a packet that starts with this header.
    /// It is not 0, because no SPI is.
    #[inline(always)]
    pub const fn id_of_last(self, segments: u32) -> u64 {
        (self.spi as u64) << 32 | self.sequence.wrapping_add(segments).wrapping_sub(1) as u64
    }
}

/// Returns the length that `length` bytes of ESP header, IV and payload have after AES-GCM
/// encryption. The trailer consists of padding to four bytes, the pad length, the next header and
/// the ICV (RFC 4106 sections 3.2 and 6).
#[inline(always)]
pub const fn with_trailer(length: u16) -> u16 {
    const ICV_LEN: u16 = 16;
    (length.wrapping_add(2 + 3) & !3).wrapping_add(ICV_LEN)
}

/// Returns the CPU that should decrypt the packets with this SPI, or `None` if `cpus` is 0. A
/// sender's parallel SAs (lanes) map to different CPUs, and the mapping does not change when keys
/// rotate.
#[inline(always)]
pub const fn steering_cpu(spi: u32, cpus: u16) -> Option<u32> {
    /// Offset between the CPUs chosen for consecutive sender indices. It is a prime that exceeds
    /// the number of SA lanes.
    const STRIDE: u32 = 17;
    // Swapping two bits of the lane makes the eight TCP lanes (0 to 3, and 8 to 11) consecutive.
    let (sender, rank) = (spi >> 12, spi & 3 | spi >> 1 & 4 | spi << 1 & 8);
    (sender * STRIDE + rank).checked_rem(cpus as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_steering_depends_on_sender_and_sa_lane_but_not_key_slot() {
        let spi = |sender: u32, slot: u32, lane: u32| sender << 12 | slot << 4 | lane;
        for slot in [0, 7, 255] {
            let lanes = |sender| [0, 1, 2, 3].map(|lane| steering_cpu(spi(sender, slot, lane), 4));
            assert_eq!(lanes(4), [0, 1, 2, 3].map(Some));
            assert_eq!(lanes(5), [1, 2, 3, 0].map(Some));
        }
        assert_eq!(steering_cpu(spi(5, 0, 3), 0), None);
    }

    #[test]
    fn lanes_of_one_kind_are_steered_to_eight_different_cpus() {
        for lanes in [[0, 1, 2, 3, 8, 9, 10, 11], [4, 5, 6, 7, 12, 13, 14, 15]] {
            let mut cpus = lanes.map(|lane| steering_cpu(5 << 12 | 0xf0 | lane, 8));
            cpus.sort_unstable();
            assert_eq!(cpus, [0, 1, 2, 3, 4, 5, 6, 7].map(Some));
        }
    }

    #[test]
    fn wrap_is_found_at_any_segment() {
        for sequence in (u32::MAX - 9..=u32::MAX).chain(0..9) {
            let mut numbers = (0..4).map(|segment| sequence.wrapping_add(segment));
            let expected = numbers.any(|number| number == u32::MAX || number == 0);
            assert_eq!(Esp { spi: 1, sequence }.wraps_within(4), expected);
        }
    }

    #[test]
    fn trailer_pads_to_four_bytes() {
        assert_eq!([100, 101, 102, 103].map(with_trailer), [120, 120, 120, 124]);
    }

    #[test]
    fn spi_comes_before_the_sequence_number() {
        assert_eq!(
            Esp::parse(&[0x00, 0x00, 0x31, 0x02, 0xff, 0xff, 0xff, 0xfe]),
            Esp {
                spi: 0x3102,
                sequence: 0xffff_fffe,
            }
        );
    }
}
