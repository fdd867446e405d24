//! Which valid certificates are refused, because of the roster.
//!
//! There are no revocation lists. A certificate only proves whose key it is. The roster, which the
//! managers' log decides and every node has, says who is a member. An evicted node is refused as
//! soon as the other node has learned of it, and a node that left and joined again needs a
//! certificate that was issued since. A node has the lower of the roles in its certificate and in
//! the roster: a manager that became a worker loses its rights at once, and a worker that became a
//! manager must renew its certificate first.

use super::{Role, authority::revocation_cutoff, certificate::CertificateIdentity};
use crate::{cluster::id::NodeId, diagnostic::REMEDY, time::Timestamp};

/// The state of a node in the roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    /// The node is a member.
    Member {
        role: Role,
        /// A certificate that was issued earlier is void.
        joined: Timestamp,
    },
    /// The node has left, and may join again.
    Left,
    /// The node was a member and was evicted.
    Evicted,
    /// The node is not in the roster. It may have joined just now, and this node has not learned of
    /// it yet.
    Unknown,
}

/// The members of the cluster, as far as this node knows them.
pub trait MemberStatusLookup {
    fn member_status(&self, node: NodeId) -> MemberStatus;
}

impl<F: Fn(NodeId) -> MemberStatus> MemberStatusLookup for F {
    fn member_status(&self, node: NodeId) -> MemberStatus {
        self(node)
    }
}

/// The result for a peer that is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAdmission {
    /// The rights of the peer.
    pub role: Role,
    /// Whether its certificate names another role than the roster: its owner should renew it.
    pub needs_renewal: bool,
}

/// Why a peer with a good certificate is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberStatusError {
    /// The node was evicted from the cluster.
    #[error(
        "node {node} was evicted from the cluster{REMEDY}to rejoin, the host needs a new node \
         key and a join token"
    )]
    Evicted {
        /// The peer.
        node: NodeId,
    },
    /// The node has left the cluster.
    #[error(
        "node {node} has left the cluster{REMEDY}to use the node again, join it to the cluster \
         again"
    )]
    Left {
        /// The peer.
        node: NodeId,
    },
    /// The certificate belongs to a membership that has ended.
    #[error(
        "the certificate of node {node} is from an earlier membership: it is valid from {}, but \
         the node last joined on {}{REMEDY}the node must present the certificate from its latest \
         join",
        .begins, .joined
    )]
    EarlierMembership {
        /// The peer.
        node: NodeId,
        /// When the certificate begins.
        begins: Timestamp,
        /// When the node joined, by the log.
        joined: Timestamp,
    },
    /// The node is not in the roster.
    #[error(
        "node {node} is not in this node's member list{REMEDY}if that node has just joined, wait \
         for the automatic retry; otherwise join it to the cluster"
    )]
    Unknown {
        /// The peer.
        node: NodeId,
    },
}

/// Whether the roster accepts this peer, and with which role.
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
    use crate::cluster::identity::{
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
    fn member_list_overrides_the_certificate() {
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
        // Certificates have times in seconds, the log in milliseconds.
        assert!(admitted(latest.saturating_add(Duration::from_millis(999))).is_ok());
        let joined = latest.saturating_add(Duration::from_secs(1));
        let (node, begins) = (peer.node, peer.not_before);
        let earlier = MemberStatusError::EarlierMembership {
            node,
            begins,
            joined,
        };
        assert_eq!(admitted(joined), Err(earlier));
        // The certificate was issued when the node was a member.
        assert!(joined < NOW);
    }
}
