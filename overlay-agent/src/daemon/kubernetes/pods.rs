//! Installs the CNI plugin and its configuration on this host, and copies pod labels to endpoints.

use std::collections::BTreeMap;

use anyhow::Result;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::{Api, core::PartialObjectMeta};
use overlay_core::{cluster::names::Labels, diagnostic::ProblemCode, kubernetes::health::Progress};
use overlay_protocols::cni::labels;

use super::{Controller, informer::Informer, problem_error};
use crate::{
    api::{network::Network, status::Severity},
    plugin::pod_files::PodFiles,
};

/// Caches the labels of pods or of namespaces.
type LabelInformer = Informer<BTreeMap<String, String>>;

impl Controller {
    pub(super) async fn sync_pods(&self) {
        let selector = format!("spec.nodeName={}", self.node_name);
        let pods = Api::<PartialObjectMeta<Pod>>::all(self.client.clone());
        let mut pods = Informer::start(pods, &selector, |it| {
            Some(it.metadata.labels.unwrap_or_default())
        });
        let namespaces = Api::<PartialObjectMeta<Namespace>>::all(self.client.clone());
        let mut namespaces = Informer::start(namespaces, "", |it| it.metadata.labels);
        let mut files = PodFiles::new(&self.socket);
        // The endpoints whose labels were correct at the last check. Reset when a pod or namespace
        // changes.
        let mut verified = None;
        loop {
            let result = async {
                let Some(network) = self.pod_network() else {
                    self.record_setup(&Ok(false));
                    return Ok(());
                };
                if pods.take_changed() | namespaces.take_changed() {
                    verified = None;
                }
                let endpoints = self.agent.endpoint_labels(network.vni);
                if verified.as_ref() != Some(&endpoints) {
                    let changed = self
                        .sync_endpoint_labels(&network, &endpoints, &pods, &namespaces)
                        .await?;
                    verified = (!changed).then_some(endpoints);
                }
                let setup = self.sync_cni_config(&network, &mut files).await;
                self.record_setup(&setup);
                setup?;
                pods.check_health().and(namespaces.check_health())
            };
            self.report_and_sleep("pods", result.await).await;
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
        self.agent.ensure_persistent_gateway(network.vni).await?;
        // Until the Service CIDR is known, pod traffic for ClusterIPs could leave the node unencrypted.
        if self.agent.cluster_ip_rules().is_none() {
            return Ok(false);
        }
        let Some(has_moved) = self.has_moved() else {
            return Ok(false);
        };
        if has_moved && self.agent.data_path(network.vni) != Progress::Done {
            return Ok(false);
        }
        files.sync(has_moved).map(|()| true).map_err(|error| {
            problem_error(
                Severity::Error,
                ProblemCode::KUBERNETES_CNI_INSTALL_FAILED,
                &format!("failed to install the CNI plugin: {error:#}"),
                "make the Node's CNI directories writable, or select other directories with the \
                 chart's values `cni.binDir` and `cni.confDir`",
            )
        })
    }

    /// Gives each endpoint the labels of its pod and namespace. Returns whether any endpoint changed.
    async fn sync_endpoint_labels(
        &self,
        network: &Network,
        endpoints: &[(String, Labels)],
        pods: &LabelInformer,
        namespaces: &LabelInformer,
    ) -> Result<bool> {
        let mut changed = false;
        for (endpoint, current) in endpoints {
            let desired = labels::pod_of(current).and_then(|name| {
                let namespace_key = (String::new(), name.0.clone());
                let namespace = namespaces.read(|all| all.get(&namespace_key).cloned())?;
                pods.read(|all| {
                    let ((pod_namespace, pod), found) = all.range(name.clone()..).next()?;
                    let is_same =
                        (pod_namespace, labels::truncate_pod_name(pod)) == (&name.0, &name.1);
                    let namespace = namespace.unwrap_or_default();
                    is_same.then(|| labels::desired_endpoint_labels(current, found, &namespace))
                })?
            });
            if let Some(desired) = desired.filter(|desired| desired != current) {
                self.agent.relabel(network.vni, endpoint, desired).await?;
                changed = true;
            }
        }
        Ok(changed)
    }
}
