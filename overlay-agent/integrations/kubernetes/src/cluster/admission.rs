//! Allows only hosts that are Kubernetes Nodes to join the cluster.
//! [`crate::decisions::admission`] defines the rules.

use std::{collections::BTreeMap, fmt, fs, sync::Arc, time::Duration};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use k8s_openapi::api::{
    authentication::v1::{TokenReview, TokenReviewSpec},
    core::v1::Pod,
};
use kube::{Api, Client, api::PostParams};
use overlay_cluster::{id::NodeId, names::NodeName};
use overlay_config::Config;
use overlay_control::join::{IdentityToken, JoinAdmissionError, JoinParams, JoinSource};
use overlay_transport::control::request_handler::JoinPolicy;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    api_request,
    decisions::{
        admission,
        members::{self, KubernetesNode},
    },
    environment::PodEnvironment,
    kube_api::{informer::Informer, manager_client::ManagerToken},
};

/// Where the manifest mounts a token of the agent's pod that has [`IDENTITY_AUDIENCE`].
const IDENTITY_TOKEN_PATH: &str = "/var/run/secrets/overlay/identity";
/// The API server does not accept a token with this audience as a credential.
const IDENTITY_AUDIENCE: &str = "overlay-join";
/// The service account of the agents' pods.
const AGENT_SERVICE_ACCOUNT: &str = "overlay";
/// Time for which a join attempt stays on record. A rejected agent retries within seconds.
const ATTEMPT_LIFETIME: Duration = Duration::from_secs(15);

/// The join policy of a manager in Kubernetes. It rejects all Nodes until the Node list has been
/// loaded.
pub struct Admission {
    external_members: Vec<NodeName>,
    pub(crate) environment: Arc<dyn PodEnvironment>,
    pub(crate) manager_token: ManagerToken,
    /// Held during a write of the Lease. Slow renewals would otherwise conflict with every write of the
    /// intent log.
    pub(crate) lease_lock: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    nodes: Option<Arc<Informer<KubernetesNode>>>,
    /// For each member, the time at which its host last tried to join with a different node key.
    attempts: BTreeMap<NodeId, Instant>,
}

impl Admission {
    /// Returns `None` unless `kubernetes.enabled` is set.
    pub fn new(config: &Config, environment: Arc<dyn PodEnvironment>) -> Option<Arc<Self>> {
        config.kubernetes.enabled.then(|| {
            Arc::new(Self {
                external_members: config.kubernetes.external_members.clone(),
                manager_token: ManagerToken::new(&config.directories.run, environment.clone()),
                lease_lock: Arc::default(),
                environment,
                state: Mutex::default(),
            })
        })
    }

    pub(crate) fn set_nodes(&self, nodes: Option<Arc<Informer<KubernetesNode>>>) {
        self.state.lock().nodes = nodes;
    }

    /// Returns the Nodes, if this agent watches them.
    pub(crate) fn nodes(&self) -> Option<Arc<Informer<KubernetesNode>>> {
        self.state.lock().nodes.clone()
    }

    /// Returns whether the host of `member` recently tried to join with a different node key. This
    /// happens after a host loses its state.
    pub(crate) fn is_replaced(&self, member: NodeId) -> bool {
        let state = self.state.lock();
        let attempt = state.attempts.get(&member);
        attempt.is_some_and(|at| at.elapsed() < ATTEMPT_LIFETIME)
    }

    /// Calls [`agent_node`] with the managers' token.
    async fn node_of(&self, token: &IdentityToken) -> anyhow::Result<Option<String>> {
        let client = self.manager_token.client()?;
        let client = client.context("this manager does not have the managers' token")?;
        agent_node(client, token).await
    }
}

/// Returns the Node of the pod for which Kubernetes issued `token`. Returns `None` unless the
/// token is valid and the pod is an agent's pod in the overlay's namespace.
async fn agent_node(client: Client, token: &IdentityToken) -> anyhow::Result<Option<String>> {
    let review = TokenReview {
        spec: TokenReviewSpec {
            audiences: Some(vec![IDENTITY_AUDIENCE.into()]),
            token: Some(token.expose().into()),
        },
        ..TokenReview::default()
    };
    let reviews = Api::<TokenReview>::all(client.clone());
    let review = api_request(reviews.create(&PostParams::default(), &review)).await?;
    let Some((name, uid)) = review.and_then(authenticated_pod) else {
        return Ok(None);
    };
    let pods = Api::<Pod>::default_namespaced(client);
    let pod = api_request(pods.get(&name)).await?;
    let pod = pod.filter(|it| it.metadata.uid.as_ref() == Some(&uid));
    let spec = pod.and_then(|it| it.spec);
    let spec = spec.filter(|it| it.service_account_name.as_deref() == Some(AGENT_SERVICE_ACCOUNT));
    Ok(spec.and_then(|it| it.node_name))
}

/// Returns the name and the UID of the pod to which the reviewed token is bound.
fn authenticated_pod(review: TokenReview) -> Option<(String, String)> {
    let status = review.status.filter(|it| it.authenticated == Some(true))?;
    let has_audience = status.audiences?.iter().any(|it| it == IDENTITY_AUDIENCE);
    let extra = status.user?.extra.filter(|_| has_audience)?;
    let field = |name: &str| {
        let values = extra.get(&format!("authentication.kubernetes.io/{name}"))?;
        values.first().cloned()
    };
    field("pod-name").zip(field("pod-uid"))
}

impl JoinPolicy for Admission {
    fn is_unattended(&self) -> bool {
        true
    }

    fn identity_token(&self) -> Option<IdentityToken> {
        let token = fs::read_to_string(IDENTITY_TOKEN_PATH);
        token.ok().map(IdentityToken::from)
    }

    fn check<'a>(
        &'a self,
        from: JoinSource,
        join: &'a JoinParams,
        identity: Option<&'a IdentityToken>,
        name_holder: Option<NodeId>,
    ) -> BoxFuture<'a, Result<(), JoinAdmissionError>> {
        Box::pin(async move {
            if self.external_members.contains(&join.name) {
                return Ok(());
            }
            let name = members::kubernetes_node_name(&join.name, &join.labels);
            let nodes = self.nodes();
            let key = (String::new(), name.to_owned());
            let node = nodes.and_then(|it| it.read(|all| all.get(&key).cloned()));
            let message = "this manager has not listed the Kubernetes Nodes yet";
            let node = node.ok_or_else(|| JoinAdmissionError::Unavailable(message.into()))?;
            let needs_proof = node
                .as_ref()
                .is_some_and(|it| admission::needs_identity(it, from));
            let proven = match identity.filter(|_| needs_proof) {
                Some(token) => self.node_of(token).await.map_err(|error| {
                    let message = format!("cannot verify the host's identity token: {error:#}");
                    JoinAdmissionError::Unavailable(message)
                })?,
                None => None,
            };
            let is_proven = proven.as_deref() == Some(name);
            admission::check(&join.name, join.token.role, from, is_proven, node.as_ref())
                .map_err(|error| JoinAdmissionError::InvalidCsr(error.to_string()))?;
            let attempts = &mut self.state.lock().attempts;
            attempts.retain(|_, at| at.elapsed() < ATTEMPT_LIFETIME);
            attempts.extend(name_holder.map(|member| (member, Instant::now())));
            Ok(())
        })
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::Uri};
    use serde_json::json;

    use super::*;

    /// Verifies a token that is bound to a pod with the UID `1`, while the API server has a pod of
    /// that name with `account` and `uid`.
    async fn proven_node(audience: &str, account: &str, uid: &str) -> Option<String> {
        let extra = json!({
            "authentication.kubernetes.io/pod-name": ["joiner"],
            "authentication.kubernetes.io/pod-uid": ["1"],
        });
        let review = json!({
            "metadata": {},
            "spec": {},
            "status": {"authenticated": true, "audiences": [audience], "user": {"extra": extra}},
        });
        let pod = json!({
            "metadata": {"name": "joiner", "uid": uid},
            "spec": {"containers": [], "nodeName": "node-3", "serviceAccountName": account},
        });
        let server = Router::<()>::new().fallback(move |uri: Uri| {
            let object = if uri.path().ends_with("/tokenreviews") {
                &review
            } else {
                assert_eq!(uri.path(), "/api/v1/namespaces/overlay-system/pods/joiner");
                &pod
            };
            std::future::ready(object.to_string())
        });
        let client = Client::new(server, "overlay-system");
        let token = IdentityToken::from("token".to_owned());
        agent_node(client, &token).await.unwrap()
    }

    #[tokio::test]
    async fn only_the_identity_token_of_an_agents_pod_proves_a_node() {
        for (audience, account, uid, expected) in [
            (IDENTITY_AUDIENCE, "overlay", "1", Some("node-3")),
            (IDENTITY_AUDIENCE, "default", "1", None),
            (IDENTITY_AUDIENCE, "ovl-manager", "1", None),
            // The pod of another namespace can have the name of an agent's pod.
            (IDENTITY_AUDIENCE, "overlay", "2", None),
            ("api", "overlay", "1", None),
        ] {
            let node = proven_node(audience, account, uid).await;
            assert_eq!(node.as_deref(), expected, "{audience} {account} {uid}");
        }
    }
}
