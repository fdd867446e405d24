//! Allows only hosts that are Kubernetes Nodes to join the cluster.
//! [`overlay_core::kubernetes::admission`] defines the rules.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use overlay_core::{
    cluster::{id::NodeId, names::NodeName},
    control::join::{JoinAdmissionError, JoinParams},
    kubernetes::{
        admission,
        members::{self, KubernetesNode},
    },
};
use overlay_protocols::config::Kubernetes;

use super::informer::Informer;
use crate::daemon::control::request_handler::JoinPolicy;

/// Time for which a join attempt stays on record. A rejected agent retries within seconds.
const ATTEMPT_LIFETIME: Duration = Duration::from_secs(15);

/// The join policy of a manager in Kubernetes. It rejects all Nodes until the Node list has been
/// loaded.
pub struct Admission {
    external_members: Vec<NodeName>,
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
    pub fn new(settings: &Kubernetes) -> Option<Arc<Self>> {
        settings.enabled.then(|| {
            Arc::new(Self {
                external_members: settings.external_members.clone(),
                state: Mutex::default(),
            })
        })
    }

    pub(super) fn set_nodes(&self, nodes: Option<Arc<Informer<KubernetesNode>>>) {
        self.state().nodes = nodes;
    }

    /// Returns whether the host of `member` recently tried to join with a different node key. This
    /// happens after a host loses its state.
    pub(super) fn is_replaced(&self, member: NodeId) -> bool {
        let state = self.state();
        let attempt = state.attempts.get(&member);
        attempt.is_some_and(|at| at.elapsed() < ATTEMPT_LIFETIME)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JoinPolicy for Admission {
    fn check(
        &self,
        from: IpAddr,
        join: &JoinParams,
        name_holder: Option<NodeId>,
    ) -> Result<(), JoinAdmissionError> {
        if self.external_members.contains(&join.name) {
            return Ok(());
        }
        let node = members::kubernetes_node_name(&join.name, &join.labels);
        let mut state = self.state();
        let checked = state.nodes.as_ref().and_then(|nodes| {
            nodes.read(|all| {
                let machine = all.get(&(String::new(), node.to_owned()));
                admission::check(&join.name, join.token.role, from, machine)
            })
        });
        let message = "this manager has not listed the Kubernetes Nodes yet";
        checked
            .ok_or_else(|| JoinAdmissionError::Unavailable(message.into()))?
            .map_err(|error| JoinAdmissionError::InvalidCsr(error.to_string()))?;
        let attempts = &mut state.attempts;
        attempts.retain(|_, at| at.elapsed() < ATTEMPT_LIFETIME);
        attempts.extend(name_holder.map(|member| (member, Instant::now())));
        Ok(())
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").finish_non_exhaustive()
    }
}
