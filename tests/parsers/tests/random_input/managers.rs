//! The fuzz target for Raft messages between managers.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, StoredMembership,
    raft::{AppendEntriesResponse, InstallSnapshotResponse},
};
use overlay_cluster::{id::NodeId, replicated::command::Command};
use overlay_control::raft::RaftPayload;
use overlay_ebpf::abi::PeerIndex;
use overlay_managers::{
    address::ManagerAddress,
    store::Proposal,
    wire::{
        AppendRequest, AppendResponse, InboundMessage, RaftVoteRequest, RaftVoteResponse,
        SnapshotChunkRequest, SnapshotChunkResponse, decode, encode,
    },
};
use overlay_primitives::time::Timestamp;
use serde::Serialize;

/// Parses the input as every type of request and response from manager 1. An accepted message must round-trip.
pub fn message(bytes: &[u8]) -> bool {
    let body = RaftPayload::new(bytes.to_vec().into());
    [
        round_trip::<AppendRequest>,
        round_trip::<RaftVoteRequest>,
        round_trip::<SnapshotChunkRequest>,
        round_trip::<AppendResponse>,
        round_trip::<RaftVoteResponse>,
        round_trip::<SnapshotChunkResponse>,
    ]
    .into_iter()
    .fold(false, |accepted, round_trip| round_trip(&body) | accepted)
}

fn round_trip<T: InboundMessage + Serialize>(body: &RaftPayload) -> bool {
    let from = PeerIndex::new(1).expect("an index");
    let Ok(message) = decode::<T>(body, from) else {
        return false;
    };
    let encoded = encode(&message).expect("a decoded message fits the size limit");
    let decoded: T = decode(&encoded, from).expect("the encoded message parses");
    assert_eq!(encode(&decoded), Ok(encoded));
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let log_id = |index| LogId::new(CommittedLeaderId::new(3, 1), index);
    let managers = || {
        let node = |n: u8| {
            let address = ManagerAddress {
                node: NodeId::from_bytes([n; 16]),
                control: ([192, 0, 2, n], 7946).into(),
            };
            (u64::from(n), address.to_raft())
        };
        let voters = vec![BTreeSet::from([1, 2, 3])];
        Membership::new(voters, (1..=3).map(node).collect::<BTreeMap<_, _>>())
    };
    let command = Command::Leave {
        node: NodeId::from_bytes([4; 16]),
    };
    let payloads = [
        EntryPayload::Normal(Proposal {
            at: Timestamp::from_secs(5),
            command,
        }),
        EntryPayload::Membership(managers()),
        EntryPayload::Blank,
    ];
    let append = AppendRequest {
        vote: openraft::Vote::new_committed(3, 1),
        prev_log_id: Some(log_id(7)),
        entries: (8..)
            .zip(payloads)
            .map(|(index, payload)| Entry {
                log_id: log_id(index),
                payload,
            })
            .collect(),
        leader_commit: Some(log_id(6)),
    };
    let chunk = SnapshotChunkRequest {
        vote: openraft::Vote::new_committed(3, 1),
        meta: SnapshotMeta {
            last_log_id: Some(log_id(6)),
            last_membership: StoredMembership::new(Some(log_id(1)), managers()),
            snapshot_id: "3-1-6".into(),
        },
        offset: 1 << 20,
        data: vec![5; 40],
        done: true,
    };
    let vote = openraft::Vote::new(4, 1);
    let appended: AppendResponse = AppendEntriesResponse::PartialSuccess(Some(log_id(9)));
    let chunked: SnapshotChunkResponse = Ok(InstallSnapshotResponse { vote });
    let bytes = |message: Result<RaftPayload, _>| {
        message
            .expect("the seed fits the size limit")
            .as_bytes()
            .to_vec()
    };
    vec![
        ("manager_message", bytes(encode(&append))),
        ("manager_message", bytes(encode(&chunk))),
        (
            "manager_message",
            bytes(encode(&RaftVoteRequest::new(vote, Some(log_id(7))))),
        ),
        ("manager_message", bytes(encode(&appended))),
        (
            "manager_message",
            bytes(encode(&RaftVoteResponse::new(vote, Some(log_id(7)), true))),
        ),
        ("manager_message", bytes(encode(&chunked))),
    ]
}
