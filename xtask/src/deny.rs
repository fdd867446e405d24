//! `cargo xtask deny`: checks the licences, sources and duplicate versions of dependencies against
//! `deny.toml`.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, conda, ui};

const PROGRAM: &str = "cargo-deny";
const PACKAGE: &str = "cargo-deny=0.19.0";

/// Arguments of `deny`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Check the dependencies for security advisories instead. This downloads the RustSec database
    #[arg(long)]
    advisories: bool,
}

/// Uses the `cargo-deny` on PATH, or else the one from conda-forge.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    let program = match command::find_program(PROGRAM) {
        Some(program) => program,
        None => conda::fetch_program(workspace, PROGRAM, PACKAGE)?,
    };
    if arguments.advisories {
        let mut deny = Command::new(program);
        deny.args(["--locked", "check", "advisories"]);
        return command::run(deny.current_dir(&workspace.root))
            .context("the check for advisories failed: cargo-deny's output above has the cause");
    }
    ui::step("checking the licences, sources and duplicate versions of dependencies");
    // cargo-deny runs offline and reads the licence of every crate in `Cargo.lock`, so download the
    // crates first.
    let mut fetch = command::cargo_without_wrapper();
    fetch.args(["fetch", "--locked", "--quiet"]);
    command::run(fetch.current_dir(&workspace.root))?;
    let mut deny = Command::new(program);
    deny.args(["--frozen", "check", "licenses", "sources", "bans"]);
    command::run(deny.current_dir(&workspace.root))
        .context("a dependency violates deny.toml: replace the dependency, or add an exception with its reason")
}
