//! The client side of an anti-entropy exchange. It tracks the unresolved differences between this
//! node's record store and one peer's.

use std::collections::{BTreeSet, VecDeque};

use overlay_cluster::id::NodeId;

use super::{
    message::{
        BATCH_BYTES, Listing, ListingEntry, MAX_DOWN_NODES, MAX_LISTED_RECORDS, MAX_ROUNDS,
        SyncError, SyncRequest, SyncResponse, check_buckets, decode, decode_records, encode,
    },
    position_index::PositionIndex,
};
use crate::{record::SignedRecord, store::RecordStore};

/// The data that the caller must apply after a sync response.
#[derive(Debug, Default)]
pub struct SyncProgress {
    /// Records that must be applied before [`SyncInitiator::next_request`] is called.
    pub records: Vec<SignedRecord>,
    /// The nodes that the peer considers down. Empty unless this node opened the exchange with
    /// `just_started` set.
    pub down: Vec<NodeId>,
}

#[derive(Debug)]
enum PendingRequest {
    Root,
    Owners { buckets: Vec<u8> },
    Versions { ranges: Vec<OwnerRange> },
}

/// An inclusive range of sync positions among the records of one owner.
#[derive(Debug, Clone, Copy)]
struct OwnerRange {
    owner: NodeId,
    from: u64,
    to: u64,
}

/// The state of an anti-entropy exchange that this node started with one peer.
#[derive(Debug)]
pub struct SyncInitiator {
    peer: NodeId,
    just_started: bool,
    pending: PendingRequest,
    rounds: u32,
    /// The hash buckets that differ between the two stores, and whose per-owner digests have not
    /// been compared yet.
    buckets: VecDeque<u8>,
    /// The ranges of sync positions in which the two stores may differ, and for which no listing
    /// has been sent to the peer yet.
    ranges: VecDeque<OwnerRange>,
    /// The owner and position of each record that the peer requested and that has not been sent
    /// yet.
    requested_by_peer: VecDeque<(NodeId, u64)>,
    done: bool,
}

impl SyncInitiator {
    /// Starts an exchange and returns the first request for `peer`.
    ///
    /// If `just_started` is set, the request also fetches the list of nodes that the peer considers
    /// down.
    pub fn start(peer: NodeId, just_started: bool, store: &RecordStore) -> (Self, Vec<u8>) {
        let hash = store.root_hash();
        let initiator = Self {
            peer,
            just_started,
            pending: PendingRequest::Root,
            rounds: 1,
            buckets: VecDeque::new(),
            ranges: VecDeque::new(),
            requested_by_peer: VecDeque::new(),
            done: false,
        };
        (
            initiator,
            encode(&SyncRequest::Root {
                hash,
                fresh: just_started,
            }),
        )
    }

    pub const fn peer(&self) -> NodeId {
        self.peer
    }

    /// Decodes a response and queues the follow-up work for [`Self::next_request`].
    pub fn receive(
        &mut self,
        bytes: &[u8],
        store: &RecordStore,
    ) -> Result<SyncProgress, SyncError> {
        let mut progress = SyncProgress::default();
        match (&self.pending, decode(bytes)?) {
            (PendingRequest::Root, SyncResponse::InSync { down }) => {
                self.done = true;
                progress.down = down;
            }
            (PendingRequest::Root, SyncResponse::Buckets { hashes, down }) => {
                check_buckets(&hashes)?;
                let local = store.bucket_hashes();
                self.buckets = (0..=u8::MAX)
                    .filter(|bucket| local[usize::from(*bucket)] != hashes[usize::from(*bucket)])
                    .collect();
                progress.down = down;
            }
            (PendingRequest::Owners { buckets }, SyncResponse::Differ { owners }) => {
                if owners.iter().any(|id| !buckets.contains(&id.as_bytes()[0])) {
                    return Err(SyncError::Unexpected);
                }
                // Deduplicate the owners, so that a peer cannot cause repeated requests by listing
                // one owner many times.
                let owners: BTreeSet<_> = owners.into_iter().collect();
                self.ranges
                    .extend(owners.into_iter().map(|owner| OwnerRange {
                        owner,
                        from: 0,
                        to: u64::MAX,
                    }));
            }
            (
                PendingRequest::Versions { ranges },
                SyncResponse::Delta {
                    records: received,
                    wanted: requested,
                    done,
                    resume,
                },
            ) => {
                let left = ranges.get(done as usize..).ok_or(SyncError::Malformed)?;
                if requested.len() > MAX_LISTED_RECORDS {
                    return Err(SyncError::Malformed);
                }
                for (index, range) in left.iter().enumerate().rev() {
                    let mut range = *range;
                    if index == 0 {
                        range.from = range.from.max(resume);
                    }
                    self.ranges.push_front(range);
                }
                self.requested_by_peer.extend(requested);
                progress.records = decode_records(&received)?;
            }
            _ => return Err(SyncError::Unexpected),
        }
        if !self.just_started {
            progress.down.clear();
        }
        progress.down.truncate(MAX_DOWN_NODES);
        Ok(progress)
    }

    /// Returns the next request, or `None` when both sides have the same records.
    pub fn next_request(&mut self, store: &RecordStore) -> Result<Option<Vec<u8>>, SyncError> {
        let is_drained =
            self.buckets.is_empty() && self.ranges.is_empty() && self.requested_by_peer.is_empty();
        if self.done || is_drained {
            self.done = true;
            return Ok(None);
        }
        self.check_rounds()?;
        self.rounds += 1;
        let request = if self.buckets.is_empty() {
            self.versions_request(store)
        } else {
            self.owners_request(store)
        };
        Ok(Some(encode(&request)))
    }

    /// Fails if the exchange may send no further request.
    pub const fn check_rounds(&self) -> Result<(), SyncError> {
        match self.rounds < MAX_ROUNDS {
            true => Ok(()),
            false => Err(SyncError::TooManyRounds),
        }
    }

    fn owners_request(&mut self, store: &RecordStore) -> SyncRequest {
        let mut buckets = Vec::new();
        let mut digests = Vec::new();
        while let Some(bucket) = self.buckets.front().copied() {
            let owners: Vec<_> = store.bucket_digests(bucket).collect();
            if !buckets.is_empty() && (digests.len() + owners.len()) * 32 > BATCH_BYTES {
                break;
            }
            buckets.push(bucket);
            digests.extend(owners);
            self.buckets.pop_front();
        }
        self.pending = PendingRequest::Owners {
            buckets: buckets.clone(),
        };
        SyncRequest::Owners { buckets, digests }
    }

    fn versions_request(&mut self, store: &RecordStore) -> SyncRequest {
        let mut index = PositionIndex::new(store);
        let mut records = Vec::new();
        let mut size = 0;
        while size < BATCH_BYTES
            && let Some((owner, position)) = self.requested_by_peer.pop_front()
        {
            if let Some(stored) = index.get(owner, position) {
                let bytes = stored.bytes();
                size += bytes.len();
                records.push(bytes);
            }
        }
        let mut listings = Vec::new();
        let mut ranges = Vec::new();
        // While many records that the peer requested are still unsent, send no further listings.
        // Each listing can trigger more requests, so this bounds the queue.
        let mut room = match self.requested_by_peer.len() < MAX_LISTED_RECORDS {
            true => MAX_LISTED_RECORDS,
            false => 0,
        };
        while room > 0
            && listings.len() < MAX_LISTED_RECORDS / 2
            && let Some(mut range) = self.ranges.pop_front()
        {
            let mut rest = index
                .records_from(range.owner, range.from)
                .iter()
                .take_while(|listed| listed.position() <= range.to);
            let entries: Vec<_> = rest
                .by_ref()
                .take(room)
                .map(|listed| ListingEntry::new(*listed))
                .collect();
            room -= entries.len();
            if let Some(next) = rest.next() {
                self.ranges.push_front(OwnerRange {
                    from: next.position(),
                    ..range
                });
                range.to = next.position() - 1;
            }
            listings.push(Listing {
                owner: range.owner,
                from: range.from,
                to: range.to,
                entries,
            });
            ranges.push(range);
        }
        self.pending = PendingRequest::Versions { ranges };
        SyncRequest::Versions { records, listings }
    }
}
