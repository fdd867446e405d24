//! The messages of an anti-entropy exchange. Each is encoded as a version byte followed by
//! postcard.

use overlay_cluster::id::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    record::{MAX_RECORD_LEN, RecordVersion, SignedRecord, StoredRecord},
    store::BUCKETS,
};

/// Maximum length of a sync message, in bytes.
pub const MAX_MESSAGE_LEN: usize = 1 << 18;
/// Target size of a message's records or digests, in bytes. The sender adds no more once this size
/// is reached.
pub(super) const BATCH_BYTES: usize = 48 << 10;
/// Maximum number of nodes that one message can report as down.
pub const MAX_DOWN_NODES: usize = 1024;
/// Maximum number of listing entries in one message.
pub(super) const MAX_LISTED_RECORDS: usize = 1500;

/// Maximum number of requests before an exchange is aborted. Syncing 50,000 endpoints takes about
/// 300.
pub(super) const MAX_ROUNDS: u32 = 4096;

const VERSION: u8 = 1;

/// An error that aborts an anti-entropy exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SyncError {
    /// The message is longer than [`MAX_MESSAGE_LEN`].
    #[error("the gossip sync message is too large: {0} bytes, and the limit is {MAX_MESSAGE_LEN}")]
    TooLong(usize),
    /// The sender uses a different version of the sync protocol.
    #[error(
        "the gossip sync message does not have protocol version {VERSION}: upgrade the older \
         agent"
    )]
    Version,
    /// The message cannot be decoded, is inconsistent, or has too many entries.
    #[error("the peer's gossip sync message is malformed")]
    Malformed,
    /// The response does not match the pending request.
    #[error("the peer's gossip sync response does not match the request")]
    Unexpected,
    /// The exchange exceeded the limit on round trips.
    #[error(
        "the gossip sync was aborted because it took more than {} messages",
        MAX_ROUNDS
    )]
    TooManyRounds,
    /// The peer exceeded its rate limit for sync requests.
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
        /// Whether the sender has just started. If so, the response also lists the nodes that are
        /// down.
        fresh: bool,
    },
    Owners {
        /// The bucket numbers in ascending order. `digests` covers every owner in these buckets.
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
        /// The owner and sync position of each record that the initiator should send next.
        wanted: Vec<(NodeId, u64)>,
        /// The number of the request's listings that the responder has compared completely.
        done: u32,
        /// The sync position at which to resume the first listing that was not compared completely.
        resume: u64,
    },
}

/// A summary of the records that the initiator has for one owner within a range of sync positions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listing {
    pub owner: NodeId,
    pub from: u64,
    /// The last sync position of the range, inclusive.
    pub to: u64,
    /// One entry per record, sorted by sync position.
    pub entries: Vec<ListingEntry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListingEntry {
    pub position: u64,
    pub version: RecordVersion,
    /// The first 32 bits of the record's hash. They distinguish different records that have the
    /// same version.
    pub tag: u32,
}

impl ListingEntry {
    pub fn new(stored: StoredRecord<'_>) -> Self {
        Self {
            position: stored.position(),
            version: stored.version(),
            tag: stored.tag(),
        }
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    postcard::to_extend(message, &mut bytes).expect("a message has an encoding");
    bytes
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

/// Decodes the records of a sync message.
///
/// A record that fails to decode is skipped, because a newer release may have written it. A batch
/// that is larger than a correct sender produces is rejected, because each record costs a signature
/// check.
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
