//! The boundary between the daemon and its Kubernetes integration.
//!
//! The Kubernetes client is a large part of the agent's code, and the kernel keeps most of a running binary resident. The
//! daemon therefore reaches the client only through an [`Integration`] that `main` passes in. `overlay-agent` passes
//! none, so the linker drops the client from it. `overlay-agent-kubernetes` is the same daemon with the client.

use std::{
    convert::Infallible,
    env,
    fs::File,
    io::{self, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    path::PathBuf,
    process::Command,
    sync::Arc,
};

use overlay_program::config::Config;
use overlay_transport::control::request_handler::JoinPolicy;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::task::JoinHandle;

use super::agent::Agent;

/// File name of the binary that contains the Kubernetes client. It is installed next to `overlay-agent`.
const KUBERNETES_BINARY: &str = "overlay-agent-kubernetes";

/// The entry points of the Kubernetes integration.
#[derive(Debug, Clone, Copy)]
pub struct Integration {
    /// Prepares the Kubernetes controller. Returns `None` unless `kubernetes.enabled` is set.
    pub controller: fn(&Config) -> Option<PendingController>,
    /// Runs a helper pod's command until SIGTERM or SIGINT.
    pub run_helper_pod: fn(HelperPod) -> anyhow::Result<()>,
}

/// A Kubernetes controller that has not started yet. The agent needs the join policy before the controller can start.
pub struct PendingController {
    pub join_policy: Arc<dyn JoinPolicy>,
    pub start: StartFn,
}

/// Spawns the controller, which runs until its task is aborted.
type StartFn = Box<dyn FnOnce(&Arc<Agent>, &Config) -> JoinHandle<()> + Send>;

#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub enum HelperPod {
    /// Give this pod's service account token to the agent on the same Node
    ManagerToken,
    /// Label this pod's Node as a manager if the cluster has no control-plane or manager Node
    Bootstrap,
}

/// The binary with the Kubernetes client could not be started.
#[derive(Debug, thiserror::Error)]
#[error(
    "Kubernetes support is in a separate binary, and {} cannot be started ({source}): install {KUBERNETES_BINARY} from \
     the same release in the directory of overlay-agent",
    path.display()
)]
pub struct ExecError {
    path: PathBuf,
    source: io::Error,
}

/// Replaces this process with the binary that contains the Kubernetes client. The process keeps its ID, arguments,
/// environment and inherited sockets, so a service manager sees no difference. Returns only on failure.
///
/// `piped` is a configuration that this process has read from a pipe, which the other binary cannot read again.
pub fn exec_kubernetes_binary(piped: Option<&Config>) -> ExecError {
    let mut path = PathBuf::from(KUBERNETES_BINARY);
    let mut exec = || -> io::Result<Infallible> {
        let own = env::current_exe()?;
        path = own.with_file_name(KUBERNETES_BINARY);
        // Without this check, a copy of `overlay-agent` under the other name, or a link to it, would execute itself forever.
        if path.canonicalize()? == own {
            return Err(io::Error::other(
                "it was built without the Kubernetes client",
            ));
        }
        let mut command = Command::new(&path);
        let copy = piped.map(inheritable_copy).transpose()?;
        match &copy {
            Some(copy) => command.args([
                "run",
                "--config",
                &format!("/proc/self/fd/{}", copy.as_raw_fd()),
            ]),
            None => command.args(env::args_os().skip(1)),
        };
        Err(command.exec())
    };
    let Err(source) = exec();
    ExecError { path, source }
}

/// Writes the configuration to an anonymous file that stays open across `exec`.
fn inheritable_copy(config: &Config) -> io::Result<File> {
    let text = toml::to_string(config).map_err(io::Error::other)?;
    let mut file = File::from(memfd_create("overlay-agent.toml", MemfdFlags::empty())?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}
