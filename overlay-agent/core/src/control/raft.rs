//! Messages between managers: the messages of raft, and digests that nodes reported to a manager
//! which is not the leader.
//!
//! The messages of raft are bytes in the format of the raft library. [`RaftHeader`] names the cluster and
//! the two managers. The bytes hold the secrets of epochs, because entries and snapshots do.

use std::fmt;

use overlay_ebpf::abi::PeerIndex;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, Visitor},
};
use zeroize::Zeroizing;

use super::{message::ControlMessage, nested};
use crate::{
    cluster::id::{ClusterId, NodeId},
    key::rotation::RotationDigest,
    replicated::state::ClusterState,
    time::Timestamp,
};

/// Longest message of raft in bytes. It has room for one command, and for one chunk of a snapshot.
pub const MAX_PAYLOAD_LEN: usize = 400 * 1024;

/// Most digests in one message.
pub const MAX_DIGESTS: usize = 128;

/// Bytes that may hold secrets, so they are zeroized when dropped and never printed.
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
        write!(f, "Body({} bytes)", self.0.len())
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

/// Names the log of a cluster, which changes when a backup is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogIdentity {
    pub cluster: ClusterId,
    /// How many times the log was restored from a backup.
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

/// The sender and the receiver of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftHeader {
    /// The sender's log; `None` while the sender has none.
    pub log: Option<LogIdentity>,
    pub from: PeerIndex,
    pub to: PeerIndex,
}

/// A message from one manager to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRequest {
    /// The sender, which leads, sends entries of the log or none.
    Append { head: RaftHeader, body: RaftPayload },
    /// The sender wants to become the leader.
    Vote { head: RaftHeader, body: RaftPayload },
    /// One chunk of a snapshot.
    Snapshot { head: RaftHeader, body: RaftPayload },
    /// Digests that nodes reported to the sender.
    Digests {
        head: RaftHeader,
        digests: Vec<ReportedDigest>,
    },
    /// Asks for the time.
    Clock { head: RaftHeader },
}

/// The digest of a node, as a manager passes it on.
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

/// The answer to a [`RaftRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftResponse {
    Append(RaftPayload),
    Vote(RaftPayload),
    Snapshot(RaftPayload),
    /// The digests were accepted.
    Accepted,
    Rejected(RaftRequestError),
    /// The time on the clock of the host.
    Clock(Timestamp),
}

impl ControlMessage for RaftResponse {
    const NAME: &'static str = "Raft response";
    const MAX_LEN_BY_KIND: &'static [usize] = &[1024, 1024, 1024, 2, 8 * 1024, 16];
}

/// Why a manager refuses a message of another manager.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RaftRequestError {
    /// The receiver has no log.
    #[error(
        "the node that received the Raft request is not a manager, or has not started its \
         manager yet; the request will be retried"
    )]
    NoLog,
    /// The log of the receiver does not have the sender as a member, although the roster that TLS
    /// used did.
    #[error("node {node} is no longer a member of the cluster")]
    NotMember { node: NodeId },
    /// The sender uses the index of another node.
    #[error(
        "node {node} claims node index {claimed}, which is not its own: the state of that node \
         is corrupt"
    )]
    IndexMismatch { node: NodeId, claimed: PeerIndex },
    /// The message is for another manager.
    #[error(
        "the Raft request is for manager {wanted}, but reached manager {own}: the address has \
         moved to a different node"
    )]
    Misdirected { wanted: PeerIndex, own: PeerIndex },
    /// The managers were restored from a backup, and one of the two took no part in that.
    #[error(
        "the receiver's Raft log ({here}) differs from the sender's ({there}): the manager with \
         the older log must delete its state and be promoted again"
    )]
    LogMismatch {
        here: LogIdentity,
        there: LogIdentity,
    },
    /// The receiver cannot decode the message of raft.
    #[error("cannot decode the Raft message ({0}): run the same release on all managers")]
    Malformed(String),
    /// The receiver is about to stop, or its disk fails.
    #[error("the manager that received the Raft request is stopping: {0}")]
    Stopped(String),
}

/// Whether a manager accepts a message of another manager, by its own log. A sender that this log
/// lacks is accepted, because the log may lag and learn of a new manager only from that manager;
/// TLS has checked before that the sender is a manager.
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
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        cluster::id::{EpochName, Generation},
        control::{
            fixtures::{CLUSTER, ControlFixture, node},
            message::{self, MessageError},
        },
        replicated::{command::Command, fixtures::tokens},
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
        fn requests_round_trip(request in any_request()) {
            let bytes = message::encode(&request).expect("short");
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
        // One command fits, with room for what raft adds to it.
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
        let many = message::encode(&digests(MAX_DIGESTS + 1)).expect("short");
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
            text.contains("Body(3 bytes)") && !text.contains("171"),
            "{text}"
        );
    }

    #[test]
    fn only_managers_of_the_same_log_are_accepted() {
        let mut fixture = ControlFixture::new();
        fixture.admit(2, &fixture.manager_token.clone());
        let check_from = |fixture: &ControlFixture, head: RaftHeader, from: u8| {
            check(&head, node(from), index(1), fixture.state.cluster())
        };
        assert_eq!(check_from(&fixture, head(2, 0), 2), Ok(()));
        // The log may lag behind the roster that TLS uses, which has node 3.
        assert_eq!(check_from(&fixture, head(3, 0), 3), Ok(()));
        let fresh = RaftHeader {
            log: None,
            ..head(2, 0)
        };
        assert_eq!(check_from(&fixture, fresh, 2), Ok(()));
        assert_eq!(check(&head(2, 9), node(2), index(1), None), Ok(()));

        let rejections = [
            (head(2, 1), 2, "must delete its state"),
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
