//! The connections and settings that all parts of the controller share.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use overlay_api::{ProblemCode, network::Network, status::Problem};
use overlay_cni_host::pod_list::POD_NETWORK_NAME;
use overlay_config::{Config, Kubernetes, Port};
use overlay_handlers::agent::{Agent, AgentBackend, cluster::roster::MembershipState};
use overlay_node_runtime::clock::MonotonicClock;
use tokio::time::sleep;

use crate::{
    POLL_INTERVAL, ProblemError, RETRY_DELAY,
    agent::KubernetesHandle,
    cluster::{admission::Admission, state_secrets::StateSecrets},
    kube_api::{informer::Informer, objects::LocalKubernetesNode, selector::Selector},
};

pub(super) struct Context {
    pub agent: KubernetesHandle,
    /// A Kubernetes client that uses the agents' read-only token.
    pub client: Client,
    pub admission: Arc<Admission>,
    pub state: Arc<StateSecrets>,
    pub settings: Kubernetes,
    pub control_port: Port,
    pub node_name: String,
    pub local_node: Informer<LocalKubernetesNode>,
    clock: MonotonicClock,
}

impl Context {
    pub async fn connect(
        agent: Arc<Agent>,
        config: &Config,
        admission: Arc<Admission>,
    ) -> anyhow::Result<Self> {
        let node_name = admission.environment.node_name()?;
        let client = admission.environment.agent_client().await?;
        let nodes = Api::<Node>::all(client.clone());
        Ok(Self {
            local_node: Informer::start(nodes, Selector::named(&node_name), |node| {
                Some(LocalKubernetesNode::from_node(&node))
            }),
            agent: KubernetesHandle {
                api: AgentBackend(agent),
            },
            state: Arc::new(StateSecrets::new(admission.clone())),
            admission,
            settings: config.kubernetes.clone(),
            control_port: config.control.port,
            client,
            node_name,
            clock: MonotonicClock::start(),
        })
    }

    pub fn now(&self) -> overlay_primitives::time::Instant {
        self.clock.now()
    }

    /// Returns this host's Kubernetes Node, or `None` if it has not been listed yet or does not
    /// exist.
    pub fn local_node(&self) -> Option<LocalKubernetesNode> {
        self.local_node.read(|all| all.values().next().cloned())?
    }

    /// Returns whether this Node's new pods use the overlay rather than the former pod network of a
    /// migration, or `None` if that is not known yet.
    pub fn has_moved(&self) -> Option<bool> {
        if self.settings.former_subnets.is_empty() {
            return Some(true);
        }
        self.local_node().map(|own| own.node.is_moved)
    }

    /// Returns whether this node is the leader and has a quorum.
    pub fn is_leader(&self) -> bool {
        let state = self.agent.current.membership_state();
        matches!(state, MembershipState::Member { voters, .. } if voters.is_some())
    }

    /// Returns the pod network, or `None` until this host has joined and has learned of the
    /// network.
    pub fn pod_network(&self) -> Option<Network> {
        self.agent.network(POD_NETWORK_NAME)
    }

    /// Reports `result` in the status, then sleeps for [`POLL_INTERVAL`], or for [`RETRY_DELAY`]
    /// after an error.
    pub async fn report_and_sleep(&self, source: &'static str, result: anyhow::Result<()>) {
        let pause = if result.is_ok() {
            POLL_INTERVAL
        } else {
            RETRY_DELAY
        };
        self.report(source, result);
        sleep(pause).await;
    }

    pub fn report(&self, source: &'static str, result: anyhow::Result<()>) {
        let problem = result
            .err()
            .map(|error| match error.downcast::<ProblemError>() {
                Ok(ProblemError(problem)) => problem,
                Err(error) => Problem::of(
                    ProblemCode::KUBERNETES_SYNC_FAILED,
                    format_args!("{error:#}"),
                ),
            });
        self.agent.problems.set_problem(source, problem);
    }
}
