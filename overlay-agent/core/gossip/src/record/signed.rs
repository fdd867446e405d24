//! Encodes, signs and verifies gossip records.

use std::{cell::RefCell, collections::HashSet};

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use overlay_cluster::id::{ClusterId, NodeId};
use overlay_primitives::diagnostic::REMEDY;
use sha2::{Digest as _, Sha256};

use super::{Record, RecordValidationError, RecordVersion, SignatureVerifier};

/// Maximum length of a signed record in bytes. A record of this size fits into one datagram
/// together with a SWIM message.
pub const MAX_RECORD_LEN: usize = 1024;

pub(super) const VERSION: u8 = 1;
const SIGNATURE_LABEL: &[u8] = b"overlay gossip record v1";

/// An error from creating or decoding a signed record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is too short to hold a signature, or is longer than [`MAX_RECORD_LEN`].
    #[error("the signed gossip record has {0} bytes, but must have 66 to {MAX_RECORD_LEN}")]
    Length(usize),
    /// This agent does not support the record's format version.
    #[error(
        "the gossip record has format version {0}, but this agent supports version \
         {VERSION}{REMEDY}upgrade the older agent"
    )]
    Version(u8),
    /// The record is not valid postcard, or is not in the canonical encoding.
    #[error("the gossip record is not correctly encoded")]
    Encoding,
    /// The content of the record is invalid.
    #[error("the gossip record of node {owner} is invalid: {reason}")]
    Invalid {
        owner: NodeId,
        reason: RecordValidationError,
    },
}

/// A gossip record with its owner's signature.
///
/// Decoding validates everything except the signature. [`SignedRecord::verify`] is a separate step,
/// so that it can be skipped for the majority of received records, which are already known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedRecord {
    /// The version byte, the body and the signature.
    bytes: Box<[u8]>,
    hash: [u8; 16],
}

/// Panic message for decoding a [`SignedRecord`]. The panic is unreachable, because the bytes are
/// validated at construction.
pub(super) const ALREADY_VALIDATED: &str = "the bytes were read when the record was made";

/// The cluster id and hash of each record whose signature has been verified.
type VerificationCache = HashSet<(ClusterId, [u8; 16])>;

thread_local! {
    /// The records that this thread has verified. `None` until [`enable_verification_cache`] is
    /// called.
    static VERIFICATION_CACHE: RefCell<Option<VerificationCache>> = const { RefCell::new(None) };
}

/// Caches successful signature checks on the current thread. This speeds up simulations, in which
/// many nodes on one thread verify the same records.
pub fn enable_verification_cache() {
    VERIFICATION_CACHE.set(Some(HashSet::new()));
}

impl SignedRecord {
    /// Validates a record and signs it with the owner's key. Fails if the record is invalid or too
    /// long, because other nodes would reject it.
    pub fn new(record: Record, cluster: ClusterId, key: &SigningKey) -> Result<Self, RecordError> {
        record.validate().map_err(|reason| RecordError::Invalid {
            owner: record.owner,
            reason,
        })?;
        let mut bytes = encode(&record);
        let signature = key.sign(&signing_input(cluster, &bytes));
        bytes.extend_from_slice(&signature.to_bytes());
        if bytes.len() > MAX_RECORD_LEN {
            return Err(RecordError::Length(bytes.len()));
        }
        Ok(Self::from_validated_bytes(&bytes))
    }

    /// Decodes and validates the output of [`SignedRecord::bytes`]. Does not verify the signature.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let Some((signed, _)) = bytes.split_last_chunk::<{ Signature::BYTE_SIZE }>() else {
            return Err(RecordError::Length(bytes.len()));
        };
        if bytes.len() > MAX_RECORD_LEN {
            return Err(RecordError::Length(bytes.len()));
        }
        let Some((version, body)) = signed.split_first() else {
            return Err(RecordError::Length(bytes.len()));
        };
        if *version != VERSION {
            return Err(RecordError::Version(*version));
        }
        let record: Record = postcard::from_bytes(body).map_err(|_| RecordError::Encoding)?;
        if encode(&record) != signed {
            return Err(RecordError::Encoding);
        }
        record.validate().map_err(|reason| RecordError::Invalid {
            owner: record.owner,
            reason,
        })?;
        Ok(Self::from_validated_bytes(bytes))
    }

    /// Returns whether the record carries its owner's signature for `cluster`. `key` is the owner's
    /// public key from the member list.
    pub fn verify(&self, cluster: ClusterId, key: &VerifyingKey) -> bool {
        self.verify_with(cluster, key, &mut SignatureVerifier::default())
    }

    /// Like [`Self::verify`], with a verifier that consecutive records of one owner share.
    pub(crate) fn verify_with(
        &self,
        cluster: ClusterId,
        key: &VerifyingKey,
        verifier: &mut SignatureVerifier,
    ) -> bool {
        if NodeId::of(key) != self.owner() {
            return false;
        }
        let mut check = || {
            self.bytes
                .split_last_chunk::<{ Signature::BYTE_SIZE }>()
                .is_some_and(|(signed, signature)| {
                    let signature = Signature::from_bytes(signature);
                    verifier.verify(key, &signing_input(cluster, signed), &signature)
                })
        };
        VERIFICATION_CACHE.with_borrow_mut(|checked| match checked {
            None => check(),
            Some(checked) => {
                let known = (cluster, self.hash);
                checked.contains(&known) || check() && checked.insert(known)
            }
        })
    }

    /// Verifies a batch from the start of `records`, which speeds up [`Self::verify_with`] for them.
    pub(crate) fn verify_ahead(
        records: &[Self],
        cluster: ClusterId,
        key: &VerifyingKey,
        verifier: &mut SignatureVerifier,
    ) {
        let is_cached = |record: &Self| {
            let known = (cluster, record.hash);
            VERIFICATION_CACHE.with_borrow(|it| it.as_ref().is_some_and(|it| it.contains(&known)))
        };
        let batch = records.iter().take(SignatureVerifier::BATCH_LEN);
        let messages = batch.filter(|it| !is_cached(it)).filter_map(|it| {
            let (signed, signature) = it.bytes.split_last_chunk::<{ Signature::BYTE_SIZE }>()?;
            Some((
                signing_input(cluster, signed),
                Signature::from_bytes(signature),
            ))
        });
        verifier.verify_ahead(key, messages);
    }

    pub(super) fn from_validated_bytes(bytes: &[u8]) -> Self {
        let digest: [u8; 32] = Sha256::digest(bytes).into();
        let mut hash = [0; 16];
        hash.copy_from_slice(&digest[..16]);
        Self {
            bytes: bytes.into(),
            hash,
        }
    }

    pub fn record(&self) -> Record {
        postcard::from_bytes(self.body()).expect(ALREADY_VALIDATED)
    }

    /// Returns the owner without decoding the record's content.
    pub fn owner(&self) -> NodeId {
        self.owner_and_version().0
    }

    /// Returns the version without decoding the record's content.
    pub fn version(&self) -> RecordVersion {
        self.owner_and_version().1
    }

    /// Decodes only the first two fields of the [`Record`].
    fn owner_and_version(&self) -> (NodeId, RecordVersion) {
        let (head, _content) = postcard::take_from_bytes(self.body()).expect(ALREADY_VALIDATED);
        head
    }

    fn body(&self) -> &[u8] {
        &self.bytes[1..self.bytes.len() - Signature::BYTE_SIZE]
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the first 16 bytes of the SHA-256 hash of the encoded record.
    pub const fn hash(&self) -> u128 {
        u128::from_be_bytes(self.hash)
    }

    /// Returns whether this record replaces `other`, which has the same owner and key.
    ///
    /// The higher version wins. The hash breaks ties, so all nodes choose the same record even if
    /// an owner signs two records with one version.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version(), self.hash) > (other.version(), other.hash)
    }
}

/// Encodes the version byte and the body. The signature covers these bytes, a label and the cluster
/// id.
fn encode(record: &Record) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    postcard::to_extend(record, &mut bytes).expect("a record has an encoding");
    bytes
}

fn signing_input(cluster: ClusterId, signed: &[u8]) -> Vec<u8> {
    [SIGNATURE_LABEL, cluster.as_bytes(), signed].concat()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use overlay_cluster::{
        id::{EpochName, Generation},
        key::schedule::{EphemeralRecord, PublicKey},
    };
    use overlay_ebpf::abi::{MacAddr, Vni};
    use proptest::prelude::*;

    use super::*;
    use crate::{
        envelope::BootNonce,
        record::{EndpointRecord, NodeRecord, RecordBody, RecordContent, RecordKey, RecordVersion},
    };

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn key(n: u8) -> SigningKey {
        SigningKey::from_bytes(&[n; 32])
    }

    fn record(content: RecordContent) -> Record {
        Record {
            owner: NodeId::of(&key(1).verifying_key()),
            version: RecordVersion {
                generation: Generation(3),
                counter: 9,
            },
            content,
        }
    }

    fn endpoint(name: &str) -> RecordContent {
        RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
            vni: Vni::new(4097).expect("a VNI"),
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            ips: [IpAddr::from([10, 0, 9, 2])].into(),
            name: name.into(),
        }))
    }

    fn node(vteps: usize) -> RecordContent {
        RecordContent::Live(RecordBody::Node(NodeRecord {
            vteps: vec![IpAddr::from([192, 0, 2, 1]); vteps],
            control: "192.0.2.1:7946".parse().expect("an address"),
            software: "0.1.0".to_owned(),
            boot: BootNonce::from_bytes([5; 16]),
        }))
    }

    #[test]
    fn signature_is_bound_to_owner_and_cluster() {
        let signed = SignedRecord::new(record(endpoint("web")), CLUSTER, &key(1)).expect("valid");
        assert!(signed.verify(CLUSTER, &key(1).verifying_key()));
        assert!(!signed.verify(ClusterId::from_bytes([8; 16]), &key(1).verifying_key()));
        assert!(!signed.verify(CLUSTER, &key(2).verifying_key()));
        let forged = SignedRecord::new(record(endpoint("web")), CLUSTER, &key(2)).expect("valid");
        assert!(!forged.verify(CLUSTER, &key(1).verifying_key()));
        assert!(!forged.verify(CLUSTER, &key(2).verifying_key()));
    }

    #[test]
    fn bit_flipped_gossip_record_is_rejected() {
        let signed = SignedRecord::new(record(node(1)), CLUSTER, &key(1)).expect("valid");
        for bit in 0..signed.bytes().len() * 8 {
            let mut bytes = signed.bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            if let Ok(damaged) = SignedRecord::decode(&bytes) {
                assert!(!damaged.verify(CLUSTER, &key(1).verifying_key()));
            }
        }
    }

    #[test]
    fn non_canonical_encoding_is_rejected() {
        let signed = SignedRecord::new(record(endpoint("")), CLUSTER, &key(1)).expect("valid");
        // Re-encode the counter (9) as a two-byte varint instead of the canonical single byte.
        let at = 1 + 16 + 1;
        let mut bytes = signed.bytes().to_vec();
        assert_eq!(bytes[at], 9);
        bytes.splice(at..=at, [0x89, 0]);
        assert_eq!(SignedRecord::decode(&bytes), Err(RecordError::Encoding));
    }

    #[test]
    fn invalid_records_are_rejected() {
        let rejection = |record: Record| match SignedRecord::new(record, CLUSTER, &key(1)) {
            Err(RecordError::Invalid { reason, .. }) => reason,
            other => panic!("{other:?}"),
        };
        let mut out_of_range = record(endpoint("web"));
        out_of_range.version.counter = u64::MAX;
        assert_eq!(
            rejection(out_of_range.clone()),
            RecordValidationError::Version(out_of_range.version)
        );
        assert_eq!(
            rejection(record(node(0))),
            RecordValidationError::Addresses(0)
        );
        assert_eq!(
            rejection(record(node(9))),
            RecordValidationError::Addresses(9)
        );
        for name in ["-web", "web-", "web.one", "wéb", &"a".repeat(64)] {
            assert_eq!(
                rejection(record(endpoint(name))),
                RecordValidationError::Name,
                "{name}"
            );
        }
        assert_eq!(
            rejection(record(RecordContent::Deleted(RecordKey::Floor))),
            RecordValidationError::DeletedFloor
        );
        let floor = RecordVersion {
            generation: Generation(4),
            counter: 0,
        };
        assert!(matches!(
            rejection(record(RecordContent::Floor(floor))),
            RecordValidationError::FloorAboveVersion { .. }
        ));
    }

    #[test]
    fn largest_node_record_is_within_the_size_limit() {
        let ips = vec![IpAddr::from([0x20; 16]); super::super::MAX_ADDRESSES];
        let largest = record(RecordContent::Live(RecordBody::Node(NodeRecord {
            vteps: ips,
            control: "[2001:db8::1]:65535".parse().expect("an address"),
            software: "x".repeat(super::super::MAX_SOFTWARE_LEN),
            boot: BootNonce::from_bytes([0xff; 16]),
        })));
        let signed = SignedRecord::new(largest, CLUSTER, &key(1)).expect("fits");
        assert!(signed.bytes().len() < 400, "{}", signed.bytes().len());
    }

    #[test]
    fn version_floor_record_syncs_after_endpoint_records() {
        let vni = Vni::new(4096).expect("a VNI");
        for last in 0..100 {
            let mac = MacAddr([2, 0, 0, 0, 0, last]);
            assert!(
                RecordKey::Endpoint { vni, mac }.sync_position() < RecordKey::Floor.sync_position()
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_verify_as_a_signed_gossip_record(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            if let Ok(signed) = SignedRecord::decode(&bytes) {
                prop_assert!(!signed.verify(CLUSTER, &key(1).verifying_key()));
            }
            // Random bytes almost never decode, so they also serve as a valid record's signature.
            let mut signature = bytes;
            signature.resize(Signature::BYTE_SIZE, 0);
            let forged = [encode(&record(node(1))), signature].concat();
            let forged = SignedRecord::decode(&forged).expect("well formed");
            prop_assert!(!forged.verify(CLUSTER, &key(1).verifying_key()));
        }

        #[test]
        fn signed_gossip_records_round_trip(
            generation in 0..=RecordVersion::LIMIT, counter in 0..=RecordVersion::LIMIT,
            public in prop::array::uniform32(1u8..), number: u32, incarnation: u32, hash: [u8; 8],
            lanes in 1u8..=16, deleted: bool,
        ) {
            let epoch = EpochName { incarnation, number, hash };
            let content = if deleted {
                RecordContent::Deleted(RecordKey::Ephemeral { epoch })
            } else {
                RecordContent::Live(RecordBody::Ephemeral(EphemeralRecord {
                    epoch,
                    generation: Generation(generation),
                    public: PublicKey::from_bytes(public),
                    lanes,
                }))
            };
            let mut written = record(content);
            written.version = RecordVersion { generation: Generation(generation), counter };
            let signed = SignedRecord::new(written, CLUSTER, &key(1)).expect("valid");
            let read = SignedRecord::decode(signed.bytes()).expect("reads");
            prop_assert!(read.verify(CLUSTER, &key(1).verifying_key()));
            prop_assert_eq!(read, signed);
        }
    }
}
