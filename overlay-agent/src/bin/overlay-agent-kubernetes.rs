//! Entry point of the `overlay-agent` variant that includes the Kubernetes client.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The package's scripts and `pgrep -x` find the agent by this process name. A failure to set it
    // affects nothing else.
    let _ignored = rustix::thread::set_name(c"overlay-agent");
    overlay_agent::daemon::command::main()
}
