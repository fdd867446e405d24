//! The configuration that all tasks of a test run share.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::Result;

use super::arguments::Arguments;
use super::dependencies::Paths;
use super::environments::{TestEnvironment, counts_instructions};
use super::task::Task;
use crate::build::QUICK_PROFILE;
use crate::workspace::Workspace;

pub struct RunContext {
    pub workspace: Workspace,
    pub arguments: Arguments,
    /// Unset while the dependencies are being prepared.
    pub dependencies: OnceLock<Result<Paths>>,
}

impl RunContext {
    /// Returns the `overlay` binary that the test clusters run.
    pub fn overlay_binary(&self) -> PathBuf {
        match self.arguments.uses_quick_build() {
            true => self.workspace.target.join(QUICK_PROFILE).join("overlay"),
            false => self.workspace.overlay_binary(self.arguments.release),
        }
    }

    /// Returns the environment variables for the test process of `task`.
    pub fn environment(&self, task: &Task) -> Vec<(&'static str, OsString)> {
        let mut environment: Vec<(&str, OsString)> = vec![
            ("CARGO_MANIFEST_DIR", task.binary.directory.clone().into()),
            ("OVERLAY_BIN", self.overlay_binary().into()),
            ("OVERLAY_SPARE_PROGRAMS", spare_programs(task.env).into()),
            ("RUST_BACKTRACE", "1".into()),
        ];
        let fetched = self.dependencies.get().into_iter().flatten().flatten();
        environment.extend(fetched.map(|(name, path)| (*name, path.into())));
        if counts_instructions(&task.binary.name) {
            environment.push(("OVERLAY_COUNTED", "1".into()));
        }
        if self.arguments.release {
            environment.push(("OVERLAY_OPTIMIZED", "1".into()));
        }
        environment.extend(self.arguments.test_variables());
        environment
    }

    /// Returns the directory in which the logs of failed tests are saved.
    pub fn log_dir(&self) -> PathBuf {
        self.workspace.cache_dir().join("logs")
    }
}

/// Returns the directory in which the labs keep verified BPF programs for later tests. A lab removes
/// it once the process whose ID is in its name has exited.
pub fn spare_programs(env: TestEnvironment) -> PathBuf {
    let owner = match env {
        TestEnvironment::Host => std::process::id(),
        TestEnvironment::Guest(..) => 1,
    };
    format!("/sys/fs/bpf/ovlab{owner}-pool").into()
}
