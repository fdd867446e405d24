//! Fetches the newest ansible-core for the tests of the Ansible role. The oldest supported release
//! is Debian 12's.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::workspace::Workspace;
use crate::{command, conda, ui};

/// The package from PyPI. `docs/ansible.md` names its version.
const PACKAGE: &str = "ansible-core==2.22.1";
/// Debian 12's Python is too old for [`PACKAGE`].
const PYTHON: &str = "python=3.13";

/// The directory in the cache entry. micromamba refuses to install into an existing directory.
const DIRECTORY: &str = "python";

/// Returns a Python installation with ansible-core. The installation has been moved, so its scripts
/// run only as arguments of its `bin/python`.
pub fn fetch_newest(workspace: &Workspace) -> Result<PathBuf> {
    let key = [PACKAGE, PYTHON];
    workspace
        .store
        .get_or_create("ansible-core", &key, |entry| {
            let _timed = ui::timed(format_args!("fetching {PACKAGE}"));
            let prefix = entry.join(DIRECTORY);
            conda::install([PYTHON, "pip"], &prefix)?;
            let mut pip = Command::new(prefix.join("bin/python"));
            command::capture(pip.args(["-m", "pip", "install", PACKAGE])).map(drop)
        })
        .map(|entry| entry.join(DIRECTORY))
}
