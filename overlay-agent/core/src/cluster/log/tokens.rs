//! The join tokens in the log: one secret per role, so that every manager can show the tokens at
//! any time. A command names a token by the hash of its secret. [`crate::cluster::identity::token`]
//! makes the text of a token.

use std::time::Duration;

use rand::CryptoRng;
use serde::{Deserialize, Serialize};

pub use crate::cluster::identity::token::{TokenHash, TokenSecret};
use crate::{
    cluster::{id::ClusterId, member::Role},
    diagnostic::REMEDY,
    time::Timestamp,
};

/// The token of a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub secret: TokenSecret,
    /// The time from which the token is not valid; `None` is never.
    pub expires: Option<Timestamp>,
}

impl Token {
    /// Makes a token that is valid for `lifetime` from `now` on; `None` is forever.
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

/// The tokens of both roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    pub worker: Token,
    pub manager: Token,
}

/// Why a token is not valid, or cannot be set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinTokenError {
    /// The token is not of this cluster, or was replaced.
    #[error(
        "the join token is not valid, or was rotated{REMEDY}get the current token with `overlay \
         token show` on a manager"
    )]
    Unknown,
    /// The token has expired.
    #[error(
        "the {role} token has expired{REMEDY}rotate it with `overlay token rotate` on a manager \
         and use the new token"
    )]
    Expired { role: Role },
    /// The new token is already in use.
    #[error("the new {role} token is already in use{REMEDY}generate a new random token")]
    AlreadyInUse { role: Role },
    /// The tokens of both roles are the same, so the role could not be determined.
    #[error(
        "the worker and manager join tokens are identical{REMEDY}generate two different random \
         tokens"
    )]
    Identical,
    /// The new token has already expired.
    #[error("the new {role} token has already expired{REMEDY}choose a later expiry time")]
    AlreadyExpired { role: Role },
}

impl Tokens {
    /// Makes a token for each role with the same lifetime.
    pub fn random(now: Timestamp, lifetime: Option<Duration>, rng: &mut impl CryptoRng) -> Self {
        Self {
            worker: Token::random(now, lifetime, rng),
            manager: Token::random(now, lifetime, rng),
        }
    }

    /// Makes new tokens with the lifetimes of these. An expired token is replaced by one that
    /// expires at once, because an operator who let it expire wants no node to join.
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

    /// The role of a token of `cluster` at `now`.
    pub fn role_of(
        &self,
        cluster: ClusterId,
        hash: &TokenHash,
        now: Timestamp,
    ) -> Result<Role, JoinTokenError> {
        // Both tokens are always compared, so that the time taken does not reveal the role.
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

    /// Whether both tokens are valid at `now` and differ.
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

    /// Whether `next` may replace both tokens, which must all be new.
    pub fn check_replace(&self, next: &Self, now: Timestamp) -> Result<(), JoinTokenError> {
        next.check(now)?;
        for role in [Role::Worker, Role::Manager] {
            self.check_unused(role, next.for_role(role))?;
        }
        Ok(())
    }

    /// Replaces the token of one role; the old one is void at once.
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
