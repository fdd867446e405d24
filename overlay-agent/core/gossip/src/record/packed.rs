//! The compact form in which the store keeps signed records. A node holds hundreds of thousands of
//! records, and must be able to forward exactly the bytes that their owners signed.

use std::ops::Range;

use ed25519_dalek::Signature;
use overlay_cluster::id::NodeId;

use super::{
    Dictionary, Record, RecordKey, RecordVersion, SignedRecord,
    signed::{ALREADY_VALIDATED, MAX_RECORD_LEN, VERSION},
};

/// The number of bytes by which a buffer grows beyond the need, in addition to a 64th of its length.
/// Doubling would waste too much memory.
const MIN_SPARE_BYTES: usize = 256;

/// The signed records of one owner, at most one per key.
///
/// All records share one buffer. An allocation per record would add the allocator's overhead to
/// each, and would scatter the records over pages that can then not be returned to the kernel.
#[derive(Debug, Clone, Default)]
pub struct PackedRecords {
    /// Sorted by key.
    headers: Vec<Header>,
    /// The encoded version, the encoded content and the signature of each record, in the order of
    /// `headers`. The content of a row is compressed.
    bytes: Vec<u8>,
    dictionary: Dictionary,
}

#[derive(Debug, Clone)]
struct Header {
    key: RecordKey,
    tag: u32,
    /// The result of [`RecordKey::sync_position`], cached because it requires a SHA-256 hash. A
    /// `u64` would add padding.
    position: [u8; 8],
    /// The offset at which the record ends in [`PackedRecords::bytes`]. An owner's quota keeps it
    /// far below the maximum.
    end: u32,
}

impl PackedRecords {
    pub const fn len(&self) -> usize {
        self.headers.len()
    }

    /// Returns the index of the record with this key, or `Err` with the index at which it belongs.
    fn find(&self, key: &RecordKey) -> Result<usize, usize> {
        self.headers.binary_search_by(|it| it.key.cmp(key))
    }

    fn start(&self, index: usize) -> usize {
        let previous = self.headers[..index].last();
        previous.map_or(0, |it| it.end as usize)
    }

    fn range(&self, index: usize) -> Range<usize> {
        self.start(index)..self.headers[index].end as usize
    }

    fn open(&self, owner: NodeId, index: usize) -> StoredRecord<'_> {
        StoredRecord {
            owner,
            dictionary: &self.dictionary,
            header: &self.headers[index],
            packed: &self.bytes[self.range(index)],
        }
    }

    /// Returns the record with this key. `owner` must be the owner of all records.
    pub fn get(&self, owner: NodeId, key: &RecordKey) -> Option<StoredRecord<'_>> {
        Some(self.open(owner, self.find(key).ok()?))
    }

    /// Iterates over the records in key order. `owner` must be the owner of all records.
    pub fn iter(&self, owner: NodeId) -> impl Iterator<Item = StoredRecord<'_>> {
        (0..self.len()).map(move |index| self.open(owner, index))
    }

    /// Stores `signed`, whose key is `key`. Returns the record that it replaces.
    pub fn insert(&mut self, signed: &SignedRecord, key: RecordKey) -> Option<SignedRecord> {
        let ((_, owner), bytes): ((u8, NodeId), &[u8]) =
            postcard::take_from_bytes(signed.bytes()).expect(ALREADY_VALIDATED);
        let (index, old) = match self.find(&key) {
            Ok(index) => (index, Some(self.open(owner, index).signed())),
            Err(index) => {
                self.insert_empty(index, key);
                (index, None)
            }
        };
        self.headers[index].tag = (signed.hash() >> 96) as u32;
        if let RecordKey::Row(_) = key {
            let [version, content, signature] = split(bytes);
            let content = self.dictionary.compress(content);
            self.set_bytes(index, &[version, content.as_slice(), signature].concat());
        } else {
            self.set_bytes(index, bytes);
        }
        old
    }

    /// Inserts the header of a record that has no bytes and no tag yet.
    fn insert_empty(&mut self, index: usize, key: RecordKey) {
        if self.headers.len() == self.headers.capacity() {
            self.headers.reserve_exact(4 + self.headers.len() / 16);
        }
        let header = Header {
            key,
            tag: 0,
            position: key.sync_position().to_ne_bytes(),
            end: self.start(index) as u32,
        };
        self.headers.insert(index, header);
    }

    /// Replaces the bytes of one record, and moves the records that follow it.
    fn set_bytes(&mut self, index: usize, new: &[u8]) {
        let range = self.range(index);
        let len = self.bytes.len() - range.len() + new.len();
        let spare = MIN_SPARE_BYTES + len / 64;
        if len > self.bytes.capacity() {
            self.bytes.reserve_exact(len + spare - self.bytes.len());
        }
        for header in &mut self.headers[index..] {
            header.end = header.end - range.len() as u32 + new.len() as u32;
        }
        self.bytes.splice(range, new.iter().copied());
        if self.bytes.capacity() > len + 2 * spare {
            self.bytes.shrink_to(len + spare);
        }
    }

    /// Removes the records that `keep` rejects. `owner` must be the owner of all records.
    pub fn retain(&mut self, owner: NodeId, mut keep: impl FnMut(StoredRecord<'_>) -> bool) {
        let (mut headers, mut bytes) = (Vec::new(), Vec::new());
        for stored in self.iter(owner).filter(|it| keep(*it)) {
            bytes.extend_from_slice(stored.packed);
            headers.push(Header {
                end: bytes.len() as u32,
                ..*stored.header
            });
        }
        headers.shrink_to_fit();
        bytes.shrink_to_fit();
        (self.headers, self.bytes) = (headers, bytes);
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
    header: &'a Header,
    /// The record's part of [`PackedRecords::bytes`].
    packed: &'a [u8],
}

impl StoredRecord<'_> {
    pub const fn key(self) -> RecordKey {
        self.header.key
    }

    /// Returns the record's position in the anti-entropy order.
    pub const fn position(self) -> u64 {
        u64::from_ne_bytes(self.header.position)
    }

    /// Returns the first 32 bits of the record's [hash](SignedRecord::hash).
    pub const fn tag(self) -> u32 {
        self.header.tag
    }

    pub fn version(self) -> RecordVersion {
        postcard::from_bytes(self.packed).expect(ALREADY_VALIDATED)
    }

    pub fn record(self) -> Record {
        let (version, content) = match self.key() {
            RecordKey::Row(_) => {
                let mut bytes = Vec::with_capacity(MAX_RECORD_LEN);
                self.unpack(&mut bytes);
                postcard::from_bytes(&bytes).expect(ALREADY_VALIDATED)
            }
            _ => postcard::from_bytes(self.packed).expect(ALREADY_VALIDATED),
        };
        Record {
            owner: self.owner,
            version,
            content,
        }
    }

    /// Returns the [bytes](SignedRecord::bytes) of the record from which this one was packed.
    pub fn bytes(self) -> Vec<u8> {
        let mut bytes = postcard::to_vec(&(VERSION, self.owner)).expect("an ID has an encoding");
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
        let [version, content, signature] = split(self.packed);
        output.extend_from_slice(version);
        match self.key() {
            RecordKey::Row(_) => self.dictionary.expand(content, output),
            _ => output.extend_from_slice(content),
        }
        output.extend_from_slice(signature);
    }
}
