//! Executes the `overlay-agent` in the same directory, so that the command name of release 0.5
//! keeps working after `cargo install`. The packages install a link instead.
//!
//! This program must not use the library, which would make it as large as the agent.

use std::{
    convert::Infallible,
    env, io,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

fn main() -> ExitCode {
    let Err(error) = exec_agent();
    eprintln!(
        "overlay-agent-kubernetes: cannot start overlay-agent ({error}): install overlay-agent \
         from the same release in the directory of this program"
    );
    ExitCode::FAILURE
}

/// Replaces this process with the agent. The process keeps its ID, arguments, environment and
/// inherited sockets, so a service manager sees no difference.
fn exec_agent() -> io::Result<Infallible> {
    let own = env::current_exe()?;
    let agent = own.with_file_name("overlay-agent");
    // A copy of this program under the agent's name would otherwise execute itself forever.
    if agent.canonicalize()? == own {
        return Err(io::Error::other("it is a copy of this program"));
    }
    Err(Command::new(agent).args(env::args_os().skip(1)).exec())
}
