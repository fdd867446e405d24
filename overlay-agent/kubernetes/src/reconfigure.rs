//! Lets the settings of the pod network change while no pod uses it. The leader removes the network,
//! and [its tasks](super::leader_tasks) create a new one.
//!
//! The leader reads the settings from the ConfigMap. Its own settings can be outdated, because a
//! rollout stops at the first agent whose settings do not fit the network.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{Api, api::ListParams};
use overlay_api::network::Network;
use overlay_api_server::Backend as _;
use overlay_config::{Config, Kubernetes};
use tokio::time::sleep;

use super::{
    api_request,
    leader_tasks::LeaderTasks,
    raw_object::{RawObject, parse_pod},
};
use crate::mismatch;

pub(super) const CONFIG_MAP: &str = "overlay";
const CONFIG_KEY: &str = "overlay-agent.toml";
/// Interval between checks. A new agent reports settings that do not fit only after 15 seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PODS_PER_PAGE: u32 = 500;

impl LeaderTasks {
    pub(super) async fn sync_network_settings(&self) {
        loop {
            self.context
                .report("network settings", self.remove_outdated_network().await);
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn remove_outdated_network(&self) -> Result<()> {
        let is_leader = self.context.is_leader();
        let network = self.context.pod_network();
        if network.as_ref().is_some_and(|it| it.encrypted) {
            let _already_set = self.needs_encryption.set(());
        }
        let Some(network) = network.filter(|it| is_leader && self.context.agent.is_unused(it.vni))
        else {
            return Ok(());
        };
        let Some(settings) = self.read_current_settings().await? else {
            return Ok(());
        };
        if !mismatch::needs_new_network(&settings, &network) || self.has_pod_in(&network).await? {
            return Ok(());
        }
        if settings.encrypted {
            let _already_set = self.needs_encryption.set(());
        }
        // The removal fails if the network has gained an endpoint meanwhile.
        let removed = self
            .context
            .agent
            .api
            .remove_network(network.vni.to_string())
            .await;
        removed.context("failed to remove the unused pod network, whose settings have changed")?;
        tracing::info!("removed the unused pod network, because its settings have changed");
        Ok(())
    }

    /// Returns the settings that a new agent would get. Returns `None` if the ConfigMap is missing
    /// or invalid, or if the agents have the permissions of release 0.5, which exclude it.
    pub(super) async fn read_current_settings(&self) -> Result<Option<Kubernetes>> {
        let maps = Api::<ConfigMap>::default_namespaced(self.context.client.clone());
        let read = async {
            match maps.get(CONFIG_MAP).await {
                Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
                result => result.map(Some),
            }
        };
        let map = api_request(read).await?.flatten();
        let text = map.and_then(|it| it.data?.remove(CONFIG_KEY));
        let config = text.and_then(|it| Config::parse(Path::new(CONFIG_KEY), &it).ok());
        Ok(config.map(|it| it.kubernetes).filter(|it| it.enabled))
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
