//! `cargo xtask lint-workflows`: checks the files in `.github/workflows`.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, conda};

pub fn lint(workspace: &Workspace) -> Result<()> {
    let program = conda::fetch_program(workspace, "actionlint", "actionlint=1.7")?;
    command::run(Command::new(program).current_dir(&workspace.root))
        .context("a workflow is invalid: fix the findings above")
}
