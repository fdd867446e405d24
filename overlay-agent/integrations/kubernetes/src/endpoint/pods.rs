//! Installs the CNI plugin and its configuration on this host.

use std::{path::PathBuf, sync::Arc};

use anyhow::Result;
use overlay_api::network::Network;
use overlay_cni_host::plugin::pod_files::PodFiles;
use overlay_primitives::diagnostic::ProblemCode;
use tokio::sync::OnceCell;

use crate::{
    context::Context, decisions::health::Progress, health::HealthMonitor, policies::PolicyWatch,
    problem_error, settings::ClusterOrigin,
};

/// Prepares this Node for pods.
pub(crate) struct PodSetup {
    pub(crate) context: Arc<Context>,
    pub(crate) policies: Arc<PolicyWatch>,
    pub(crate) health: Arc<HealthMonitor>,
    /// The agent's API socket, which the CNI configuration names.
    pub(crate) socket: PathBuf,
    pub(crate) origin: OnceCell<ClusterOrigin>,
    /// Set once this agent has seen the pod network without encryption.
    pub(crate) has_seen_cleartext: OnceCell<()>,
    /// The VNI of the last pod network that could have this agent's `subnets`.
    pub(crate) accepted_network: parking_lot::Mutex<Option<overlay_ebpf::abi::Vni>>,
}

impl PodSetup {
    pub(crate) async fn sync_pod_setup(&self) {
        let mut files = PodFiles::new(&self.socket);
        loop {
            let setup = match self.context.pod_network() {
                Some(network) => self.sync_cni_config(&network, &mut files).await,
                None => Ok(false),
            };
            self.health.record_setup(&setup);
            self.context.report_and_sleep("pods", setup.map(drop)).await;
        }
    }

    /// Installs the CNI configuration once the pod network is usable on this host. Installation
    /// must be the last step, because it causes the kubelet to report the Node as ready.
    ///
    /// Returns `false` if the installation has to wait.
    async fn sync_cni_config(&self, network: &Network, files: &mut PodFiles) -> Result<bool> {
        if !self.check_settings(network).await? {
            return Ok(false);
        }
        // Every Node needs a gateway to reach pods through Services, even a Node that has no pods.
        self.context
            .agent
            .ensure_persistent_gateway(network.vni)
            .await?;
        // Until the Service CIDR is known, pod traffic for ClusterIPs could leave the node unencrypted.
        let rules = self.context.agent.cluster_ip_rules();
        if rules.is_none_or(|it| it.vni != network.vni) {
            return Ok(false);
        }
        // Until the NetworkPolicies are known, no pod can start.
        if !self.policies.has_policies() {
            return Ok(false);
        }
        let Some(has_moved) = self.context.has_moved() else {
            return Ok(false);
        };
        if has_moved && self.context.agent.data_path(network.vni) != Progress::Done {
            return Ok(false);
        }
        files.sync(has_moved).map(|()| true).map_err(|error| {
            problem_error(
                ProblemCode::KUBERNETES_CNI_INSTALL_FAILED,
                format!("failed to install the CNI plugin: {error:#}"),
            )
        })
    }
}
