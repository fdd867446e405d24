//! Fetches the etcd releases that the tests run.
//!
//! The binaries are extracted from Debian's packages. The packages are not installed, because that
//! would start an etcd service on this machine.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, mirror, ui};

/// For each release, the environment variable that passes its directory to tests, and the Debian
/// suite that has it.
const RELEASES: [(&str, &str); 2] = [
    ("OVERLAY_ETCD_3_4", "bookworm"),
    ("OVERLAY_ETCD_3_5", "trixie"),
];

/// The programs, each with its Debian package.
const PROGRAMS: [(&str, &str); 2] = [("etcd", "etcd-server"), ("etcdctl", "etcd-client")];

/// Returns the environment variable and the directory of each release. Missing releases are
/// downloaded into the shared cache.
pub fn fetch(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    RELEASES
        .into_iter()
        .map(|(variable, suite)| Ok((variable, fetch_release(workspace, suite)?)))
        .collect()
}

fn fetch_release(workspace: &Workspace, suite: &str) -> Result<PathBuf> {
    let entry = workspace.store.get_or_create("etcd", &[suite], |entry| {
        let _timed = ui::timed(format_args!("fetching etcd from Debian {suite}"));
        let download = entry.join("apt");
        let root = download.join("root");
        for (program, package) in PROGRAMS {
            let deb = mirror::download_package(suite, package, &download)?;
            command::run(
                Command::new("dpkg-deb")
                    .arg("--extract")
                    .args([&deb, &root]),
            )?;
            fs::rename(root.join("usr/bin").join(program), entry.join(program))
                .with_context(|| format!("failed to find {program} in {}", deb.display()))?;
            // `download_package` expects no other package in its directory.
            fs::remove_file(&deb).with_context(|| format!("failed to remove {}", deb.display()))?;
        }
        fs::remove_dir_all(&download)
            .with_context(|| format!("failed to remove {}", download.display()))
    });
    entry.with_context(|| format!("failed to fetch etcd from Debian {suite}"))
}
