//! The Kubernetes controller, which provides the pod network.
//!
//! Each agent watches the API server directly, and keeps using its cached state while the API
//! server is unavailable. The decision logic is in [`crate::decisions`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`client`] | Connects to the API server, and detects dead connections |
//! | [`reflector`] | Lists and watches the objects of one kind |
//! | [`informer`] | Caches the objects that a reflector reports |
//! | [`objects`] | Extracts the relevant fields from objects, without I/O |
//! | [`join_secret`] | Reads and writes the join Secret and its Lease |
//! | [`membership`] | Joins the overlay cluster |
//! | [`founding`] | Creates the overlay cluster, unless one exists |
//! | [`node_address`] | Chooses the addresses to advertise, even if the Node has none yet |
//! | [`helper_pod`] | Delivers the managers' token to eligible Nodes, and picks the first manager |
//! | [`test_pod`] | In a helper pod: lets Kubernetes delete the pod of `helm test` with the release |
//! | [`manager_client`] | Writes with the managers' token, since the agents' token is read-only |
//! | [`admission`] | On a manager: checks that a joining host is the Node that it claims to be |
//! | [`leader_tasks`] | On the leader: publishes the join Secret and creates the pod network |
//! | [`reconfigure`] | On the leader: removes an unused pod network whose settings have changed |
//! | [`node_sync`] | On the leader: keeps members, managers and labels consistent with the Nodes |
//! | [`conditions`] | On the leader: writes each Node's `NetworkUnavailable` condition and Events |
//! | [`events`] | Writes Events |
//! | [`health`] | Tracks whether the pod network works on this Node |
//! | [`settings`] | Detects settings that cannot take effect |
//! | [`pods`] | Installs the CNI plugin |
//! | [`raw_object`] | Reads pods, namespaces and NetworkPolicies, however unusual their content |
//! | [`policies`] | Passes NetworkPolicies and namespaces to the data plane |
//! | [`policy_events`] | Reports the NetworkPolicies that cannot be enforced |
//! | [`new_pods`] | Finds a pod's identity before the pod starts |
//! | [`pod_labels`] | Applies later changes of pods and namespaces to their endpoints |
//! | [`services`] | Passes ClusterIP Services to the data plane |

mod admission;
mod agent;
mod client;
mod conditions;
mod crash_report;
mod decisions;
mod events;
mod founding;
mod health;
pub mod helper_pod;
mod informer;
mod integration;
mod join_secret;
mod kubectl;
mod leader_tasks;
pub mod list_response;
mod manager_client;
mod membership;
mod mismatch;
mod new_pods;
mod node_address;
mod node_sync;
mod objects;
mod pod_labels;
mod pod_network;
mod pods;
mod policies;
mod policy_events;
mod public_addresses;
mod raw_object;
pub mod readiness_probe;
mod reconfigure;
mod reflector;
mod services;
mod settings;
mod test_pod;

use std::{
    fmt::Display,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client};
use overlay_api::{
    network::Network,
    status::{Problem, Severity},
};
use overlay_cni_host::pod_list::POD_NETWORK_NAME;
use overlay_config::{Config, Kubernetes, Port};
use overlay_daemon::agent::{Agent, AgentBackend};
use overlay_primitives::diagnostic::ProblemCode;
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, watch},
    time::{sleep, timeout},
};

use self::{
    admission::Admission, informer::Informer, objects::LocalKubernetesNode, policies::PolicyWatch,
    raw_object::RawObject, settings::ClusterOrigin,
};

pub use self::integration::KubernetesIntegration;
use crate::{
    agent::KubernetesHandle,
    decisions::{
        health::{Health, Progress},
        pods::PodInfo,
    },
};

/// The environment variable that holds the name of this host's Kubernetes Node.
const NODE_NAME_ENV: &str = "OVERLAY_KUBERNETES_NODE";
/// Pause between iterations of a sync loop.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between syncs that follow changes, so that one sync covers a burst of changes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(20);
/// Pause after a failed iteration of a sync loop.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Timeout for a request to the Kubernetes API server.
const API_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that the controller's sync loops share.
struct Controller {
    agent: KubernetesHandle,
    api: AgentBackend,
    /// A Kubernetes client that uses the agents' read-only token.
    client: Client,
    admission: Arc<Admission>,
    settings: Kubernetes,
    control_port: Port,
    socket: PathBuf,
    node_name: String,
    local_node: Informer<LocalKubernetesNode>,
    /// The pods of this Node.
    pods: Informer<PodInfo>,
    policies: PolicyWatch,
    origin: OnceCell<ClusterOrigin>,
    /// Set once this agent has seen an encrypted pod network, or has removed a network to get one.
    needs_encryption: OnceCell<()>,
    /// The result of the latest attempt to set up the pod network on this Node.
    setup: Mutex<Progress>,
    /// `None` while the agent is starting.
    health: watch::Sender<Option<Health>>,
    started: Instant,
}

impl Controller {
    async fn new(
        agent: Arc<Agent>,
        config: Config,
        admission: Arc<Admission>,
        health: watch::Sender<Option<Health>>,
    ) -> anyhow::Result<Self> {
        let node_name = std::env::var(NODE_NAME_ENV);
        let node_name = node_name.with_context(|| {
            format!("the environment variable {NODE_NAME_ENV} must be set to the name of this Node")
        })?;
        let client = client::connect().await?;
        let selector = format!("metadata.name={node_name}");
        let nodes = Api::<Node>::all(client.clone());
        let pods = Api::<RawObject<Pod>>::all(client.clone());
        Ok(Self {
            pods: Informer::start(pods, &format!("spec.nodeName={node_name}"), |pod| {
                Some(raw_object::parse_pod(&pod))
            }),
            policies: PolicyWatch::start(&client, config.directories.run.to_path_buf()),
            local_node: Informer::start(nodes, &selector, |node_name| {
                Some(LocalKubernetesNode::from_node(&node_name))
            }),
            api: AgentBackend(agent.clone()),
            admission,
            settings: config.kubernetes,
            control_port: config.control.port,
            socket: config.api.socket.to_path_buf(),
            agent: KubernetesHandle::new(&agent),
            client,
            node_name,
            origin: OnceCell::new(),
            needs_encryption: OnceCell::new(),
            setup: Mutex::default(),
            health,
            started: Instant::now(),
        })
    }

    async fn run(&self) {
        tokio::join!(
            self.sync_membership(),
            self.run_leader_tasks(),
            self.sync_network_settings(),
            self.sync_nodes(),
            self.sync_pod_setup(),
            self.sync_pod_labels(),
            self.sync_services(),
            self.sync_policies(),
            self.sync_policy_events(),
            self.track_health(),
            self.report_health_without_leader(),
        );
    }

    fn now(&self) -> overlay_primitives::time::Instant {
        overlay_primitives::time::Instant::from_start(self.started.elapsed())
    }

    /// Returns this host's Kubernetes Node, or `None` if it has not been listed yet or does not
    /// exist.
    fn local_node(&self) -> Option<LocalKubernetesNode> {
        self.local_node.read(|all| all.values().next().cloned())?
    }

    /// Returns whether this Node's new pods use the overlay rather than the former pod network of a
    /// migration, or `None` if that is not known yet.
    fn has_moved(&self) -> Option<bool> {
        if self.settings.former_subnets.is_empty() {
            return Some(true);
        }
        self.local_node().map(|own| own.node.is_moved)
    }

    /// Returns the pod network, or `None` until this host has joined and has learned of the
    /// network.
    fn pod_network(&self) -> Option<Network> {
        self.agent.network(POD_NETWORK_NAME)
    }

    /// Reports `result` in the status, then sleeps for [`POLL_INTERVAL`], or for [`RETRY_DELAY`]
    /// after an error.
    async fn report_and_sleep(&self, source: &'static str, result: anyhow::Result<()>) {
        let pause = if result.is_ok() {
            POLL_INTERVAL
        } else {
            RETRY_DELAY
        };
        self.report(source, result);
        sleep(pause).await;
    }

    fn report(&self, source: &'static str, result: anyhow::Result<()>) {
        let problem = result
            .err()
            .map(|error| match error.downcast::<ProblemError>() {
                Ok(ProblemError(problem)) => problem,
                Err(error) => Problem::from_error(
                    Severity::Error,
                    ProblemCode::KUBERNETES_SYNC_FAILED,
                    &format_args!("{error:#}"),
                ),
            });
        self.agent.problems.set_problem(source, problem);
    }
}

/// An error that carries a complete status problem, including its severity and remedy.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct ProblemError(Problem);

fn problem(severity: Severity, code: ProblemCode, message: &str, remedy: &str) -> Problem {
    Problem {
        severity,
        code,
        subjects: Vec::new(),
        message: message.into(),
        remedy: remedy.into(),
    }
}

fn problem_error(
    severity: Severity,
    code: ProblemCode,
    message: &str,
    remedy: &str,
) -> anyhow::Error {
    ProblemError(problem(severity, code, message, remedy)).into()
}

fn api_server_error(reason: &dyn Display) -> anyhow::Error {
    problem_error(
        Severity::Warning,
        ProblemCode::KUBERNETES_API_UNREACHABLE,
        &format!("a request to the Kubernetes API server failed ({reason})"),
        "the Services and NetworkPolicies that are already known stay in effect; if the API server \
         is running, check kube-proxy and the overlay's RBAC roles",
    )
}

/// `reason` is the API server's message, which names the verb and the resource.
fn permission_error(reason: &str) -> anyhow::Error {
    problem_error(
        Severity::Error,
        ProblemCode::KUBERNETES_API_UNREACHABLE,
        &format!("the agent lacks a permission in Kubernetes, so it misses changes ({reason})"),
        "apply the whole chart or manifest of this release instead of changing only the image, \
         or add the permission to the ClusterRole `overlay`",
    )
}

/// Awaits a Kubernetes API request for up to [`API_TIMEOUT`]. Returns `None` if the object or kind
/// does not exist (404), or if a concurrent write conflicted (409).
async fn api_request<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> anyhow::Result<Option<T>> {
    match timeout(API_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(Some(response)),
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => Ok(None),
        Ok(Err(error)) => Err(api_server_error(&informer::root_cause(&error))),
        Err(elapsed) => Err(api_server_error(&elapsed)),
    }
}
