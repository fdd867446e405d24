//! DER helpers for structures signed with Ed25519.
//!
//! Certificates (RFC 5280) and certificate requests (RFC 2986) both have the form
//! `SEQUENCE { body, algorithm, BIT STRING signature }`. Keys are encoded as in RFC 8410.
//!
//! The signature does not cover the outer frame, so this module parses the frame by hand and
//! accepts only the canonical encoding. A root certificate is identified by the hash of all its
//! bytes, and an alternative encoding would give it a second digest.

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};

/// The DER-encoded `AlgorithmIdentifier` of Ed25519, which has no parameters (RFC 8410 section 3).
const ALGORITHM: [u8; 7] = [0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70];

/// The tag, length and unused-bit count of the signature's BIT STRING.
const SIGNATURE_HEADER: [u8; 3] = [0x03, 0x41, 0x00];

/// The bytes of an Ed25519 `SubjectPublicKeyInfo` that precede the raw key.
const PUBLIC_KEY_HEADER: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];
pub(super) const PUBLIC_KEY_LEN: usize = PUBLIC_KEY_HEADER.len() + 32;

/// Returns the content of a DER SEQUENCE. Returns `None` unless `der` is exactly one SEQUENCE whose
/// length uses the shortest encoding (X.690 section 10.1).
fn sequence_content(der: &[u8]) -> Option<&[u8]> {
    let (len, content) = match der {
        [0x30, len @ 0..=0x7f, content @ ..] => (usize::from(*len), content),
        [0x30, 0x81, len @ 0x80..=0xff, content @ ..] => (usize::from(*len), content),
        [0x30, 0x82, high @ 1..=0xff, low, content @ ..] => {
            (usize::from(u16::from_be_bytes([*high, *low])), content)
        }
        _ => return None,
    };
    (content.len() == len).then_some(content)
}

/// Splits a certificate or CSR into its signed body and its signature. Returns `None` unless the
/// frame is canonical and uses Ed25519.
pub(super) fn split_signed(der: &[u8]) -> Option<(&[u8], Signature)> {
    let (rest, signature) = sequence_content(der)?.split_last_chunk::<64>()?;
    let rest = rest.strip_suffix(&SIGNATURE_HEADER)?;
    let body = rest.strip_suffix(&ALGORITHM)?;
    sequence_content(body)?;
    Some((body, Signature::from_bytes(signature)))
}

/// Extracts the Ed25519 key from a `SubjectPublicKeyInfo`. Returns `None` for other key types, and
/// for weak keys, whose signatures can be forged.
pub(super) fn parse_public_key(info: &[u8]) -> Option<VerifyingKey> {
    let key = info.strip_prefix(&PUBLIC_KEY_HEADER)?.try_into().ok()?;
    VerifyingKey::from_bytes(key)
        .ok()
        .filter(|key| !key.is_weak())
}

/// Lets rcgen sign with a borrowed Ed25519 key, which avoids copying the private key.
pub(super) struct RcgenSigner<'a>(pub(super) &'a SigningKey);

impl rcgen::PublicKeyData for RcgenSigner<'_> {
    fn der_bytes(&self) -> &[u8] {
        AsRef::<VerifyingKey>::as_ref(self.0).as_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl rcgen::SigningKey for RcgenSigner<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.0.sign(message).to_bytes().to_vec())
    }
}

/// Adapts an Ed25519 public key for use as the subject key of an rcgen certificate.
pub(super) struct RcgenPublicKey<'a>(pub(super) &'a VerifyingKey);

impl rcgen::PublicKeyData for RcgenPublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn public_key_info(key: &VerifyingKey) -> Vec<u8> {
        rcgen::PublicKeyData::subject_public_key_info(&RcgenPublicKey(key))
    }

    fn signed(body_content: usize) -> Vec<u8> {
        let wrap = |content: Vec<u8>| {
            let len = content.len();
            let mut der = match len {
                0..0x80 => vec![0x30, len as u8],
                0x80..0x100 => vec![0x30, 0x81, len as u8],
                _ => vec![0x30, 0x82, (len >> 8) as u8, len as u8],
            };
            der.extend(content);
            der
        };
        let mut content = wrap(vec![5; body_content]);
        content.extend(ALGORITHM);
        content.extend(SIGNATURE_HEADER);
        content.extend([7; 64]);
        wrap(content)
    }

    #[test]
    fn signed_der_is_split_correctly_for_every_length_encoding() {
        for len in [0, 1, 40, 50, 51, 52, 127, 128, 200, 255, 256, 300, 1000] {
            let der = signed(len);
            let (body, signature) = split_signed(&der).expect("valid encoding");
            assert!(body.len() >= len + 2 && body.ends_with(&vec![5; len]));
            assert_eq!(signature.to_bytes(), [7; 64]);
        }
    }

    #[test]
    fn signed_der_with_modified_framing_is_rejected() {
        let der = signed(40);
        let (body, _) = split_signed(&der).expect("valid encoding");
        let body_at = der.len() - 74 - body.len();
        // Flip bits only in the frame. Changes to the body or the signature are caught later, by
        // the signature check.
        let frame = (0..body_at + 2).chain(der.len() - 74..der.len() - 64);
        for at in frame {
            for bit in 0..8 {
                let mut changed = der.clone();
                changed[at] ^= 1 << bit;
                assert!(split_signed(&changed).is_none(), "byte {at} bit {bit}");
            }
        }
        for cut in 0..der.len() {
            assert!(split_signed(&der[..cut]).is_none());
        }
        let mut longer = der.clone();
        longer.push(0);
        assert!(split_signed(&longer).is_none());
    }

    #[test]
    fn non_minimal_der_lengths_are_rejected() {
        assert!(sequence_content(&[0x30, 0x81, 1, 0]).is_none());
        assert!(sequence_content(&[0x30, 0x82, 0, 1, 0]).is_none());
        assert!(sequence_content(&[0x30, 0x80, 0, 0]).is_none());
        assert_eq!(sequence_content(&[0x30, 1, 9]), Some([9].as_slice()));
    }

    #[test]
    fn weak_keys_are_rejected() {
        // The curve's neutral element is a weak key: a trivial signature is valid for every
        // message.
        let mut neutral = [0; 32];
        neutral[0] = 1;
        let key = VerifyingKey::from_bytes(&neutral).expect("on the curve");
        assert!(parse_public_key(&public_key_info(&key)).is_none());
    }

    proptest! {
        #[test]
        fn der_parsers_never_panic_on_random_input(der in proptest::collection::vec(any::<u8>(), 0..300)) {
            _ = split_signed(&der);
            _ = parse_public_key(&der);
        }

        #[test]
        fn public_key_round_trips(seed in any::<[u8; 32]>()) {
            let key = SigningKey::from_bytes(&seed).verifying_key();
            prop_assert_eq!(parse_public_key(&public_key_info(&key)), Some(key));
        }
    }
}
