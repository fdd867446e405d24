//! Mounts the BPF file system on a test machine that has none.

use std::fs::File;

use anyhow::{Context as _, Result};
use rustix::{
    fs::{FlockOperation, flock, statfs},
    mount::{MountFlags, mount},
};

use super::cleanup::PIN_ROOT;

const BPF_FS_MAGIC: u32 = 0xcafe_4a11;

/// Mounts the file system unless it is mounted. An agent would also do that, but only in its own
/// mount namespace, where a test cannot inspect the pins.
pub(super) fn ensure_mounted() -> Result<()> {
    // The lock keeps concurrent labs from mounting over each other's pins.
    let directory = File::open(PIN_ROOT).with_context(|| format!("open {PIN_ROOT}"))?;
    flock(&directory, FlockOperation::LockExclusive)?;
    if u32::try_from(statfs(PIN_ROOT)?.f_type) == Ok(BPF_FS_MAGIC) {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("bpf", PIN_ROOT, "bpf", flags, c"mode=0700")
        .with_context(|| format!("mount a BPF file system on {PIN_ROOT}"))
}
