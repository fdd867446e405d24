//! Lends verified BPF programs and their maps to lab nodes, because the verifier would otherwise use
//! almost half of a cluster test's CPU time.
//!
//! A node gets hard links to the pins of a spare set, whose maps are empty. Its agent then finds the
//! state that a process leaves if it is killed right after the load. Every later load of that node
//! runs the verifier.

mod reset;

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use anyhow::{Context as _, Result};
use overlay_dataplane::desired::MapSettings;
use overlay_ebpf::abi::ABI_VERSION;
use overlay_loader::Bpf;

use super::{Netns, cleanup, spec::small_map_sizes, unique_prefix};

/// The variable that names the directory of the unused sets. Without it, no programs are lent.
const POOL_VARIABLE: &str = "OVERLAY_SPARE_PROGRAMS";

/// A node's right to one spare set.
#[derive(Debug)]
pub struct SparePrograms {
    pool: Option<PathBuf>,
    pins: PathBuf,
    /// Set at the node's first start. It holds the pin directory of the borrowed set, if any.
    borrowed: OnceLock<Option<PathBuf>>,
}

impl SparePrograms {
    /// `pins` is the node's pin directory.
    pub(super) fn new(pins: &Path, is_allowed: bool) -> Self {
        let pool = std::env::var_os(POOL_VARIABLE).filter(|_| is_allowed);
        Self {
            pool: pool.map(PathBuf::from),
            pins: pins.to_owned(),
            borrowed: OnceLock::new(),
        }
    }

    /// Call this before a process may load programs. `is_standard` says that the process is of this
    /// build and has [`small_map_sizes`]. Only the first call has an effect.
    pub fn offer(&self, is_standard: bool) -> Result<()> {
        let pool = self
            .pool
            .as_ref()
            .filter(|_| is_standard && !self.pins.exists());
        if self.borrowed.get().is_none() {
            let set = pool.map(|it| take_or_load(it)).transpose()?;
            if let Some(set) = self.borrowed.get_or_init(|| set) {
                link_tree(set, &self.pins).context("link the spare BPF programs")?;
            }
        }
        Ok(())
    }

    /// Detaches the programs in the node's `netns`, and returns them to the pool. A set that may
    /// still be in use is deleted instead.
    pub(super) fn release(&self, netns: &Netns) {
        let (Some(pool), Some(Some(set))) = (&self.pool, self.borrowed.get()) else {
            return;
        };
        let put = || {
            netns.enter(|| overlay_loader::clear(&self.pins))??;
            private_directory(pool)?;
            anyhow::Ok(fs::rename(set, pool.join(unique_prefix()))?)
        };
        if put().is_err() {
            cleanup::remove_directory(set);
        }
    }
}

/// Returns the pin directory of a set with empty maps, which this process owns.
fn take_or_load(pool: &Path) -> Result<PathBuf> {
    let name = format!("{}-spare", unique_prefix());
    let set = Path::new(cleanup::PIN_ROOT).join(&name);
    for entry in fs::read_dir(pool).into_iter().flatten().flatten() {
        // The rename succeeds for only one process. The reset fails if a test has frozen a map.
        if fs::rename(entry.path(), &set).is_ok() {
            match reset::empty_maps(&set.join(format!("v{ABI_VERSION}/maps"))) {
                Ok(()) => return Ok(set),
                Err(_) => cleanup::remove_directory(&set),
            }
        }
    }
    let settings: MapSettings = serde_json::from_value(small_map_sizes())?;
    // A load replaces the overlay's attachments in its namespace, so it must not run in the host's.
    let loaded = Netns::new(&name)?.enter(|| Bpf::load(&set, &settings.initial()).map(drop))?;
    cleanup::remove_lock(&set);
    loaded.context("load spare BPF programs")?;
    Ok(set)
}

fn link_tree(from: &Path, to: &Path) -> Result<()> {
    private_directory(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => link_tree(&entry.path(), &target)?,
            false => fs::hard_link(entry.path(), target)?,
        }
    }
    Ok(())
}

fn private_directory(path: &Path) -> Result<()> {
    Ok(DirBuilder::new().recursive(true).mode(0o700).create(path)?)
}
