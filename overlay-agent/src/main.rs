//! Entry point of the `overlay` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    overlay_agent::command::run_cli()
}
