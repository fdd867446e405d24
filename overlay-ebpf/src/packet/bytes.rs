//! Reads and writes fields of fixed-size arrays, at offsets that are checked at compile time.
//!
//! A run-time index would leave a call to `panic_bounds_check` in the BPF object. Here the offset
//! is a const parameter, so an out-of-range offset fails to compile. Each field is copied as a
//! whole, because with a loop LLVM would keep every byte in its own register or 8-byte BPF stack
//! slot.
//!
//! ```
//! use overlay_ebpf::packet::bytes;
//!
//! let header = [0x45, 0, 0x05, 0xdc];
//! assert_eq!(bytes::be16::<2, _>(&header), 1500);
//! ```
//!
//! ```compile_fail
//! # use overlay_ebpf::packet::bytes;
//! let header = [0x45, 0, 0x05, 0xdc];
//! bytes::be16::<3, _>(&header);
//! ```

/// Returns the `N` bytes of `from` that start at offset `AT`.
#[inline(always)]
pub const fn read<const AT: usize, const N: usize, const M: usize>(from: &[u8; M]) -> [u8; N] {
    const { assert!(AT + N <= M, "the field ends beyond the array") };
    let (_, rest) = from.split_at(AT);
    match rest.first_chunk() {
        Some(field) => *field,
        None => [0; N],
    }
}

/// Copies `field` into `into`, starting at offset `AT`.
#[inline(always)]
pub const fn write<const AT: usize, const N: usize, const M: usize>(
    into: &mut [u8; M],
    field: &[u8; N],
) {
    const { assert!(AT + N <= M, "the field ends beyond the array") };
    let (_, rest) = into.split_at_mut(AT);
    if let Some(destination) = rest.first_chunk_mut() {
        *destination = *field;
    }
}

/// Returns the byte at offset `AT`.
#[inline(always)]
pub const fn byte<const AT: usize, const M: usize>(from: &[u8; M]) -> u8 {
    let [byte] = read::<AT, 1, M>(from);
    byte
}

/// Returns the big-endian `u16` at offset `AT`.
#[inline(always)]
pub const fn be16<const AT: usize, const M: usize>(from: &[u8; M]) -> u16 {
    u16::from_be_bytes(read::<AT, 2, M>(from))
}

/// Returns the big-endian `u32` at offset `AT`.
#[inline(always)]
pub const fn be32<const AT: usize, const M: usize>(from: &[u8; M]) -> u32 {
    u32::from_be_bytes(read::<AT, 4, M>(from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELD: [u8; 6] = [0, 1, 2, 3, 4, 5];

    #[test]
    fn header_field_read_may_end_at_last_byte_or_be_empty() {
        assert_eq!(read::<2, 4, _>(&FIELD), [2, 3, 4, 5]);
        assert_eq!(read::<6, 0, _>(&FIELD), []);
        assert_eq!(byte::<5, _>(&FIELD), 5);
    }

    #[test]
    fn header_integers_are_read_as_big_endian() {
        assert_eq!(be16::<1, _>(&FIELD), 0x0102);
        assert_eq!(be32::<2, _>(&FIELD), 0x0203_0405);
    }

    #[test]
    fn writing_a_header_field_leaves_other_bytes_unchanged() {
        let mut bytes = FIELD;
        write::<2, _, _>(&mut bytes, &[9, 9]);
        assert_eq!(bytes, [0, 1, 9, 9, 4, 5]);
    }
}
