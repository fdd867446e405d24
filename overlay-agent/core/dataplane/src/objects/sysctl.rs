//! Sysctls, keyed by their path relative to `/proc/sys`. Removing a sysctl object restores the
//! value that it had before the agent changed it.

use std::fmt;

use super::{Change, Drift, REENTRY_DEVICE};

impl fmt::Display for Change<String, String> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(path, value) => write!(f, "set sysctl {path} = {value}"),
            Self::Remove(path) => write!(f, "restore sysctl {path}"),
        }
    }
}

/// Whether the sysctl is one that distributions set on every new device with a wildcard in
/// `sysctl.d`. The agent restores such a sysctl without an alarm.
pub fn is_set_by_udev(path: &str) -> bool {
    let mut parts = path.split('/').skip(3);
    parts.next() == Some(REENTRY_DEVICE)
        && matches!(
            parts.next(),
            Some("rp_filter" | "send_redirects" | "accept_ra" | "autoconf")
        )
}

pub fn alarm(path: &String, drift: Drift<'_, String>) -> Option<String> {
    match drift {
        Drift::Removed(_) => Some(format!("sysctl {path} was removed")),
        Drift::Changed(..) if is_set_by_udev(path) => None,
        Drift::Changed(value, now) => {
            Some(format!("sysctl {path} was changed from {value} to {now}"))
        }
        Drift::Appeared(_) => None,
    }
}
