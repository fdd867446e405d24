//! Describes a guest that QEMU or user-mode Linux has just started.

use super::mount::Mount;
use super::process::GuestProcess;
use super::share::VirtiofsShare;

/// A guest whose process has started but has not finished booting.
pub struct BootingGuest {
    /// The kernel release and virtualization type, for messages.
    pub description: String,
    pub process: GuestProcess,
    /// The file systems to mount in the guest after it has booted.
    pub mounts: Vec<Mount>,
    pub shares: Vec<VirtiofsShare>,
}
