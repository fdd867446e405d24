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

/// Maximum size of a dictionary in bytes. It bounds the memory that deleted rows leave behind.
const MAX_LEN: usize = 2048;
/// Shorter inputs, such as tombstones, are never added to a dictionary.
const MIN_SAMPLE_LEN: usize = 64;
const MIN_COPY_LEN: usize = 8;
/// Maximum number of literal bytes, and of copied bytes, in a piece.
const MAX_RUN_LEN: usize = u8::MAX as usize;
/// The table that finds copies has 2 to the power of this many slots.
const SLOT_BITS: u32 = 12;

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
            let (literal, rest) = rest.split_at(usize::from(literal_len));
            let offset = usize::from(u16::from_le_bytes([low, high]));
            output.extend_from_slice(literal);
            output.extend_from_slice(&self.0[offset..offset + usize::from(copy_len)]);
            pieces = rest;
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
            let offset = offsets[slot(&input[at..])];
            let pairs = input[at..].iter().zip(&self.0[usize::from(offset)..]);
            let mut copy_len = pairs.take(MAX_RUN_LEN).take_while(|(a, b)| a == b).count();
            if copy_len < MIN_COPY_LEN {
                copy_len = 0;
                at += 1;
                if at - start < MAX_RUN_LEN && at < input.len() {
                    continue;
                }
            }
            pieces.extend([(at - start) as u8, copy_len as u8]);
            pieces.extend(offset.to_le_bytes());
            pieces.extend_from_slice(&input[start..at]);
            at += copy_len;
            start = at;
        }
        pieces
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

    proptest! {
        /// The inputs are built from a few fragments, so that they contain copies of all lengths.
        #[test]
        fn compressed_rows_expand_to_their_input_after_the_dictionary_has_grown(
            fragments in vec(vec(any::<u8>(), 0..300), 1..12),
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
