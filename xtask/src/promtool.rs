//! Fetches `promtool`, which tests use to validate the metrics and alert rules.
//!
//! The binary is extracted from Debian's `prometheus` package. The package is not installed,
//! because the Prometheus server is not needed.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, mirror, ui};

/// The environment variable that passes the path of `promtool` to tests.
pub const PATH_ENV: &str = "OVERLAY_PROMTOOL";

const PROGRAM: &str = "promtool";
const PACKAGE: &str = "prometheus";
const SUITE: &str = "bookworm";

/// Returns the path of `promtool`, downloading it into the shared cache on first use.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    let entry = workspace.store.get_or_create(PROGRAM, &[SUITE], |entry| {
        let _timed = ui::timed(format_args!("fetching {PROGRAM} from Debian {SUITE}"));
        let download = entry.join("apt");
        let deb = mirror::download_package(SUITE, PACKAGE, &download)?;
        let root = download.join("root");
        command::run(
            Command::new("dpkg-deb")
                .arg("--extract")
                .args([&deb, &root]),
        )?;
        fs::rename(root.join("usr/bin").join(PROGRAM), entry.join(PROGRAM))
            .with_context(|| format!("failed to find {PROGRAM} in {}", deb.display()))?;
        fs::remove_dir_all(&download)
            .with_context(|| format!("failed to remove {}", download.display()))
    });
    Ok(entry
        .with_context(|| format!("failed to fetch {PROGRAM}"))?
        .join(PROGRAM))
}
