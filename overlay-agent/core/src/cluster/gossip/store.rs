//! The newest record of each key of each owner, and the deletions.
//!
//! The last write wins: of the records with one owner and key the highest version stays. Only the
//! owner assigns its versions, so there is no second writer, and no clock is needed.
//!
//! # Deletions
//!
//! A deletion is a tombstone, which is a record with a higher version than the one it deletes. A
//! node that has the tombstone refuses the old record from every sender. Tombstones end in one of
//! two ways:
//!
//! - The owner leaves the roster. All its records are dropped, and none is accepted again.
//! - The owner raises its *floor*: a signed record that voids everything that the owner wrote below
//!   version F. The owner first writes every live record again, above F, and gives them time to
//!   spread. A node that has the floor drops and refuses everything below it, tombstones included.
//!   It keeps the floor as long as the owner is a member. A deleted record is below its tombstone,
//!   which is below F, so the floor excludes everything that the tombstone excluded. The floor only
//!   rises, because it is a record with a version too, and an owner signs no lower one.
//!
//! Tombstones are never dropped by age, because a node that was away for longer would bring the
//! record back.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::{
    member_keys::MemberKeyLookup,
    record::{
        NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion, SignedRecord,
    },
};
use crate::cluster::id::{ClusterId, NodeId};

/// Most records of one owner, tombstones included. A node has about 1,000 endpoints, each with a row or two.
pub const MAX_RECORDS_PER_OWNER: usize = 8192;
/// Number of all records from which on an owner gets no more than [`GUARANTEED_RECORDS_PER_OWNER`].
pub const MAX_RECORDS: usize = 1 << 18;
/// Number of records that each member can always have.
pub const GUARANTEED_RECORDS_PER_OWNER: usize = 64;

/// Number of groups of owners that anti-entropy compares. The first byte of the node id, which is a
/// hash, selects the group.
pub const BUCKETS: usize = 256;

/// Why a record was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordStoreError {
    /// The store has this record or a newer one.
    #[error(
        "this node already has the gossip record or a newer version of it, so the received copy \
         is ignored"
    )]
    AlreadyKnown,
    /// The record is below the owner's floor.
    #[error("the gossip record was revoked by the node that published it")]
    BelowFloor,
    /// The owner is not in the roster.
    #[error("the gossip record belongs to node {0}, which is not in the member list")]
    NotMember(NodeId),
    /// The record is not signed by its owner.
    #[error(
        "the gossip record claims to be from node {0}, but is not signed by that node: a host \
         that has the cluster's gossip encryption key forged it"
    )]
    Signature(NodeId),
    /// The owner has too many records.
    #[error(
        "node {0} has reached the maximum number of gossip records (announcements, such as its \
         endpoints), so further records from that node are rejected"
    )]
    Quota(NodeId),
}

/// The keys that a record has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordChange {
    pub owner: NodeId,
    /// Keys with a changed content. It is empty if the owner has written the same content again.
    pub keys: Vec<RecordKey>,
}

#[derive(Debug, Default)]
struct OwnerRecords {
    /// Records ascending by key. A list needs less memory than a tree, whose nodes are half empty:
    /// most owners have a few dozen records, and there are tens of thousands of records in all.
    records: Vec<(RecordKey, StoredRecord)>,
    /// The exclusive or of the hashes of all records.
    digest: u128,
    floor: RecordVersion,
    newest: RecordVersion,
    tombstones: usize,
}

impl OwnerRecords {
    /// The index of the record of a key, or the index at which it belongs.
    fn find(&self, key: &RecordKey) -> Result<usize, usize> {
        self.records.binary_search_by(|(at, _)| at.cmp(key))
    }

    fn get(&self, key: &RecordKey) -> Option<&StoredRecord> {
        let at = self.find(key).ok()?;
        Some(&self.records[at].1)
    }

    fn entries(&self) -> impl Iterator<Item = &StoredRecord> {
        self.records.iter().map(|(_, stored)| stored)
    }
}

#[derive(Debug)]
struct StoredRecord {
    signed: SignedRecord,
    /// The result of [`RecordKey::sync_position`], which is kept because it costs a hash.
    position: u64,
}

/// One line of an owner's listing in anti-entropy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PositionedRecord<'a> {
    pub position: u64,
    pub signed: &'a SignedRecord,
}

#[derive(Debug)]
pub struct RecordStore {
    cluster: ClusterId,
    owners: BTreeMap<NodeId, OwnerRecords>,
    record_count: usize,
}

impl RecordStore {
    pub const fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            owners: BTreeMap::new(),
            record_count: 0,
        }
    }

    /// Accepts a record if it is new, has room and is signed by its owner. The cheapest check comes
    /// first.
    pub fn apply(
        &mut self,
        signed: SignedRecord,
        member_list: &impl MemberKeyLookup,
    ) -> Result<RecordChange, RecordStoreError> {
        let record = signed.record();
        let (owner, version) = (record.owner, record.version);
        let key = record.content.key();
        let member = member_list
            .public_key(owner)
            .ok_or(RecordStoreError::NotMember(owner))?;
        let known = self.owners.get(&owner);
        let stored = known.and_then(|known| known.get(&key));
        if let Some(known) = known
            && version < known.floor
            && key != RecordKey::Floor
        {
            return Err(RecordStoreError::BelowFloor);
        }
        if stored.is_some_and(|stored| !signed.supersedes(&stored.signed)) {
            return Err(RecordStoreError::AlreadyKnown);
        }
        let count = known.map_or(0, |known| known.records.len());
        let room = count < GUARANTEED_RECORDS_PER_OWNER
            || (count < MAX_RECORDS_PER_OWNER && self.record_count < MAX_RECORDS);
        // The floor is always accepted, because it makes room.
        if stored.is_none() && !room && key != RecordKey::Floor {
            return Err(RecordStoreError::Quota(owner));
        }
        if !signed.verify(self.cluster, member) {
            return Err(RecordStoreError::Signature(owner));
        }
        Ok(self.insert(signed, record))
    }

    /// Stores a record. `record` is the decoded form of `signed`.
    fn insert(&mut self, signed: SignedRecord, record: Record) -> RecordChange {
        let Record {
            owner: name,
            version,
            content,
        } = record;
        let key = content.key();
        let owner = self.owners.entry(name).or_default();
        owner.newest = owner.newest.max(version);
        owner.digest ^= signed.hash();
        owner.tombstones += usize::from(matches!(content, RecordContent::Deleted(_)));
        let mut keys = Vec::new();
        match owner.find(&key) {
            Err(at) => {
                // The list grows by an eighth, because doubling it would waste memory.
                if owner.records.len() == owner.records.capacity() {
                    owner.records.reserve_exact(4 + owner.records.len() / 8);
                }
                let position = key.sync_position();
                owner
                    .records
                    .insert(at, (key, StoredRecord { signed, position }));
                self.record_count += 1;
                // A tombstone for an unknown record changes nothing.
                if content.body().is_some() {
                    keys.push(key);
                }
            }
            Ok(at) => {
                let old = std::mem::replace(&mut owner.records[at].1.signed, signed);
                owner.digest ^= old.hash();
                let old = old.record().content;
                owner.tombstones -= usize::from(matches!(old, RecordContent::Deleted(_)));
                if old.body() != content.body() {
                    keys.push(key);
                }
            }
        }
        if let RecordContent::Floor(floor) = content {
            // A lower floor is ignored, because only a hostile owner signs one.
            owner.floor = owner.floor.max(floor);
            let is_below_floor = |stored: &mut StoredRecord| stored.signed.version() < floor;
            for (key, stored) in owner.records.extract_if(.., |(key, stored)| {
                *key != RecordKey::Floor && is_below_floor(stored)
            }) {
                owner.digest ^= stored.signed.hash();
                self.record_count -= 1;
                match stored.signed.record().content {
                    RecordContent::Deleted(_) => owner.tombstones -= 1,
                    _ => keys.push(key),
                }
            }
        }
        RecordChange { owner: name, keys }
    }

    /// Drops all records of nodes that left the roster, and returns their keys.
    pub fn retain_members(&mut self, member_list: &impl MemberKeyLookup) -> Vec<RecordChange> {
        self.owners
            .extract_if(.., |owner, _| member_list.public_key(*owner).is_none())
            .map(|(name, owner)| {
                self.record_count -= owner.records.len();
                let live = |stored: &StoredRecord| stored.signed.record().content.body().is_some();
                RecordChange {
                    owner: name,
                    keys: owner
                        .records
                        .iter()
                        .filter(|(_, stored)| live(stored))
                        .map(|(key, _)| *key)
                        .collect(),
                }
            })
            .collect()
    }

    /// The record of a key, tombstones and floors included.
    pub fn get_signed(&self, owner: NodeId, key: &RecordKey) -> Option<&SignedRecord> {
        let stored = self.owners.get(&owner)?.get(key)?;
        Some(&stored.signed)
    }

    /// The live record of a key.
    pub fn get(&self, owner: NodeId, key: &RecordKey) -> Option<RecordBody> {
        self.get_signed(owner, key)?.record().content.into_body()
    }

    /// Whether a key is alive or deleted.
    pub fn contains(&self, owner: NodeId, key: &RecordKey) -> bool {
        self.get_signed(owner, key).is_some()
    }

    /// The node record of an owner, with the version whose generation is the owner's start.
    pub fn node_record(&self, owner: NodeId) -> Option<(RecordVersion, NodeRecord)> {
        let record = self.get_signed(owner, &RecordKey::Node)?.record();
        match record.content.into_body()? {
            RecordBody::Node(node) => Some((record.version, node)),
            RecordBody::Endpoint(_) | RecordBody::Ephemeral(_) | RecordBody::Row(_) => None,
        }
    }

    /// All live records.
    pub fn live_records(&self) -> impl Iterator<Item = (NodeId, RecordBody)> {
        self.owners.iter().flat_map(|(name, owner)| {
            owner
                .entries()
                .filter_map(|stored| Some((*name, stored.signed.record().content.into_body()?)))
        })
    }

    /// All records of one owner, including tombstones and the floor.
    pub fn records_of(&self, owner: NodeId) -> impl Iterator<Item = &SignedRecord> {
        self.owners
            .get(&owner)
            .into_iter()
            .flat_map(|owner| owner.entries().map(|stored| &stored.signed))
    }

    /// The number of records, including tombstones and floors.
    pub const fn len(&self) -> usize {
        self.record_count
    }

    pub const fn is_empty(&self) -> bool {
        self.record_count == 0
    }

    pub fn tombstone_count(&self, owner: NodeId) -> usize {
        self.owners.get(&owner).map_or(0, |owner| owner.tombstones)
    }

    pub fn newest_version(&self, owner: NodeId) -> RecordVersion {
        self.owners
            .get(&owner)
            .map_or(RecordVersion::default(), |owner| owner.newest)
    }

    pub fn floor(&self, owner: NodeId) -> RecordVersion {
        self.owners
            .get(&owner)
            .map_or(RecordVersion::default(), |owner| owner.floor)
    }

    /// The digest of an owner's records, which is equal on two nodes that hold the same. It covers
    /// only the records of that owner, so an owner that forces a collision hides only its own
    /// records.
    pub fn digest(&self, owner: NodeId) -> u128 {
        self.owners.get(&owner).map_or(0, |owner| owner.digest)
    }

    /// The owners of a bucket with their digests, ascending.
    pub fn bucket_digests(&self, bucket: u8) -> impl Iterator<Item = (NodeId, u128)> {
        let mut first = [0; 16];
        first[0] = bucket;
        let mut last = [0xff; 16];
        last[0] = bucket;
        self.owners
            .range(NodeId::from_bytes(first)..=NodeId::from_bytes(last))
            .map(|(name, owner)| (*name, owner.digest))
    }

    /// One hash per bucket, which is zero for an empty one.
    pub fn bucket_hashes(&self) -> Vec<u64> {
        let mut hashes: Vec<Option<Sha256>> = vec![None; BUCKETS];
        for (name, owner) in &self.owners {
            let bucket = usize::from(name.as_bytes()[0]);
            let hash = hashes[bucket].get_or_insert_default();
            hash.update(name.as_bytes());
            hash.update(owner.digest.to_be_bytes());
        }
        hashes
            .into_iter()
            .map(|hash| {
                hash.map_or(0, |hash| {
                    let hash: [u8; 32] = hash.finalize().into();
                    let mut first = [0; 8];
                    first.copy_from_slice(&hash[..8]);
                    u64::from_be_bytes(first)
                })
            })
            .collect()
    }

    /// An owner's records in the order of places.
    pub fn records_by_position(&self, owner: NodeId) -> Vec<PositionedRecord<'_>> {
        let mut list: Vec<_> = self
            .owners
            .get(&owner)
            .into_iter()
            .flat_map(OwnerRecords::entries)
            .map(|stored| PositionedRecord {
                position: stored.position,
                signed: &stored.signed,
            })
            .collect();
        list.sort_by_key(|listed| listed.position);
        list
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ed25519_dalek::{SigningKey, VerifyingKey};
    use overlay_ebpf::abi::{MacAddr, Vni};
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{gossip::record::EndpointRecord, id::Generation};

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn signing_key(n: u8) -> SigningKey {
        SigningKey::from_bytes(&[n; 32])
    }

    fn id(n: u8) -> NodeId {
        NodeId::of(&signing_key(n).verifying_key())
    }

    fn member_list() -> BTreeMap<NodeId, VerifyingKey> {
        (1..=3)
            .map(|n| (id(n), signing_key(n).verifying_key()))
            .collect()
    }

    fn mac(n: u64) -> MacAddr {
        let n = n.to_be_bytes();
        MacAddr([2, 1, n[4], n[5], n[6], n[7]])
    }

    fn endpoint(n: u64) -> RecordContent {
        RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
            vni: Vni::new(4096).expect("a VNI"),
            mac: mac(n),
            ips: [[10, 0, 0, 1].into()].into(),
            name: Default::default(),
        }))
    }

    fn version(counter: u64) -> RecordVersion {
        RecordVersion {
            generation: Generation(1),
            counter,
        }
    }

    fn signed_by(n: u8, counter: u64, content: RecordContent) -> SignedRecord {
        let record = Record {
            owner: id(1),
            version: version(counter),
            content,
        };
        SignedRecord::new(record, CLUSTER, &signing_key(n)).expect("valid")
    }

    fn signed(counter: u64, content: RecordContent) -> SignedRecord {
        signed_by(1, counter, content)
    }

    #[test]
    fn the_highest_version_wins_in_any_order() {
        let (old, new) = (signed(1, endpoint(1)), signed(2, endpoint(1)));
        let mut store = RecordStore::new(CLUSTER);
        store.apply(new.clone(), &member_list()).expect("new");
        assert_eq!(
            store.apply(old.clone(), &member_list()),
            Err(RecordStoreError::AlreadyKnown)
        );
        let mut other = RecordStore::new(CLUSTER);
        other.apply(old, &member_list()).expect("new");
        let change = other.apply(new, &member_list()).expect("newer");
        assert_eq!(change.keys, [], "the same content says nothing new");
        assert_eq!(store.digest(id(1)), other.digest(id(1)));
        assert_eq!(store.bucket_hashes(), other.bucket_hashes());
    }

    #[test]
    fn equal_versions_resolve_deterministically() {
        let mut second = endpoint(1);
        if let RecordContent::Live(RecordBody::Endpoint(endpoint)) = &mut second {
            endpoint.name = "other".into();
        }
        let both = [signed(1, endpoint(1)), signed(1, second)];
        let mut stores = [RecordStore::new(CLUSTER), RecordStore::new(CLUSTER)];
        for (store, order) in stores.iter_mut().zip([[0, 1], [1, 0]]) {
            for index in order {
                let _settled = store.apply(both[index].clone(), &member_list());
            }
        }
        assert_eq!(stores[0].digest(id(1)), stores[1].digest(id(1)));
    }

    #[test]
    fn forged_and_non_member_records_are_rejected() {
        let mut store = RecordStore::new(CLUSTER);
        let forged = signed_by(2, 1, endpoint(1));
        assert_eq!(
            store.apply(forged, &member_list()),
            Err(RecordStoreError::Signature(id(1)))
        );
        let mut roster = member_list();
        roster.remove(&id(1));
        let non_member = signed(1, endpoint(1));
        assert_eq!(
            store.apply(non_member, &roster),
            Err(RecordStoreError::NotMember(id(1)))
        );
        assert!(store.is_empty());
    }

    #[test]
    fn tombstone_and_floor_prevent_resurrection() {
        let mut store = RecordStore::new(CLUSTER);
        let key = endpoint(1).key();
        let old = signed(1, endpoint(1));
        store.apply(old.clone(), &member_list()).expect("new");
        let change = store.apply(signed(2, RecordContent::Deleted(key)), &member_list());
        assert_eq!(change.expect("newer").keys, [key]);
        assert_eq!(store.get(id(1), &key), None);
        assert_eq!(
            store.apply(old.clone(), &member_list()),
            Err(RecordStoreError::AlreadyKnown)
        );
        assert_eq!((store.len(), store.tombstone_count(id(1))), (1, 1));

        let change = store.apply(signed(4, RecordContent::Floor(version(3))), &member_list());
        assert_eq!(
            change.expect("newer").keys,
            [],
            "a tombstone's end is no news"
        );
        assert_eq!((store.len(), store.tombstone_count(id(1))), (1, 0));
        assert_eq!(
            store.apply(old, &member_list()),
            Err(RecordStoreError::BelowFloor)
        );
        store
            .apply(signed(3, endpoint(1)), &member_list())
            .expect("above the floor");
    }

    #[test]
    fn floor_never_decreases() {
        let mut store = RecordStore::new(CLUSTER);
        store
            .apply(signed(9, RecordContent::Floor(version(8))), &member_list())
            .expect("new");
        store
            .apply(signed(10, RecordContent::Floor(version(2))), &member_list())
            .expect("a newer record, if a lying one");
        assert_eq!(store.floor(id(1)), version(8));
        assert_eq!(
            store.apply(signed(5, endpoint(1)), &member_list()),
            Err(RecordStoreError::BelowFloor)
        );
    }

    #[test]
    fn removing_a_member_drops_its_records() {
        let mut store = RecordStore::new(CLUSTER);
        store
            .apply(signed(1, endpoint(1)), &member_list())
            .expect("new");
        let mut roster = member_list();
        roster.remove(&id(1));
        let changes = store.retain_members(&roster);
        assert_eq!(changes.len(), 1);
        assert_eq!(changes[0].keys, [endpoint(1).key()]);
        assert_eq!((store.len(), store.digest(id(1))), (0, 0));
    }

    #[test]
    fn owner_at_quota_can_still_raise_its_floor() {
        let mut store = RecordStore::new(CLUSTER);
        for n in 0..MAX_RECORDS_PER_OWNER as u64 {
            // The records are inserted without `apply`, because signing and checking 4,096 of them
            // would add nothing to the test.
            let signed = signed(n, endpoint(n));
            let record = signed.record();
            store.insert(signed, record);
        }
        let more = MAX_RECORDS_PER_OWNER as u64;
        assert_eq!(
            store.apply(signed(more, endpoint(more)), &member_list()),
            Err(RecordStoreError::Quota(id(1)))
        );
        store
            .apply(signed(more, endpoint(0)), &member_list())
            .expect("a key it has");
        let change = store.apply(
            signed(more + 1, RecordContent::Floor(version(more))),
            &member_list(),
        );
        assert_eq!(
            change.expect("has room").keys.len(),
            MAX_RECORDS_PER_OWNER - 1
        );
        assert_eq!(store.len(), 2);
    }

    proptest! {
        /// Steps of one owner, delivered to two nodes in any order with repetitions, leave both with the
        /// owner's own state as soon as each has seen each.
        #[test]
        fn stores_converge_in_any_delivery_order(
            steps in prop::collection::vec((0u64..6, 0u8..5), 1..30),
            order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
        ) {
            let mut written = Vec::new();
            let mut alive = BTreeSet::new();
            let mut counter = 0;
            for (n, operation) in steps {
                let mut write = |content| {
                    counter += 1;
                    written.push(signed(counter, content));
                    counter
                };
                match operation {
                    0..=2 => {
                        write(endpoint(n));
                        alive.insert(endpoint(n).key());
                    }
                    3 => {
                        write(RecordContent::Deleted(endpoint(n).key()));
                        alive.remove(&endpoint(n).key());
                    }
                    _ => {
                        let from = write(endpoint(6));
                        alive.insert(endpoint(6).key());
                        for n in 0..6 {
                            if alive.contains(&endpoint(n).key()) {
                                write(endpoint(n));
                            }
                        }
                        write(RecordContent::Floor(version(from)));
                    }
                }
            }
            let roster = member_list();
            let mut stores = [RecordStore::new(CLUSTER), RecordStore::new(CLUSTER)];
            for index in order {
                let _settled = stores[0].apply(index.get(&written).clone(), &roster);
            }
            for record in &written {
                let _settled = stores[0].apply(record.clone(), &roster);
            }
            for record in written.iter().rev().chain(&written) {
                let _settled = stores[1].apply(record.clone(), &roster);
            }
            for store in &stores {
                let stored: BTreeSet<_> = store.live_records().map(|(_, body)| body.key()).collect();
                prop_assert_eq!(&stored, &alive);
            }
            prop_assert_eq!(stores[0].bucket_hashes(), stores[1].bucket_hashes());
        }
    }
}
