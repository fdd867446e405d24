//! Applies changed settings to the pod network. The encryption, the MTU and added subnets take effect
//! in place, after every Node has checked them. Other subnets need a [new network](super::replace_network).
//!
//! The leader reads the settings from the ConfigMap. Its own settings can be outdated, because a
//! rollout stops at the first agent whose settings do not fit the network.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::Result;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use overlay_api::{
    Code,
    network::Network,
    network_change::{ChangePhase, NetworkChangeRequest},
};
use overlay_config::{Config, Kubernetes};
use overlay_handlers::agent::network::changes::NetworkChangeApi;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use tokio::time::{Instant, sleep};

use super::mismatch;
use crate::{api_request, cluster::leader_tasks::LeaderTasks, problem_error, problem_warning};

pub(crate) const CONFIG_MAP: &str = "overlay";
const CONFIG_KEY: &str = "overlay-agent.toml";
/// Interval between checks. A new agent reports settings that do not fit only after 15 seconds.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between two attempts at a change whose check has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The files in the ConfigMap, by name.
pub(crate) type ConfigMapData = BTreeMap<String, String>;

/// This leader's last attempt to change the pod network.
struct Attempt {
    request: NetworkChangeRequest,
    id: Option<String>,
    started: Instant,
    /// Why this attempt or the previous one has failed.
    reason: Option<String>,
}

/// Builds the problem for settings that have not taken effect. Only a final problem makes this agent
/// unready, because the change may be waiting for the rollout of this release.
fn unchanged(
    is_final: bool,
    request: &NetworkChangeRequest,
    cause: &str,
    remedy: &str,
) -> anyhow::Error {
    let state = match request.encrypted {
        Some(_) => "`encrypted` is true, but pod traffic is NOT encrypted yet",
        None if !request.subnets_add.is_empty() => {
            "the pod network does not have the configured `subnets` yet"
        }
        None => "the pod network does not have the configured `mtu` yet",
    };
    let message = format!("{state}, because {cause}");
    match is_final {
        true => problem_error(
            ProblemCode::KUBERNETES_NETWORK_MISMATCH,
            format_args!("{message}{REMEDY}{remedy}"),
        ),
        false => problem_warning(
            ProblemCode::KUBERNETES_SYNC_FAILED,
            format_args!("{message}{REMEDY}{remedy}"),
        ),
    }
}

impl LeaderTasks {
    pub(crate) async fn sync_network_settings(&self) {
        let mut last = None;
        loop {
            let result = self.apply_settings(&mut last).await;
            self.context.report("network settings", result);
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn apply_settings(&self, last: &mut Option<Attempt>) -> Result<()> {
        let Some(network) = self.context.pod_network() else {
            return Ok(());
        };
        if network.encrypted {
            let _already_set = self.needs_encryption.set(());
        }
        let own = mismatch::change_request(&self.context.settings, &network);
        if !self.context.is_leader() {
            *last = None;
            // This agent's `mtu` may be older than the network's.
            return own
                .filter(|it| it.encrypted.is_some())
                .map_or(Ok(()), |it| {
                    let cause = "the leader has not finished the change";
                    Err(unchanged(
                        false,
                        &it,
                        cause,
                        "run `overlay status` on the leader",
                    ))
                });
        }
        let Some(settings) = self.read_recent_settings().await? else {
            return own.map_or(Ok(()), |it| {
                let cause = "the leader cannot read the ConfigMap `overlay`";
                let remedy = "apply this release's whole chart or manifest, including its Role";
                Err(unchanged(true, &it, cause, remedy))
            });
        };
        if !settings.encrypted {
            let runtime = self.context.agent.current.runtime()?;
            let api = NetworkChangeApi { runtime };
            api.cancel_encryption(&network.vni.to_string()).await?;
        }
        let is_replaceable = mismatch::needs_new_network(&settings, &network)
            && self.context.agent.is_unused(network.vni);
        let request = match is_replaceable {
            true => self.replace_network(&network).await?,
            false => mismatch::change_request(&settings, &network),
        };
        match request {
            Some(request) => {
                self.check_services(&settings, &request.subnets_add).await?;
                self.change_network(&network, request, last).await
            }
            None => {
                *last = None;
                Ok(())
            }
        }
    }

    /// Starts the change, and reports why it has not taken effect. Pods keep starting meanwhile.
    async fn change_network(
        &self,
        network: &Network,
        request: NetworkChangeRequest,
        last: &mut Option<Attempt>,
    ) -> Result<()> {
        let runtime = self.context.agent.current.runtime()?;
        let (api, vni) = (NetworkChangeApi { runtime }, network.vni.to_string());
        let status = api.network_change(vni.clone())?;
        last.take_if(|it| it.request != request);
        if let Some(known) = last
            && status.phase == ChangePhase::Failed
            && known.id == status.id
        {
            known.reason = Some(status.failures.join("; "));
        }
        let is_due = last
            .as_ref()
            .is_none_or(|it| it.started.elapsed() >= RETRY_INTERVAL);
        if is_due && !status.phase.is_active() {
            let known = last.take().and_then(|it| it.reason);
            let (id, reason, started) = match api.start_change(&vni, &request).await {
                Ok(status) => (status.id, known, Instant::now()),
                Err(error) => {
                    let is_final = error.code == Code::BadRequest;
                    return Err(unchanged(is_final, &request, &error.message, &error.remedy));
                }
            };
            *last = Some(Attempt {
                request: request.clone(),
                id,
                reason,
                started,
            });
        }
        match last.as_ref().and_then(|it| it.reason.as_ref()) {
            Some(reason) => Err(unchanged(
                true,
                &request,
                &format!("the check has failed ({reason})"),
                "correct the cause, after which the leader tries again, or revert the setting",
            )),
            None => Ok(()),
        }
    }

    /// Like [`Self::read_current_settings`], but shares one request between the periodic checks.
    pub(crate) async fn read_recent_settings(&self) -> Result<Option<Kubernetes>> {
        let data = self.read_recent_config_map().await?;
        Ok(data.as_ref().and_then(parse_config).map(|it| it.kubernetes))
    }

    pub(crate) async fn read_recent_config_map(&self) -> Result<Option<ConfigMapData>> {
        let mut recent = self.recent_config_map.lock().await;
        recent.take_if(|(at, _)| at.elapsed() >= CHECK_INTERVAL);
        let (_, data) = match &mut *recent {
            Some(known) => known,
            none => none.insert((Instant::now(), self.read_config_map().await?)),
        };
        Ok(data.clone())
    }

    pub(crate) async fn read_current_settings(&self) -> Result<Option<Kubernetes>> {
        Ok(self.read_current_config().await?.map(|it| it.kubernetes))
    }

    /// Returns the configuration that a new agent would get, or `None` if it is missing or invalid.
    pub(crate) async fn read_current_config(&self) -> Result<Option<Config>> {
        let data = self.read_config_map().await?;
        Ok(data.as_ref().and_then(parse_config))
    }

    /// Returns `None` if the ConfigMap is missing, or if the agents have the permissions of release 0.5,
    /// which exclude it.
    pub(crate) async fn read_config_map(&self) -> Result<Option<ConfigMapData>> {
        let maps = Api::<ConfigMap>::default_namespaced(self.context.client.clone());
        let read = async {
            match maps.get(CONFIG_MAP).await {
                Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
                result => result.map(Some),
            }
        };
        Ok(api_request(read).await?.flatten().and_then(|it| it.data))
    }
}

fn parse_config(data: &ConfigMapData) -> Option<Config> {
    let config = Config::parse(Path::new(CONFIG_KEY), data.get(CONFIG_KEY)?).ok();
    config.filter(|it| it.kubernetes.enabled)
}
