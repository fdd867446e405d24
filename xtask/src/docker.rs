//! Docker engines for tests.

use std::path::PathBuf;

use anyhow::Result;

use crate::workspace::Workspace;
use crate::{rootfs, ui};

/// An engine that tests run.
#[derive(Debug, Clone, Copy)]
pub enum DockerRelease {
    /// The oldest one that is supported.
    Debian12,
    /// The newest that Debian has.
    Newest,
}

impl DockerRelease {
    pub const ALL: [Self; 2] = [Self::Debian12, Self::Newest];

    /// Names its directory to tests.
    pub const fn env_var(self) -> &'static str {
        match self {
            Self::Debian12 => "OVERLAY_ENGINE_DEBIAN12",
            Self::Newest => "OVERLAY_ENGINE_NEWEST",
        }
    }

    /// The engine, podman, and what the image of the tests is made of. Since Debian 13 the command `docker` has a package of its
    /// own, and `docker compose` is a part of it.
    const fn packages(self) -> &'static [&'static str] {
        match self {
            Self::Debian12 => &[
                "docker.io",
                "busybox-static",
                "podman",
                "containernetworking-plugins",
                "curl",
            ],
            Self::Newest => &[
                "docker.io",
                "busybox-static",
                "docker-cli",
                "docker-compose",
                "podman",
                "netavark",
            ],
        }
    }

    /// The Debian suite that has it, and those that take its place where it cannot be had.
    const fn suites(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Debian12 => ("bookworm", &[]),
            Self::Newest => ("sid", &["trixie"]),
        }
    }
}

/// The directories of all engines, each by the variable that names it to tests. They are fetched once for all clones
/// of this machine.
pub fn fetch(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    DockerRelease::ALL
        .into_iter()
        .map(|release| Ok((release.env_var(), fetch_release(workspace, release)?)))
        .collect()
}

fn fetch_release(workspace: &Workspace, release: DockerRelease) -> Result<PathBuf> {
    let (first, fallbacks) = release.suites();
    let mut result = rootfs::fetch_test_host(workspace, first, release.packages());
    for suite in fallbacks {
        result = result.or_else(|error| {
            ui::warn(format_args!(
                "falling back to the Docker daemon from Debian {suite}: {error:#}"
            ));
            rootfs::fetch_test_host(workspace, suite, release.packages())
        });
    }
    result
}
