//! `promtool`, by which tests let Prometheus judge our metrics and alerts. It is one program of a package whose server
//! nobody needs: it is unpacked, and nothing is installed on this machine.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, mirror, ui};

/// Names the program to tests.
pub const PATH_ENV: &str = "OVERLAY_PROMTOOL";

const PROGRAM: &str = "promtool";
const PACKAGE: &str = "prometheus";
const SUITE: &str = "bookworm";

/// The program, fetched once for all clones of this machine.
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
