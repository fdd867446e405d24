//! The messages between managers: Raft RPCs, clock queries, and key rotation digests that followers
//! forward to the leader.
//!
//! A Raft RPC is an opaque payload in the Raft library's format, with a [`RaftHeader`] that
//! identifies the cluster and the two managers. Payloads are sensitive, because log entries and
//! snapshots contain epoch secrets.

use std::fmt;

use overlay_cluster::{
    id::{ClusterId, NodeId},
    replicated::{
        state::ClusterState,
        store::message::{self as store, StoreRequest, StoreResponse},
    },
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::RotationDigest;
use overlay_primitives::time::Timestamp;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, Visitor},
};
use zeroize::Zeroizing;

use super::{message::ControlMessage, nested};

/// Maximum length of a Raft payload in bytes. It is large enough for one command or one snapshot
/// chunk.
pub const MAX_PAYLOAD_LEN: usize = 400 * 1024;

/// Maximum number of key rotation digests in one message.
pub const MAX_DIGESTS: usize = 128;

/// An encoded Raft RPC. It may contain secrets, so it is zeroized on drop and redacted in `Debug`
/// output.
#[derive(Clone, PartialEq, Eq)]
pub struct RaftPayload(Zeroizing<Vec<u8>>);

impl RaftPayload {
    pub const fn new(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self(bytes)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for RaftPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftPayload({} bytes)", self.0.len())
    }
}

impl Serialize for RaftPayload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for RaftPayload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;

        impl Visitor<'_> for Bytes {
            type Value = RaftPayload;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<RaftPayload, E> {
                Ok(RaftPayload(Zeroizing::new(bytes.to_vec())))
            }
        }

        deserializer.deserialize_bytes(Bytes)
    }
}

/// Identifies a cluster's Raft log. Restoring a backup starts a log with a new identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogIdentity {
    pub cluster: ClusterId,
    /// The number of times that the cluster state was restored from a backup.
    pub incarnation: u32,
}

impl LogIdentity {
    pub fn new(cluster: &ClusterState) -> Self {
        Self {
            cluster: cluster.id(),
            incarnation: cluster.version().incarnation,
        }
    }
}

impl fmt::Display for LogIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cluster {}, restore count {}",
            self.cluster, self.incarnation
        )
    }
}

/// Identifies the sender and the recipient of a message between managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftHeader {
    /// The identity of the sender's Raft log, or `None` if the sender has no cluster state yet.
    pub log: Option<LogIdentity>,
    pub from: PeerIndex,
    pub to: PeerIndex,
}

/// A request from one manager to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRequest {
    /// Raft's AppendEntries RPC from the leader. Without entries, it is a heartbeat.
    Append { head: RaftHeader, body: RaftPayload },
    /// Raft's RequestVote RPC from a candidate.
    Vote { head: RaftHeader, body: RaftPayload },
    /// Raft's InstallSnapshot RPC, with one chunk of a snapshot.
    Snapshot { head: RaftHeader, body: RaftPayload },
    /// Key rotation digests that nodes reported to the sender, forwarded to the leader.
    Digests {
        head: RaftHeader,
        digests: Vec<ReportedDigest>,
    },
    /// Requests the recipient's wall-clock time, to detect clock skew between managers.
    Clock { head: RaftHeader },
    /// A request about etcd, or about a move between stores.
    Store {
        head: RaftHeader,
        request: Box<StoreRequest>,
    },
}

/// A node's key rotation digest, as forwarded by a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedDigest {
    pub node: NodeId,
    #[serde(with = "nested::digest")]
    pub digest: RotationDigest,
}

impl RaftRequest {
    pub const fn header(&self) -> &RaftHeader {
        match self {
            Self::Append { head, .. }
            | Self::Vote { head, .. }
            | Self::Snapshot { head, .. }
            | Self::Digests { head, .. }
            | Self::Store { head, .. }
            | Self::Clock { head } => head,
        }
    }
}

impl ControlMessage for RaftRequest {
    const NAME: &'static str = "Raft request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[
        64 + MAX_PAYLOAD_LEN,
        64 + 1024,
        64 + MAX_PAYLOAD_LEN,
        64 + (18 + RotationDigest::MAX_LEN) * MAX_DIGESTS,
        64,
        store::MAX_LEN,
    ];

    fn validate(&self) -> Result<(), &'static str> {
        match self {
            Self::Digests { digests, .. } if digests.len() > MAX_DIGESTS => {
                Err("it contains more key rotation reports than one message allows")
            }
            _ => Ok(()),
        }
    }
}

/// The response to a [`RaftRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftResponse {
    Append(RaftPayload),
    Vote(RaftPayload),
    Snapshot(RaftPayload),
    /// The forwarded key rotation digests were accepted.
    Accepted,
    Rejected(RaftRequestError),
    /// The responding manager's wall-clock time.
    Clock(Timestamp),
    Store(StoreResponse),
}

impl ControlMessage for RaftResponse {
    const NAME: &'static str = "Raft response";
    const MAX_LEN_BY_KIND: &'static [usize] = &[1024, 1024, 1024, 2, 8 * 1024, 16, store::MAX_LEN];
}

/// The reason why a manager rejected another manager's request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RaftRequestError {
    /// The recipient is not running Raft, because it is not a manager or has not started its
    /// manager role yet.
    #[error(
        "the node that received the Raft request is not a manager, or has not started its \
         manager yet; the request will be retried"
    )]
    NoLog,
    /// The sender has been evicted according to the recipient's cluster state, although it passed
    /// the TLS handshake.
    #[error("node {node} is no longer a member of the cluster")]
    NotMember { node: NodeId },
    /// The sender's index in the header differs from its index in the member list.
    #[error(
        "node {node} claims node index {claimed}, which is not its own: the state of that node \
         is corrupt"
    )]
    IndexMismatch { node: NodeId, claimed: PeerIndex },
    /// The request is addressed to a different manager.
    #[error(
        "the Raft request is for manager {wanted}, but reached manager {own}: the address has \
         moved to a different node"
    )]
    Misdirected { wanted: PeerIndex, own: PeerIndex },
    /// The two managers have different Raft logs, typically because one of them missed a restore
    /// from a backup.
    #[error(
        "the receiver's Raft log ({here}) differs from the sender's ({there}): the manager with \
         the older log has missed a restore"
    )]
    LogMismatch {
        here: LogIdentity,
        there: LogIdentity,
    },
    /// The recipient cannot decode the Raft payload.
    #[error("cannot decode the Raft message ({0}): run the same release on all managers")]
    Malformed(String),
    /// The recipient's Raft instance is stopping, because of a shutdown or a disk failure.
    #[error("the manager that received the Raft request is stopping: {0}")]
    Stopped(String),
}

/// Checks the header of another manager's request against this manager's index and cluster state.
///
/// A sender that is missing from the cluster state is accepted. This manager's state may lag, and
/// the update that adds a new manager may come from the new manager itself. The TLS handshake has
/// already verified that the sender is a manager.
pub fn check(
    head: &RaftHeader,
    caller: NodeId,
    own: PeerIndex,
    log: Option<&ClusterState>,
) -> Result<(), RaftRequestError> {
    if head.to != own {
        return Err(RaftRequestError::Misdirected {
            wanted: head.to,
            own,
        });
    }
    let Some(log) = log else {
        return Ok(());
    };
    let (here, there) = (LogIdentity::new(log), head.log);
    if let Some(there) = there.filter(|there| *there != here) {
        return Err(RaftRequestError::LogMismatch { here, there });
    }
    let member_list = log.member_list();
    if member_list.evicted().contains_key(&caller) {
        return Err(RaftRequestError::NotMember { node: caller });
    }
    match member_list.get(&caller) {
        Some(member) if member.index != head.from => Err(RaftRequestError::IndexMismatch {
            node: caller,
            claimed: head.from,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        id::{EpochName, Generation},
        replicated::{command::Command, fixtures::tokens},
    };
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        fixtures::{CLUSTER, ControlFixture, node},
        message::{self, MessageError},
    };

    fn index(n: u32) -> PeerIndex {
        PeerIndex::new(n).expect("an index")
    }

    fn head(from: u32, incarnation: u32) -> RaftHeader {
        let log = Some(LogIdentity {
            cluster: CLUSTER,
            incarnation,
        });
        RaftHeader {
            log,
            from: index(from),
            to: index(1),
        }
    }

    fn digest(sequence: u64) -> RotationDigest {
        RotationDigest {
            generation: Generation(sequence),
            sequence,
            epoch: EpochName {
                incarnation: 0,
                number: 1,
                hash: [1; 8],
            },
            has_secrets: true,
            peers: 0,
            ready: 0,
            laggards: Vec::new(),
            oldest: None,
            exhausted: None,
        }
    }

    prop_compose! {
        fn any_request()(
            kind in 0..5,
            bytes in vec(any::<u8>(), 0..600),
            (from, to) in (1..=PeerIndex::MAX, 1..=PeerIndex::MAX),
            incarnation: Option<u32>,
            sequence: u64,
        ) -> RaftRequest {
            let head = RaftHeader {
                log: incarnation.map(|incarnation| LogIdentity { cluster: CLUSTER, incarnation }),
                from: index(from),
                to: index(to),
            };
            let body = RaftPayload::new(bytes.into());
            match kind {
                0 => RaftRequest::Append { head, body },
                1 => RaftRequest::Vote { head, body },
                2 => RaftRequest::Snapshot { head, body },
                3 => RaftRequest::Clock { head },
                _ => RaftRequest::Digests {
                    head,
                    digests: vec![ReportedDigest { node: node(2), digest: digest(sequence) }; 3],
                },
            }
        }
    }

    proptest! {
        #[test]
        fn raft_requests_round_trip(request in any_request()) {
            let bytes = message::encode(&request).expect("within the size limit");
            let decoded = message::decode::<RaftRequest>(&bytes);
            prop_assert_eq!(decoded.as_ref(), Ok(&request));
            for len in 0..bytes.len() {
                prop_assert!(message::decode::<RaftRequest>(&bytes[..len]).is_err());
            }
        }
    }

    #[test]
    fn message_size_limits_are_enforced() {
        let request = |len| RaftRequest::Append {
            head: head(PeerIndex::MAX, u32::MAX),
            body: RaftPayload::new(vec![0; len].into()),
        };
        assert!(message::encode(&request(MAX_PAYLOAD_LEN)).is_ok());
        let long = message::encode(&request(MAX_PAYLOAD_LEN + 100));
        assert!(matches!(long, Err(MessageError::TooLong { .. })));
        // The largest command must fit into a payload, with room for Raft's own metadata.
        const { assert!(Command::MAX_LEN + 1024 < MAX_PAYLOAD_LEN) };
        let digests = |count| RaftRequest::Digests {
            head: head(2, 0),
            digests: vec![
                ReportedDigest {
                    node: node(2),
                    digest: digest(u64::MAX),
                };
                count
            ],
        };
        assert!(message::encode(&digests(MAX_DIGESTS)).is_ok());
        let many = message::encode(&digests(MAX_DIGESTS + 1)).expect("within the size limit");
        let many = message::decode::<RaftRequest>(&many);
        assert!(matches!(many, Err(MessageError::Invalid { .. })));
    }

    #[test]
    fn debug_redacts_the_payload() {
        let request = RaftRequest::Append {
            head: head(2, 0),
            body: RaftPayload::new(vec![0xab; 3].into()),
        };
        let text = format!("{request:?}");
        assert!(
            text.contains("RaftPayload(3 bytes)") && !text.contains("171"),
            "{text}"
        );
    }

    #[test]
    fn raft_requests_are_accepted_only_from_managers_of_the_same_log() {
        let mut fixture = ControlFixture::new();
        fixture.admit(2, &fixture.manager_token.clone());
        let check_from = |fixture: &ControlFixture, head: RaftHeader, from: u8| {
            check(&head, node(from), index(1), fixture.state.cluster())
        };
        assert_eq!(check_from(&fixture, head(2, 0), 2), Ok(()));
        // Node 3 is not in the cluster state yet. It must be accepted, because that state may lag
        // behind the member list used by TLS.
        assert_eq!(check_from(&fixture, head(3, 0), 3), Ok(()));
        let fresh = RaftHeader {
            log: None,
            ..head(2, 0)
        };
        assert_eq!(check_from(&fixture, fresh, 2), Ok(()));
        assert_eq!(check(&head(2, 9), node(2), index(1), None), Ok(()));

        let rejections = [
            (head(2, 1), 2, "has missed a restore"),
            (head(1, 0), 2, "is not its own"),
            (
                RaftHeader {
                    to: index(4),
                    ..head(2, 0)
                },
                2,
                "for manager 4",
            ),
        ];
        for (head, from, expected) in rejections {
            let error = check_from(&fixture, head, from)
                .expect_err(expected)
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        fixture.apply(Command::Evict {
            node: node(2),
            tokens: tokens(9),
        });
        let error = check_from(&fixture, head(2, 0), 2);
        assert_eq!(error, Err(RaftRequestError::NotMember { node: node(2) }));
    }
}
