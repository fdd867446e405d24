//! Checks that the settings agree with the cluster and the pod network that already exist.

use anyhow::Result;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{
    Api,
    api::{GetParams, ListParams},
};
use overlay_api::{Time, network::Network};
use overlay_primitives::diagnostic::ProblemCode;

use super::{api_request, context::Context, problem_error};
use crate::{
    endpoint::pods::PodSetup,
    kube_api::objects,
    network::{mismatch, pod_network},
};

/// The properties of the Kubernetes cluster that reveal whether the pod network was created for it.
pub(super) struct ClusterOrigin {
    created: Time,
    proxy_subnets: Vec<IpNet>,
}

impl PodSetup {
    /// Fails if a setting cannot take effect. Returns `false` if the check is not possible yet.
    pub(super) async fn check_settings(&self, network: &Network) -> Result<bool> {
        let Some(ports) = self.context.agent.ports() else {
            return Ok(false);
        };
        if !network.encrypted {
            let _already_set = self.has_seen_cleartext.set(());
        }
        // A network can be encrypted before the rollout has replaced this agent.
        let mut settings = self.context.settings.clone();
        settings.encrypted |= self.has_seen_cleartext.initialized();
        // A network can also grow before that. Only growth changes a network's subnets.
        if mismatch::added_subnets(&settings, network).is_some() {
            *self.accepted_network.lock() = Some(network.vni);
        } else if *self.accepted_network.lock() == Some(network.vni) {
            settings.subnets.clear();
        }
        let mut found = mismatch::of_network(&settings, network)
            .or_else(|| mismatch::of_ports(&settings, self.context.control_port, ports));
        if found.is_none() && self.context.settings.subnets.is_empty() {
            let Some(own) = self.context.local_node() else {
                return Ok(false);
            };
            let origin = self.origin.get_or_try_init(|| self.read_origin()).await?;
            let chosen =
                pod_network::subnets(&self.context.settings, &origin.proxy_subnets, &own.families);
            found = mismatch::of_rebuilt_cluster(origin.created, &chosen, network);
        }
        found.map_or(Ok(true), |found| {
            Err(problem_error(
                ProblemCode::KUBERNETES_NETWORK_MISMATCH,
                found,
            ))
        })
    }

    async fn read_origin(&self) -> Result<ClusterOrigin> {
        // The API server creates this namespace on its first start, and never deletes it.
        let selected = ListParams::default().fields("metadata.name=kube-system");
        let namespaces = Api::<Namespace>::all(self.context.client.clone());
        let listed = api_request(namespaces.list_metadata(&selected.match_any())).await?;
        let mut listed = listed.into_iter().flat_map(|it| it.items);
        let found = listed.find(|it| it.metadata.name.as_deref() == Some("kube-system"));
        let created = found.and_then(|it| it.metadata.creation_timestamp);
        let seconds = created.and_then(|it| it.0.as_second().try_into().ok());
        Ok(ClusterOrigin {
            created: Time::from_secs(seconds.unwrap_or(0)),
            proxy_subnets: self.context.read_proxy_subnets().await?,
        })
    }
}

impl Context {
    /// Returns the pod subnets in kube-proxy's configuration, if it has any.
    pub(super) async fn read_proxy_subnets(&self) -> Result<Vec<IpNet>> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), "kube-system");
        let map = api_request(maps.get_with("kube-proxy", &GetParams::any())).await?;
        Ok(map.and_then(objects::pod_subnets).unwrap_or_default())
    }
}
