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
    /// The time within which all running nodes learn of a new root CA. Each node pulls view updates
    /// at least every ten seconds.
    pub const ROOT_PROPAGATION_DELAY: Duration = Duration::from_secs(20);
    /// The interval at which the leader calls [`Self::next_root_step`] if the state does not change.
    pub const ROOT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
    /// The time within which the leader promotes a root that an operator or an eviction has caused.
    pub const ROOT_PROMOTION_TIME: Duration =
        Self::ROOT_PROPAGATION_DELAY.saturating_add(Self::ROOT_CHECK_INTERVAL);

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
        let urgent = (self.exposed_root_step(now)).or_else(|| self.requested_root_step(now));
        let Some(due) = urgent.or_else(|| self.authorities().due_action(now)) else {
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
                self.promote_root_command(root, urgent.is_some(), clock, rng)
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

    /// Returns the promotion of a root that an operator has introduced, once all running nodes trust
    /// that root. A root whose key an evicted node knows is not promoted.
    fn requested_root_step(&self, now: Timestamp) -> Option<RootAction> {
        let (root, introduced) = self.authorities().requested_root()?;
        let is_due = now.since(introduced) >= Self::ROOT_PROPAGATION_DELAY;
        (is_due && self.exposed_since(root).is_none()).then_some(RootAction::Promote(root))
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
