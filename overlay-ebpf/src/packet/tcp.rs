//! The parts of the TCP header (RFC 9293 section 3.1) that are needed to track and reset service
//! connections.

pub const HEADER_LEN: usize = 20;
/// Byte offset of the acknowledgement number, which the header length and the flags follow.
pub const ACKNOWLEDGEMENT_OFFSET: usize = 8;
/// Byte offset of the flags in the TCP header.
pub const FLAGS_OFFSET: usize = 13;
/// Byte offset of the checksum field in the TCP header.
pub const CHECKSUM_OFFSET: usize = 16;

pub const FIN: u8 = 0x01;
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const ACK: u8 = 0x10;

/// Whether a segment with these flags opens a connection.
#[inline(always)]
pub const fn is_initial_syn(flags: u8) -> bool {
    flags & (SYN | ACK | RST) == SYN
}

/// Decrements the acknowledgement number. The three words start at [`ACKNOWLEDGEMENT_OFFSET`], and
/// are in memory order.
#[inline(always)]
pub const fn with_previous_acknowledgement([high, low, offset_flags]: [u16; 3]) -> [u16; 3] {
    let number = ((u16::from_be(high) as u32) << 16 | u16::from_be(low) as u32).wrapping_sub(1);
    [
        ((number >> 16) as u16).to_be(),
        (number as u16).to_be(),
        offset_flags,
    ]
}

/// Adds the RST flag to a segment of `length` bytes. Returns `None` if the segment has data or a
/// control flag other than ACK. The three words start at [`ACKNOWLEDGEMENT_OFFSET`].
#[inline(always)]
pub const fn bare_acknowledgement_as_reset(
    [high, low, offset_flags]: [u16; 3],
    length: u32,
) -> Option<[u16; 3]> {
    let [offset, flags] = offset_flags.to_ne_bytes();
    if flags & (FIN | SYN | RST | ACK) != ACK || length > (offset >> 4) as u32 * 4 {
        return None;
    }
    Some([high, low, u16::from_ne_bytes([offset, flags | RST])])
}

/// Builds the header of the RST that rejects a segment of `length` bytes (RFC 9293 section
/// 3.10.7.1). The checksum is left at zero. Both headers are 16-bit words in memory order.
#[inline(always)]
pub const fn build_reset(header: &[u16; HEADER_LEN / 2], length: u32) -> [u16; HEADER_LEN / 2] {
    let &[source, destination, s0, s1, a0, a1, offset_flags, ..] = header;
    let [offset, flags] = offset_flags.to_ne_bytes();
    let (sequence, acknowledged, flags) = if flags & ACK != 0 {
        ([a0, a1], 0, RST)
    } else {
        let sequence = (u16::from_be(s0) as u32) << 16 | u16::from_be(s1) as u32;
        let data = length.wrapping_sub((offset >> 4) as u32 * 4);
        let control = (flags & FIN) as u32 + (flags & SYN) as u32 / 2;
        let next = sequence.wrapping_add(data).wrapping_add(control);
        ([0, 0], next, RST | ACK)
    };
    [
        destination,
        source,
        sequence[0],
        sequence[1],
        ((acknowledged >> 16) as u16).to_be(),
        (acknowledged as u16).to_be(),
        u16::from_ne_bytes([5 << 4, flags]),
        0,
        0,
        0,
    ]
}

#[cfg(test)]
mod tests {
    use etherparse::TcpHeader;
    use proptest::prelude::*;

    use super::*;

    fn middle_words(header: &TcpHeader) -> [u16; 3] {
        bytemuck::pod_read_unaligned(&header.to_bytes()[ACKNOWLEDGEMENT_OFFSET..][..6])
    }

    proptest! {
        #[test]
        fn only_a_bare_acknowledgement_becomes_a_reset(number: u32, fin: bool, data in 0..2_u32) {
            let mut header = TcpHeader::new(80, 40_000, 1, 512);
            (header.ack, header.fin, header.acknowledgment_number) = (true, fin, number);
            let reset = bare_acknowledgement_as_reset(middle_words(&header), HEADER_LEN as u32 + data);
            header.rst = true;
            prop_assert_eq!(reset, (!fin && data == 0).then(|| middle_words(&header)));
        }

        #[test]
        fn acknowledgement_number_is_decremented(high: u16, low in 0..2_u32) {
            let mut header = TcpHeader::new(80, 40_000, 1, 512);
            header.acknowledgment_number = u32::from(high) << 16 | low;
            let words = with_previous_acknowledgement(middle_words(&header));
            header.acknowledgment_number = header.acknowledgment_number.wrapping_sub(1);
            prop_assert_eq!(words, middle_words(&header));
        }

        #[test]
        fn tcp_reset_has_expected_sequence_and_ack_numbers(sequence: u32, acknowledged: Option<u32>, data in 0..1400_u32) {
            let mut request = TcpHeader::new(40_000, 80, sequence, 512);
            request.syn = acknowledged.is_none();
            request.ack = acknowledged.is_some();
            request.acknowledgment_number = acknowledged.unwrap_or(0);
            let header: [u8; HEADER_LEN] = request.to_bytes()[..].try_into().unwrap();
            let reply = build_reset(&bytemuck::cast(header), HEADER_LEN as u32 + data);
            let mut expected = TcpHeader::new(80, 40_000, acknowledged.unwrap_or(0), 0);
            expected.rst = true;
            if request.syn {
                expected.ack = true;
                expected.acknowledgment_number = sequence.wrapping_add(data + 1);
            }
            prop_assert_eq!(bytemuck::bytes_of(&reply), &expected.to_bytes()[..]);
        }
    }
}
