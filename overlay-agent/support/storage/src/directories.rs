//! The directories in which a node keeps its state.

use std::path::PathBuf;

/// Default directory for the data plane's pinned BPF objects. Tests and demos that run several
/// nodes on one host give each node its own.
pub const DEFAULT_PIN_ROOT: &str = "/sys/fs/bpf/overlay";

/// Default directory for files that must survive a reboot.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/overlay";

/// Default directory for files that describe kernel state, and so must not survive a reboot.
pub const DEFAULT_RUN_DIR: &str = "/run/overlay";

/// The directories for a node's BPF pins, persistent state and runtime state.
#[derive(Debug, Clone)]
pub struct Directories {
    pub pins: PathBuf,
    pub state: PathBuf,
    pub run: PathBuf,
}
