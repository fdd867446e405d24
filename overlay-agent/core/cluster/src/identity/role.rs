//! The two roles that a node can have, worker and manager, and their text forms.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The role of a node in its cluster. Roles are ordered by privilege.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node runs containers and forwards their traffic, but has no vote in Raft.
    Worker,
    /// In addition to a worker's duties, the node stores the cluster state and votes on changes to
    /// it.
    Manager,
}

impl Role {
    pub const ALL: [Self; 2] = [Self::Worker, Self::Manager];

    /// Returns the name of the role, as used in certificates and in user-facing output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// Returns the letter that represents the role in join tokens.
    pub const fn letter(self) -> char {
        match self {
            Self::Worker => 'W',
            Self::Manager => 'M',
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An error from parsing a [`Role`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid role: use `worker` or `manager`")]
pub struct RoleError {
    text: String,
}

impl FromStr for Role {
    type Err = RoleError;

    fn from_str(text: &str) -> Result<Self, RoleError> {
        Self::ALL
            .into_iter()
            .find(|role| role.name() == text)
            .ok_or_else(|| RoleError {
                text: text.to_owned(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_round_trip() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        for text in ["", "Worker", "authority", "manager "] {
            let error = text.parse::<Role>().expect_err("invalid role");
            assert!(error.to_string().starts_with(&format!("`{text}`")));
        }
    }
}
