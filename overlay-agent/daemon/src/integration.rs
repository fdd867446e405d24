//! The boundary between the daemon and its Kubernetes integration.
//!
//! The Kubernetes client is optional, because it is slow to compile. The daemon therefore reaches the client only
//! through an [`Integration`] that `main` passes in.

use std::sync::Arc;

use overlay_config::Config;
use overlay_transport::control::request_handler::JoinPolicy;
use tokio::task::JoinHandle;

use super::agent::Agent;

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
