//! The role of a node in its cluster.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The role of a node in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node carries traffic.
    Worker,
    /// The node carries traffic, and decides about the cluster with the other managers.
    Manager,
}

impl Role {
    pub const ALL: [Self; 2] = [Self::Worker, Self::Manager];

    /// The name of the role in certificates and for people.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// The letter of the role in join tokens.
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

/// A text does not name a role.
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
            let error = text.parse::<Role>().expect_err("no role");
            assert!(error.to_string().starts_with(&format!("`{text}`")));
        }
    }
}
