//! Fetches the Docker releases that the tests run.

use std::path::PathBuf;

use anyhow::Result;

use crate::workspace::Workspace;
use crate::{rootfs, ui};

/// A Docker release that the tests run against.
#[derive(Debug, Clone, Copy)]
pub enum DockerRelease {
    /// Debian 12's Docker, which is the oldest supported release.
    Debian12,
    /// The newest Docker release that Debian packages.
    Newest,
}

impl DockerRelease {
    pub const ALL: [Self; 2] = [Self::Debian12, Self::Newest];

    /// Returns the environment variable that passes this release's root file system to tests.
    pub const fn env_var(self) -> &'static str {
        match self {
            Self::Debian12 => "OVERLAY_ENGINE_DEBIAN12",
            Self::Newest => "OVERLAY_ENGINE_NEWEST",
        }
    }

    /// Returns the Debian packages for Docker, Podman and the test container image. From Debian 13
    /// on, the `docker` CLI is a separate package, and `docker compose` is a plugin of that CLI.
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

    /// Returns the preferred Debian suite for this release, and the suites to try if that download
    /// fails.
    const fn suites(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Debian12 => ("bookworm", &[]),
            Self::Newest => ("sid", &["trixie"]),
        }
    }
}

/// Returns the environment variable and the root file system path for each Docker release. Missing
/// releases are downloaded into the shared cache.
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
