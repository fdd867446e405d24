//! Entry point of the `overlay-agent` daemon.
//!
//! Under the name `overlay`, this binary is the command-line tool. The packages and the container
//! image link that name to the agent, so that they contain the common code only once.

use std::{env, path::Path, process::ExitCode};

fn main() -> ExitCode {
    let invoked_as = env::args_os().next().unwrap_or_default();
    if Path::new(&invoked_as).ends_with("overlay") {
        return overlay_agent::command::run_cli();
    }
    // The package's scripts and `pgrep -x` find the agent by this process name, even if it was
    // started through a link. A failure to set the name affects nothing else.
    let _ignored = rustix::thread::set_name(c"overlay-agent");
    overlay_agent::command::main()
}
