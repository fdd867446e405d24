//! A record with the signature of its owner.

use std::{cell::RefCell, collections::HashSet};

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use sha2::{Digest as _, Sha256};

use super::{Record, RecordValidationError, RecordVersion};
use crate::{
    cluster::id::{ClusterId, NodeId},
    diagnostic::REMEDY,
};

/// Longest signed record in bytes, which fits a datagram beside foca's own message.
pub const MAX_RECORD_LEN: usize = 1024;

const VERSION: u8 = 1;
const SIGNATURE_LABEL: &[u8] = b"overlay gossip record v1";

/// Why bytes are not a valid signed record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes are too few or too many.
    #[error("the signed gossip record has {0} bytes, but must have 66 to {MAX_RECORD_LEN}")]
    Length(usize),
    /// The record has a version that this agent does not read.
    #[error(
        "the gossip record has format version {0}, but this agent supports version \
         {VERSION}{REMEDY}upgrade the older agent"
    )]
    Version(u8),
    /// The bytes are not postcard, or not in the one valid encoding.
    #[error("the gossip record is not correctly encoded")]
    Encoding,
    /// The content of the record is invalid.
    #[error("the gossip record of node {owner} is invalid: {reason}")]
    Invalid {
        owner: NodeId,
        reason: RecordValidationError,
    },
}

/// A record in its encoded form, which saves memory: a node holds tens of thousands and reads few
/// of them at a time. Decoding checks everything but the signature. [`SignedRecord::verify`] checks that
/// separately, because most records that arrive are known already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedRecord {
    /// The version byte, the body and the signature.
    bytes: Box<[u8]>,
    hash: [u8; 16],
}

/// The message of a panic that cannot happen, because [`SignedRecord`] checks its bytes when it is made.
const ALREADY_VALIDATED: &str = "the bytes were read when the record was made";

/// Hashes of records with a good signature, each with its cluster.
type VerificationCache = HashSet<(ClusterId, [u8; 16])>;

thread_local! {
    /// What was checked since [`enable_verification_cache`].
    static VERIFICATION_CACHE: RefCell<Option<VerificationCache>> = const { RefCell::new(None) };
}

/// From now on this thread checks the signature of each record once. A simulated cluster needs this, in which every node
/// gets the same records.
pub fn enable_verification_cache() {
    VERIFICATION_CACHE.set(Some(HashSet::new()));
}

impl SignedRecord {
    /// Signs a record with the owner's key. It fails for a record that every other node would
    /// refuse.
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

    /// Decodes the bytes of [`SignedRecord::bytes`], without checking the signature.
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

    /// Whether the owner has signed the record for this cluster. `key` is the owner's key in the
    /// roster.
    pub fn verify(&self, cluster: ClusterId, key: &VerifyingKey) -> bool {
        if NodeId::of(key) != self.owner() {
            return false;
        }
        let check = || {
            self.bytes
                .split_last_chunk::<{ Signature::BYTE_SIZE }>()
                .is_some_and(|(signed, signature)| {
                    let signature = Signature::from_bytes(signature);
                    key.verify_strict(&signing_input(cluster, signed), &signature)
                        .is_ok()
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

    fn from_validated_bytes(bytes: &[u8]) -> Self {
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

    /// Reads the owner without decoding the rest.
    pub fn owner(&self) -> NodeId {
        self.owner_and_version().0
    }

    /// Reads the version without decoding the rest.
    pub fn version(&self) -> RecordVersion {
        self.owner_and_version().1
    }

    /// Decodes the first fields of [`Record`].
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

    /// The first 16 bytes of the SHA-256 of the encoded record.
    pub const fn hash(&self) -> u128 {
        u128::from_be_bytes(self.hash)
    }

    /// Whether it replaces the other record of its key, which the higher version does. If an owner
    /// signs two records with one version, all nodes still choose the same one.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version(), self.hash) > (other.version(), other.hash)
    }
}

/// Encodes version byte and body, which the signature covers together with a label and the cluster.
fn encode(record: &Record) -> Vec<u8> {
    postcard::to_extend(record, vec![VERSION]).expect("a record has an encoding")
}

fn signing_input(cluster: ClusterId, signed: &[u8]) -> Vec<u8> {
    [SIGNATURE_LABEL, cluster.as_bytes(), signed].concat()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use overlay_ebpf::abi::{MacAddr, Vni};
    use proptest::prelude::*;

    use super::*;
    use crate::{
        cluster::{
            gossip::{
                envelope::BootNonce,
                record::{
                    EndpointRecord, NodeRecord, RecordBody, RecordContent, RecordKey, RecordVersion,
                },
            },
            id::{EpochName, Generation},
        },
        key::schedule::{EphemeralRecord, PublicKey},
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
    fn bit_flips_are_rejected() {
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
        // The counter 9, a varint of one byte, written in two.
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
    fn the_largest_record_fits() {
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
    fn floor_is_last_in_sync_order() {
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
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            if let Ok(signed) = SignedRecord::decode(&bytes) {
                prop_assert!(!signed.verify(CLUSTER, &key(1).verifying_key()));
            }
        }

        #[test]
        fn records_round_trip(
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
