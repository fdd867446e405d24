//! Stores the newest gossip record for each owner and key, and tracks deletions.
//!
//! Among the records with the same owner and key, the highest version wins. Only the owner assigns
//! versions, so there are no concurrent writers and no clock is needed.
//!
//! # Deletions
//!
//! An owner deletes a record by publishing a tombstone with a higher version. A node that has the
//! tombstone rejects the old record from any sender. A tombstone is discarded in two cases:
//!
//! - The owner leaves the member list. All its records are dropped, and no more are accepted.
//! - The owner raises its *floor*, a signed record that invalidates all of the owner's records
//!   below some version F. Before that, the owner republishes every live record above F and gives
//!   the records time to propagate. A node that has the floor drops and rejects every record below
//!   F, including tombstones, and keeps the floor as long as the owner is a member. A deleted
//!   record is older than its tombstone, which is below F, so the deleted record cannot reappear.
//!   The floor never decreases, because it is itself a versioned record and an owner never signs a
//!   lower floor.
//!
//! Tombstones never expire by age. A node that was offline for longer than the expiry time would
//! reintroduce the deleted record.

use std::sync::{Arc, OnceLock};

use overlay_cluster::id::{ClusterId, NodeId};
use overlay_primitives::shared_map::SharedMap;
use sha2::{Digest as _, Sha256};

use super::{
    member_keys::MemberKeyLookup,
    record::{
        NodeRecord, PackedRecords, Record, RecordBody, RecordContent, RecordKey, RecordVersion,
        SignatureVerifier, SignedRecord, StoredRecord,
    },
};

/// Maximum number of records per owner, including tombstones. This is sized for about 1,000
/// endpoints per node, each with two or three rows.
pub const MAX_RECORDS_PER_OWNER: usize = 8192;
/// Limit on the total number of records. Once it is reached, only owners with fewer than
/// [`GUARANTEED_RECORDS_PER_OWNER`] records can add more. This is sized for 150,000 endpoints with
/// up to three rows each, and their tombstones.
pub const MAX_RECORDS: usize = 1 << 20;
/// Number of records that each member may store even when the store is full.
pub const GUARANTEED_RECORDS_PER_OWNER: usize = 64;

/// Number of buckets into which anti-entropy groups the owners. The first byte of the node id,
/// which is a hash, selects the bucket.
pub const BUCKETS: usize = 256;

/// The reason why the store rejected a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordStoreError {
    /// The store already has this record or a newer version of it.
    #[error(
        "this node already has the gossip record or a newer version of it, so the received copy \
         is ignored"
    )]
    AlreadyKnown,
    /// The record's version is below its owner's floor.
    #[error("the gossip record was revoked by the node that published it")]
    BelowFloor,
    /// The owner is not in the member list.
    #[error("the gossip record belongs to node {0}, which is not in the member list")]
    NotMember(NodeId),
    /// The record is not signed by its owner.
    #[error(
        "the gossip record claims to be from node {0}, but is not signed by that node: a host \
         that has the cluster's gossip encryption key forged it"
    )]
    Signature(NodeId),
    /// The owner has reached its record quota.
    #[error(
        "node {0} has reached the maximum number of gossip records (announcements, such as its \
         endpoints), so further records from that node are rejected"
    )]
    Quota(NodeId),
}

/// Lists which of an owner's records were added, modified or deleted by an update to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordChange {
    pub owner: NodeId,
    /// The keys whose content changed. Empty if the owner republished identical content.
    pub keys: Vec<RecordKey>,
    /// Whether the record replaced an older version with identical content.
    pub is_renewal: bool,
}

#[derive(Debug, Clone, Default)]
struct OwnerRecords {
    records: PackedRecords,
    /// The XOR of the hashes of all of this owner's records.
    digest: u128,
    floor: RecordVersion,
    newest: RecordVersion,
    tombstones: usize,
}

/// The verified records of all members. Clones share the records of unchanged owners.
#[derive(Debug, Clone)]
pub struct RecordStore {
    cluster: ClusterId,
    owners: SharedMap<NodeId, Arc<OwnerRecords>>,
    record_count: usize,
    /// The cached result of [`Self::root_hash`]. Every change of `owners` must clear it.
    root_hash: OnceLock<u64>,
}

impl RecordStore {
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            owners: SharedMap::new(),
            record_count: 0,
            root_hash: OnceLock::new(),
        }
    }

    /// Stores a record if it is newer than the stored version, fits the quota and is signed by its
    /// owner. The expensive signature check runs last.
    pub fn apply(
        &mut self,
        signed: SignedRecord,
        member_list: &impl MemberKeyLookup,
    ) -> Result<RecordChange, RecordStoreError> {
        let verifier = &mut SignatureVerifier::default();
        self.apply_decoded(&signed, signed.record(), member_list, verifier)
    }

    /// Like [`Self::apply`]. `record` must be the decoded form of `signed`.
    pub(crate) fn apply_decoded(
        &mut self,
        signed: &SignedRecord,
        record: Record,
        member_list: &impl MemberKeyLookup,
        verifier: &mut SignatureVerifier,
    ) -> Result<RecordChange, RecordStoreError> {
        let (owner, version) = (record.owner, record.version);
        let key = record.content.key();
        let member = member_list
            .public_key(owner)
            .ok_or(RecordStoreError::NotMember(owner))?;
        let known = self.owners.get(&owner);
        let stored = known.and_then(|known| known.records.get(owner, &key));
        if let Some(known) = known
            && version < known.floor
            && key != RecordKey::Floor
        {
            return Err(RecordStoreError::BelowFloor);
        }
        if stored.is_some_and(|stored| !stored.is_superseded_by(signed)) {
            return Err(RecordStoreError::AlreadyKnown);
        }
        let count = known.map_or(0, |known| known.records.len());
        let room = count < GUARANTEED_RECORDS_PER_OWNER
            || (count < MAX_RECORDS_PER_OWNER && self.record_count < MAX_RECORDS);
        // A floor record is exempt from the quota, because it frees space.
        if stored.is_none() && !room && key != RecordKey::Floor {
            return Err(RecordStoreError::Quota(owner));
        }
        if !signed.verify_with(self.cluster, member, verifier) {
            return Err(RecordStoreError::Signature(owner));
        }
        Ok(self.insert(signed, record))
    }

    /// Stores a record without checking it. `record` must be the decoded form of `signed`.
    fn insert(&mut self, signed: &SignedRecord, record: Record) -> RecordChange {
        let Record {
            owner: name,
            version,
            content,
        } = record;
        let key = content.key();
        self.root_hash.take();
        let owner = Arc::make_mut(self.owners.get_or_default(name));
        owner.newest = owner.newest.max(version);
        owner.digest ^= signed.hash();
        owner.tombstones += usize::from(matches!(content, RecordContent::Deleted(_)));
        let (mut keys, mut is_renewal) = (Vec::new(), false);
        match owner.records.insert(signed, key) {
            None => {
                self.record_count += 1;
                // Report a change only for a live record. A tombstone for an unknown key changes no
                // content.
                if content.body().is_some() {
                    keys.push(key);
                }
            }
            Some(old) => {
                owner.digest ^= old.hash();
                let old = old.record().content;
                owner.tombstones -= usize::from(matches!(old, RecordContent::Deleted(_)));
                is_renewal = old.body() == content.body();
                if !is_renewal {
                    keys.push(key);
                }
            }
        }
        if let RecordContent::Floor(floor) = content {
            // Never lower the floor (the owner's minimum valid record version). Only a malicious
            // owner would sign a lower floor.
            owner.floor = owner.floor.max(floor);
            owner.records.retain(name, |stored| {
                if stored.key() == RecordKey::Floor || stored.version() >= floor {
                    return true;
                }
                let signed = stored.signed();
                owner.digest ^= signed.hash();
                self.record_count -= 1;
                match signed.record().content {
                    RecordContent::Deleted(_) => owner.tombstones -= 1,
                    _ => keys.push(stored.key()),
                }
                false
            });
        }
        RecordChange {
            owner: name,
            keys,
            is_renewal,
        }
    }

    /// Drops all records of `owner`, and returns the keys of the live records among them.
    pub fn remove_owner(&mut self, owner: NodeId) -> Vec<RecordKey> {
        self.root_hash.take();
        let removed = self.owners.remove(&owner).unwrap_or_default();
        self.record_count -= removed.records.len();
        let records = removed.records.iter(owner);
        let live = records.filter(|stored| stored.record().content.body().is_some());
        live.map(StoredRecord::key).collect()
    }

    fn stored(&self, owner: NodeId, key: &RecordKey) -> Option<StoredRecord<'_>> {
        self.owners.get(&owner)?.records.get(owner, key)
    }

    /// Returns the signed record for a key, even if it is a tombstone or a floor.
    pub fn get_signed(&self, owner: NodeId, key: &RecordKey) -> Option<SignedRecord> {
        self.stored(owner, key).map(StoredRecord::signed)
    }

    /// Returns the body of the record for a key, or `None` if the record is missing or deleted.
    pub fn get(&self, owner: NodeId, key: &RecordKey) -> Option<RecordBody> {
        self.stored(owner, key)?.record().content.into_body()
    }

    /// Returns whether the store has any record for the key, including a tombstone.
    pub fn contains(&self, owner: NodeId, key: &RecordKey) -> bool {
        self.stored(owner, key).is_some()
    }

    /// Returns the owner's node record and its version. The version's generation identifies the
    /// owner's current agent run.
    pub fn node_record(&self, owner: NodeId) -> Option<(RecordVersion, NodeRecord)> {
        let record = self.stored(owner, &RecordKey::Node)?.record();
        match record.content.into_body()? {
            RecordBody::Node(node) => Some((record.version, node)),
            RecordBody::Endpoint(_) | RecordBody::Ephemeral(_) | RecordBody::Row(_) => None,
        }
    }

    /// Iterates over the records of all owners, skipping tombstones and floors.
    pub fn live_records(&self) -> impl Iterator<Item = (NodeId, RecordBody)> {
        self.owners.iter().flat_map(|(name, owner)| {
            owner
                .records
                .iter(*name)
                .filter_map(|stored| Some((*name, stored.record().content.into_body()?)))
        })
    }

    /// Iterates over one owner's records, including tombstones and the floor.
    pub fn records_of(&self, owner: NodeId) -> impl Iterator<Item = StoredRecord<'_>> {
        let known = self.owners.get(&owner).into_iter();
        known.flat_map(move |known| known.records.iter(owner))
    }

    /// Iterates over one owner's live records whose keys pass `filter`. Only these are decoded.
    pub fn bodies_of(
        &self,
        owner: NodeId,
        filter: fn(&RecordKey) -> bool,
    ) -> impl Iterator<Item = RecordBody> {
        self.records_of(owner)
            .filter(move |stored| filter(&stored.key()))
            .filter_map(|stored| stored.record().content.into_body())
    }

    /// Returns the number of records, including tombstones and floors.
    pub const fn len(&self) -> usize {
        self.record_count
    }

    pub const fn is_empty(&self) -> bool {
        self.record_count == 0
    }

    /// Returns the number of records that count toward an owner's quota.
    pub fn record_count_of(&self, owner: NodeId) -> usize {
        let known = self.owners.get(&owner);
        known.map_or(0, |known| known.records.len())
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

    /// Returns the digest of an owner's records. Two nodes have the same digest if they hold the
    /// same records of that owner.
    ///
    /// Each digest covers a single owner, so an owner that crafts a collision can hide only its own
    /// records.
    pub fn digest(&self, owner: NodeId) -> u128 {
        self.owners.get(&owner).map_or(0, |owner| owner.digest)
    }

    /// Iterates over the owners in a bucket and their digests, in ascending order of node id.
    pub fn bucket_digests(&self, bucket: u8) -> impl Iterator<Item = (NodeId, u128)> {
        let mut first = [0; 16];
        first[0] = bucket;
        let mut last = [0xff; 16];
        last[0] = bucket;
        self.owners
            .range(NodeId::from_bytes(first)..=NodeId::from_bytes(last))
            .map(|(name, owner)| (*name, owner.digest))
    }

    /// Returns a hash of the owner digests in each bucket. The hash of an empty bucket is zero.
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
            .map(|hash| hash.map_or(0, finalize_u64))
            .collect()
    }

    /// Hashes all bucket hashes into one value that summarizes the whole store. Every anti-entropy
    /// exchange starts by comparing this value.
    pub fn root_hash(&self) -> u64 {
        *self.root_hash.get_or_init(|| {
            let mut hash = Sha256::new();
            for bucket in self.bucket_hashes() {
                hash.update(bucket.to_be_bytes());
            }
            finalize_u64(hash)
        })
    }

    /// Returns an owner's records, sorted by sync position.
    pub fn records_by_position(&self, owner: NodeId) -> Vec<StoredRecord<'_>> {
        let mut list: Vec<_> = self.records_of(owner).collect();
        list.sort_by_key(|stored| stored.position());
        list
    }
}

/// Returns the first eight bytes of the hash as a big-endian number.
fn finalize_u64(hash: Sha256) -> u64 {
    let hash: [u8; 32] = hash.finalize().into();
    let mut first = [0; 8];
    first.copy_from_slice(&hash[..8]);
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use ed25519_dalek::{SigningKey, VerifyingKey};
    use overlay_cluster::id::Generation;
    use overlay_ebpf::abi::{MacAddr, Vni};
    use proptest::prelude::*;

    use super::*;
    use crate::record::EndpointRecord;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn signing_key(n: u8) -> SigningKey {
        overlay_cluster::testing::signing_key(n)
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
    fn highest_record_version_wins_in_any_delivery_order() {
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
        assert_eq!(change.keys, [], "identical content is not a change");
        assert_eq!(store.digest(id(1)), other.digest(id(1)));
        assert_eq!(store.bucket_hashes(), other.bucket_hashes());
    }

    #[test]
    fn gossip_records_of_equal_version_resolve_the_same_in_any_order() {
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
        let mut members = member_list();
        members.remove(&id(1));
        let non_member = signed(1, endpoint(1));
        assert_eq!(
            store.apply(non_member, &members),
            Err(RecordStoreError::NotMember(id(1)))
        );
        assert!(store.is_empty());
    }

    #[test]
    fn tombstone_and_version_floor_keep_a_deleted_record_from_returning() {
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
            "dropping a tombstone is not a change"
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
    fn minimum_accepted_record_version_never_decreases() {
        let mut store = RecordStore::new(CLUSTER);
        store
            .apply(signed(9, RecordContent::Floor(version(8))), &member_list())
            .expect("new");
        store
            .apply(signed(10, RecordContent::Floor(version(2))), &member_list())
            .expect("a newer floor record is stored");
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
        assert_eq!(store.remove_owner(id(1)), [endpoint(1).key()]);
        assert_eq!((store.len(), store.digest(id(1))), (0, 0));
    }

    #[test]
    fn root_hash_follows_every_change() {
        let mut store = RecordStore::new(CLUSTER);
        let empty = store.root_hash();
        let mut seen = BTreeSet::from([empty]);
        let floor = RecordContent::Floor(version(3));
        for (counter, content) in [(1, endpoint(1)), (2, endpoint(1)), (4, floor)] {
            store
                .apply(signed(counter, content), &member_list())
                .expect("newer");
            assert!(seen.insert(store.root_hash()));
        }
        store.remove_owner(id(1));
        assert_eq!(store.root_hash(), empty);
    }

    #[test]
    fn node_at_its_record_quota_can_still_raise_its_version_floor() {
        let mut store = RecordStore::new(CLUSTER);
        for n in 0..MAX_RECORDS_PER_OWNER as u64 {
            // Bypass `apply`, because verifying thousands of signatures would only slow down the
            // test.
            let signed = signed(n, endpoint(n));
            let record = signed.record();
            store.insert(&signed, record);
        }
        let more = MAX_RECORDS_PER_OWNER as u64;
        assert_eq!(
            store.apply(signed(more, endpoint(more)), &member_list()),
            Err(RecordStoreError::Quota(id(1)))
        );
        store
            .apply(signed(more, endpoint(0)), &member_list())
            .expect("updating an existing key needs no quota");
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
        /// Rows are written, replaced and deleted while the owner's dictionary grows. A floor then
        /// removes the older records.
        #[test]
        fn store_returns_exactly_the_bytes_that_the_owner_signed(
            steps in prop::collection::vec((0u64..6, 0u8..5, "[ab]{0,300}"), 1..20),
            floor in prop::option::of(120u64..140),
        ) {
            let mut store = RecordStore::new(CLUSTER);
            let mut newest = BTreeMap::new();
            for (counter, (n, operation, name)) in (120u64..).zip(steps) {
                let row = RecordBody::Row(crate::testing::row(mac(n), "names", name));
                let content = match operation {
                    0 => endpoint(n),
                    1 => RecordContent::Deleted(row.key()),
                    _ => RecordContent::Live(row),
                };
                let (key, written) = (content.key(), signed(counter, content));
                store.insert(&written, written.record());
                newest.insert(key, written);
            }
            if let Some(floor) = floor.map(version) {
                let written = signed(140, RecordContent::Floor(floor));
                store.insert(&written, written.record());
                newest.retain(|_, it| it.version() >= floor);
                newest.insert(RecordKey::Floor, written);
            }
            prop_assert_eq!(store.records_of(id(1)).count(), newest.len());
            for stored in store.records_of(id(1)) {
                let written = &newest[&stored.key()];
                prop_assert_eq!(&stored.signed(), written);
                prop_assert_eq!(stored.record(), written.record());
                prop_assert_eq!(u128::from(stored.tag()), written.hash() >> 96);
                prop_assert_eq!(stored.position(), stored.key().sync_position());
                prop_assert!(!stored.is_superseded_by(written));
            }
            let digest = newest.values().fold(0, |digest, it| digest ^ it.hash());
            prop_assert_eq!(store.digest(id(1)), digest);
        }

        /// Two stores receive one owner's writes in different orders and with duplicates. Both must
        /// end up with the owner's state once they have received every write.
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
            let members = member_list();
            let mut stores = [RecordStore::new(CLUSTER), RecordStore::new(CLUSTER)];
            for index in order {
                let _settled = stores[0].apply(index.get(&written).clone(), &members);
            }
            for record in &written {
                let _settled = stores[0].apply(record.clone(), &members);
            }
            for record in written.iter().rev().chain(&written) {
                let _settled = stores[1].apply(record.clone(), &members);
            }
            for store in &stores {
                let stored: BTreeSet<_> = store.live_records().map(|(_, body)| body.key()).collect();
                prop_assert_eq!(&stored, &alive);
            }
            prop_assert_eq!(stores[0].bucket_hashes(), stores[1].bucket_hashes());
        }
    }
}
