//! Fetches single programs that tests run from their Debian packages. The packages are not
//! installed, because that would start a server or change the machine's container runtimes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, mirror, ui};

const SUITE: &str = "bookworm";

/// A program in `/usr/bin` of a Debian package.
pub struct DebianProgram {
    program: &'static str,
    package: &'static str,
    /// The environment variable that passes the program's path to tests.
    path_env: &'static str,
}

/// Validates the metrics and alert rules.
pub const PROMTOOL: DebianProgram = DebianProgram {
    program: "promtool",
    package: "prometheus",
    path_env: "OVERLAY_PROMTOOL",
};

/// The container runtime of gVisor.
pub const RUNSC: DebianProgram = DebianProgram {
    program: "runsc",
    package: "runsc",
    path_env: "OVERLAY_RUNSC",
};

impl DebianProgram {
    /// Returns the environment variable and the program's path. Downloads the program into the
    /// shared cache on first use.
    pub fn fetch(&self, workspace: &Workspace) -> Result<(&'static str, PathBuf)> {
        let program = self.program;
        let entry = workspace.store.get_or_create(program, &[SUITE], |entry| {
            let _timed = ui::timed(format_args!("fetching {program} from Debian {SUITE}"));
            let download = entry.join("apt");
            let deb = mirror::download_package(SUITE, self.package, &download)?;
            let root = download.join("root");
            command::run(
                Command::new("dpkg-deb")
                    .arg("--extract")
                    .args([&deb, &root]),
            )?;
            fs::rename(root.join("usr/bin").join(program), entry.join(program))
                .with_context(|| format!("failed to find {program} in {}", deb.display()))?;
            fs::remove_dir_all(&download)
                .with_context(|| format!("failed to remove {}", download.display()))
        });
        let entry = entry.with_context(|| format!("failed to fetch {program}"))?;
        Ok((self.path_env, entry.join(program)))
    }
}
