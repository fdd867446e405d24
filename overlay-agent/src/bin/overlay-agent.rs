//! Entry point of the `overlay-agent` daemon without the Kubernetes client.

use std::process::ExitCode;

fn main() -> ExitCode {
    overlay_agent::command::main_without_kubernetes()
}
