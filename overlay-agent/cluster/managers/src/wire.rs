//! Wire format of openraft's messages: a version byte followed by postcard. Decoding also validates
//! the fields that openraft would accept from a peer without checking.

use openraft::{
    EntryPayload, Membership,
    error::InstallSnapshotError,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
};
use overlay_cluster::{log::wire, replicated::snapshot};
use overlay_control::raft::{MAX_PAYLOAD_LEN, RaftPayload, RaftRequestError};
use overlay_ebpf::abi::PeerIndex;
use serde::{Serialize, de::DeserializeOwned};

use super::address::{ManagerAddress, raft_id};
use crate::store::RaftTypes;

const VERSION: u8 = 1;

/// Maximum number of managers in a Raft membership, including learners.
const MAX_MANAGERS: usize = 256;

pub type AppendRequest = AppendEntriesRequest<RaftTypes>;
pub type AppendResponse = AppendEntriesResponse<u64>;
pub type RaftVoteRequest = VoteRequest<u64>;
pub type RaftVoteResponse = VoteResponse<u64>;
pub type SnapshotChunkRequest = InstallSnapshotRequest<RaftTypes>;
pub type SnapshotChunkResponse = Result<InstallSnapshotResponse<u64>, InstallSnapshotError>;

/// Error for an encoded message that exceeds [`MAX_PAYLOAD_LEN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a Raft message between managers has {0} bytes, but the limit is {MAX_PAYLOAD_LEN}")]
pub struct MessageTooLong(pub usize);

/// A Raft message that is received from another manager and must be validated.
pub trait InboundMessage: DeserializeOwned {
    const NAME: &'static str;

    /// Returns the reason why the message is invalid when sent by manager `from`, or `None` if it
    /// is valid.
    fn validation_error(&self, from: PeerIndex) -> Option<&'static str>;
}

pub fn encode(message: &impl Serialize) -> Result<RaftPayload, MessageTooLong> {
    let bytes = wire::encode(VERSION, message);
    if bytes.len() > MAX_PAYLOAD_LEN {
        return Err(MessageTooLong(bytes.len()));
    }
    Ok(RaftPayload::new(bytes))
}

/// Decodes and validates a message from manager `from`.
pub fn decode<T: InboundMessage>(
    body: &RaftPayload,
    from: PeerIndex,
) -> Result<T, RaftRequestError> {
    let message: T = wire::decode(T::NAME, VERSION, MAX_PAYLOAD_LEN, body.as_bytes())
        .map_err(|error| RaftRequestError::Malformed(error.to_string()))?;
    match message.validation_error(from) {
        None => Ok(message),
        Some(fault) => Err(RaftRequestError::Malformed(format!("{}: {fault}", T::NAME))),
    }
}

/// Returns whether `vote` is for the sender. A manager may only campaign or lead under its own ID.
fn is_vote_for_sender(vote: &openraft::Vote<u64>, from: PeerIndex) -> bool {
    vote.leader_id.node_id == raft_id(from)
}

fn membership_error(membership: &Membership<u64, openraft::BasicNode>) -> Option<&'static str> {
    let configs = membership.get_joint_config();
    let sizes = 1..=2;
    if !sizes.contains(&configs.len()) || configs.iter().any(|config| config.is_empty()) {
        return Some("the set of managers is not valid");
    }
    if membership.nodes().count() > MAX_MANAGERS {
        return Some("the membership has too many managers");
    }
    let known = |id: &u64| membership.get_node(id).is_some();
    if !configs.iter().flatten().all(known) {
        return Some("the membership has a voter without an address");
    }
    membership
        .nodes()
        .any(|(_, node)| ManagerAddress::from_raft(node).is_err())
        .then_some("the membership has a manager without a node ID")
}

impl InboundMessage for AppendRequest {
    const NAME: &'static str = "append-entries request";

    fn validation_error(&self, from: PeerIndex) -> Option<&'static str> {
        if !is_vote_for_sender(&self.vote, from) {
            return Some("the sender is not the leader named in the message");
        }
        let mut next = self.prev_log_id.map_or(0, |id| id.index.saturating_add(1));
        for entry in &self.entries {
            if entry.log_id.index != next {
                return Some("the log entries are not consecutive");
            }
            next = next.saturating_add(1);
            if let EntryPayload::Membership(membership) = &entry.payload
                && let Some(error) = membership_error(membership)
            {
                return Some(error);
            }
        }
        None
    }
}

impl InboundMessage for RaftVoteRequest {
    const NAME: &'static str = "vote request";

    fn validation_error(&self, from: PeerIndex) -> Option<&'static str> {
        if !is_vote_for_sender(&self.vote, from) {
            Some("the sender is not the candidate named in the message")
        } else if self.vote.committed {
            Some("the vote is already marked as committed")
        } else {
            None
        }
    }
}

impl InboundMessage for SnapshotChunkRequest {
    const NAME: &'static str = "snapshot chunk";

    fn validation_error(&self, from: PeerIndex) -> Option<&'static str> {
        let end = self.offset.saturating_add(self.data.len() as u64);
        if !is_vote_for_sender(&self.vote, from) {
            Some("the sender is not the leader named in the message")
        } else if end > snapshot::MAX_LEN as u64 {
            Some("the chunk ends beyond the maximum snapshot size")
        } else if self.meta.snapshot_id.len() > 128 {
            Some("the snapshot ID is too long")
        } else {
            membership_error(self.meta.last_membership.membership())
                // Skip the check if the snapshot contains no membership yet.
                .filter(|_| self.meta.last_membership.log_id().is_some())
        }
    }
}

impl InboundMessage for AppendResponse {
    const NAME: &'static str = "append-entries response";

    fn validation_error(&self, _: PeerIndex) -> Option<&'static str> {
        None
    }
}

impl InboundMessage for RaftVoteResponse {
    const NAME: &'static str = "vote response";

    fn validation_error(&self, _: PeerIndex) -> Option<&'static str> {
        None
    }
}

impl InboundMessage for SnapshotChunkResponse {
    const NAME: &'static str = "snapshot chunk response";

    fn validation_error(&self, _: PeerIndex) -> Option<&'static str> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::{CommittedLeaderId, Entry, LogId, SnapshotMeta, StoredMembership};
    use overlay_cluster::{id::NodeId, replicated::command::Command};
    use overlay_primitives::time::Timestamp;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::store::Proposal;

    fn manager(n: u32) -> PeerIndex {
        PeerIndex::new(n).expect("an index")
    }

    fn log_id(index: u64) -> LogId<u64> {
        LogId::new(CommittedLeaderId::new(3, 1), index)
    }

    fn managers(ids: &[u64]) -> Membership<u64, openraft::BasicNode> {
        let node = |id: &u64| {
            let address = ManagerAddress {
                node: NodeId::from_bytes([*id as u8; 16]),
                control: ([192, 0, 2, *id as u8], 7946).into(),
            };
            (*id, address.to_raft())
        };
        let voters = BTreeSet::from_iter(ids.iter().copied());
        Membership::new(
            vec![voters],
            ids.iter().map(node).collect::<BTreeMap<_, _>>(),
        )
    }

    fn append(entries: u64) -> AppendRequest {
        let command = Command::Leave {
            node: NodeId::from_bytes([4; 16]),
        };
        let proposal = |index| Entry {
            log_id: log_id(index),
            payload: EntryPayload::Normal(Proposal {
                at: Timestamp::from_secs(5),
                command: command.clone(),
            }),
        };
        let mut entries: Vec<_> = (8..8 + entries).map(proposal).collect();
        if let Some(last) = entries.last_mut() {
            last.payload = EntryPayload::Membership(managers(&[1, 2, 3]));
        }
        AppendRequest {
            vote: openraft::Vote::new_committed(3, 1),
            prev_log_id: Some(log_id(7)),
            entries,
            leader_commit: Some(log_id(6)),
        }
    }

    fn chunk() -> SnapshotChunkRequest {
        SnapshotChunkRequest {
            vote: openraft::Vote::new_committed(3, 1),
            meta: SnapshotMeta {
                last_log_id: Some(log_id(6)),
                last_membership: StoredMembership::new(Some(log_id(1)), managers(&[1])),
                snapshot_id: "3-1-6".into(),
            },
            offset: 1 << 20,
            data: vec![5; 1000],
            done: true,
        }
    }

    fn vote() -> RaftVoteRequest {
        RaftVoteRequest::new(openraft::Vote::new(4, 1), Some(log_id(7)))
    }

    fn decode_error<T: InboundMessage + Serialize>(message: &T, from: u32) -> Option<String> {
        let body = encode(message).expect("within the size limit");
        decode::<T>(&body, manager(from))
            .err()
            .map(|it| it.to_string())
    }

    #[test]
    fn raft_messages_round_trip() {
        let body = encode(&append(3)).expect("within the size limit");
        let again: AppendRequest = decode(&body, manager(1)).expect("a valid message");
        assert_eq!(encode(&again), Ok(body));
        let body = encode(&chunk()).expect("within the size limit");
        assert_eq!(
            decode::<SnapshotChunkRequest>(&body, manager(1)),
            Ok(chunk())
        );
        let body = encode(&vote()).expect("within the size limit");
        assert_eq!(decode::<RaftVoteRequest>(&body, manager(1)), Ok(vote()));
        let response: SnapshotChunkResponse = Ok(InstallSnapshotResponse {
            vote: openraft::Vote::new(4, 1),
        });
        let body = encode(&response).expect("within the size limit");
        assert_eq!(
            decode::<SnapshotChunkResponse>(&body, manager(1)),
            Ok(response)
        );
    }

    #[test]
    fn raft_message_with_spoofed_sender_or_vote_marked_committed_is_rejected() {
        for error in [
            decode_error(&append(1), 2),
            decode_error(&vote(), 2),
            decode_error(&chunk(), 2),
        ] {
            assert!(error.expect("rejected").contains("the sender is not the"));
        }
        let mut committed = vote();
        committed.vote.committed = true;
        assert!(
            decode_error(&committed, 1)
                .expect("rejected")
                .contains("marked as committed")
        );
    }

    #[test]
    fn fields_that_openraft_trusts_are_validated() {
        let mut gap = append(3);
        gap.entries.remove(1);
        assert!(
            decode_error(&gap, 1)
                .expect("rejected")
                .contains("not consecutive")
        );
        let mut missing_node_id = append(2);
        let voter = vec![BTreeSet::from([1])];
        missing_node_id.entries[1].payload = EntryPayload::Membership(Membership::new(
            voter,
            BTreeMap::from([(1, openraft::BasicNode::new("192.0.2.1:7946"))]),
        ));
        assert!(
            decode_error(&missing_node_id, 1)
                .expect("rejected")
                .contains("node ID")
        );
        let mut empty = append(1);
        empty.entries[0].payload = EntryPayload::Membership(Membership::default());
        assert!(
            decode_error(&empty, 1)
                .expect("rejected")
                .contains("set of managers is not valid")
        );
        empty.entries[0].payload = EntryPayload::Membership(Membership::new(
            vec![BTreeSet::new()],
            BTreeMap::<u64, openraft::BasicNode>::new(),
        ));
        assert!(
            decode_error(&empty, 1)
                .expect("rejected")
                .contains("set of managers is not valid")
        );
        let mut far = chunk();
        far.offset = u64::MAX;
        assert!(
            decode_error(&far, 1)
                .expect("rejected")
                .contains("beyond the maximum snapshot size")
        );
        let long = SnapshotChunkRequest {
            data: vec![0; MAX_PAYLOAD_LEN],
            ..chunk()
        };
        assert!(encode(&long).is_err());
    }

    proptest! {
        #[test]
        fn raft_decoder_never_panics_on_random_input(
            mut bytes in vec(any::<u8>(), 0..300),
            from in 1..4u32,
            versioned: bool,
        ) {
            if versioned && !bytes.is_empty() {
                bytes[0] = VERSION;
            }
            decode_as_every_type(bytes, from);
        }

        #[test]
        fn raft_decoder_never_panics_on_mutated_messages(
            which in 0..3,
            changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..5),
            from in 1..4u32,
        ) {
            let body = match which {
                0 => encode(&append(3)),
                1 => encode(&chunk()),
                _ => encode(&vote()),
            };
            let mut bytes = body.expect("within the size limit").as_bytes().to_vec();
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            decode_as_every_type(bytes, from);
        }
    }

    fn decode_as_every_type(bytes: Vec<u8>, from: u32) {
        let body = RaftPayload::new(bytes.into());
        let from = manager(from);
        if let Ok(message) = decode::<AppendRequest>(&body, from) {
            assert_eq!(message.vote.leader_id.node_id, raft_id(from));
        }
        let _ = decode::<SnapshotChunkRequest>(&body, from);
        let _ = decode::<RaftVoteRequest>(&body, from);
        let _ = decode::<AppendResponse>(&body, from);
        let _ = decode::<RaftVoteResponse>(&body, from);
        let _ = decode::<SnapshotChunkResponse>(&body, from);
    }
}
