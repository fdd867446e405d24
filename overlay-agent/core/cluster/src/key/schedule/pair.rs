//! Derives the keys of the SAs between two nodes.
//!
//! ```text
//! ss  = X25519(x_i, X_j)                      RFC 7748 section 6.1; zero is rejected
//! PRK = HKDF-Extract(salt = S_e, IKM = ss)    RFC 5869 section 2.2, SHA-256
//! OKM = HKDF-Expand(PRK, info, 36)            RFC 5869 section 2.3
//! ```
//!
//! `x_i` is this node's ephemeral private key, `X_j` is the peer's ephemeral public key, and `S_e`
//! is the epoch's data secret. `info` has 178 bytes. All its fields have a fixed length, so two
//! different SAs never have the same encoding:
//!
//! | Bytes | Field |
//! |---|---|
//! | 24 | [`LABEL`] |
//! | 16 | cluster id |
//! | 16 | epoch: incarnation, number (big-endian `u32` each), hash of the secrets |
//! | 56 | sender: node id (16), generation (big-endian `u64`), public key (32) |
//! | 56 | receiver: same layout as the sender |
//! | 8 | session, big-endian |
//! | 1 | slot |
//! | 1 | lane |
//!
//! # Session numbers
//!
//! Two nodes may create SAs several times within the same epoch and generations. This happens if
//! they temporarily share no encrypted network, or if a kernel loses or rejects an SA. Slot numbers
//! wrap around after 256, so they cannot keep these keys distinct.
//!
//! The receiver therefore gives each set of SAs a session number from a counter that only increases
//! while its agent runs, and sends the number in its acknowledgement. As a result, no OKM repeats
//! within one generation of the receiver.
//!
//! The sender does not rely on the receiver for this. For each peer and epoch, it records the
//! highest session number that it has used and accepts only higher numbers (see `rotation::peer`).
//! It discards this record together with its ephemeral key for the epoch, without which the same
//! OKM cannot be derived again.

use hkdf::Hkdf;
use overlay_ebpf::abi::{Lane, Slot};
use overlay_primitives::{diagnostic::REMEDY, secret::KeyMaterial};
use sha2::Sha256;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{EphemeralKey, EpochSecrets, PublicKey};
use crate::id::{ClusterId, EpochName, Generation, NodeId};

/// The domain separation label at the start of HKDF's `info` input. No other use of the pair secret
/// has this prefix.
pub const LABEL: &[u8; 24] = b"overlay-cluster/esp-sa/1";

const INFO_LEN: usize = LABEL.len() + 16 + 16 + 2 * SaParty::LEN + 8 + 1 + 1;

/// An error from deriving the secret shared with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PairError {
    /// The peer's public key is a point of small order, so the shared secret would be zero
    /// regardless of our key. A correct node never generates such a key (RFC 7748 section 6.1).
    #[error(
        "the peer's ephemeral key {0} is invalid (a small-order point), so the peer is faulty or \
         compromised{REMEDY}evict the peer"
    )]
    ZeroSharedSecret(PublicKey),
}

/// The identity and ephemeral public key of an SA's sender or receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SaParty {
    pub node: NodeId,
    pub generation: Generation,
    pub public: PublicKey,
}

impl SaParty {
    const LEN: usize = 16 + 8 + PublicKey::LEN;
}

/// The values that uniquely identify an SA. Their encoding is the `info` input to HKDF when the
/// SA's key is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SaTranscript {
    pub cluster: ClusterId,
    pub epoch: EpochName,
    pub sender: SaParty,
    pub receiver: SaParty,
    /// The number that the receiver assigned to this set of SAs. It is unique within the receiver's
    /// generation.
    pub session: u64,
    pub slot: Slot,
    pub lane: Lane,
}

impl SaTranscript {
    fn info(&self) -> [u8; INFO_LEN] {
        let mut info = [0; INFO_LEN];
        let mut rest = info.as_mut_slice();
        let mut put = |bytes: &[u8]| {
            let (field, tail) = std::mem::take(&mut rest).split_at_mut(bytes.len());
            field.copy_from_slice(bytes);
            rest = tail;
        };
        put(LABEL);
        put(self.cluster.as_bytes());
        put(&self.epoch.incarnation.to_be_bytes());
        put(&self.epoch.number.to_be_bytes());
        put(&self.epoch.hash);
        for side in [&self.sender, &self.receiver] {
            put(side.node.as_bytes());
            put(&side.generation.0.to_be_bytes());
            put(side.public.as_bytes());
        }
        put(&self.session.to_be_bytes());
        put(&[self.slot.get(), self.lane.get()]);
        assert!(rest.is_empty(), "the fields fill the info");
        info
    }
}

/// The HKDF pseudorandom key (PRK) that two nodes share in one epoch. The SA keys for both
/// directions are derived from it.
#[derive(Zeroize, ZeroizeOnDrop)]
pub struct PairSecret([u8; 32]);

impl PairSecret {
    pub fn new(
        secrets: &EpochSecrets,
        local: &EphemeralKey,
        remote: PublicKey,
    ) -> Result<Self, PairError> {
        let shared = local
            .secret
            .diffie_hellman(&x25519_dalek::PublicKey::from(*remote.as_bytes()));
        if !shared.was_contributory() {
            return Err(PairError::ZeroSharedSecret(remote));
        }
        let (prk, _) = Hkdf::<Sha256>::extract(Some(secrets.data.expose()), shared.as_bytes());
        let mut prk = Zeroizing::new(<[u8; 32]>::from(prk));
        let secret = Self(*prk);
        prk.zeroize();
        Ok(secret)
    }

    /// Derives the AES-GCM key and salt of the SA that `transcript` identifies.
    pub fn derive_key(&self, transcript: &SaTranscript) -> KeyMaterial {
        let mut okm = Zeroizing::new([0; KeyMaterial::LEN]);
        Hkdf::<Sha256>::from_prk(&self.0)
            .expect("32 bytes are a SHA-256 PRK")
            .expand(&transcript.info(), okm.as_mut_slice())
            .expect("36 bytes are below 255 blocks");
        KeyMaterial::new(*okm)
    }
}

impl std::fmt::Debug for PairSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PairSecret(…)")
    }
}

#[cfg(test)]
mod tests;
