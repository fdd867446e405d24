//! Checks the holder of a valid certificate against the member list.
//!
//! There are no certificate revocation lists. A certificate only presents a node's key. Membership
//! is determined by the member list, which every node receives from the Raft log. A node rejects an
//! evicted peer as soon as it learns of the eviction. A node that left and rejoined needs a
//! certificate that was issued after it rejoined.
//!
//! A peer's effective role is the lower of its roles in the certificate and in the member list. A
//! demoted manager therefore loses its privileges immediately, while a promoted worker must renew
//! its certificate first.

use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};

use super::{Role, authority::revocation_cutoff, certificate::CertificateIdentity};
use crate::id::NodeId;

/// The status of a node according to the member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    /// The node is currently a member.
    Member {
        role: Role,
        /// The time of the node's latest join. Certificates issued before it are rejected.
        joined: Timestamp,
    },
    /// The node has left, and may join again.
    Left,
    /// The node was a member and was evicted.
    Evicted,
    /// The node is not in the member list. It may have joined so recently that this node has not
    /// learned of it yet.
    Unknown,
}

/// Looks up a node's status in the local copy of the member list.
pub trait MemberStatusLookup {
    fn member_status(&self, node: NodeId) -> MemberStatus;
}

impl<F: Fn(NodeId) -> MemberStatus> MemberStatusLookup for F {
    fn member_status(&self, node: NodeId) -> MemberStatus {
        self(node)
    }
}

/// The result of accepting a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAdmission {
    /// The peer's effective role, which determines its permissions.
    pub role: Role,
    /// Whether the peer should renew its certificate, because the role in the certificate differs
    /// from the role in the member list.
    pub needs_renewal: bool,
}

/// The reason why a peer with a valid certificate was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberStatusError {
    /// The node was evicted from the cluster.
    #[error(
        "node {node} was evicted from the cluster{REMEDY}to rejoin, the host needs a new node \
         key and a join token"
    )]
    Evicted { node: NodeId },
    /// The node has left the cluster.
    #[error(
        "node {node} has left the cluster{REMEDY}to use the node again, join it to the cluster \
         again"
    )]
    Left { node: NodeId },
    /// The certificate was issued before the node's latest join.
    #[error(
        "the certificate of node {node} is from an earlier membership: it is valid from {}, but \
         the node last joined on {}{REMEDY}the node must present the certificate from its latest \
         join",
        .begins, .joined
    )]
    EarlierMembership {
        node: NodeId,
        /// The certificate's `notBefore` time.
        begins: Timestamp,
        /// The time of the node's latest join according to the Raft log.
        joined: Timestamp,
    },
    /// The node is not in this node's member list.
    #[error(
        "node {node} is not in this node's member list{REMEDY}if that node has just joined, wait \
         for the automatic retry; otherwise join it to the cluster"
    )]
    Unknown { node: NodeId },
}

/// Checks a verified peer against the member list, and returns its effective role.
pub fn admit(
    peer: &CertificateIdentity,
    member_list: &impl MemberStatusLookup,
) -> Result<PeerAdmission, MemberStatusError> {
    let node = peer.node;
    match member_list.member_status(node) {
        MemberStatus::Member { joined, .. } if peer.not_before < revocation_cutoff(joined) => {
            Err(MemberStatusError::EarlierMembership {
                node,
                begins: peer.not_before,
                joined,
            })
        }
        MemberStatus::Member { role, .. } => Ok(PeerAdmission {
            role: role.min(peer.role),
            needs_renewal: role != peer.role,
        }),
        MemberStatus::Left => Err(MemberStatusError::Left { node }),
        MemberStatus::Evicted => Err(MemberStatusError::Evicted { node }),
        MemberStatus::Unknown => Err(MemberStatusError::Unknown { node }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::identity::{
        certificate::CLOCK_TOLERANCE,
        testing::{NOW, Pki},
    };

    fn admit_with_status(
        peer: &CertificateIdentity,
        status: MemberStatus,
    ) -> Result<PeerAdmission, MemberStatusError> {
        admit(peer, &move |_: NodeId| status)
    }

    #[test]
    fn member_list_status_and_role_override_those_in_the_certificate() {
        let pki = Pki::new(1);
        let mut peer = pki.identity(&pki.node_key(1));
        let node = peer.node;
        for (status, error) in [
            (MemberStatus::Evicted, MemberStatusError::Evicted { node }),
            (MemberStatus::Unknown, MemberStatusError::Unknown { node }),
            (MemberStatus::Left, MemberStatusError::Left { node }),
        ] {
            assert_eq!(admit_with_status(&peer, status), Err(error));
        }
        let joined = peer.not_before;
        let (worker, manager) = (Role::Worker, Role::Manager);
        for (certificate, listed_role, role) in [
            (worker, worker, worker),
            (worker, manager, worker),
            (manager, worker, worker),
            (manager, manager, manager),
        ] {
            peer.role = certificate;
            let needs_renewal = certificate != listed_role;
            let status = MemberStatus::Member {
                role: listed_role,
                joined,
            };
            assert_eq!(
                admit_with_status(&peer, status),
                Ok(PeerAdmission {
                    role,
                    needs_renewal
                })
            );
        }
    }

    #[test]
    fn certificate_from_an_earlier_membership_is_rejected() {
        let pki = Pki::new(1);
        let peer = pki.identity(&pki.node_key(1));
        let admitted = |joined| {
            let role = Role::Worker;
            admit_with_status(&peer, MemberStatus::Member { role, joined })
        };
        let latest = peer.not_before.saturating_add(2 * CLOCK_TOLERANCE);
        // Certificate times have a resolution of seconds, while the Raft log uses milliseconds.
        assert!(admitted(latest.saturating_add(Duration::from_millis(999))).is_ok());
        let joined = latest.saturating_add(Duration::from_secs(1));
        let (node, begins) = (peer.node, peer.not_before);
        let earlier = MemberStatusError::EarlierMembership {
            node,
            begins,
            joined,
        };
        assert_eq!(admitted(joined), Err(earlier));
        // The test's join time lies before `NOW`, the time at which the certificate was issued.
        assert!(joined < NOW);
    }
}
