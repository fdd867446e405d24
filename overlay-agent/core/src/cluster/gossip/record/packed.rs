//! The compact form in which the store keeps a signed record. A node holds hundreds of thousands of
//! records, and must be able to forward exactly the bytes that their owners signed.

use ed25519_dalek::Signature;

use super::{
    Dictionary, Record, RecordKey, RecordVersion, SignedRecord,
    signed::{ALREADY_VALIDATED, MAX_RECORD_LEN, VERSION},
};
use crate::cluster::id::NodeId;

/// A signed record without its format version and its owner's ID.
#[derive(Debug, Clone)]
pub struct PackedRecord {
    key: RecordKey,
    tag: u32,
    /// The result of [`RecordKey::sync_position`], cached because it requires a SHA-256 hash.
    position: u64,
    /// The encoded version, the encoded content and the signature. If the key is that of a row, the
    /// content is compressed.
    bytes: Box<[u8]>,
}

impl PackedRecord {
    /// Packs `signed`, whose key is `key`. `dictionary` belongs to the record's owner.
    pub fn new(signed: &SignedRecord, key: RecordKey, dictionary: &mut Dictionary) -> Self {
        let (_, bytes): ((u8, NodeId), &[u8]) =
            postcard::take_from_bytes(signed.bytes()).expect(ALREADY_VALIDATED);
        let bytes: Box<[u8]> = match key {
            RecordKey::Row(_) => {
                let [version, content, signature] = split(bytes);
                let content = dictionary.compress(content);
                [version, content.as_slice(), signature].concat().into()
            }
            _ => bytes.into(),
        };
        Self {
            key,
            tag: (signed.hash() >> 96) as u32,
            position: key.sync_position(),
            bytes,
        }
    }

    pub const fn key(&self) -> &RecordKey {
        &self.key
    }

    pub fn version(&self) -> RecordVersion {
        postcard::from_bytes(&self.bytes).expect(ALREADY_VALIDATED)
    }

    /// Makes the record readable. `dictionary` must be the one with which it was packed.
    pub const fn open<'a>(&'a self, owner: NodeId, dictionary: &'a Dictionary) -> StoredRecord<'a> {
        StoredRecord {
            owner,
            dictionary,
            packed: self,
        }
    }
}

/// Splits the bytes that follow a record's owner into the version, the content and the signature.
fn split(bytes: &[u8]) -> [&[u8]; 3] {
    let (_, rest) = postcard::take_from_bytes::<RecordVersion>(bytes).expect(ALREADY_VALIDATED);
    let (content, signature) = rest.split_at(rest.len() - Signature::BYTE_SIZE);
    [&bytes[..bytes.len() - rest.len()], content, signature]
}

/// A reference to a record in the store.
#[derive(Debug, Clone, Copy)]
pub struct StoredRecord<'a> {
    owner: NodeId,
    dictionary: &'a Dictionary,
    packed: &'a PackedRecord,
}

impl StoredRecord<'_> {
    pub const fn key(self) -> RecordKey {
        self.packed.key
    }

    /// Returns the record's position in the anti-entropy order.
    pub const fn position(self) -> u64 {
        self.packed.position
    }

    /// Returns the first 32 bits of the record's [hash](SignedRecord::hash).
    pub const fn tag(self) -> u32 {
        self.packed.tag
    }

    pub fn version(self) -> RecordVersion {
        self.packed.version()
    }

    pub fn record(self) -> Record {
        let (version, content) = match self.key() {
            RecordKey::Row(_) => {
                let mut bytes = Vec::with_capacity(MAX_RECORD_LEN);
                self.unpack(&mut bytes);
                postcard::from_bytes(&bytes).expect(ALREADY_VALIDATED)
            }
            _ => postcard::from_bytes(&self.packed.bytes).expect(ALREADY_VALIDATED),
        };
        Record {
            owner: self.owner,
            version,
            content,
        }
    }

    /// Returns the [bytes](SignedRecord::bytes) of the record from which this one was packed.
    pub fn bytes(self) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(&(VERSION, self.owner)).expect("an ID has an encoding");
        self.unpack(&mut bytes);
        bytes
    }

    pub fn signed(self) -> SignedRecord {
        SignedRecord::from_validated_bytes(&self.bytes())
    }

    /// Returns whether `other` [supersedes](SignedRecord::supersedes) this record. The common
    /// cases, an older version and a duplicate, need no hash.
    pub fn is_superseded_by(self, other: &SignedRecord) -> bool {
        other.version() >= self.version()
            && other.bytes() != self.bytes().as_slice()
            && other.supersedes(&self.signed())
    }

    /// Appends the encoded version, the encoded content and the signature to `output`.
    fn unpack(self, output: &mut Vec<u8>) {
        let [version, content, signature] = split(&self.packed.bytes);
        output.extend_from_slice(version);
        match self.key() {
            RecordKey::Row(_) => self.dictionary.expand(content, output),
            _ => output.extend_from_slice(content),
        }
        output.extend_from_slice(signature);
    }
}
