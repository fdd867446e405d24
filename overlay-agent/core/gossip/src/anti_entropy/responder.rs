//! The server side of an anti-entropy exchange. It keeps no state between requests.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::id::NodeId;

use super::{
    message::{
        BATCH_BYTES, Listing, ListingEntry, MAX_DOWN_NODES, MAX_LISTED_RECORDS, SyncError,
        SyncRequest, SyncResponse, decode, decode_records, encode, is_ascending,
    },
    position_index::PositionIndex,
};
use crate::{
    member_keys::MemberKeyLookup,
    record::{RecordKey, SignedRecord, StoredRecord},
    store::RecordStore,
};

/// A decoded sync request. The caller must apply its records before calling
/// [`SyncResponder::reply`].
#[derive(Debug)]
pub struct SyncResponder {
    request: SyncRequest,
    /// The records that the peer sent with the request.
    pub records: Vec<SignedRecord>,
}

/// Decodes a sync request, and checks that its lists are sorted and within the size limits.
pub fn decode_request(bytes: &[u8]) -> Result<SyncResponder, SyncError> {
    let mut request: SyncRequest = decode(bytes)?;
    let mut received = Vec::new();
    match &mut request {
        SyncRequest::Root { .. } => {}
        SyncRequest::Owners { buckets, digests } => {
            if !is_ascending(buckets.iter()) || !is_ascending(digests.iter().map(|(id, _)| id)) {
                return Err(SyncError::Malformed);
            }
        }
        SyncRequest::Versions {
            records: bytes,
            listings,
        } => {
            let listed: usize = listings.iter().map(|listing| listing.entries.len()).sum();
            let in_order = |listing: &Listing| {
                let positions = || listing.entries.iter().map(|entry| entry.position);
                is_ascending(positions())
                    && positions().all(|position| (listing.from..=listing.to).contains(&position))
            };
            if listed > MAX_LISTED_RECORDS
                || listings.len() > MAX_LISTED_RECORDS
                || !listings.iter().all(in_order)
            {
                return Err(SyncError::Malformed);
            }
            received = decode_records(&std::mem::take(bytes))?;
        }
    }
    Ok(SyncResponder {
        request,
        records: received,
    })
}

impl SyncResponder {
    /// Builds and encodes the response.
    ///
    /// `down` lists the nodes that this node considers down. The list is sent only to a peer that
    /// has just started.
    pub fn reply(
        &self,
        store: &RecordStore,
        member_list: &impl MemberKeyLookup,
        down: impl Iterator<Item = NodeId>,
    ) -> Vec<u8> {
        encode(&match &self.request {
            SyncRequest::Root { hash, fresh } => {
                let down = match fresh {
                    true => down.take(MAX_DOWN_NODES).collect(),
                    false => Vec::new(),
                };
                if *hash == store.root_hash() {
                    SyncResponse::InSync { down }
                } else {
                    SyncResponse::Buckets {
                        hashes: store.bucket_hashes(),
                        down,
                    }
                }
            }
            SyncRequest::Owners { buckets, digests } => {
                let remote: BTreeMap<_, _> = digests.iter().copied().collect();
                let local: BTreeMap<_, _> = buckets
                    .iter()
                    .flat_map(|bucket| store.bucket_digests(*bucket))
                    .collect();
                let owners: BTreeSet<_> = remote
                    .keys()
                    .chain(local.keys())
                    .filter(|owner| remote.get(owner) != local.get(owner))
                    .filter(|owner| member_list.public_key(**owner).is_some())
                    .copied()
                    .collect();
                SyncResponse::Differ {
                    owners: owners.into_iter().collect(),
                }
            }
            SyncRequest::Versions { listings, .. } => build_delta(listings, store, member_list),
        })
    }
}

fn build_delta(
    listings: &[Listing],
    store: &RecordStore,
    member_list: &impl MemberKeyLookup,
) -> SyncResponse {
    let mut records = Vec::new();
    let mut requested = Vec::new();
    let mut size = 0;
    let mut index = PositionIndex::new(store);
    for (done, listing) in listings.iter().enumerate() {
        let owner = listing.owner;
        let floor = store.floor(owner);
        let known = member_list.public_key(owner).is_some();
        let local: BTreeMap<u64, StoredRecord<'_>> = index
            .records_from(owner, listing.from)
            .iter()
            .take_while(|listed| listed.position() <= listing.to)
            .map(|listed| (listed.position(), *listed))
            .collect();
        let remote: BTreeMap<u64, ListingEntry> = listing
            .entries
            .iter()
            .map(|entry| (entry.position, *entry))
            .collect();
        let positions: BTreeSet<u64> = local.keys().chain(remote.keys()).copied().collect();
        for position in positions {
            if size >= BATCH_BYTES {
                return SyncResponse::Delta {
                    records,
                    wanted: requested,
                    done: done as u32,
                    resume: position,
                };
            }
            let (local, remote) = (local.get(&position), remote.get(&position));
            let order = match (local, remote) {
                (Some(local), Some(remote)) => {
                    let local = ListingEntry::new(*local);
                    if local.version == remote.version && local.tag == remote.tag {
                        continue;
                    }
                    local.version.cmp(&remote.version)
                }
                (local, _) => local.is_some().cmp(&remote.is_some()),
            };
            if order.is_ge()
                && let Some(local) = local
            {
                let bytes = local.bytes();
                size += bytes.len() + 2;
                records.push(bytes);
            }
            if order.is_le()
                && let Some(remote) = remote
                && known
                && (remote.version >= floor || position == RecordKey::Floor.sync_position())
            {
                size += 24;
                requested.push((owner, position));
            }
        }
    }
    SyncResponse::Delta {
        records,
        wanted: requested,
        done: listings.len() as u32,
        resume: 0,
    }
}
