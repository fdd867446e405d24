//! Admits only the nodes of the swarm to a cluster that follows one.

use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use overlay_api::REMEDY;
use overlay_cluster::{
    id::NodeId,
    identity::{Role, csr::CertificateRequest},
};
use overlay_control::join::{IdentityToken, JoinAdmissionError, JoinParams, JoinSource};
use overlay_transport::control::request_handler::JoinPolicy;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    keys::NodeSecret,
    plan::{self, Admission, Cluster},
    rows::Binding,
    state::read_swarm,
};
use crate::Driver;

/// Maximum age of this host's cached role in the swarm.
const INFO_TTL: Duration = Duration::from_secs(2);

/// The content of the identity token with which a swarm node joins.
#[derive(Serialize, Deserialize)]
struct Identity {
    node: String,
    secret: NodeSecret,
}

#[derive(Default)]
pub struct SwarmAdmission {
    /// The driver starts after the node, which already needs its join policy.
    driver: OnceLock<Weak<Driver>>,
    /// The identity for the join that this host is attempting.
    identity: Mutex<Option<IdentityToken>>,
}

impl SwarmAdmission {
    pub fn set_driver(&self, driver: &Arc<Driver>) {
        self.driver.get_or_init(|| Arc::downgrade(driver));
    }

    pub fn driver(&self) -> Option<Arc<Driver>> {
        self.driver.get()?.upgrade()
    }

    /// Sets the swarm node and the secret with which this host joins.
    pub(super) fn set_identity(&self, identity: Option<(&str, &NodeSecret)>) {
        let identity = identity.map(|(node, secret)| Identity {
            node: node.to_owned(),
            secret: secret.clone(),
        });
        let text = identity.and_then(|it| serde_json::to_string(&it).ok());
        *self.identity.lock() = text.map(IdentityToken::from);
    }
}

impl JoinPolicy for SwarmAdmission {
    fn identity_token(&self) -> Option<IdentityToken> {
        self.identity.lock().clone()
    }

    fn checks_source(&self) -> bool {
        false
    }

    fn check<'a>(
        &'a self,
        _from: JoinSource,
        join: &'a JoinParams,
        identity: Option<&'a IdentityToken>,
        name_holder: Option<NodeId>,
    ) -> BoxFuture<'a, Result<(), JoinAdmissionError>> {
        Box::pin(async move {
            let starting = || unavailable("this manager is starting");
            let driver = self.driver().ok_or_else(starting)?;
            driver.agent.current.runtime().map_err(|_| starting())?;
            if !driver.agent.follows_swarm() {
                return Ok(());
            }
            let cluster = driver.agent.read_cluster().ok_or_else(starting)?;
            let identity = identity.and_then(|it| serde_json::from_str(it.expose()).ok());
            let identity = identity.filter(|_| join.token.role == Role::Worker);
            let is_name_taken = name_holder.is_some_and(|it| cluster.members.contains_key(&it));
            check(
                &driver,
                &cluster,
                join,
                &identity.ok_or_else(not_listed)?,
                is_name_taken,
            )
            .await
        })
    }
}

async fn check(
    driver: &Driver,
    cluster: &Cluster,
    join: &JoinParams,
    Identity { node, secret }: &Identity,
    is_name_taken: bool,
) -> Result<(), JoinAdmissionError> {
    let request = CertificateRequest::parse(&join.request).map_err(|it| rejection(&it))?;
    let member = request.node_id();
    let info = driver.swarm_info(INFO_TTL).await.map_err(unavailable)?;
    let swarm = read_swarm(&driver.docker, &info.node_id).await;
    let swarm = swarm.ok().filter(|it| cluster.follows(it));
    let swarm = swarm.ok_or_else(|| unavailable("this manager cannot list the swarm's nodes"))?;
    let is_listed = swarm.nodes.get(node).is_some_and(|it| !it.is_ignored);
    let expected = || swarm.key.node_secret(node, &join.token.to_text());
    if !is_listed || !expected().verifies(member, &secret.proof(member)) {
        return Err(not_listed());
    }
    let addresses = Vec::from_iter(join.contact.addresses());
    match plan::admit(cluster, &swarm, (member, node), &addresses) {
        // The join fails on the name, so it needs no binding.
        Admission::Admit if is_name_taken => Err(rejection(&format_args!(
            "another node has the name {}{REMEDY}choose another name",
            join.name
        ))),
        Admission::Admit => {
            let binding = Binding::new(&swarm.id, node);
            driver
                .agent
                .bind(member, Some(&binding))
                .await
                .map_err(unavailable)
        }
        Admission::Replace(former, binding) => {
            if cluster.bindings.get(&former) != Some(&binding) {
                driver
                    .agent
                    .bind(former, Some(&binding))
                    .await
                    .map_err(unavailable)?;
            }
            Err(unavailable("they are evicting this host's former member"))
        }
        Admission::NodeTaken => Err(unavailable("another member has this host's swarm node")),
    }
}

fn not_listed() -> JoinAdmissionError {
    rejection(&format_args!(
        "the cluster follows a Docker Swarm, and admits only its nodes{REMEDY}run `docker swarm \
         join` on this host, which then joins the cluster by itself"
    ))
}

/// Uses the only final error that carries a text.
fn rejection(text: &dyn fmt::Display) -> JoinAdmissionError {
    JoinAdmissionError::InvalidCsr(text.to_string())
}

fn unavailable(reason: impl fmt::Display) -> JoinAdmissionError {
    JoinAdmissionError::Unavailable(reason.to_string())
}

impl fmt::Debug for SwarmAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SwarmAdmission").finish_non_exhaustive()
    }
}
