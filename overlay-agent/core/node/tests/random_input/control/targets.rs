//! Fuzz targets for control messages. Each target checks that an accepted message round-trips.

use std::fmt::Debug;

use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    replicated::{
        command::{Command, CommandOutcome},
        view::ViewVersion,
    },
};
use overlay_control::{
    join::{JoinAdmissionError, JoinRequest, JoinResponse},
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    message::{ControlMessage, decode, encode},
    raft::{
        LogIdentity, RaftHeader, RaftPayload, RaftRequest, RaftRequestError, RaftResponse,
        ReportedDigest,
    },
    renew::{CertificateRenewalError, RenewRequest, RenewResponse},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::RotationDigest;

use crate::harness::{Target, run_all};

/// One target for each message type.
pub const TARGETS: [Target; 8] = [
    ("join_request", message::<JoinRequest>),
    ("join_response", message::<JoinResponse>),
    ("renew_request", message::<RenewRequest>),
    ("renew_response", message::<RenewResponse>),
    ("member_request", message::<MemberRequest>),
    ("member_response", message::<MemberResponse>),
    ("raft_request", message::<RaftRequest>),
    ("raft_response", message::<RaftResponse>),
];

/// Parses the input as every message type. The encodings overlap, so one fuzz target covers all types.
pub fn any_message(bytes: &[u8]) -> bool {
    run_all(&TARGETS, bytes)
}

fn message<M: ControlMessage + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(message) = decode::<M>(bytes) else {
        return false;
    };
    let encoded = encode(&message).expect("a decoded message fits the size limit");
    assert_eq!(decode::<M>(&encoded).as_ref(), Ok(&message));
    true
}

fn encode_seed(message: &impl ControlMessage) -> Vec<u8> {
    encode(message)
        .expect("the seed fits the size limit")
        .to_vec()
}

/// Returns valid messages in the current encoding, each with the name of its target.
pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let node = NodeId::from_bytes([3; 16]);
    let epoch = EpochName {
        incarnation: 1,
        number: 300,
        hash: [9; 8],
    };
    let have = Some(ViewVersion {
        incarnation: 1,
        revision: 70_000,
    });
    let request = |request: MemberRequest| ("member_request", encode_seed(&request));
    let response = |response: MemberResponse| ("member_response", encode_seed(&response));
    let join_refused = |refused| {
        let refused = JoinResponse::Rejected(Box::new(refused));
        ("join_response", encode_seed(&refused))
    };
    let other_key = CertificateRenewalError::KeyMismatch { node, other: node };
    let index = |index| PeerIndex::new(index).expect("an index");
    let here = LogIdentity {
        cluster: ClusterId::from_bytes([7; 16]),
        incarnation: 1,
    };
    let head = RaftHeader {
        log: Some(here),
        from: index(1),
        to: index(2),
    };
    let body = || RaftPayload::new(vec![1; 40].into());
    let raft_request = |request: RaftRequest| ("raft_request", encode_seed(&request));
    let raft_response = |response: RaftResponse| ("raft_response", encode_seed(&response));
    let digest = RotationDigest {
        generation: Generation(3),
        sequence: 300,
        epoch,
        has_secrets: true,
        peers: 2,
        ready: 2,
        laggards: Vec::new(),
        oldest: None,
        exhausted: None,
    };
    vec![
        raft_request(RaftRequest::Append { head, body: body() }),
        raft_request(RaftRequest::Vote { head, body: body() }),
        raft_request(RaftRequest::Snapshot { head, body: body() }),
        raft_request(RaftRequest::Digests {
            head: RaftHeader { log: None, ..head },
            digests: vec![ReportedDigest { node, digest }; 2],
        }),
        raft_request(RaftRequest::Clock { head }),
        raft_response(RaftResponse::Append(body())),
        raft_response(RaftResponse::Accepted),
        raft_response(RaftResponse::Rejected(RaftRequestError::LogMismatch {
            here,
            there: here,
        })),
        raft_response(RaftResponse::Clock(
            overlay_primitives::time::Timestamp::from_secs(1_800_000_000),
        )),
        join_refused(JoinAdmissionError::Busy),
        join_refused(JoinAdmissionError::InvalidCsr("damaged".into())),
        (
            "renew_request",
            encode_seed(&RenewRequest::Renew {
                request: vec![0x30; 140],
            }),
        ),
        (
            "renew_response",
            encode_seed(&RenewResponse::Rejected(other_key.clone())),
        ),
        request(MemberRequest::PullView { have }),
        request(MemberRequest::PullView { have: None }),
        request(MemberRequest::PullSecrets {
            epochs: vec![epoch; 2],
        }),
        request(MemberRequest::Sync(vec![1; 40])),
        request(MemberRequest::Propose {
            command: Box::new(Command::Leave { node }),
            forwarded: true,
        }),
        response(MemberResponse::Accepted),
        response(MemberResponse::Outcome(Box::new(CommandOutcome::Done))),
        response(MemberResponse::Rejected(Box::new(
            MemberRequestError::Renewal(other_key),
        ))),
        response(MemberResponse::Rejected(Box::new(
            MemberRequestError::Proposal(CommandProposalError::NotLeader {
                leader: Some((node, ([192, 0, 2, 1], 7946).into())),
            }),
        ))),
    ]
}
