//! Compresses the rows of one node in memory. The rows of a node's endpoints repeat the same label
//! keys, and many of the same values.
//!
//! The compressed form never leaves the process. It is a sequence of pieces, each of which expands
//! to its literal bytes followed by a copy of a part of the dictionary:
//!
//! ```text
//! +--------------------+-----------------+-----------------+-----------------+
//! | literal length (1) | copy length (1) | copy offset (2) | literal bytes … |
//! +--------------------+-----------------+-----------------+-----------------+
//! ```
//!
//! A literal that consists of lowercase hexadecimal digits, such as a container ID, has two digits
//! in each byte. The highest bit of the offset is then set.

use overlay_primitives::text::HEX_DIGITS;

/// Maximum size of a dictionary in bytes. It bounds the memory that deleted rows leave behind.
const MAX_LEN: usize = 2048;
/// Shorter inputs, such as tombstones, are never added to a dictionary.
const MIN_SAMPLE_LEN: usize = 64;
const MIN_COPY_LEN: usize = 8;
/// Maximum number of literal bytes, and of copied bytes, in a piece.
const MAX_RUN_LEN: usize = u8::MAX as usize;
/// The table that finds copies has 2 to the power of this many slots.
const SLOT_BITS: u32 = 12;
/// The bit of the copy offset that marks a hexadecimal literal.
const HEX_FLAG: u16 = 1 << 15;

/// Samples of earlier inputs. Bytes are only ever appended, so earlier output stays valid.
#[derive(Debug, Clone, Default)]
pub struct Dictionary(Vec<u8>);

impl Dictionary {
    /// Compresses `input`. If it has little in common with the samples, it becomes a sample itself.
    pub(super) fn compress(&mut self, input: &[u8]) -> Vec<u8> {
        let pieces = self.pieces(input);
        let is_new = input.len() >= MIN_SAMPLE_LEN && 2 * pieces.len() > input.len();
        if !is_new || self.0.len() + input.len() > MAX_LEN {
            return pieces;
        }
        self.0.reserve_exact(input.len());
        self.0.extend_from_slice(input);
        self.pieces(input)
    }

    /// Appends the input from which [`Self::compress`] produced `pieces` to `output`.
    pub(super) fn expand(&self, mut pieces: &[u8], output: &mut Vec<u8>) {
        while let Some((&[literal_len, copy_len, low, high], rest)) =
            pieces.split_first_chunk::<4>()
        {
            let (len, offset) = (usize::from(literal_len), u16::from_le_bytes([low, high]));
            if offset & HEX_FLAG == 0 {
                output.extend_from_slice(&rest[..len]);
                pieces = &rest[len..];
            } else {
                let value = |at: usize| (rest[at / 2] >> (at % 2 * 4)) & 0xf;
                output.extend((0..len).map(|at| HEX_DIGITS[usize::from(value(at))]));
                pieces = &rest[len.div_ceil(2)..];
            }
            let offset = usize::from(offset & !HEX_FLAG);
            output.extend_from_slice(&self.0[offset..offset + usize::from(copy_len)]);
        }
    }

    fn pieces(&self, input: &[u8]) -> Vec<u8> {
        let mut offsets = [0u16; 1 << SLOT_BITS];
        for offset in 0..self.0.len() {
            offsets[slot(&self.0[offset..])] = offset as u16;
        }
        let mut pieces = Vec::with_capacity(input.len());
        let (mut start, mut at) = (0, 0);
        while at < input.len() {
            let mut offset = usize::from(offsets[slot(&input[at..])]);
            let pairs = input[at..].iter().zip(&self.0[offset..]);
            let mut copy_len = pairs.take(MAX_RUN_LEN).take_while(|(a, b)| a == b).count();
            if copy_len < MIN_COPY_LEN {
                copy_len = 0;
                at += 1;
                if at - start < MAX_RUN_LEN && at < input.len() {
                    continue;
                }
            } else {
                // A collision in the table can hide the start of a copy.
                let before = input[start..at].iter().rev();
                let pairs = before.zip(self.0[..offset].iter().rev());
                let pairs = pairs.take(MAX_RUN_LEN - copy_len);
                let missed = pairs.take_while(|(a, b)| a == b).count();
                (at, offset, copy_len) = (at - missed, offset - missed, copy_len + missed);
            }
            push_piece(
                &mut pieces,
                &input[start..at],
                offset as u16,
                copy_len as u8,
            );
            at += copy_len;
            start = at;
        }
        pieces
    }
}

fn push_piece(pieces: &mut Vec<u8>, literal: &[u8], offset: u16, copy_len: u8) {
    pieces.extend([literal.len() as u8, copy_len]);
    if literal
        .iter()
        .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
    {
        let value = |digit: u8| match digit {
            b'0'..=b'9' => digit - b'0',
            _ => digit - b'a' + 10,
        };
        let pack = |pair: &[u8]| pair.iter().rfold(0u8, |byte, it| (byte << 4) | value(*it));
        pieces.extend((offset | HEX_FLAG).to_le_bytes());
        pieces.extend(literal.chunks(2).map(pack));
    } else {
        pieces.extend(offset.to_le_bytes());
        pieces.extend_from_slice(literal);
    }
}

/// Hashes the first [`MIN_COPY_LEN`] bytes. A collision only makes the output longer.
fn slot(bytes: &[u8]) -> usize {
    let first = bytes.first_chunk::<MIN_COPY_LEN>();
    let word = first.map_or(0, |first| u64::from_le_bytes(*first));
    (word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn labels_of_pods_shrink_to_less_than_half_including_the_dictionary() {
        let mut dictionary = Dictionary::default();
        let (mut original, mut compressed) = (0, 0);
        for pod in 0..30u8 {
            let digest: [u8; 32] = Sha256::digest([pod]).into();
            let id = digest.map(|byte| format!("{byte:02x}")).concat();
            let (hash, suffix) = (&id[20..30], &id[40..45]);
            let row = format!(
                "app.kubernetes.io/instance=shop-{pod},app.kubernetes.io/name=frontend,\
                 cni.configuration=pods,cni.container={id},kubernetes:namespace=production,\
                 kubernetes:pod=shop-frontend-{hash}-{suffix},\
                 namespace:kubernetes.io/metadata.name=production,pod-template-hash={hash}"
            );
            original += row.len();
            compressed += dictionary.compress(row.as_bytes()).len();
        }
        compressed += dictionary.0.len();
        assert!(2 * compressed < original, "{compressed} of {original}");
    }

    #[test]
    fn hexadecimal_ids_of_any_length_shrink_to_half() {
        let row = |id: &str| format!("cni.container={id},kubernetes:namespace=production");
        let mut dictionary = Dictionary::default();
        dictionary.compress(row(&"_".repeat(64)).as_bytes());
        let digits = "0123456789abcdef".repeat(4);
        for len in 1..=digits.len() {
            let input = row(&digits[..len]);
            let pieces = dictionary.compress(input.as_bytes());
            assert_eq!(pieces.len(), 2 * 4 + len.div_ceil(2), "{input}");
            let mut output = Vec::new();
            dictionary.expand(&pieces, &mut output);
            assert_eq!(output, input.as_bytes());
        }
    }

    proptest! {
        /// The inputs are built from a few fragments, so that they contain copies of all lengths.
        #[test]
        fn compressed_rows_expand_to_their_input_after_the_dictionary_has_grown(
            fragments in vec(
                prop_oneof![vec(any::<u8>(), 0..300), "[0-9a-f]{0,300}".prop_map(String::into_bytes)],
                1..12,
            ),
            choices in vec(vec(any::<Index>(), 0..4), 1..16),
        ) {
            let mut dictionary = Dictionary::default();
            let mut all = Vec::new();
            for chosen in &choices {
                let input: Vec<u8> = chosen.iter().flat_map(|it| it.get(&fragments)).copied().collect();
                all.push((dictionary.compress(&input), input));
            }
            prop_assert!(dictionary.0.len() <= MAX_LEN);
            for (pieces, input) in all {
                prop_assert!(pieces.len() <= input.len() + 4 * (1 + input.len() / MAX_RUN_LEN));
                let mut output = Vec::new();
                dictionary.expand(&pieces, &mut output);
                prop_assert_eq!(output, input);
            }
        }
    }
}
