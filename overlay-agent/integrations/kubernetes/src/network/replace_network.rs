//! Replaces an unused pod network whose `subnets` have changed.
//!
//! A refused value can stay in the ConfigMap until the last pod happens to stop. The leader therefore
//! removes the network only after every setting has passed its check.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::{Api, api::ListParams};
use overlay_api::{
    ApiError,
    dry_run::{ChangeCall, DryRun},
    network::{Network, NetworkCreate, SubnetSpec},
    network_change::NetworkChangeRequest,
};
use overlay_api_server::Backend as _;
use overlay_config::Kubernetes;
use overlay_primitives::{
    address::family::nets_overlap,
    diagnostic::{ProblemCode, REMEDY},
};

use super::{mismatch, pod_network};
use crate::{
    api_request,
    cluster::leader_tasks::LeaderTasks,
    kube_api::raw_object::{RawObject, parse_pod},
    problem_error,
};

const PODS_PER_PAGE: u32 = 500;

impl LeaderTasks {
    /// Replaces `network` if no pod uses it. Fails if a setting is refused.
    ///
    /// Only a change in place lets every Node check a new MTU or the encryption. If the settings need
    /// such a change, this function keeps the network, and returns the change for the caller to make.
    pub(crate) async fn replace_network(
        &self,
        network: &Network,
    ) -> Result<Option<NetworkChangeRequest>> {
        let agent = &self.context.agent;
        let _creation = self.network_creation.lock().await;
        let Some((config, ports)) = self.read_current_config().await?.zip(agent.ports()) else {
            return Ok(None);
        };
        let settings = &config.kubernetes;
        if !mismatch::needs_new_network(settings, network) {
            return Ok(None);
        }
        // No agent would set up the new network.
        if let Some(found) = mismatch::of_ports(settings, config.control.port, ports) {
            return Err(refusal(found.description(), found.remedy()));
        }
        let request = pod_network::create_request(settings, &[], &[])?;
        self.validate_replacement(network, &request).await?;
        self.check_services(settings, &request.subnets).await?;
        if let Some(change) = mismatch::encryption_and_mtu(settings, network) {
            return Ok(Some(change));
        }
        if self.has_pod_in(network).await? {
            return Ok(None);
        }
        // The removal fails if the network has gained an endpoint meanwhile.
        let removed = agent.api.remove_network(network.vni.to_string()).await;
        removed.context("failed to remove the unused pod network, whose subnets have changed")?;
        tracing::info!("removed the unused pod network, because its subnets have changed");
        self.create_pod_network(request).await.map(|()| None)
    }

    /// Tries the removal of `network` and the creation of its replacement on a copy of the cluster state.
    async fn validate_replacement(&self, network: &Network, request: &NetworkCreate) -> Result<()> {
        let agent = &self.context.agent;
        let refuse = |error: ApiError| {
            let remedy = "correct or revert the setting `subnets` or `mtu`";
            refusal(&error.message, remedy)
        };
        let fits = agent.check_mtu(request.mtu, request.encrypted).await;
        fits.map_err(refuse)?;
        let mut trial = DryRun::default();
        trial.calls = vec![
            ChangeCall::RemoveNetwork(network.name.to_string()),
            ChangeCall::CreateNetwork(request.clone()),
        ];
        match agent.api.dry_run(trial).await?.rejected {
            Some((_, error)) => Err(refuse(error)),
            None => Ok(()),
        }
    }

    /// Fails if a new subnet overlaps the ClusterIPs, which the cluster state does not contain.
    pub(super) async fn check_services(
        &self,
        settings: &Kubernetes,
        subnets: &[SubnetSpec],
    ) -> Result<()> {
        if subnets.is_empty() {
            return Ok(());
        }
        let mut taken = self.list_service_subnets().await?;
        taken.extend(&settings.service_subnets);
        // The API server's own Service is the only evidence in a cluster without ServiceCIDR objects.
        let services = Api::<Service>::namespaced(self.context.client.clone(), "default");
        let own = ListParams::default().fields("metadata.name=kubernetes");
        let own = api_request(services.list(&own))
            .await?
            .into_iter()
            .flatten();
        let addresses = own.filter_map(|it| it.spec?.cluster_ip?.parse::<IpAddr>().ok());
        taken.extend(addresses.map(IpNet::from));
        for subnet in subnets.iter().map(|it| it.subnet) {
            if let Some(other) = taken.iter().find(|it| nets_overlap(&subnet, it)) {
                let cause = format!("subnet {subnet} overlaps the Services' addresses {other}");
                return Err(refusal(&cause, "correct or revert the setting `subnets`"));
            }
        }
        Ok(())
    }

    /// Returns whether a pod in etcd has an address in `network`. Gossip is insufficient, because
    /// a leader that has just started does not know the endpoints of the other nodes yet.
    async fn has_pod_in(&self, network: &Network) -> Result<bool> {
        let pods = Api::<RawObject<Pod>>::all(self.context.client.clone());
        let mut page = ListParams::default().limit(PODS_PER_PAGE);
        loop {
            let found = api_request(pods.list(&page)).await?;
            let found = found.context("the Kubernetes API server did not list the pods")?;
            let mut addresses = found.items.iter().flat_map(|it| parse_pod(it).addresses);
            if addresses.any(|ip| network.subnets.iter().any(|it| it.subnet.contains(&ip))) {
                return Ok(true);
            }
            match found.metadata.continue_.filter(|it| !it.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(false),
            }
        }
    }
}

fn refusal(cause: &str, remedy: &str) -> anyhow::Error {
    problem_error(
        ProblemCode::KUBERNETES_NETWORK_MISMATCH,
        format_args!(
            "the new `subnets` cannot take effect, so the pod network is unchanged: \
             {cause}{REMEDY}{remedy}"
        ),
    )
}
