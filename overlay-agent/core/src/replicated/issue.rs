//! Certificates, join tokens and changes of the root, which a leader makes with the authorities in
//! the log.

use std::time::Duration;

use ed25519_dalek::VerifyingKey;
use rand::CryptoRng;

use super::{command::Command, state::ClusterState};
use crate::{
    cluster::{
        id::NodeId,
        identity::{
            authority::{Authority, AuthorityError, Validity},
            token::JoinToken,
            trust::{RootDigest, TrustBundle},
        },
        log::authorities::RootAction,
        member::Role,
        member_list::MemberListError,
    },
    diagnostic::REMEDY,
    time::Timestamp,
};

/// Why a manager does not issue a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    /// The node is not a member, or not any more.
    #[error(transparent)]
    MemberList(#[from] MemberListError),
    /// The role of the node has changed since the request.
    #[error(
        "a {requested} certificate was requested, but node {node} has become a {role}{REMEDY}request \
         the certificate again"
    )]
    RoleChanged {
        node: NodeId,
        role: Role,
        requested: Role,
    },
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

impl ClusterState {
    /// How soon after an eviction a new root is introduced because of it.
    const EVICTION_ROOT_WINDOW: Duration = Duration::from_secs(60);
    /// How long the living nodes may take to know a new root: each asks a manager for changes at least
    /// every ten seconds.
    pub const ROOT_PROPAGATION_DELAY: Duration = Duration::from_secs(20);

    /// The roots that are trusted now.
    pub const fn trust(&self) -> &TrustBundle {
        self.authorities().trust()
    }

    /// The authority that issues certificates now.
    pub fn authority(&self) -> Result<Authority, AuthorityError> {
        self.authorities().issuer()
    }

    /// Issues a certificate for a member, in DER. The caller has checked that the requester has the
    /// member's key.
    pub fn issue_certificate(
        &self,
        key: &VerifyingKey,
        role: Role,
        validity: &Validity,
        now: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, IssueError> {
        let node = NodeId::of(key);
        let member = self.member_list().present_member(&node)?;
        if member.role != role {
            return Err(IssueError::RoleChanged {
                node,
                role: member.role,
                requested: role,
            });
        }
        let authority = self.authority()?;
        Ok(authority.issue_for_member(member.joined, key, role, validity, now, rng)?)
    }

    /// The command that a leader proposes for the authority without an operator, if one is due. A
    /// new root has the lifetime of the present one.
    pub fn next_root_step(
        &self,
        clock: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<Option<Command>, AuthorityError> {
        let now = self.now(clock);
        let issuer = self.trust().issuer();
        let expected = issuer.digest();
        let urgent = self.root_after_eviction().filter(|(_, due)| now >= *due);
        if let Some((root, _)) = urgent {
            return Ok(Some(self.promote_root_command(root, true, clock, rng)));
        }
        let exposed = self.exposed_root_step(now);
        let Some(due) = exposed.or_else(|| self.authorities().due_action(now)) else {
            return Ok(None);
        };
        Ok(Some(match due {
            RootAction::Introduce => {
                let validity = Validity {
                    root: issuer.not_after().since(issuer.not_before()),
                    ..Validity::default()
                };
                let authority = Authority::generate(self.id(), &validity, now, rng)?;
                Command::IntroduceRoot {
                    expected,
                    authority: Box::new(authority),
                }
            }
            RootAction::Promote(root) => {
                self.promote_root_command(root, exposed.is_some(), clock, rng)
            }
            RootAction::Retire(root) => Command::RetireRoot {
                expected,
                root,
                force: false,
            },
        }))
    }

    /// The command by which a waiting root issues from now on. Join tokens name the root, so there are
    /// new ones.
    pub fn promote_root_command(
        &self,
        root: RootDigest,
        force: bool,
        clock: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Command {
        Command::PromoteRoot {
            expected: self.trust().issuer().digest(),
            root,
            tokens: self.tokens().regenerate(self.now(clock), rng),
            force,
        }
    }

    /// The root that replaces the one whose key an evicted manager knew, and when it issues: then all
    /// living nodes know it, because they follow the log. A node that is away then joins again.
    fn root_after_eviction(&self) -> Option<(RootDigest, Timestamp)> {
        let (root, introduced) = self.authorities().pending_root()?;
        let mut evicted = self.member_list().evicted().values();
        let is_urgent = evicted.any(|evicted| {
            introduced >= evicted.at && introduced.since(evicted.at) <= Self::EVICTION_ROOT_WINDOW
        });
        is_urgent.then(|| {
            (
                root,
                introduced.saturating_add(Self::ROOT_PROPAGATION_DELAY),
            )
        })
    }

    /// The join token of a role, which names the present root. [`Self::tokens`] says whether it has
    /// expired.
    pub fn join_token(&self, role: Role) -> JoinToken {
        JoinToken {
            role,
            root: self.trust().issuer().digest(),
            secret: self.tokens().for_role(role).secret.clone(),
        }
    }
}
