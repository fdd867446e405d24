//! Entry point of the `overlay-agent` variant that includes the Kubernetes client.
//!
//! Under the name `overlay`, this binary is the command-line tool. The container image links that
//! name to the agent, so that it contains their common code only once.

use std::{env, path::Path, process::ExitCode};

fn main() -> ExitCode {
    let invoked_as = env::args_os().next().unwrap_or_default();
    if Path::new(&invoked_as).ends_with("overlay") {
        return overlay_cli::main(overlay_agent::command::definition);
    }
    // The package's scripts and `pgrep -x` find the agent by this process name. A failure to set it
    // affects nothing else.
    let _ignored = rustix::thread::set_name(c"overlay-agent");
    overlay_agent::command::main()
}
