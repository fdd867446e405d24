//! Encrypts ("seals") a manager's state at rest with AES-256-GCM.
//!
//! A sealed blob is `version (1) ‖ key id (8) ‖ session (16) ‖ nonce (12) ‖ ciphertext ‖ tag (16)`.
//! The tag also authenticates the header and the value's [`SealSubject`], so one blob cannot be
//! substituted for another. Rolling back to an older blob with the same subject is not detected
//! here.
//!
//! Nonces are random, because a counter would have to survive restarts and could be lost. Random
//! nonces are safe for 2^32 encryptions per AES key, where the collision probability stays below
//! 2^-32 (NIST SP 800-38D section 8.3). To respect that limit, the AES key is derived per
//! *session*, as `HKDF-SHA256(key, label ‖ session)` with a random session id. Each [`Sealer`]
//! starts its own session, and starts another after 2^32 blobs. The input key can therefore be used
//! indefinitely.

use std::fmt;

use aes_gcm::{
    Aes256Gcm, KeyInit as _,
    aead::{Aead as _, Payload},
};
use data_encoding::HEXLOWER;
use hkdf::Hkdf;
use overlay_primitives::{diagnostic::REMEDY, secret::Secret};
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::id::ClusterId;

const VERSION: u8 = 1;
const KEY_ID_LEN: usize = 8;
const SESSION_LEN: usize = 16;
const NONCE_LEN: usize = 12;
const TAG_LEN: usize = 16;
const HEADER_LEN: usize = 1 + KEY_ID_LEN + SESSION_LEN + NONCE_LEN;

/// Number of bytes that encryption adds to a plaintext.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;

/// Maximum number of encryptions under one derived AES key.
const SEALS_PER_SESSION: u64 = 1 << 32;

/// The type of an encrypted value. The discriminants are part of the on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum SealKind {
    /// The data key, encrypted with an unlock key or a disk key.
    DataKey = 1,
    /// A Raft log entry. The subject's number is the entry's index.
    LogEntry = 2,
    /// A snapshot of the replicated state. The subject's number is the index of its last Raft log
    /// entry.
    Snapshot = 3,
    /// The private key of the cluster's CA. The subject's number is the first 8 bytes of the root
    /// certificate's digest.
    AuthorityKey = 4,
    /// The private key of this node.
    NodeKey = 5,
    /// Raft metadata that is stored in addition to the log entries: the vote, the last committed
    /// index and the membership.
    Consensus = 6,
    /// A backup of the replicated state. The subject's number is the backup's creation time.
    Backup = 7,
    /// The store key, encrypted to the cluster key. The subject's number is the key's generation.
    StoreKey = 8,
    /// The head of the cluster state in etcd.
    EtcdHead = 9,
    /// A log entry in etcd. The subject's number is the entry's index.
    EtcdEntry = 10,
    /// A chunk of the snapshot in etcd. The subject's number is the chunk's position.
    EtcdChunk = 11,
    /// An annotation of the Kubernetes Lease. The subject's number identifies the annotation.
    LeaseAnnotation = 12,
}

/// Identifies an encrypted value. The subject is authenticated as associated data, so decryption
/// succeeds only with the subject used for encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SealSubject {
    pub cluster: ClusterId,
    pub kind: SealKind,
    /// Distinguishes values of the same kind. See [`SealKind`] for its meaning.
    pub number: u64,
}

impl fmt::Display for SealSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cluster,
            kind,
            number,
        } = self;
        write!(f, "{kind:?} {number} of cluster {cluster}")
    }
}

/// Identifies an encryption key by the first 8 bytes of its hash, without revealing the key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyId([u8; KEY_ID_LEN]);

impl KeyId {
    pub fn from_key(key: &Secret) -> Self {
        let hash: [u8; 32] = Sha256::new()
            .chain_update(b"overlay-cluster seal key id v1\0")
            .chain_update(key.expose())
            .finalize()
            .into();
        let mut id = [0; KEY_ID_LEN];
        id.copy_from_slice(&hash[..KEY_ID_LEN]);
        Self(id)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_display(&self.0).fmt(f)
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An error from encrypting or decrypting a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The blob is too short to hold a header and an authentication tag.
    #[error("the encrypted state is too short: {len} bytes, and the minimum is {OVERHEAD}")]
    TooShort {
        /// The length of the blob in bytes.
        len: usize,
    },
    /// The blob has an unsupported format version.
    #[error(
        "the encrypted state has format version {version}, but this release supports version \
         {VERSION}{REMEDY}upgrade this node, or restore a backup"
    )]
    Version {
        /// The version in the blob's header.
        version: u8,
    },
    /// The blob was encrypted with a different key.
    #[error(
        "the state is encrypted with key {sealed}, but the given key is {given}{REMEDY}use the \
         key that the state was encrypted with"
    )]
    WrongKey {
        /// The key id in the blob's header.
        sealed: KeyId,
        /// The id of the key that the caller supplied.
        given: KeyId,
    },
    /// Authentication failed: the blob was modified, or was encrypted for a different subject.
    #[error(
        "the stored data ({subject}) was corrupted or replaced after it was \
         encrypted{REMEDY}restore a backup, or remove this manager and join it again"
    )]
    Corrupt {
        /// The subject that the caller supplied.
        subject: SealSubject,
    },
    /// The plaintext exceeds the size limit of AES-GCM.
    #[error("the data ({subject}) is too large to encrypt: {len} bytes")]
    TooLong {
        subject: SealSubject,
        /// The length of the plaintext in bytes.
        len: usize,
    },
}

/// Encrypts and decrypts stored values with one key.
pub struct Sealer {
    key: Secret,
    id: KeyId,
    session: [u8; SESSION_LEN],
    cipher: Aes256Gcm,
    remaining_seals: u64,
    seals_per_session: u64,
}

impl Sealer {
    pub fn new(key: &Secret, rng: &mut impl CryptoRng) -> Self {
        Self::with_limit(key, SEALS_PER_SESSION, rng)
    }

    fn with_limit(key: &Secret, seals_per_session: u64, rng: &mut impl CryptoRng) -> Self {
        let session = random_bytes(rng);
        Self {
            cipher: session_cipher(key, &session),
            id: KeyId::from_key(key),
            key: key.clone(),
            session,
            remaining_seals: seals_per_session,
            seals_per_session,
        }
    }

    pub const fn key_id(&self) -> KeyId {
        self.id
    }

    /// Encrypts `plaintext` and binds it to `subject`. The result is [`OVERHEAD`] bytes longer than
    /// the plaintext.
    pub fn seal(
        &mut self,
        subject: SealSubject,
        plaintext: &[u8],
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, SealError> {
        if self.remaining_seals == 0 {
            self.session = random_bytes(rng);
            self.cipher = session_cipher(&self.key, &self.session);
            self.remaining_seals = self.seals_per_session;
        }
        self.remaining_seals -= 1;
        let nonce: [u8; NONCE_LEN] = random_bytes(rng);
        let mut blob = Vec::with_capacity(plaintext.len() + OVERHEAD);
        blob.push(VERSION);
        blob.extend(self.id.0);
        blob.extend(self.session);
        blob.extend(nonce);
        let sealed = self
            .cipher
            .encrypt(
                &nonce.into(),
                Payload {
                    msg: plaintext,
                    aad: &associated_data(&blob, subject),
                },
            )
            .map_err(|_| SealError::TooLong {
                subject,
                len: plaintext.len(),
            })?;
        blob.extend(sealed);
        Ok(blob)
    }

    /// Decrypts a blob with this sealer's key. See [`open`].
    pub fn open(&self, subject: SealSubject, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        open(&self.key, subject, blob)
    }
}

/// Decrypts a blob. Fails unless it was encrypted with the same key and subject.
pub fn open(
    key: &Secret,
    subject: SealSubject,
    blob: &[u8],
) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let too_short = SealError::TooShort { len: blob.len() };
    if blob.len() < OVERHEAD {
        return Err(too_short);
    }
    let (header, sealed) = blob.split_at(HEADER_LEN);
    let (version, rest) = header.split_first().ok_or(too_short)?;
    let (key_id, rest) = rest.split_first_chunk().ok_or(too_short)?;
    let (session, nonce) = rest.split_first_chunk().ok_or(too_short)?;
    let nonce: &[u8; NONCE_LEN] = nonce.try_into().map_err(|_| too_short)?;
    if *version != VERSION {
        return Err(SealError::Version { version: *version });
    }
    let (sealed_with, given) = (KeyId(*key_id), KeyId::from_key(key));
    if sealed_with != given {
        return Err(SealError::WrongKey {
            sealed: sealed_with,
            given,
        });
    }
    let payload = Payload {
        msg: sealed,
        aad: &associated_data(header, subject),
    };
    session_cipher(key, session)
        .decrypt(&(*nonce).into(), payload)
        .map(Zeroizing::new)
        .map_err(|_| SealError::Corrupt { subject })
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealer({})", self.id)
    }
}

fn random_bytes<const N: usize>(rng: &mut impl CryptoRng) -> [u8; N] {
    let mut bytes = [0; N];
    rng.fill_bytes(&mut bytes);
    bytes
}

fn session_cipher(key: &Secret, session: &[u8; SESSION_LEN]) -> Aes256Gcm {
    let mut derived = Zeroizing::new([0; 32]);
    // HKDF needs no salt when its input key is uniformly random (RFC 5869 section 3.3).
    Hkdf::<Sha256>::new(None, key.expose())
        .expand_multi_info(
            &[b"overlay-cluster seal session v1\0", session],
            derived.as_mut_slice(),
        )
        .expect("32 bytes are one block");
    Aes256Gcm::new(derived.as_slice().try_into().expect("32 bytes"))
}

/// Builds the associated data for AES-GCM. Every part has a fixed length, so the concatenation is
/// unambiguous.
fn associated_data(header: &[u8], subject: SealSubject) -> Vec<u8> {
    let SealSubject {
        cluster,
        kind,
        number,
    } = subject;
    [
        b"overlay-cluster seal v1\0",
        header,
        cluster.as_bytes(),
        &[kind as u8],
        &number.to_be_bytes(),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;
    use crate::identity::testing::{CLUSTER, bit_flips, mutations, rng};

    const ENTRY: SealSubject = SealSubject {
        cluster: CLUSTER,
        kind: SealKind::LogEntry,
        number: 7,
    };

    fn sealer(key: u8, seed: u64) -> Sealer {
        Sealer::new(&Secret::new([key; 32]), &mut rng(seed))
    }

    #[test]
    fn another_sealer_with_the_same_key_opens_the_blob() {
        let blob = sealer(1, 1)
            .seal(ENTRY, b"state", &mut rng(2))
            .expect("seals");
        assert_eq!(blob.len(), b"state".len() + OVERHEAD);
        let opened = sealer(1, 3).open(ENTRY, &blob).expect("opens");
        assert_eq!(opened.as_slice(), b"state");
    }

    #[test]
    fn wrong_key_error_names_both_keys() {
        let blob = sealer(1, 1)
            .seal(ENTRY, b"state", &mut rng(2))
            .expect("seals");
        let other = sealer(2, 1);
        let error = other.open(ENTRY, &blob).expect_err("another key");
        assert_eq!(
            error,
            SealError::WrongKey {
                sealed: sealer(1, 9).key_id(),
                given: other.key_id()
            }
        );
    }

    #[test]
    fn sealed_blob_opens_only_for_the_same_cluster_kind_and_number() {
        let sealer = &mut sealer(1, 1);
        let blob = sealer.seal(ENTRY, b"state", &mut rng(2)).expect("seals");
        let elsewhere = [
            SealSubject { number: 8, ..ENTRY },
            SealSubject {
                kind: SealKind::Snapshot,
                ..ENTRY
            },
            SealSubject {
                cluster: ClusterId::from_bytes([2; 16]),
                ..ENTRY
            },
        ];
        for subject in elsewhere {
            assert_eq!(
                sealer.open(subject, &blob).expect_err("wrong subject"),
                SealError::Corrupt { subject }
            );
        }
    }

    #[test]
    fn bit_flipped_sealed_blob_is_rejected() {
        let sealer = &mut sealer(1, 1);
        let blob = sealer
            .seal(ENTRY, b"some state", &mut rng(2))
            .expect("seals");
        for (bit, changed) in bit_flips(&blob) {
            assert!(sealer.open(ENTRY, &changed).is_err(), "bit {bit}");
        }
        for changed in mutations(&blob, 1) {
            assert!(changed == blob || sealer.open(ENTRY, &changed).is_err());
        }
        for cut in 0..OVERHEAD {
            let error = sealer.open(ENTRY, &blob[..cut]).expect_err("cut");
            assert_eq!(error, SealError::TooShort { len: cut });
        }
    }

    #[test]
    fn sealer_rotates_its_session_key_at_the_encryption_count_limit() {
        let (key, rng) = (Secret::new([1; 32]), &mut rng(1));
        let mut sealer = Sealer::with_limit(&key, 3, rng);
        let blobs: Vec<_> = (0..10)
            .map(|_| sealer.seal(ENTRY, b"state", rng).expect("seals"))
            .collect();
        let sessions: HashSet<_> = blobs.iter().map(|blob| &blob[9..25]).collect();
        assert_eq!(sessions.len(), 4);
        let nonces: HashSet<_> = blobs.iter().map(|blob| &blob[25..37]).collect();
        assert_eq!(nonces.len(), 10);
        for blob in &blobs {
            assert!(sealer.open(ENTRY, blob).is_ok());
        }
    }

    #[test]
    fn debug_redacts_the_key() {
        let sealer = sealer(0xab, 1);
        assert_eq!(
            format!("{sealer:?}"),
            format!("Sealer({})", sealer.key_id())
        );
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected_as_a_sealed_blob(blob in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(sealer(1, 1).open(ENTRY, &blob).is_err());
        }

        #[test]
        fn seal_round_trips(plaintext in proptest::collection::vec(any::<u8>(), 0..200), number: u64, seed: u64) {
            let subject = SealSubject { number, ..ENTRY };
            let mut sealer = sealer(1, seed);
            let blob = sealer.seal(subject, &plaintext, &mut rng(seed)).expect("seals");
            let opened = sealer.open(subject, &blob).unwrap();
            prop_assert_eq!(opened.as_slice(), plaintext.as_slice());
        }
    }
}
