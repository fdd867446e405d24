//! The answering side of an exchange, whose answers depend only on the question and the store.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{
    FULL, Listed, Listing, MAX_DOWN, MAX_LISTED, Question, Reply, SyncError, decode, encode,
    is_ascending, records, root,
};
use super::places::Places;
use crate::cluster::{
    gossip::{
        member_keys::MemberKeyLookup,
        record::{RecordKey, Signed},
        store::RecordStore,
    },
    id::NodeId,
};

/// A decoded question. Its records must be applied before [`Answer::reply`] is called.
#[derive(Debug)]
pub struct Answer {
    question: Question,
    /// The records that the peer sent with the question.
    pub records: Vec<Signed>,
}

/// Decodes a question.
pub fn answer(bytes: &[u8]) -> Result<Answer, SyncError> {
    let mut question: Question = decode(bytes)?;
    let mut brought = Vec::new();
    match &mut question {
        Question::Root { .. } => {}
        Question::Owners { buckets, digests } => {
            if !is_ascending(buckets.iter()) || !is_ascending(digests.iter().map(|(id, _)| id)) {
                return Err(SyncError::Malformed);
            }
        }
        Question::Versions {
            records: bytes,
            listings,
        } => {
            let listed: usize = listings.iter().map(|listing| listing.entries.len()).sum();
            let in_order = |listing: &Listing| {
                let places = || listing.entries.iter().map(|entry| entry.place);
                is_ascending(places())
                    && places().all(|place| (listing.from..=listing.to).contains(&place))
            };
            if listed > MAX_LISTED || listings.len() > MAX_LISTED || !listings.iter().all(in_order)
            {
                return Err(SyncError::Malformed);
            }
            brought = records(&std::mem::take(bytes))?;
        }
    }
    Ok(Answer {
        question,
        records: brought,
    })
}

impl Answer {
    /// Makes the answer. `down` are the nodes that membership considers down here, for a peer that
    /// has just started.
    pub fn reply(
        &self,
        store: &RecordStore,
        roster: &impl MemberKeyLookup,
        down: impl Iterator<Item = NodeId>,
    ) -> Vec<u8> {
        encode(&match &self.question {
            Question::Root { hash, fresh } => {
                let down = match fresh {
                    true => down.take(MAX_DOWN).collect(),
                    false => Vec::new(),
                };
                if *hash == root(store) {
                    Reply::InSync { down }
                } else {
                    Reply::Buckets {
                        hashes: store.bucket_hashes(),
                        down,
                    }
                }
            }
            Question::Owners { buckets, digests } => {
                let theirs: BTreeMap<_, _> = digests.iter().copied().collect();
                let mine: BTreeMap<_, _> = buckets
                    .iter()
                    .flat_map(|bucket| store.bucket_digests(*bucket))
                    .collect();
                let owners: BTreeSet<_> = theirs
                    .keys()
                    .chain(mine.keys())
                    .filter(|owner| theirs.get(owner) != mine.get(owner))
                    .filter(|owner| roster.public_key(**owner).is_some())
                    .copied()
                    .collect();
                Reply::Differ {
                    owners: owners.into_iter().collect(),
                }
            }
            Question::Versions { listings, .. } => delta(listings, store, roster),
        })
    }
}

fn delta(listings: &[Listing], store: &RecordStore, roster: &impl MemberKeyLookup) -> Reply {
    let mut records = Vec::new();
    let mut wanted = Vec::new();
    let mut size = 0;
    let mut places = Places::of(store);
    for (done, listing) in listings.iter().enumerate() {
        let owner = listing.owner;
        let floor = store.floor(owner);
        let known = roster.public_key(owner).is_some();
        let mine: BTreeMap<u64, &Signed> = places
            .from(owner, listing.from)
            .iter()
            .take_while(|listed| listed.position <= listing.to)
            .map(|listed| (listed.position, listed.signed))
            .collect();
        let theirs: BTreeMap<u64, Listed> = listing
            .entries
            .iter()
            .map(|entry| (entry.place, *entry))
            .collect();
        let either: BTreeSet<u64> = mine.keys().chain(theirs.keys()).copied().collect();
        for place in either {
            if size >= FULL {
                return Reply::Delta {
                    records,
                    wanted,
                    done: done as u32,
                    resume: place,
                };
            }
            let (mine, theirs) = (mine.get(&place), theirs.get(&place));
            let order = match (mine, theirs) {
                (Some(mine), Some(theirs)) => {
                    let mine = Listed::of(place, mine);
                    if mine.version == theirs.version && mine.tag == theirs.tag {
                        continue;
                    }
                    mine.version.cmp(&theirs.version)
                }
                (mine, _) => mine.is_some().cmp(&theirs.is_some()),
            };
            if order.is_ge()
                && let Some(mine) = mine
            {
                size += mine.bytes().len() + 2;
                records.push(mine.bytes().to_vec());
            }
            if order.is_le()
                && let Some(theirs) = theirs
                && known
                && (theirs.version >= floor || place == RecordKey::Floor.place())
            {
                size += 24;
                wanted.push((owner, place));
            }
        }
    }
    Reply::Delta {
        records,
        wanted,
        done: listings.len() as u32,
        resume: 0,
    }
}
