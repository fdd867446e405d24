//! Writes the Nodes' `NetworkUnavailable` condition, and an Event for each change.
//! [`crate::decisions::conditions`] decides what to write.

use std::collections::BTreeMap;

use anyhow::Result;
use futures_util::future::join_all;
use k8s_openapi::{
    api::core::v1::{Node, Pod},
    jiff::Timestamp,
};
use kube::{
    Api,
    api::{ListParams, Patch, PatchParams},
};
use overlay_control::roster::MemberInfo;
use overlay_primitives::{
    diagnostic::{ProblemCode, REMEDY},
    ownership::Owned,
};
use serde_json::json;

use super::{api_request, context::Context, events::EventUpdate};
use crate::{
    cluster::{membership::Membership, node_sync::NodeController},
    decisions::{
        conditions::{AgentEvidence, AgentPod, ConditionPlanner, ConditionUpdate},
        members::{self, KubernetesNode},
        node_marks::NodeCondition,
    },
    kube_api::{
        informer::Informer, manager_client::ManagerClient, objects::NETWORK_UNAVAILABLE, ownership,
        selector::Selector,
    },
    problem_warning,
};

/// The name of the agents' DaemonSet and of their service account.
const AGENT_WORKLOAD: &str = "overlay";
/// Maximum number of Nodes written in one pass, so that a cluster-wide fault does not delay
/// evictions.
const MAX_UPDATES: usize = 25;
/// Kubernetes keeps the Events of cluster-scoped objects in this namespace.
const EVENT_NAMESPACE: &str = "default";
/// Maximum number of characters that are cached from a container's termination message.
const MAX_FAILURE_CHARS: usize = 400;

/// The leader's state for maintaining the conditions of all Nodes.
pub(super) struct ConditionSync {
    /// The agents' pods, each with the name of its Node.
    pub pods: Informer<(String, AgentPod)>,
    planner: ConditionPlanner,
}

impl NodeController {
    pub(super) fn start_condition_sync(&self) -> ConditionSync {
        let pods = Api::<Pod>::default_namespaced(self.context.client.clone());
        ConditionSync {
            pods: Informer::start(pods, agent_pods(), parse_agent_pod),
            planner: ConditionPlanner::new(!self.context.settings.former_subnets.is_empty()),
        }
    }

    pub(super) async fn sync_conditions(
        &self,
        sync: &mut ConditionSync,
        members: &[MemberInfo],
        nodes: &BTreeMap<&str, &KubernetesNode>,
    ) -> Result<()> {
        sync.pods.take_changed();
        let Some(listed) = sync.pods.snapshot() else {
            return sync.pods.check_health();
        };
        let pods = listed.values().map(|(node, pod)| (node.as_str(), pod));
        let pods: BTreeMap<_, _> = pods.collect();
        let up = members.iter().filter(|it| it.is_up());
        let up: BTreeMap<_, _> = up.map(|it| (it.node.as_str(), it.id)).collect();
        sync.planner.retain_nodes(|name| nodes.contains_key(name));
        let mut updates = Vec::new();
        for (name, node) in nodes {
            let health = up
                .get(name)
                .and_then(|id| self.context.agent.reported_health(*id));
            let agent = AgentEvidence {
                is_up: up.contains_key(name),
                is_majority_up: 2 * up.len() > members.len(),
                health: health.as_ref(),
                pod: pods.get(name).copied(),
            };
            updates.extend(sync.planner.plan(name, node, agent, self.context.now()));
            if updates.len() == MAX_UPDATES {
                break;
            }
        }
        self.context.write_conditions(updates).await?;
        let mut served = nodes.iter().filter(|(name, _)| up.contains_key(**name));
        match served.find(|(_, node)| sync.planner.is_blocked(node)) {
            Some((name, _)) => Err(foreign_condition(name)),
            None => Ok(()),
        }
    }
}

fn foreign_condition(node: &str) -> anyhow::Error {
    problem_warning(
        ProblemCode::KUBERNETES_SYNC_FAILED,
        format_args!(
            "Node {node} receives no pods, because other software has set its condition \
             {NETWORK_UNAVAILABLE}{REMEDY}`kubectl describe node {node}` shows the reason; if it \
             no longer applies, remove the condition (see \"Uninstall\" in docs/kubernetes.md)"
        ),
    )
}

impl Membership {
    /// Returns whether the agent's pod on any other Node is ready.
    pub(super) async fn is_other_agent_ready(&self) -> Result<bool> {
        let pods = Api::<Pod>::default_namespaced(self.context.client.clone());
        let listed = api_request(agent_pods().list(&pods, ListParams::default())).await?;
        let pods = listed.into_iter().flatten();
        let mut agents = pods.filter_map(parse_agent_pod);
        Ok(agents.any(|(node, pod)| pod.is_ready && node != self.context.node_name))
    }
}

impl Context {
    /// Attempts every update, and returns the first error. The writes are concurrent, so that their
    /// timeouts do not add up.
    pub(super) async fn write_conditions(&self, updates: Vec<ConditionUpdate>) -> Result<()> {
        if updates.is_empty() {
            return Ok(());
        }
        let writer = self.manager_client()?;
        let writes: Vec<_> = updates.iter().map(|it| write_update(&writer, it)).collect();
        join_all(writes).await.into_iter().collect()
    }
}

/// Records the Event first. If this agent stops between the two writes, the next leader finds the
/// old condition and repeats both.
pub(super) async fn write_update(writer: &ManagerClient, update: &ConditionUpdate) -> Result<()> {
    if update.has_event
        && let Err(error) = record_event(writer, update).await
    {
        tracing::warn!(node = %update.node, "failed to record a Kubernetes Event: {error:#}");
    }
    match &update.replaced {
        Some(replaced) => set_condition(writer, replaced, update).await,
        None => Ok(()),
    }
}

async fn set_condition(
    writer: &ManagerClient,
    replaced: &Owned<NodeCondition>,
    update: &ConditionUpdate,
) -> Result<()> {
    let now = format!("{:.0}", Timestamp::now());
    let mut condition = json!({
        "type": NETWORK_UNAVAILABLE,
        "status": if update.condition.is_unavailable { "True" } else { "False" },
        "reason": update.condition.reason,
        "message": update.condition.message,
        "lastHeartbeatTime": now,
    });
    if update.is_transition {
        condition["lastTransitionTime"] = now.into();
    }
    let patch = Patch::Strategic(json!({
        "metadata": {"uid": replaced.uid},
        "status": {"conditions": [condition]},
    }));
    let (nodes, parameters) = (
        Api::<Node>::all(writer.client.clone()),
        PatchParams::default(),
    );
    let patched = api_request(nodes.patch_status(&update.node, &parameters, &patch)).await;
    patched.map(drop)
}

async fn record_event(writer: &ManagerClient, update: &ConditionUpdate) -> Result<()> {
    let ConditionUpdate {
        node, condition, ..
    } = update;
    let member = members::member_name(node)?;
    let event = EventUpdate {
        namespace: EVENT_NAMESPACE,
        object_key: member.as_str(),
        // Like the kubelet, use the Node's name as its UID. `kubectl describe node` searches for that.
        object: json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": node}),
        is_warning: condition.is_warning(),
        reason: &condition.reason,
        message: &condition.message,
    };
    writer.record_event(event).await
}

pub(super) fn agent_pods() -> Selector<Pod> {
    Selector::all().with_service_account(AGENT_WORKLOAD)
}

/// Returns the name of the pod's Node, and the pod's status. Returns `None` for a foreign pod that
/// uses the agents' service account.
pub(super) fn parse_agent_pod(pod: Pod) -> Option<(String, AgentPod)> {
    if ownership::workload(&pod.metadata) != Some(AGENT_WORKLOAD) {
        return None;
    }
    let containers = pod.status.and_then(|it| it.container_statuses);
    let agent = containers.into_iter().flatten().next().unwrap_or_default();
    let state = agent.state.unwrap_or_default();
    let exit = state
        .terminated
        .or_else(|| agent.last_state?.terminated)
        .and_then(|it| it.message);
    // The termination message is the end of the agent's log, whose last line is the fatal error.
    let failure = exit
        .or_else(|| state.waiting.and_then(|it| it.message.or(it.reason)))
        .filter(|_| state.running.is_none());
    let last_line = failure.as_deref().and_then(|it| it.lines().next_back());
    let status = AgentPod {
        is_ready: agent.ready,
        failure: last_line.map(|it| it.chars().take(MAX_FAILURE_CHARS).collect()),
    };
    Some((pod.spec?.node_name?, status))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{
        Router,
        http::{StatusCode, Uri},
    };
    use kube::Client;
    use parking_lot::Mutex;

    use super::*;
    use crate::decisions::members::NetworkCondition;

    #[tokio::test]
    async fn event_precedes_its_condition_and_cannot_prevent_it() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = requests.clone();
        let respond = move |uri: Uri| {
            log.lock().push(uri.path().to_owned());
            let status = match uri.path().contains("/events/") {
                true => StatusCode::FORBIDDEN,
                false => StatusCode::OK,
            };
            std::future::ready((status, json!({"metadata": {}}).to_string()))
        };
        let client = Client::new(Router::<()>::new().fallback(respond), "default");
        let update = ConditionUpdate {
            node: "worker".into(),
            condition: NetworkCondition {
                is_unavailable: false,
                reason: "OverlayIsUp".into(),
                message: String::new(),
            },
            replaced: NodeCondition::check(&KubernetesNode::default(), false),
            is_transition: true,
            has_event: true,
        };
        let written = write_update(&ManagerClient { client }, &update).await;
        written.unwrap();
        let event = "/api/v1/namespaces/default/events/worker.overlayisup";
        assert_eq!(*requests.lock(), [event, "/api/v1/nodes/worker/status"]);
    }
}
