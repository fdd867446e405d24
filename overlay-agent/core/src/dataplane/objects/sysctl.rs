//! Sysctls, keyed by their path relative to `/proc/sys`. Removing a sysctl object restores the
//! value that it had before the agent changed it.

use std::fmt;

use super::{Change, Drift};

impl fmt::Display for Change<String, String> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(path, value) => write!(f, "set sysctl {path} = {value}"),
            Self::Remove(path) => write!(f, "restore sysctl {path}"),
        }
    }
}

pub fn alarm(path: &String, drift: Drift<'_, String>) -> Option<String> {
    match drift {
        Drift::Removed(_) => Some(format!("sysctl {path} was removed")),
        Drift::Changed(value, now) => {
            Some(format!("sysctl {path} was changed from {value} to {now}"))
        }
        Drift::Appeared(_) => None,
    }
}
