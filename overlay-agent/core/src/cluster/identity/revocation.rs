//! Which valid certificates are refused, because of the roster.
//!
//! There are no revocation lists. A certificate only proves whose key it is. The roster, which the
//! managers' log decides and every node has, says who is a member. An evicted node is refused as
//! soon as the other node has learned of it, and a node that left and joined again needs a
//! certificate that was issued since. A node has the lower of the roles in its certificate and in
//! the roster: a manager that became a worker loses its rights at once, and a worker that became a
//! manager must renew its certificate first.

use super::{Role, authority::void_before, certificate::CertificateIdentity};
use crate::{cluster::id::NodeId, diagnostic::REMEDY, time::Timestamp};

/// The state of a node in the roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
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
pub trait Roster {
    fn standing(&self, node: NodeId) -> Standing;
}

impl<F: Fn(NodeId) -> Standing> Roster for F {
    fn standing(&self, node: NodeId) -> Standing {
        self(node)
    }
}

/// The result for a peer that is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    /// The rights of the peer.
    pub role: Role,
    /// Whether its certificate names another role than the roster: its owner should renew it.
    pub renew: bool,
}

/// Why a peer with a good certificate is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StandingRefusal {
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
    Earlier {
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
    roster: &impl Roster,
) -> Result<Admission, StandingRefusal> {
    let node = peer.node;
    match roster.standing(node) {
        Standing::Member { joined, .. } if peer.not_before < void_before(joined) => {
            Err(StandingRefusal::Earlier {
                node,
                begins: peer.not_before,
                joined,
            })
        }
        Standing::Member { role, .. } => Ok(Admission {
            role: role.min(peer.role),
            renew: role != peer.role,
        }),
        Standing::Left => Err(StandingRefusal::Left { node }),
        Standing::Evicted => Err(StandingRefusal::Evicted { node }),
        Standing::Unknown => Err(StandingRefusal::Unknown { node }),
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

    fn says(peer: &CertificateIdentity, standing: Standing) -> Result<Admission, StandingRefusal> {
        admit(peer, &move |_: NodeId| standing)
    }

    #[test]
    fn the_roster_overrules_the_certificate() {
        let pki = Pki::new(1);
        let mut peer = pki.identity(&pki.node_key(1));
        let node = peer.node;
        for (standing, refusal) in [
            (Standing::Evicted, StandingRefusal::Evicted { node }),
            (Standing::Unknown, StandingRefusal::Unknown { node }),
            (Standing::Left, StandingRefusal::Left { node }),
        ] {
            assert_eq!(says(&peer, standing), Err(refusal));
        }
        let joined = peer.not_before;
        let (worker, manager) = (Role::Worker, Role::Manager);
        for (certificate, roster, role) in [
            (worker, worker, worker),
            (worker, manager, worker),
            (manager, worker, worker),
            (manager, manager, manager),
        ] {
            peer.role = certificate;
            let renew = certificate != roster;
            let standing = Standing::Member {
                role: roster,
                joined,
            };
            assert_eq!(says(&peer, standing), Ok(Admission { role, renew }));
        }
    }

    #[test]
    fn a_certificate_of_an_earlier_membership_is_void() {
        let pki = Pki::new(1);
        let peer = pki.identity(&pki.node_key(1));
        let admitted = |joined| {
            let role = Role::Worker;
            says(&peer, Standing::Member { role, joined })
        };
        let latest = peer.not_before.saturating_add(2 * CLOCK_TOLERANCE);
        // Certificates have times in seconds, the log in milliseconds.
        assert!(admitted(latest.saturating_add(Duration::from_millis(999))).is_ok());
        let joined = latest.saturating_add(Duration::from_secs(1));
        let (node, begins) = (peer.node, peer.not_before);
        let earlier = StandingRefusal::Earlier {
            node,
            begins,
            joined,
        };
        assert_eq!(admitted(joined), Err(earlier));
        // The certificate was issued when the node was a member.
        assert!(joined < NOW);
    }
}
