//! Operations with the CAs in the cluster state: issuing certificates, building join tokens, and
//! rotating the root.

use std::time::Duration;

use ed25519_dalek::VerifyingKey;
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use rand::CryptoRng;

use super::{command::Command, state::ClusterState};
use crate::{
    id::NodeId,
    identity::{
        authority::{Authority, AuthorityError, Validity},
        token::JoinToken,
        trust::{RootDigest, TrustBundle},
    },
    log::authorities::RootAction,
    member::Role,
    member_list::MemberListError,
};

/// Why a manager cannot issue a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    /// The node is not a current member.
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
    /// A root CA that is introduced within this time after an eviction is considered a response to
    /// the eviction, and becomes the issuer earlier than usual.
    const EVICTION_ROOT_WINDOW: Duration = Duration::from_secs(60);
    /// The time within which all running nodes learn of a new root CA. Each node pulls view updates
    /// at least every ten seconds.
    pub const ROOT_PROPAGATION_DELAY: Duration = Duration::from_secs(20);

    /// Returns the currently trusted root certificates.
    pub const fn trust(&self) -> &TrustBundle {
        self.authorities().trust()
    }

    /// Returns the CA that currently issues certificates.
    pub fn authority(&self) -> Result<Authority, AuthorityError> {
        self.authorities().issuer()
    }

    /// Issues a DER-encoded certificate for a member. The caller must have verified that the
    /// requester holds the member's private key.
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

    /// Returns the command for the next automatic root rotation step, if one is due. A new root
    /// gets the same lifetime as the current one.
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

    /// Builds the command that makes `root` the issuer. It also replaces the join tokens, because
    /// they contain the issuer's digest.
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

    /// Returns the pending root that was introduced in response to a manager's eviction, and the
    /// time at which to promote it. By that time, all running nodes trust the root. A node that is
    /// down during this period must join again.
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

    /// Returns the join token for a role, including the digest of the current issuer. Use
    /// [`Self::tokens`] to check whether the token has expired.
    pub fn join_token(&self, role: Role) -> JoinToken {
        JoinToken {
            role,
            root: self.trust().issuer().digest(),
            secret: self.tokens().for_role(role).secret.clone(),
        }
    }
}
