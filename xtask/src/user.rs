//! Checks the privileges of the user who runs xtask.

/// Whether the effective user is root, as required to install packages and load BPF programs.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
