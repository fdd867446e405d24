//! The join tokens in the cluster state.
//!
//! One secret is stored per role, so that every manager can display the tokens at any time. A join
//! command refers to a token by the hash of its secret. [`crate::identity::token`] defines
//! the text form.

use std::time::Duration;

use rand::CryptoRng;
use serde::{Deserialize, Serialize};

pub use crate::identity::token::{TokenHash, TokenSecret};
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};

use crate::{id::ClusterId, member::Role};

/// The secret and the expiry time of one role's join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub secret: TokenSecret,
    /// The time at which the token expires. `None` means that it never expires.
    pub expires: Option<Timestamp>,
}

impl Token {
    /// Generates a token that expires `lifetime` after `now`, or never if `lifetime` is `None`.
    pub fn random(now: Timestamp, lifetime: Option<Duration>, rng: &mut impl CryptoRng) -> Self {
        Self {
            secret: TokenSecret::random(rng),
            expires: lifetime.map(|lifetime| now.saturating_add(lifetime)),
        }
    }

    pub fn hash(&self, cluster: ClusterId) -> TokenHash {
        TokenHash::from_secret(&self.secret, cluster)
    }
}

/// The cluster's current join tokens for workers and for managers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    pub worker: Token,
    pub manager: Token,
}

/// The reason why a presented join token, or a replacement token, was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinTokenError {
    /// The token does not belong to this cluster, or has been rotated.
    #[error(
        "the join token is not valid, or was rotated{REMEDY}get the current token with `overlay \
         token show` on a manager"
    )]
    Unknown,
    /// The token matches the current token of `role`, but its expiry time has passed.
    #[error(
        "the {role} token has expired{REMEDY}rotate it with `overlay token rotate` on a manager \
         and use the new token"
    )]
    Expired { role: Role },
    /// The replacement token has the same secret as one of the current tokens.
    #[error("the new {role} token is already in use{REMEDY}generate a new random token")]
    AlreadyInUse { role: Role },
    /// The worker and manager tokens are identical, so the role of a joining node would be
    /// ambiguous.
    #[error(
        "the worker and manager join tokens are identical{REMEDY}generate two different random \
         tokens"
    )]
    Identical,
    /// The expiry time of the replacement token has already passed.
    #[error("the new {role} token has already expired{REMEDY}choose a later expiry time")]
    AlreadyExpired { role: Role },
}

impl Tokens {
    /// Generates a token for each role. Both tokens have the given lifetime.
    pub fn random(now: Timestamp, lifetime: Option<Duration>, rng: &mut impl CryptoRng) -> Self {
        Self {
            worker: Token::random(now, lifetime, rng),
            manager: Token::random(now, lifetime, rng),
        }
    }

    /// Generates replacement tokens that keep the current expiry times, but are valid for at least
    /// 60 seconds.
    ///
    /// An expired token gets only this minimum, because an operator who let it expire does not want
    /// nodes to join.
    pub fn regenerate(&self, now: Timestamp, rng: &mut impl CryptoRng) -> Self {
        let soon = now.saturating_add(Duration::from_secs(60));
        let mut renew = |token: &Token| Token {
            secret: TokenSecret::random(rng),
            expires: token.expires.map(|expires| expires.max(soon)),
        };
        Self {
            worker: renew(&self.worker),
            manager: renew(&self.manager),
        }
    }

    pub const fn for_role(&self, role: Role) -> &Token {
        match role {
            Role::Worker => &self.worker,
            Role::Manager => &self.manager,
        }
    }

    /// Returns the role that the token with this hash grants. Fails if the token is unknown or has
    /// expired at `now`.
    pub fn role_of(
        &self,
        cluster: ClusterId,
        hash: &TokenHash,
        now: Timestamp,
    ) -> Result<Role, JoinTokenError> {
        // Always compare both tokens, so that timing does not reveal which one matched.
        let worker = self.worker.hash(cluster) == *hash;
        let manager = self.manager.hash(cluster) == *hash;
        let role = match (worker, manager) {
            (true, _) => Role::Worker,
            (false, true) => Role::Manager,
            (false, false) => return Err(JoinTokenError::Unknown),
        };
        match self.for_role(role).expires {
            Some(expires) if now >= expires => Err(JoinTokenError::Expired { role }),
            Some(_) | None => Ok(role),
        }
    }

    /// Checks that the two tokens differ and that neither has expired at `now`.
    pub fn check(&self, now: Timestamp) -> Result<(), JoinTokenError> {
        if self.worker.secret == self.manager.secret {
            return Err(JoinTokenError::Identical);
        }
        for role in [Role::Worker, Role::Manager] {
            if self
                .for_role(role)
                .expires
                .is_some_and(|expires| now >= expires)
            {
                return Err(JoinTokenError::AlreadyExpired { role });
            }
        }
        Ok(())
    }

    /// Checks that `next` is valid and reuses none of the current secrets.
    pub fn check_replace(&self, next: &Self, now: Timestamp) -> Result<(), JoinTokenError> {
        next.check(now)?;
        for role in [Role::Worker, Role::Manager] {
            self.check_unused(role, next.for_role(role))?;
        }
        Ok(())
    }

    /// Replaces the token of one role. The old token becomes invalid immediately.
    pub fn rotate(
        &mut self,
        role: Role,
        token: Token,
        now: Timestamp,
    ) -> Result<(), JoinTokenError> {
        self.check_unused(role, &token)?;
        if token.expires.is_some_and(|expires| now >= expires) {
            return Err(JoinTokenError::AlreadyExpired { role });
        }
        match role {
            Role::Worker => self.worker = token,
            Role::Manager => self.manager = token,
        }
        Ok(())
    }

    fn check_unused(&self, role: Role, token: &Token) -> Result<(), JoinTokenError> {
        let used = token.secret == self.worker.secret || token.secret == self.manager.secret;
        if used {
            Err(JoinTokenError::AlreadyInUse { role })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::fixtures::{now, tokens};

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn token(n: u8, expires: Option<Timestamp>) -> Token {
        Token {
            secret: TokenSecret::new([n; TokenSecret::LEN]),
            expires,
        }
    }

    fn role_of(tokens: &Tokens, n: u8, at: u64) -> Result<Role, JoinTokenError> {
        tokens.role_of(CLUSTER, &token(n, None).hash(CLUSTER), now(at))
    }

    #[test]
    fn token_grants_its_role_until_it_expires() {
        let tokens = Tokens {
            worker: token(1, Some(now(10))),
            ..tokens(1)
        };
        assert_eq!(role_of(&tokens, 1, 9), Ok(Role::Worker));
        let expired = JoinTokenError::Expired { role: Role::Worker };
        assert_eq!(role_of(&tokens, 1, 10), Err(expired));
        assert_eq!(role_of(&tokens, 2, 10), Ok(Role::Manager));
        assert_eq!(role_of(&tokens, 3, 0), Err(JoinTokenError::Unknown));
    }

    #[test]
    fn token_is_bound_to_its_cluster() {
        let hash = token(1, None).hash(ClusterId::from_bytes([8; 16]));
        let role = tokens(1).role_of(CLUSTER, &hash, now(0));
        assert_eq!(role, Err(JoinTokenError::Unknown));
    }

    #[test]
    fn rotation_revokes_the_old_token_immediately() {
        let mut tokens = tokens(1);
        let next = token(9, None);
        tokens.rotate(Role::Manager, next, now(0)).expect("rotates");
        assert_eq!(role_of(&tokens, 2, 0), Err(JoinTokenError::Unknown));
        assert_eq!(role_of(&tokens, 9, 0), Ok(Role::Manager));
        assert_eq!(role_of(&tokens, 1, 0), Ok(Role::Worker));
    }

    #[test]
    fn rotation_rejects_reused_or_expired_tokens() {
        let mut tokens = tokens(1);
        let role = Role::Worker;
        for used in [1, 2] {
            assert_eq!(
                tokens.rotate(role, token(used, None), now(0)),
                Err(JoinTokenError::AlreadyInUse { role })
            );
        }
        assert_eq!(
            tokens.rotate(role, token(3, Some(now(0))), now(0)),
            Err(JoinTokenError::AlreadyExpired { role })
        );
    }

    #[test]
    fn regenerated_tokens_keep_their_expiry() {
        use rand::{SeedableRng as _, rngs::StdRng};

        let mut tokens = tokens(1);
        tokens.worker.expires = Some(now(1000));
        let rng = &mut StdRng::seed_from_u64(1);
        let next = tokens.regenerate(now(10), rng);
        assert_eq!(tokens.check_replace(&next, now(10)), Ok(()));
        assert_eq!(next.worker.expires, Some(now(1000)));
        assert_eq!(next.manager.expires, None);
        let late = tokens.regenerate(now(2000), rng);
        assert_eq!(tokens.check_replace(&late, now(2001)), Ok(()));
        assert_eq!(late.worker.expires, Some(now(2060)));
    }

    #[test]
    fn debug_redacts_secret_and_hash() {
        let token = token(7, None);
        let printed = format!("{token:?} {:?}", token.hash(CLUSTER));
        assert_eq!(
            printed,
            "Token { secret: TokenSecret(…), expires: None } TokenHash(…)"
        );
    }
}
