//! `cargo xtask kernel`: puts user-mode kernels into the cache, and optionally exports them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::cache;
use super::prebuilt::PrebuiltDir;
use crate::ui;
use crate::vm::{Kernel, KernelChoice};
use crate::workspace::Workspace;

/// Arguments of `kernel`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Kernels to build; `all` is 6.1, 6.12 and newest
    #[arg(long, value_enum, default_value_t = KernelChoice::All, value_name = "VERSION")]
    kernel: KernelChoice,
    /// Rebuild a cached kernel if Debian has published newer source
    #[arg(long)]
    update: bool,
    /// Also write the kernels to this directory, for use as OVERLAY_KERNELS on other machines
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Runs `cargo xtask kernel`.
pub fn build(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    if let Some(out) = &arguments.out {
        fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    }
    let newest = (arguments.kernel == KernelChoice::All).then_some(Kernel::Newest);
    for kernel in arguments.kernel.kernels().iter().copied().chain(newest) {
        let entry = match arguments.update {
            true => cache::update(workspace, kernel)?,
            false => cache::ensure(workspace, kernel)?,
        };
        ui::note(entry.display());
        if let Some(out) = &arguments.out {
            ui::note(PrebuiltDir(out.clone()).pack(kernel, &entry)?.display());
        }
    }
    Ok(())
}
