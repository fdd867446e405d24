//! Entry point of the `overlay` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    overlay_cli::main(overlay_agent::command::definition)
}
