//! The parts of the TCP header (RFC 9293 section 3.1) that are needed to track and reset service
//! connections.

pub const HEADER_LEN: usize = 20;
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

    proptest! {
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
