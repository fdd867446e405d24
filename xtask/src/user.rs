//! Checks the privileges of the user who runs xtask.

use rustix::thread::{CapabilitySet, capabilities};

/// Whether the effective user is root, as required to install packages.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process has all of `needed` in its own user namespace.
pub fn has_capabilities(needed: CapabilitySet) -> bool {
    capabilities(None).is_ok_and(|it| it.effective.contains(needed))
}

/// Returns the advice for getting the privileges that clusters on the running kernel need.
pub fn privilege_remedy() -> &'static str {
    match is_root() {
        true => "run the command on the host, or in a container with `--privileged`",
        false => "put `sudo -E env PATH=\"$PATH\"` before the command",
    }
}
