//! `overlay-agent` with the Kubernetes client.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The package's scripts and `pgrep -x` find the agent by this name. Only they are affected if the call fails.
    let _ignored = rustix::thread::set_name(c"overlay-agent");
    overlay_agent::daemon::command::main()
}
