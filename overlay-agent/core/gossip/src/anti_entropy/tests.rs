//! Tests of anti-entropy exchanges between in-memory record stores.

use std::collections::BTreeMap;

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_cluster::id::{ClusterId, Generation, NodeId};
use overlay_ebpf::abi::{MacAddr, Vni};
use proptest::prelude::*;

use super::*;
use crate::{
    record::{EndpointRecord, Record, RecordBody, RecordContent, RecordVersion, SignedRecord},
    store::RecordStore,
};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

type Members = BTreeMap<NodeId, VerifyingKey>;

fn signing_key(n: u8) -> SigningKey {
    overlay_cluster::testing::signing_key(n)
}

fn id(n: u8) -> NodeId {
    NodeId::of(&signing_key(n).verifying_key())
}

fn member_list(nodes: u8) -> Members {
    (1..=nodes)
        .map(|n| (id(n), signing_key(n).verifying_key()))
        .collect()
}

fn version(counter: u64) -> RecordVersion {
    RecordVersion {
        generation: Generation(1),
        counter,
    }
}

fn endpoint(n: u16) -> RecordContent {
    let [high, low] = n.to_be_bytes();
    RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
        vni: Vni::new(4096).expect("a VNI"),
        mac: MacAddr([2, 0, 0, 0, high, low]),
        ips: [[10, 0, high, low].into()].into(),
        name: Default::default(),
    }))
}

fn signed_record(owner: u8, counter: u64, content: RecordContent) -> SignedRecord {
    let record = Record {
        owner: id(owner),
        version: version(counter),
        content,
    };
    SignedRecord::new(record, CLUSTER, &signing_key(owner)).expect("valid")
}

/// Runs one exchange to completion. Returns the total size of all messages and the size of the
/// largest message, in bytes.
fn exchange(
    local: &mut RecordStore,
    remote: &mut RecordStore,
    member_list: &Members,
) -> (usize, usize) {
    let (mut initiator, mut request) = SyncInitiator::start(id(2), false, local);
    let (mut all, mut largest) = (0, 0);
    loop {
        let mut responder = decode_request(&request).expect("well formed");
        for record in std::mem::take(&mut responder.records) {
            let _settled = remote.apply(record, member_list);
        }
        let reply = responder.reply(remote, member_list, std::iter::empty());
        for message in [&request, &reply] {
            all += message.len();
            largest = largest.max(message.len());
        }
        let progress = initiator.receive(&reply, local).expect("well formed");
        for record in progress.records {
            let _settled = local.apply(record, member_list);
        }
        match initiator
            .next_request(local)
            .expect("within the round limit")
        {
            Some(next) => request = next,
            None => return (all, largest),
        }
    }
}

fn store(records: impl IntoIterator<Item = SignedRecord>, member_list: &Members) -> RecordStore {
    let mut store = RecordStore::new(CLUSTER);
    for record in records {
        store.apply(record, member_list).expect("new");
    }
    store
}

#[test]
fn equal_stores_sync_in_two_short_messages() {
    let members = member_list(3);
    let records = || (1..=3).map(|n| signed_record(n, 1, endpoint(1)));
    let mut stores = [store(records(), &members), store(records(), &members)];
    let [one, other] = &mut stores;
    let (all, _) = exchange(one, other, &members);
    assert!(all < 32, "{all} bytes");
}

#[test]
fn one_anti_entropy_exchange_converges_large_record_stores() {
    let members = member_list(20);
    let many = (0..2000u16).map(|n| signed_record(1, u64::from(n), endpoint(n)));
    let few = (2..=20).map(|n| signed_record(n, 1, endpoint(1)));
    let mut full = store(many.chain(few), &members);
    let mut empty = RecordStore::new(CLUSTER);
    let (_, largest) = exchange(&mut empty, &mut full, &members);
    assert_eq!(empty.bucket_hashes(), full.bucket_hashes());
    assert!(largest < MAX_MESSAGE_LEN / 2, "{largest} bytes");

    let mut other = RecordStore::new(CLUSTER);
    exchange(&mut full, &mut other, &members);
    assert_eq!(other.bucket_hashes(), full.bucket_hashes());
}

#[test]
fn syncing_a_single_changed_record_transfers_little_data() {
    let members = member_list(20);
    let records =
        || (1..=20u8).flat_map(|n| (0..40).map(move |e| signed_record(n, e, endpoint(e as u16))));
    let mut stores = [store(records(), &members), store(records(), &members)];
    let [one, other] = &mut stores;
    other
        .apply(signed_record(1, 99, endpoint(3)), &members)
        .expect("new");
    let (all, _) = exchange(one, other, &members);
    assert_eq!(one.bucket_hashes(), other.bucket_hashes());
    assert!(all < 5000, "{all} bytes");
}

#[test]
fn anti_entropy_drops_records_below_the_owners_version_floor() {
    let members = member_list(1);
    let mut stale = store(
        (0..10).map(|n| signed_record(1, u64::from(n), endpoint(n))),
        &members,
    );
    let kept = [
        signed_record(1, 10, endpoint(0)),
        signed_record(1, 11, RecordContent::Floor(version(10))),
    ];
    let mut current = store(kept, &members);
    exchange(&mut current, &mut stale, &members);
    assert_eq!((current.len(), stale.len()), (2, 2));
    assert_eq!(current.bucket_hashes(), stale.bucket_hashes());
}

#[test]
fn records_of_non_members_are_not_synced() {
    let both = member_list(2);
    let mut one = store(
        [
            signed_record(1, 1, endpoint(1)),
            signed_record(2, 1, endpoint(1)),
        ],
        &both,
    );
    let mut other = RecordStore::new(CLUSTER);
    exchange(&mut one, &mut other, &member_list(1));
    assert_eq!(other.len(), 1);
}

#[test]
fn only_starting_nodes_receive_the_list_of_down_members() {
    let members = member_list(1);
    let store = store([signed_record(1, 1, endpoint(1))], &members);
    for fresh in [true, false] {
        let (mut initiator, request) = SyncInitiator::start(id(2), fresh, &store);
        let responder = decode_request(&request).expect("well formed");
        let reply = responder.reply(&store, &members, [id(9)].into_iter());
        let progress = initiator.receive(&reply, &store).expect("well formed");
        assert_eq!(progress.down.len(), usize::from(fresh));
    }
}

#[test]
fn endless_anti_entropy_exchange_is_aborted() {
    let members = member_list(1);
    let store = store([signed_record(1, 1, endpoint(1))], &members);
    let (mut initiator, _) = SyncInitiator::start(id(2), false, &store);
    let buckets = message::encode(&message::SyncResponse::Buckets {
        hashes: vec![0; 256],
        down: Vec::new(),
    });
    initiator.receive(&buckets, &store).expect("well formed");
    initiator
        .next_request(&store)
        .expect("the exchange continues");
    let differ = message::encode(&message::SyncResponse::Differ {
        owners: vec![id(1)],
    });
    initiator.receive(&differ, &store).expect("well formed");
    let nothing = message::encode(&message::SyncResponse::Delta {
        records: Vec::new(),
        wanted: Vec::new(),
        done: 0,
        resume: 0,
    });
    let mut rounds = 0;
    let error = loop {
        match initiator.next_request(&store) {
            Ok(_) => initiator.receive(&nothing, &store).expect("well formed"),
            Err(error) => break error,
        };
        rounds += 1;
    };
    assert_eq!(error, SyncError::TooManyRounds);
    assert!(rounds < 10_000);
}

/// Returns the shortest of five run times of `work`, which filters out noise from other load on the
/// machine.
#[expect(clippy::disallowed_types, reason = "measured is the code, not time")]
fn min_elapsed(mut work: impl FnMut()) -> std::time::Duration {
    let time = |_| {
        let start = std::time::Instant::now();
        work();
        start.elapsed()
    };
    (0..5).map(time).min().expect("at least one run")
}

#[test]
fn sync_message_that_repeats_a_record_owner_is_processed_quickly() {
    let members = member_list(1);
    let store = store(
        (0..2000).map(|n| signed_record(1, u64::from(n), endpoint(n))),
        &members,
    );
    let listing = message::Listing {
        owner: id(1),
        from: 0,
        to: 0,
        entries: Vec::new(),
    };
    let request = message::encode(&message::SyncRequest::Versions {
        records: Vec::new(),
        listings: vec![listing; message::MAX_LISTED_RECORDS],
    });
    let elapsed = min_elapsed(|| {
        let responder = decode_request(&request).expect("well formed");
        responder.reply(&store, &members, std::iter::empty());
    });
    assert!(elapsed.as_millis() < 20, "{elapsed:?}");

    // The initiator must be equally fast when a response requests the same record many times.
    let (mut initiator, _) = SyncInitiator::start(id(2), false, &store);
    let reply = |message| message::encode(&message);
    let buckets = reply(message::SyncResponse::Buckets {
        hashes: vec![0; 256],
        down: Vec::new(),
    });
    let differ = reply(message::SyncResponse::Differ {
        owners: vec![id(1)],
    });
    let delta = reply(message::SyncResponse::Delta {
        records: Vec::new(),
        wanted: vec![(id(1), 0); message::MAX_LISTED_RECORDS],
        done: 0,
        resume: 0,
    });
    initiator.receive(&buckets, &store).expect("well formed");
    initiator
        .next_request(&store)
        .expect("the exchange continues");
    initiator.receive(&differ, &store).expect("well formed");
    initiator
        .next_request(&store)
        .expect("the exchange continues");
    let elapsed = min_elapsed(|| {
        initiator.receive(&delta, &store).expect("well formed");
        initiator
            .next_request(&store)
            .expect("the exchange continues");
    });
    assert!(elapsed.as_millis() < 20, "{elapsed:?}");
}

#[test]
fn oversized_record_batch_is_rejected() {
    let record = signed_record(1, 1, endpoint(1)).bytes().to_vec();
    let max_records = message::BATCH_BYTES / record.len();
    assert!(decode_request(&request_with_records(vec![record.clone(); max_records])).is_ok());
    let error =
        decode_request(&request_with_records(vec![record; 2 * max_records])).expect_err("too many");
    assert_eq!(error, SyncError::Malformed);
}

proptest! {
    #[test]
    fn anti_entropy_never_panics_on_arbitrary_bytes(mut bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let members = member_list(1);
        let store = store([signed_record(1, 1, endpoint(1))], &members);
        // Prepend a valid version byte, so that the input reaches the decoder.
        bytes.insert(0, 1);
        if let Ok(responder) = decode_request(&bytes) {
            responder.reply(&store, &members, std::iter::empty());
        }
        let (mut initiator, _) = SyncInitiator::start(id(2), true, &store);
        if initiator.receive(&bytes, &store).is_ok() {
            initiator.next_request(&store).expect("the second round");
        }
    }

    #[test]
    fn anti_entropy_requests_round_trip(
        records in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..5),
        places in prop::collection::btree_set(any::<u64>(), 0..20),
        owner: [u8; 16], tag: u32,
    ) {
        let entries = places
            .iter()
            .map(|place| message::ListingEntry { position: *place, version: version(*place), tag })
            .collect();
        let listing = message::Listing {
            owner: NodeId::from_bytes(owner),
            from: 0,
            to: u64::MAX,
            entries,
        };
        let request = message::SyncRequest::Versions { records, listings: vec![listing] };
        let read: message::SyncRequest = message::decode(&message::encode(&request)).expect("reads");
        prop_assert_eq!(read, request);
    }
}
