//! `overlay dataplane clear` and `overlay dataplane unload`: remove the data plane from the kernel.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use anyhow::anyhow;
use overlay_kernel::removal;
use overlay_storage::Directories;

use super::report;
use crate::{CliError, Outcome, stop::StopSignal};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Do not prompt for confirmation. Overlay traffic stops and the endpoints' interfaces are
    /// deleted
    #[arg(long)]
    yes: bool,
}

pub const ASSUME_YES: Arguments = Arguments { yes: true };

pub async fn run(directories: Directories, arguments: &Arguments) -> Result<Outcome, CliError> {
    if !arguments.yes && !prompt_confirmation()? {
        return Err(CliError::Input(anyhow!(
            "confirmation required: pass --yes to remove the data plane and stop all overlay \
             traffic on this host"
        )));
    }
    let stop = StopSignal::watch()?;
    let report = removal::remove(&directories, || stop.is_requested()).await?;
    Ok(report::print(&report, true))
}

fn prompt_confirmation() -> std::io::Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!(
        "Remove the data plane from this host? All overlay traffic on this host will stop. [y/N] "
    );
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
