//! Installs the CNI plugin and its configuration on this host, and copies pod labels to endpoints.

use std::collections::BTreeMap;

use anyhow::Result;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::{Api, core::PartialObjectMeta};
use overlay_core::{cluster::names::Labels, diagnostic::ProblemCode};
use overlay_protocols::{cni::labels, config::pod_network};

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
                self.sync_cni_config(&network, &mut files).await?;
                pods.check_health().and(namespaces.check_health())
            };
            self.report_and_sleep("pods", result.await).await;
        }
    }

    /// Installs the CNI configuration once the pod network is usable on this host. Installation
    /// must be the last step, because it causes the kubelet to report the Node as ready.
    async fn sync_cni_config(&self, network: &Network, files: &mut PodFiles) -> Result<()> {
        if let Some(difference) = pod_network::settings_mismatch(&self.settings, network) {
            return Err(problem_error(
                Severity::Error,
                ProblemCode::KUBERNETES_NETWORK_MISMATCH,
                &format!("network {} {difference}", network.name),
                "a network cannot be changed after it is created; revert the setting, or \
                 uninstall and reinstall the overlay",
            ));
        }
        // Every Node needs a gateway to reach pods through Services, even a Node that has no pods.
        self.agent.ensure_persistent_gateway(network.vni).await?;
        // Until the Service CIDR is known, pod traffic for ClusterIPs could leave the node unencrypted.
        if self.agent.cluster_ip_rules().is_none() {
            return Ok(());
        }
        let has_moved = if self.settings.former_subnets.is_empty() {
            true
        } else if let Some(own) = self.local_node() {
            own.is_moved
        } else {
            return Ok(());
        };
        files.sync(has_moved)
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
