//! Verifies many Ed25519 signatures of one key in half the usual time.
//!
//! Tables of multiples of the key and of the base point replace all point doublings. Each signature
//! is still checked separately, and is accepted exactly if [`VerifyingKey::verify_strict`] accepts
//! it. Batch verification would not do: it accepts some crafted signatures at random, so nodes would
//! disagree about a record. All inputs are public, so the code need not run in constant time.

use std::sync::LazyLock;

use curve25519_dalek::{
    EdwardsPoint, Scalar, constants::ED25519_BASEPOINT_POINT, traits::Identity as _,
};
use ed25519_dalek::{Signature, VerifyingKey};
use sha2::{Digest as _, Sha512};

/// Minimum number of signatures for which a key's table saves more time than it takes to compute.
const MIN_SIGNATURES: usize = 12;
/// The digit size of a key's table, which takes 128 KiB.
const KEY_DIGIT_BITS: usize = 5;
/// The digit size of the base point's table, which takes 640 KiB.
const BASE_DIGIT_BITS: usize = 8;
/// A scalar is below 2²⁵³. The two further bits take the last carry of its signed digits.
const SCALAR_BITS: usize = 255;

static BASE_MULTIPLES: LazyLock<Multiples> =
    LazyLock::new(|| Multiples::new(ED25519_BASEPOINT_POINT, BASE_DIGIT_BITS));

/// Verifies consecutive signatures of one key. The default value computes no table.
#[derive(Default)]
pub struct SignatureVerifier {
    uses_table: bool,
    /// The last key, and the multiples of its negated point.
    table: Option<(VerifyingKey, Multiples)>,
    /// The valid signatures of the last batch, with their keys and messages.
    accepted: Vec<(VerifyingKey, Vec<u8>, Signature)>,
}

impl SignatureVerifier {
    /// The number of signatures that share a field inversion.
    pub const BATCH_LEN: usize = 32;

    /// Returns a verifier for up to `count` signatures. It computes nothing until the first one.
    pub const fn for_signatures(count: usize) -> Self {
        Self {
            uses_table: count >= MIN_SIGNATURES,
            table: None,
            accepted: Vec::new(),
        }
    }

    /// Returns whether [`VerifyingKey::verify_strict`] accepts the signature.
    pub fn verify(&mut self, key: &VerifyingKey, message: &[u8], signature: &Signature) -> bool {
        if !self.uses_table {
            return key.verify_strict(message, signature).is_ok();
        }
        let is_same = |(known_key, known_message, known): &(VerifyingKey, Vec<u8>, Signature)| {
            known == signature && known_key == key && known_message.as_slice() == message
        };
        if self.accepted.iter().any(is_same) {
            return true;
        }
        self.expected_commitment(key, message, signature)
            .is_some_and(|it| it.compress().as_bytes() == signature.r_bytes())
    }

    /// Verifies the first [`Self::BATCH_LEN`] messages with one field inversion instead of one each.
    /// Until the next batch, [`Self::verify`] recognizes the valid ones.
    pub fn verify_ahead(
        &mut self,
        key: &VerifyingKey,
        messages: impl Iterator<Item = (Vec<u8>, Signature)>,
    ) {
        if !self.uses_table {
            return;
        }
        let mut points = [EdwardsPoint::identity(); Self::BATCH_LEN];
        let mut candidates = Vec::new();
        for (message, signature) in messages.take(Self::BATCH_LEN) {
            if let Some(point) = self.expected_commitment(key, &message, &signature) {
                points[candidates.len()] = point;
                candidates.push((message, signature));
            }
        }
        self.accepted.clear();
        if candidates.is_empty() {
            return;
        }
        let encodings = EdwardsPoint::compress_batch(&points);
        for ((message, signature), encoding) in candidates.into_iter().zip(encodings) {
            if encoding.as_bytes() == signature.r_bytes() {
                self.accepted.push((*key, message, signature));
            }
        }
    }

    /// Returns the point whose encoding a valid signature has as R. Returns `None` if strict
    /// verification rejects the key, the scalar S or that point.
    fn expected_commitment(
        &mut self,
        key: &VerifyingKey,
        message: &[u8],
        signature: &Signature,
    ) -> Option<EdwardsPoint> {
        let response = Option::<Scalar>::from(Scalar::from_canonical_bytes(*signature.s_bytes()))?;
        self.table.take_if(|(known, _)| *known != *key);
        // A weak key never gets a table.
        if self.table.is_none() && key.is_weak() {
            return None;
        }
        // Negating the scalar instead would change the result for a key of mixed order.
        let new_table = || (*key, Multiples::new(-key.to_edwards(), KEY_DIGIT_BITS));
        let (_, negated_key) = self.table.get_or_insert_with(new_table);
        // RFC 8032, section 5.1.7, without the cofactor: R = [S]B - [k]A.
        let challenge = challenge(signature.r_bytes(), key, message);
        let expected = BASE_MULTIPLES.times(&response) + negated_key.times(&challenge);
        (!expected.is_small_order()).then_some(expected)
    }
}

/// Returns the scalar k of RFC 8032. `commitment` is the encoded point R.
fn challenge(commitment: &[u8; 32], key: &VerifyingKey, message: &[u8]) -> Scalar {
    let hash = Sha512::new()
        .chain_update(commitment)
        .chain_update(key.as_bytes())
        .chain_update(message);
    let hash: [u8; 64] = hash.finalize().into();
    Scalar::from_bytes_mod_order_wide(&hash)
}

/// The multiples of a point for each position and magnitude of a scalar's signed digits.
struct Multiples {
    /// The number of bits in a digit, from 2 to 8.
    bits: usize,
    /// Row `i` holds the point times `d << (bits * i)`, for `d` from 1 to half the radix.
    points: Vec<EdwardsPoint>,
}

impl Multiples {
    fn new(point: EdwardsPoint, bits: usize) -> Self {
        let (rows, half) = (SCALAR_BITS.div_ceil(bits), 1_usize << (bits - 1));
        let mut points = Vec::with_capacity(rows * half);
        let mut unit = point;
        for _ in 0..rows {
            let mut multiple = unit;
            points.push(multiple);
            for _ in 1..half {
                multiple += &unit;
                points.push(multiple);
            }
            unit = multiple + multiple;
        }
        Self { bits, points }
    }

    fn times(&self, scalar: &Scalar) -> EdwardsPoint {
        let radix = 1_usize << self.bits;
        let byte = |at: usize| usize::from(scalar.as_bytes().get(at).copied().unwrap_or(0));
        let (mut sum, mut carry) = (EdwardsPoint::identity(), 0);
        for (position, row) in self.points.chunks_exact(radix / 2).enumerate() {
            let bit = position * self.bits;
            let window = (byte(bit / 8) | (byte(bit / 8 + 1) << 8)) >> (bit % 8);
            let digit = (window & (radix - 1)) + carry;
            // A large digit becomes `digit - radix`, and the next digit makes up for it.
            let is_negative = digit > radix / 2;
            carry = usize::from(is_negative);
            if is_negative && digit < radix {
                sum -= &row[radix - digit - 1];
            } else if !is_negative && digit > 0 {
                sum += &row[digit - 1];
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::EIGHT_TORSION;
    use ed25519_dalek::{Signer as _, SigningKey};
    use proptest::prelude::*;

    use super::*;

    fn with_table() -> SignatureVerifier {
        SignatureVerifier::for_signatures(MIN_SIGNATURES)
    }

    /// The key and R each have small, prime or mixed order. The equation with the cofactor holds
    /// for all these signatures.
    #[test]
    fn table_agrees_with_strict_verification_on_points_of_any_order() {
        let points = |scalar: u64| {
            let scalars = [Scalar::ZERO, Scalar::from(scalar)].into_iter();
            scalars.flat_map(|it| EIGHT_TORSION.map(|low| (it, EdwardsPoint::mul_base(&it) + low)))
        };
        let (mut verifier, mut accepted) = (with_table(), 0);
        for (secret, public) in points(1234) {
            let key = VerifyingKey::from(public);
            for (nonce, commitment) in points(5678) {
                let commitment = commitment.compress().to_bytes();
                for message in [b"a", b"b", b"c", b"d"] {
                    let response = nonce + challenge(&commitment, &key, message) * secret;
                    let signature = Signature::from_components(commitment, response.to_bytes());
                    let is_valid = key.verify_strict(message, &signature).is_ok();
                    assert_eq!(verifier.verify(&key, message, &signature), is_valid);
                    verifier.verify_ahead(&key, [(message.to_vec(), signature)].into_iter());
                    assert_eq!(verifier.accepted.len(), usize::from(is_valid));
                    accepted += usize::from(is_valid);
                }
            }
        }
        assert!(accepted > 4, "no key of mixed order had a valid signature");
    }

    #[test]
    fn batch_accepts_each_signature_only_for_its_key_and_message() {
        let [key, other] = [1, 2].map(|seed| SigningKey::from_bytes(&[seed; 32]));
        let batch = (0..40_u8).map(|n| {
            let signature = match n % 4 {
                0 => other.sign(&[n]),
                1 => Signature::from_bytes(&[0xff; 64]),
                _ => key.sign(&[n]),
            };
            (vec![n], signature)
        });
        let (mut verifier, public) = (with_table(), key.verifying_key());
        verifier.verify_ahead(&public, batch.clone());
        assert_eq!(verifier.accepted.len(), SignatureVerifier::BATCH_LEN / 2);
        for (message, signature) in batch {
            let kind = message[0] % 4;
            assert_eq!(verifier.verify(&public, &message, &signature), kind >= 2);
            assert!(!verifier.verify(&public, b"another message", &signature));
            let is_of_other = verifier.verify(&other.verifying_key(), &message, &signature);
            assert_eq!(is_of_other, kind == 0);
        }
    }

    #[test]
    fn table_rejects_a_signature_whose_scalar_is_not_reduced() {
        let key = SigningKey::from_bytes(&[1; 32]);
        let signature = key.sign(b"a");
        // Add the group order, which is one more than the scalar -1.
        let (mut response, mut carry) = (*signature.s_bytes(), 1_u16);
        for (byte, order) in response.iter_mut().zip((-Scalar::ONE).to_bytes()) {
            let [low, high] = (u16::from(*byte) + u16::from(order) + carry).to_le_bytes();
            (*byte, carry) = (low, u16::from(high));
        }
        let reduced = Scalar::from_bytes_mod_order(response);
        assert_eq!(reduced.as_bytes(), signature.s_bytes());
        let unreduced = Signature::from_components(*signature.r_bytes(), response);
        assert!(!with_table().verify(&key.verifying_key(), b"a", &unreduced));
    }

    #[test]
    fn multiples_are_correct_for_scalars_with_extreme_digits() {
        let repeated = (0..=u8::MAX).map(|byte| {
            let mut bytes = [byte; 32];
            bytes[31] &= 0x0f;
            Scalar::from_bytes_mod_order(bytes)
        });
        let small = Multiples::new(ED25519_BASEPOINT_POINT, KEY_DIGIT_BITS);
        for scalar in repeated.chain([Scalar::ONE, -Scalar::ONE]) {
            let expected = EdwardsPoint::mul_base(&scalar);
            assert_eq!(small.times(&scalar), expected);
            assert_eq!(BASE_MULTIPLES.times(&scalar), expected);
        }
    }

    proptest! {
        #[test]
        fn table_accepts_only_the_unmodified_signature(
            seed: [u8; 32], message: Vec<u8>, bit in 0..512_usize,
        ) {
            let key = SigningKey::from_bytes(&seed);
            let (signature, public) = (key.sign(&message), key.verifying_key());
            let mut verifier = with_table();
            prop_assert!(verifier.verify(&public, &message, &signature));
            let mut damaged = signature.to_bytes();
            damaged[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!verifier.verify(&public, &message, &Signature::from_bytes(&damaged)));
            let longer = [message.as_slice(), &[0]].concat();
            prop_assert!(!verifier.verify(&public, &longer, &signature));
        }
    }
}
