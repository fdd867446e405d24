//! Shows the network to this host's runtime, and gives endpoints the labels of their pods.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::{Api, core::PartialObjectMeta};
use overlay_core::{cluster::names::Labels, diagnostic::ProblemCode};
use overlay_protocols::{cni::labels, config::pod_network};
use serde_json::json;

use super::{Door, mirror::Mirror, trouble};
use crate::{
    api::{network::Network, status::Severity},
    plugin,
};

const PLUGIN: &str = "/opt/cni/bin/ovl";
/// Runtimes take the first list by name.
const LIST: &str = "/etc/cni/net.d/00-ovl.conflist";

/// Of pods or of namespaces.
type Labelled = Mirror<BTreeMap<String, String>>;

impl Door {
    pub(super) async fn follow_pods(&self) {
        let here = format!("spec.nodeName={}", self.node);
        let pods = Api::<PartialObjectMeta<Pod>>::all(self.client.clone());
        let mut pods = Mirror::start(pods, &here, |it| {
            Some(it.metadata.labels.unwrap_or_default())
        });
        let namespaces = Api::<PartialObjectMeta<Namespace>>::all(self.client.clone());
        let mut namespaces = Mirror::start(namespaces, "", |it| it.metadata.labels);
        let mut is_shown = None;
        // The endpoints whose labels were correct at the last check, unless a pod or namespace has changed since.
        let mut verified = None;
        loop {
            let done = async {
                let Some(network) = self.network() else {
                    return Ok(());
                };
                if pods.take_news() | namespaces.take_news() {
                    verified = None;
                }
                let endpoints = self.agent.endpoint_labels(network.vni);
                if verified.as_ref() != Some(&endpoints) {
                    let changed = self.label(&network, &endpoints, &pods, &namespaces).await?;
                    verified = (!changed).then_some(endpoints);
                }
                self.offer(&network, &mut is_shown).await?;
                pods.check().and(namespaces.check())
            };
            self.pause_after("pods", done.await).await;
        }
    }

    /// With the list kubelet finds its Node ready, so it comes last.
    async fn offer(&self, network: &Network, is_shown: &mut Option<bool>) -> Result<()> {
        if let Some(difference) = pod_network::settings_mismatch(&self.settings, network) {
            return Err(trouble(
                Severity::Error,
                ProblemCode::KUBERNETES_NETWORK_MISMATCH,
                &format!("network {} {difference}", network.name),
                "a network cannot be changed after it is created; revert the setting, or \
                 uninstall and reinstall the overlay",
            ));
        }
        // Services reach pods from every Node, also from one without any.
        self.agent.ensure_persistent_gateway(network.vni).await?;
        // Until the Service CIDR is known, pod traffic for ClusterIPs could leave the node unencrypted.
        if self.agent.cluster_ip_rules().is_none() {
            return Ok(());
        }
        let has_moved = if self.settings.former_subnets.is_empty() {
            true
        } else if let Some(own) = self.own() {
            own.is_moved
        } else {
            return Ok(());
        };
        // Other pod networks clear these directories.
        let is_gone = [PLUGIN, LIST].iter().any(|it| !Path::new(it).exists());
        if *is_shown != Some(has_moved) || (has_moved && is_gone) {
            let shown = self.show(has_moved);
            shown.with_context(|| format!("failed to write {PLUGIN} and {LIST}"))?;
            *is_shown = Some(has_moved);
        }
        Ok(())
    }

    fn show(&self, is_shown: bool) -> Result<()> {
        plugin::write_atomically(PLUGIN.as_ref(), &plugin::read_binary()?, 0o755)?;
        // With 1.1.0 runtimes would ask for STATUS, and the Node would not be ready while its agent is away.
        let list = json!({
            "cniVersion": "1.0.0",
            "name": pod_network::POD_NETWORK_NAME,
            "plugins": [{"type": "ovl", "socket": self.socket, "capabilities": {"portMappings": true}}],
        });
        if is_shown {
            plugin::write_atomically(LIST.as_ref(), format!("{list:#}\n").as_bytes(), 0o644)?;
        } else if Path::new(LIST).exists() {
            fs::remove_file(LIST)?;
        }
        Ok(())
    }

    /// Gives each endpoint the labels of its pod and namespace. Returns whether any endpoint changed.
    async fn label(
        &self,
        network: &Network,
        endpoints: &[(String, Labels)],
        pods: &Labelled,
        namespaces: &Labelled,
    ) -> Result<bool> {
        let mut changed = false;
        for (endpoint, present) in endpoints {
            let wanted = labels::pod_of(present).and_then(|name| {
                let of_namespace = (String::new(), name.0.clone());
                let namespace = namespaces.look(|all| all.get(&of_namespace).cloned())?;
                pods.look(|all| {
                    let ((of, pod), found) = all.range(name.clone()..).next()?;
                    let is_it = (of, labels::truncate_pod_name(pod)) == (&name.0, &name.1);
                    let namespace = namespace.unwrap_or_default();
                    is_it.then(|| labels::desired_endpoint_labels(present, found, &namespace))
                })?
            });
            if let Some(wanted) = wanted.filter(|wanted| wanted != present) {
                self.agent.relabel(network.vni, endpoint, wanted).await?;
                changed = true;
            }
        }
        Ok(changed)
    }
}
