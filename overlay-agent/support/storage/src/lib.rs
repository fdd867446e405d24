//! The agent's files on disk. Files in the state directory survive a reboot, and files in the run
//! directory do not.

pub mod applied_policies;
pub mod atomic_file;
mod copies;
mod directories;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
pub mod endpoints;
pub mod exit_routing;
pub mod filtered_subnets;
pub mod former_names;
pub mod gateways;
pub mod interfaces;
pub mod key_file;
pub mod last_desired;
pub mod log_watermark;
pub mod manager;
pub mod membership;
pub mod original_sysctls;
mod path_mtus;
pub mod private_file;
pub mod provisional_address;
pub mod purge;
pub mod readiness;
pub mod reservations;
pub mod service_subnets;
pub mod shared_ports;
pub mod staging;
pub mod unreachable;
pub mod used_keys;

use std::{
    io,
    path::{Path, PathBuf},
};

use overlay_primitives::diagnostic::REMEDY;

pub use self::directories::{DEFAULT_PIN_ROOT, DEFAULT_RUN_DIR, DEFAULT_STATE_DIR, Directories};

/// An error from reading or writing one of the agent's files.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {attempt} {}: {source}", path.display())]
    Io {
        attempt: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{}: {reason}{REMEDY}{remedy}", path.display())]
    Content {
        path: PathBuf,
        reason: String,
        remedy: &'static str,
    },
    #[error(
        "{} contains secrets, but other users can access it (owner {owner}, mode \
         {mode:04o}){REMEDY}run `chown root:root` and `chmod 600` on it, and treat the secrets \
         as compromised", path.display()
    )]
    InsecurePermissions {
        path: PathBuf,
        owner: u32,
        mode: u32,
    },
    /// The task that writes a file has panicked or was cancelled.
    #[error("cannot write the agent's state: {0}")]
    Aborted(io::Error),
}

impl StateError {
    /// Creates an error for a file with invalid content. `remedy` is the suggested fix for the
    /// operator.
    fn content(path: &Path, reason: impl ToString, remedy: &'static str) -> Self {
        Self::Content {
            path: path.to_owned(),
            reason: reason.to_string(),
            remedy,
        }
    }

    fn io(attempt: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            attempt,
            path,
            source,
        }
    }
}

/// The current value of the `format` field in versioned files.
pub const FORMAT_VERSION: u32 = 1;

/// Rejects a file with an unknown format version, so that a later release's file is not mistaken
/// for an empty one.
pub fn check_format(path: &Path, format: u32, remedy: &'static str) -> Result<(), StateError> {
    match format {
        FORMAT_VERSION => Ok(()),
        _ => Err(StateError::content(
            path,
            format!("the file has format {format}, which was written by a later release"),
            remedy,
        )),
    }
}

#[cfg(test)]
mod tests {
    use overlay_primitives::diagnostic::Message;

    use super::*;

    #[test]
    fn state_file_error_splits_into_description_and_remedy() {
        let error = StateError::content(Path::new("/keys"), "bad line", "correct the line");
        let message = Message::from_display(&error);
        assert_eq!(message.description(), "/keys: bad line");
        assert_eq!(message.remedy(), "correct the line");
    }
}
