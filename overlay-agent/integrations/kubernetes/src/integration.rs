//! Connects the controller to the agent's hooks.

use std::{
    path::Path,
    sync::{Arc, OnceLock, Weak},
};

use futures_util::future::BoxFuture;
use overlay_api::{ApiError, Code, ProblemCode, status::Problem};
use overlay_cluster::names::NodeName;
use overlay_cni_host::{AddRequest, labels::pod_of};
use overlay_config::Config;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_handlers::{
    agent::Agent,
    integration::{CommandHost, Integration},
};
use overlay_managers::saved::ObjectStore;
use overlay_policy::EndpointIdentity;
use overlay_primitives::diagnostic::Deployment;
use overlay_transport::control::request_handler::JoinPolicy;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    cluster::{admission::Admission, state_secrets::StateSecrets},
    context::Context,
    controller::Controller,
    endpoint::{new_pods::policies_unknown, pod_labels::PodIdentities},
    environment::{OwnPod, PodEnvironment},
    health, kubectl, readiness_probe,
};

#[derive(Debug)]
pub struct KubernetesIntegration {
    /// `None` unless `kubernetes.enabled` is set.
    admission: Option<Arc<Admission>>,
    /// The controller starts after the agent has begun to serve CNI calls.
    pods: OnceLock<Weak<PodIdentities>>,
}

impl KubernetesIntegration {
    pub fn new(config: &Config) -> Arc<Self> {
        Self::with_environment(config, Arc::new(OwnPod))
    }

    pub fn with_environment(config: &Config, environment: Arc<dyn PodEnvironment>) -> Arc<Self> {
        Arc::new(Self {
            admission: Admission::new(config, environment),
            pods: OnceLock::new(),
        })
    }

    const fn is_enabled(&self) -> bool {
        self.admission.is_some()
    }

    /// Spawns the controller, which runs until the returned task is aborted. Returns `None` unless
    /// `kubernetes.enabled` is set.
    pub fn start(self: Arc<Self>, agent: &Arc<Agent>, config: &Config) -> Option<JoinHandle<()>> {
        let admission = self.admission.clone()?;
        let (agent, config) = (agent.clone(), config.clone());
        let (health, current_health) = watch::channel(None);
        let run_directory = config.directories.run.to_path_buf();
        let probes = async move {
            if let Err(error) = readiness_probe::serve(&run_directory, current_health).await {
                tracing::error!(%error, "cannot open the socket for the readiness probe");
            }
        };
        let run = async move {
            match Context::connect(agent.clone(), &config, admission).await {
                Ok(context) => {
                    let controller = Controller::new(context, &config, health);
                    self.pods.get_or_init(|| Arc::downgrade(&controller.pods));
                    controller.run().await;
                }
                Err(error) => {
                    let problem =
                        Problem::of(ProblemCode::KUBERNETES_CONFIG_INVALID, format!("{error:#}"));
                    health.send_replace(Some(health::without_controller(&problem)));
                    agent.problems.set_problem("kubernetes", Some(problem));
                }
            }
        };
        Some(tokio::spawn(async move {
            tokio::join!(run, probes);
        }))
    }
}

impl Integration for KubernetesIntegration {
    fn join_policy(&self) -> Option<Arc<dyn JoinPolicy>> {
        Some(self.admission.clone()?)
    }

    fn object_store(&self) -> Option<Arc<dyn ObjectStore>> {
        Some(Arc::new(StateSecrets::new(self.admission.clone()?)))
    }

    fn deployment(&self) -> Option<Deployment> {
        self.is_enabled().then_some(Deployment::Kubernetes)
    }

    fn check_rename(&self, node: &NodeName) -> Result<(), ApiError> {
        if !self.is_enabled() {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Conflict,
            format!(
                "node {node} cannot be renamed, because its name links it to its Kubernetes Node"
            ),
            "register the host under another Node name instead",
        ))
    }

    fn upgrade_endpoints(&self, endpoints: &mut [LocalEndpoint], _state_directory: &Path) {
        if self.is_enabled() {
            await_pod_identities(endpoints);
        }
    }

    fn identify<'a>(&'a self, add: &'a mut AddRequest) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let Some(pod) = add.pod().filter(|_| self.is_enabled()) else {
                return Ok(());
            };
            let pods = self.pods.get().and_then(Weak::upgrade);
            pods.ok_or_else(policies_unknown)?.identify(pod, add).await
        })
    }

    /// A member outside Kubernetes can also host the pod network, so this ignores `kubernetes.enabled`.
    fn wrap_command(&self, host: CommandHost, command: &str) -> Option<String> {
        Some(match host {
            CommandHost::Any => kubectl::on_any_agent(command),
            CommandHost::Manager => kubectl::on_leader(command),
        })
    }
}

/// Marks the identities of the pods from an earlier release as pending, until the Kubernetes
/// integration reports those pods. The stored labels would select the wrong namespace.
fn await_pod_identities(endpoints: &mut [LocalEndpoint]) {
    for endpoint in endpoints {
        if endpoint.exposed.identity.is_from_labels() && pod_of(&endpoint.labels).is_some() {
            endpoint.exposed.identity = EndpointIdentity::Pending;
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::names::Labels;
    use overlay_cni_host::labels::pod_identity_labels;
    use overlay_dataplane::testing;
    use overlay_policy::Identity;

    use super::*;

    #[test]
    fn only_pods_without_an_identity_become_pending() {
        let known = EndpointIdentity::Known(Identity::from_labels([("app", "db")]));
        let mut endpoints = [1, 2, 3].map(|n| testing::local(4096, n));
        for pod in &mut endpoints[..2] {
            pod.labels = Labels::new(pod_identity_labels("shop", "db-0").into()).unwrap();
        }
        endpoints[1].exposed.identity = known.clone();
        await_pod_identities(&mut endpoints);
        assert_eq!(
            endpoints.map(|it| it.exposed.identity),
            [
                EndpointIdentity::Pending,
                known,
                EndpointIdentity::FromLabels
            ]
        );
    }

    #[test]
    fn hooks_restrict_a_node_only_if_kubernetes_is_enabled() {
        for enabled in [false, true] {
            let mut config = Config::default();
            config.kubernetes.enabled = enabled;
            let integration = KubernetesIntegration::new(&config);
            assert_eq!(integration.join_policy().is_some(), enabled);
            assert_eq!(
                integration.check_rename(&"a".parse().unwrap()).is_err(),
                enabled
            );
        }
    }

    #[test]
    fn command_for_a_manager_runs_in_the_pod_of_the_lease_holder() {
        let integration = KubernetesIntegration::new(&Config::default());
        let wrapped = integration
            .wrap_command(CommandHost::Manager, "overlay status")
            .unwrap();
        let end = " get lease overlay -o jsonpath='{.spec.holderIdentity}')) -- overlay status";
        assert!(wrapped.ends_with(end), "{wrapped}");
    }
}
