//! The Internet checksum: the one's complement of the one's complement sum of 16-bit words (RFC
//! 1071).
//!
//! In one's complement addition, the carry out of bit 15 is added back at bit 0. A 32-bit
//! accumulator can collect the carries and add them back once at the end: call [`sum`] on each
//! part, add the sums, then call [`finish`]. A part of odd length is padded with one zero byte (RFC
//! 1071 section 1), so only the last part of a message may have an odd length.

use super::bytes;

/// Returns the one's complement sum of the 16-bit words of `bytes`. The result is at most 0xffff,
/// and is 0 only if all bytes are 0. The sums of any realistic number of parts can be added without
/// overflow.
///
/// The function adds 32-bit words in native byte order and swaps the bytes once at the end (RFC
/// 1071 section 2 (B) and (C)). Single-byte loads would each take an 8-byte slot on the BPF stack,
/// because LLVM hoists all loads before the first addition.
#[inline(always)]
pub fn sum<const N: usize>(bytes: &[u8; N]) -> u32 {
    const { assert!(N < 1 << 16, "longer than any packet") };
    let mut total = 0;
    let (chunks, rest) = bytes.as_chunks::<8>();
    for chunk in chunks {
        let chunk = u64::from_ne_bytes(*chunk);
        total += (chunk >> 32) + (chunk & 0xffff_ffff);
    }
    let (words, last) = rest.as_chunks::<2>();
    for word in words {
        total += u16::from_ne_bytes(*word) as u64;
    }
    if let [byte] = last {
        total += u16::from_ne_bytes([*byte, 0]) as u64;
    }
    let halves = (total >> 32) + (total & 0xffff_ffff);
    let words = (halves >> 32) + ((halves >> 16) & 0xffff) + (halves & 0xffff);
    fold(words as u32).to_be() as u32
}

/// Folds the carries of `sum` back in, giving the 16-bit one's complement sum (RFC 1071 section 2
/// (C)).
#[inline(always)]
pub const fn fold(sum: u32) -> u16 {
    let once = (sum >> 16) + (sum & 0xffff);
    ((once >> 16) + once) as u16
}

/// Returns the value for the checksum field, given the sum of the rest of the message.
#[inline(always)]
pub const fn finish(sum: u32) -> u16 {
    !fold(sum)
}

/// Updates a checksum after one 16-bit word of the message has changed from `old` to `new` (RFC
/// 1624 section 3, equation 3: `HC' = ~(~HC + ~m + m')`). All arguments are in host byte order.
#[inline(always)]
pub const fn update(old_checksum: u16, old: u16, new: u16) -> u16 {
    finish(!old_checksum as u32 + !old as u32 + new as u32)
}

/// Updates a checksum after the sum of its message has grown by `diff`. Both arguments must be in
/// the same byte order.
#[inline(always)]
pub const fn apply_diff(old_checksum: u16, diff: u32) -> u16 {
    finish(!old_checksum as u32 + diff)
}

/// Adds 16-bit words without swapping bytes or folding carries.
#[inline(always)]
pub fn sum_words<const N: usize>(words: &[u16; N]) -> u32 {
    let mut sum = 0;
    for word in words {
        sum += u32::from(*word);
    }
    sum
}

/// Returns the sum of the IPv6 pseudo-header (RFC 8200 section 8.1). `length` is the upper-layer
/// length in bytes.
#[inline(always)]
pub fn pseudo_header_v6(
    source: &[u8; 16],
    destination: &[u8; 16],
    length: u16,
    next_header: u8,
) -> u32 {
    sum(source) + sum(destination) + length as u32 + next_header as u32
}

/// Returns the unfolded sum of the big-endian 16-bit words of two IPv4 addresses.
#[inline(always)]
pub(super) const fn sum_addresses_v4(source: &[u8; 4], destination: &[u8; 4]) -> u32 {
    bytes::be16::<0, _>(source) as u32
        + bytes::be16::<2, _>(source) as u32
        + bytes::be16::<0, _>(destination) as u32
        + bytes::be16::<2, _>(destination) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference implementation after RFC 1071 section 4.1, which adds the end-around carry after
    /// every word.
    fn naive_sum(bytes: &[u8]) -> u16 {
        bytes.chunks(2).fold(0u16, |sum, word| {
            let word = u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]);
            let (sum, carry) = sum.overflowing_add(word);
            sum + carry as u16
        })
    }

    #[test]
    fn checksum_matches_example_in_rfc_1071_section_3() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(fold(sum(&bytes)), 0xddf2);
        assert_eq!(finish(sum(&bytes)), 0x220d);
    }

    #[test]
    fn checksum_update_matches_example_in_rfc_1624_section_4() {
        assert_eq!(update(0xdd2f, 0x5555, 0x3285), 0x0000);
    }

    #[test]
    fn largest_checksum_sum_folds_without_losing_a_carry() {
        assert_eq!(fold(u32::MAX), 0xffff);
        assert_eq!(fold(0xffff_0001), 1);
        assert_eq!(fold(0x0001_ffff), 1);
        assert_eq!(fold(sum(&[0xff; (1 << 16) - 2])), 0xffff);
        // Two all-ones 32-bit words fill the sum, so adding the last word causes another carry.
        let bytes = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 0];
        assert_eq!(fold(sum(&bytes)), naive_sum(&bytes));
    }

    proptest! {
        #[test]
        fn ones_complement_sum_matches_naive_implementation(even: [u8; 64], odd: [u8; 41]) {
            prop_assert_eq!(fold(sum(&even)), naive_sum(&even));
            prop_assert_eq!(fold(sum(&odd)), naive_sum(&odd));
            let whole = [even.as_slice(), odd.as_slice()].concat();
            prop_assert_eq!(fold(sum(&even) + sum(&odd)), naive_sum(&whole));
        }

        #[test]
        fn checksum_fold_keeps_the_value_modulo_65535(value: u32) {
            prop_assert_eq!(fold(value) as u32 % 0xffff, value % 0xffff);
            // One's complement has two zeros, 0 and 0xffff. Only the input 0 folds to 0.
            prop_assert_eq!(fold(value) == 0, value == 0);
        }

        #[test]
        fn a_message_with_its_checksum_sums_to_all_ones(mut bytes: [u8; 20]) {
            bytes[10..12].fill(0);
            let checksum = finish(sum(&bytes));
            bytes[10..12].copy_from_slice(&checksum.to_be_bytes());
            prop_assert_eq!(fold(sum(&bytes)), 0xffff);
        }

        #[test]
        fn incremental_checksum_update_agrees_with_a_fresh_checksum(mut bytes: [u8; 20], word in 0usize..10, new: u16) {
            // Keep the first byte nonzero, as in every IP header. The checksum of an all-zero
            // message has two representations.
            bytes[0] |= 0x40;
            let at = 2 * word;
            let old = u16::from_be_bytes([bytes[at], bytes[at + 1]]);
            let before = finish(sum(&bytes));
            let new = if word == 0 { new | 0x4000 } else { new };
            bytes[at..at + 2].copy_from_slice(&new.to_be_bytes());
            prop_assert_eq!(update(before, old, new), finish(sum(&bytes)));
        }

        #[test]
        fn ipv6_pseudo_header_checksum_is_the_sum_of_its_forty_bytes(
            source: [u8; 16], destination: [u8; 16], length: u16, next_header: u8,
        ) {
            let mut header = [0; 40];
            header[..16].copy_from_slice(&source);
            header[16..32].copy_from_slice(&destination);
            header[34..36].copy_from_slice(&length.to_be_bytes());
            header[39] = next_header;
            prop_assert_eq!(
                fold(pseudo_header_v6(&source, &destination, length, next_header)),
                naive_sum(&header)
            );
        }
    }
}
