//! The messages of an exchange: one version byte, then postcard.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::cluster::{
    gossip::{
        record::{MAX_RECORD_LEN, RecordVersion, SignedRecord},
        store::{BUCKETS, RecordStore},
    },
    id::NodeId,
};

/// Longest message in bytes.
pub const MAX_MESSAGE_LEN: usize = 1 << 18;
/// Bytes of records or listings from which on a message takes no more of them.
pub(super) const BATCH_BYTES: usize = 48 << 10;
/// Most nodes that one message can report as down.
pub const MAX_DOWN_NODES: usize = 1024;
/// Most records that one message lists.
pub(super) const MAX_LISTED_RECORDS: usize = 1500;

/// Most messages of one exchange, which is given up beyond them: 50,000 endpoints take about 300.
pub(super) const MAX_ROUNDS: u32 = 4096;

const VERSION: u8 = 1;

/// Why a message of anti-entropy is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SyncError {
    /// The message is longer than any valid one.
    #[error("the gossip sync message is too large: {0} bytes, and the limit is {MAX_MESSAGE_LEN}")]
    TooLong(usize),
    /// The sender runs another release.
    #[error(
        "the gossip sync message does not have protocol version {VERSION}: upgrade the older \
         agent"
    )]
    Version,
    /// The bytes do not decode as a message, or the message contradicts itself.
    #[error("the peer's gossip sync message is malformed")]
    Malformed,
    /// The answer belongs to another question.
    #[error("the peer's gossip sync response does not match the request")]
    Unexpected,
    /// The exchange takes too many messages.
    #[error(
        "the gossip sync was aborted because it took more than {} messages",
        MAX_ROUNDS
    )]
    TooManyRounds,
    /// The peer sends too many messages.
    #[error("too many gossip sync messages in a short time: try again later")]
    Busy,
    /// The sender is not a member of the cluster.
    #[error("node {0} is not in the member list, and only members can sync gossip records")]
    NotMember(NodeId),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SyncRequest {
    Root {
        hash: u64,
        /// Whether the sender has just started, so that the answer also names the nodes that are
        /// down.
        fresh: bool,
    },
    Owners {
        /// Ascending. `digests` covers every owner in these buckets.
        buckets: Vec<u8>,
        digests: Vec<(NodeId, u128)>,
    },
    Versions {
        records: Vec<Vec<u8>>,
        listings: Vec<Listing>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SyncResponse {
    InSync {
        down: Vec<NodeId>,
    },
    Buckets {
        hashes: Vec<u64>,
        down: Vec<NodeId>,
    },
    Differ {
        owners: Vec<NodeId>,
    },
    Delta {
        records: Vec<Vec<u8>>,
        /// The owner and the place of each record that the asking side should send.
        wanted: Vec<(NodeId, u64)>,
        /// The number of listings that were compared completely.
        done: u32,
        /// The first place in the next listing that was not compared.
        resume: u64,
    },
}

/// The records that one side has of an owner between two places.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listing {
    pub owner: NodeId,
    pub from: u64,
    /// The last place, which is included.
    pub to: u64,
    /// Ascending by place.
    pub entries: Vec<ListingEntry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListingEntry {
    pub position: u64,
    pub version: RecordVersion,
    /// The first bits of the record's hash, which distinguish two records with one version.
    pub tag: u32,
}

impl ListingEntry {
    pub fn new(position: u64, signed: &SignedRecord) -> Self {
        Self {
            position,
            version: signed.version(),
            tag: (signed.hash() >> 96) as u32,
        }
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, vec![VERSION]).expect("a message has an encoding")
}

pub(super) fn decode<M: DeserializeOwned + Serialize>(bytes: &[u8]) -> Result<M, SyncError> {
    if bytes.len() > MAX_MESSAGE_LEN {
        return Err(SyncError::TooLong(bytes.len()));
    }
    let (version, body) = bytes.split_first().ok_or(SyncError::Malformed)?;
    if *version != VERSION {
        return Err(SyncError::Version);
    }
    let (message, rest) = postcard::take_from_bytes(body).map_err(|_| SyncError::Malformed)?;
    match rest {
        [] => Ok(message),
        _ => Err(SyncError::Malformed),
    }
}

/// Decodes the records of a message. A record that this agent cannot read is skipped, because a
/// newer release may have written it. More than a message takes are refused, because each costs a
/// check of its signature.
pub(super) fn decode_records(bytes: &[Vec<u8>]) -> Result<Vec<SignedRecord>, SyncError> {
    if bytes.iter().map(Vec::len).sum::<usize>() >= BATCH_BYTES + MAX_RECORD_LEN {
        return Err(SyncError::Malformed);
    }
    Ok(bytes
        .iter()
        .filter(|record| record.len() <= MAX_RECORD_LEN)
        .filter_map(|record| SignedRecord::decode(record).ok())
        .collect())
}

/// One hash for a whole store.
pub(super) fn root_hash(store: &RecordStore) -> u64 {
    use sha2::{Digest as _, Sha256};
    let mut hash = Sha256::new();
    for bucket in store.bucket_hashes() {
        hash.update(bucket.to_be_bytes());
    }
    let hash: [u8; 32] = hash.finalize().into();
    let mut first = [0; 8];
    first.copy_from_slice(&hash[..8]);
    u64::from_be_bytes(first)
}

pub(super) fn is_ascending<T: PartialOrd>(mut items: impl Iterator<Item = T>) -> bool {
    let Some(mut last) = items.next() else {
        return true;
    };
    items.all(|item| {
        let ascends = last < item;
        last = item;
        ascends
    })
}

pub(super) fn check_buckets(hashes: &[u64]) -> Result<(), SyncError> {
    match hashes.len() {
        BUCKETS => Ok(()),
        _ => Err(SyncError::Malformed),
    }
}
