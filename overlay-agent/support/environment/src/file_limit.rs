//! Raises the limit of open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The number of open files that the agent asks for. The systemd unit sets the same limit.
const WANTED: u64 = 65_536;

/// Raises the soft limit of open files as far as needed and allowed. A manager keeps a connection
/// to every node, but container runtimes may start it with a soft limit of 1,024.
pub fn raise() -> rustix::io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(WANTED, |maximum| maximum.min(WANTED));
    let current = current.map(|current| current.max(wanted));
    setrlimit(Resource::Nofile, Rlimit { current, maximum })
}
