//! Keeps the overlay's members and managers consistent with the Kubernetes Nodes.
//! [`crate::decisions::members`] decides what changes.
//!
//! Only managers and the Nodes that hold the managers' token watch all Nodes.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use anyhow::Result;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client};
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_control::roster::MemberInfo;
use overlay_handlers::agent::cluster::roster::{ListOwner, MembershipState, Roster};
use overlay_primitives::{
    diagnostic::{ProblemCode, REMEDY},
    ownership::Owned,
    shared_map::SharedMap,
};
use tokio::time::sleep;

use super::admission::Admission;
use crate::{
    ProblemError, api_request,
    conditions::ConditionSync,
    context::Context,
    decisions::members::{self, KubernetesNode, ManagerNodes, MembershipPlan},
    kube_api::{
        informer::{Informer, Subscription},
        objects,
        ownership::{HelperPod, MANAGER_ACCOUNT},
        selector::Selector,
    },
    problem_warning,
};

/// A kubelet registers its deleted Node again, and the pods then keep their network.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of Nodes patched in one pass, so that labelling a large cluster does not delay evictions.
const MAX_PATCHES: usize = 50;
/// Number of failed TCP checks of a chosen worker after which the leader reports a problem.
const MAX_FAILED_CHECKS: u32 = 5;
/// The wait for a change, after which a pass runs anyway. That pass handles deadlines, and the inputs
/// that have no notification: the members' liveness and health, and the Raft leadership.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
/// A pass visits every Node and member, so the wait for a change lasts at least this long per Node.
const IDLE_PAUSE_PER_NODE: Duration = Duration::from_millis(2);

struct NodeSync {
    nodes: Arc<Informer<KubernetesNode>>,
    node_changes: Subscription<KubernetesNode>,
    helper_pods: Informer<Owned<HelperPod>>,
    /// Exists only on the leader.
    conditions: Option<ConditionSync>,
    manager_nodes: ManagerNodes,
    roster: Roster,
}

impl NodeSync {
    /// Waits until a Node, a pod of the overlay or the member list changes, or the next pass is due.
    async fn wait_for_change(&mut self, members_changed: impl Future<Output = ()>) {
        let count = self.nodes.read(SharedMap::len).unwrap_or_default();
        let mut pause = IDLE_PAUSE_PER_NODE * u32::try_from(count).unwrap_or(u32::MAX);
        // A waiting eviction has a deadline of only a few seconds.
        if !self.roster.has_pending_evictions() {
            pause = pause.max(RESYNC_INTERVAL);
        }
        let conditions = self.conditions.as_ref();
        let agent_pods_changed = async move {
            match conditions {
                Some(conditions) => conditions.pods.changed().await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = self.node_changes.changed() => {}
            () = self.helper_pods.changed() => {}
            () = agent_pods_changed => {}
            () = members_changed => {}
            () = sleep(pause) => {}
        }
    }
}

type Nodes<'a> = BTreeMap<&'a str, &'a KubernetesNode>;

/// Confirms the planned changes with the API server, because the watch may lag.
struct ApiServerNodes<'a> {
    api: Api<Node>,
    cached: &'a Nodes<'a>,
    admission: &'a Admission,
}

impl ListOwner for ApiServerNodes<'_> {
    async fn is_current(&self, node: &str) -> Result<bool> {
        let current = api_request(self.api.get(node)).await?;
        Ok(current.as_ref().map(objects::parse_node).as_ref() == self.cached.get(node).copied())
    }

    async fn is_deleted(&self, node: &str) -> Result<bool> {
        Ok(api_request(self.api.get_metadata(node)).await?.is_none())
    }

    fn is_replaced(&self, member: NodeId) -> bool {
        self.admission.is_replaced(member)
    }
}

/// Keeps the members and the Nodes consistent with each other.
pub(crate) struct NodeController {
    pub(crate) context: Arc<Context>,
}

impl NodeController {
    pub(crate) async fn sync_nodes(&self) {
        let mut sync: Option<NodeSync> = None;
        loop {
            let has_token = self.context.admission.manager_token.exists()
                && self
                    .context
                    .local_node()
                    .is_some_and(|own| own.node.is_manager_eligible());
            let members_changed = self.context.agent.current.members_changed();
            let result = match self.context.agent.current.membership_state() {
                MembershipState::Member {
                    id,
                    is_manager,
                    voters,
                    ..
                } if is_manager || has_token => {
                    let sync = sync.get_or_insert_with(|| self.start_watches());
                    let own = has_token.then_some(id);
                    self.sync_once(sync, own, voters.as_deref()).await
                }
                _ => {
                    sync = None;
                    self.context.admission.set_nodes(None);
                    Ok(())
                }
            };
            let has_succeeded = result.is_ok();
            self.context.report_and_sleep("nodes", result).await;
            if has_succeeded && let Some(sync) = &mut sync {
                sync.wait_for_change(members_changed).await;
            }
        }
    }

    fn start_watches(&self) -> NodeSync {
        let nodes = Api::<Node>::all(self.context.client.clone());
        let nodes = Arc::new(Informer::start(nodes, Selector::all(), |it| {
            Some(objects::parse_node(&it))
        }));
        self.context.admission.set_nodes(Some(nodes.clone()));
        NodeSync {
            node_changes: nodes.subscribe(),
            nodes,
            helper_pods: watch_helper_pods(self.context.client.clone()),
            conditions: None,
            manager_nodes: ManagerNodes::default(),
            roster: Roster::new(self.context.agent.api.0.clone(), EVICTION_GRACE_PERIOD),
        }
    }

    /// Runs one pass of the Node sync. `token_holder` is this member's ID if it holds the managers'
    /// token. `voters` is set only on the leader.
    async fn sync_once(
        &self,
        sync: &mut NodeSync,
        token_holder: Option<NodeId>,
        voters: Option<&[NodeId]>,
    ) -> Result<()> {
        sync.helper_pods.take_changed();
        sync.conditions.take_if(|_| voters.is_none());
        let Some(listed) = sync.nodes.snapshot() else {
            return sync.nodes.check_health();
        };
        let nodes: Nodes<'_> = listed
            .iter()
            .map(|((_, name), it)| (name.as_str(), it))
            .collect();
        let external = &self.context.settings.external_members;
        let members = sync.roster.members(voters.unwrap_or_default(), |it| {
            (!external.contains(&it.name))
                .then(|| members::kubernetes_node_name(&it.name, &it.labels).to_owned())
        });
        let members = members.await?;
        let verified = sync.manager_nodes.verify(&members, &nodes);
        let mut plan = match voters {
            Some(_) => members::plan(&members, &verified),
            None => MembershipPlan::default(),
        };
        // Former managers that have not rejoined yet would lose their labels to other Nodes.
        if self.context.agent.is_restoring() {
            (plan.labels, plan.changes.role_change) = (Vec::new(), None);
        }
        let mut result = sync.nodes.check_health();
        let api_server = ApiServerNodes {
            api: Api::all(self.context.client.clone()),
            cached: &nodes,
            admission: &self.context.admission,
        };
        let applied = sync.roster.apply(&members, &plan.changes, &api_server);
        result = result.and(applied.await?);
        if let Some(id) = token_holder {
            result = result.and(self.announce(id, &members, &verified).await);
            if voters.is_some() {
                result = result.and(self.update_nodes(sync, &plan, &members, &verified).await);
                let conditions = sync
                    .conditions
                    .get_or_insert_with(|| self.start_condition_sync());
                result = result.and(self.sync_conditions(conditions, &members, &nodes).await);
            }
        }
        result
    }

    /// Annotates this Node with its member ID `id`, and labels the Nodes of managers that lack the
    /// managers' token. Even the leader lacks the token if the leader's Node has
    /// lost a label. `nodes` must come from [`ManagerNodes::verify`].
    async fn announce(&self, id: NodeId, members: &[MemberInfo], nodes: &Nodes<'_>) -> Result<()> {
        let writer = self.context.manager_client()?;
        let (name, mut result) = (self.context.node_name.as_str(), Ok(()));
        if let Some(own) = nodes.get(name).filter(|own| own.agent != Some(id)) {
            result = writer.set_member_id(name, own, Some(id)).await;
        }
        let managers = members.iter().filter(|it| it.is_manager);
        let managers = Vec::from_iter(managers.map(|it| it.node.as_str()));
        for (node, object) in nodes.iter().filter(|(_, it)| !it.is_manager_eligible()) {
            if managers.contains(node) {
                let written = writer.set_role_label(node, object, Role::Manager).await;
                result = result.and(defer_foreign_value(written)?);
            }
        }
        result
    }

    /// Sets the Nodes' role and standby labels, and deletes the helper pods on
    /// workers to revoke their copy of the managers' token.
    async fn update_nodes(
        &self,
        sync: &mut NodeSync,
        plan: &MembershipPlan<'_>,
        members: &[MemberInfo],
        nodes: &Nodes<'_>,
    ) -> Result<()> {
        let writer = self.context.manager_client()?;
        let mut result = Ok(());
        for (node, role) in plan.labels.iter().take(MAX_PATCHES) {
            // Just after a worker has joined, the leader does not know yet whether it is behind NAT.
            if *role == Role::Manager
                && let Some(worker) = members.iter().find(|it| it.node == *node && !it.is_manager)
            {
                let failed = sync.roster.check_candidate(worker.id).await;
                if failed > 0 {
                    result = result.and(tolerate_failed_checks(failed, node));
                    continue;
                }
            }
            let written = writer.set_role_label(node, nodes[node], *role).await;
            result = result.and(defer_foreign_value(written)?);
        }
        let is_worker = |node: &str| match nodes.get(node) {
            Some(it) => !it.is_manager_eligible() && it.role.is_some(),
            // A new Node with the name of a manager's Node would inherit its pods.
            None => members.iter().any(|it| it.is_manager && it.node == node),
        };
        let misplaced = sync.helper_pods.read(|all| {
            let misplaced = all.values().filter(|it| is_worker(&it.node));
            Vec::from_iter(misplaced.cloned())
        });
        for pod in misplaced.unwrap_or_default() {
            writer.revoke_pod(&pod).await?;
        }
        let changes = members::standby_changes(members, nodes);
        for (node, is_standby) in changes.into_iter().take(MAX_PATCHES) {
            let written = writer
                .set_standby_label(node, nodes[node], is_standby)
                .await;
            result = result.and(defer_foreign_value(written)?);
        }
        result
    }
}

fn watch_helper_pods(client: Client) -> Informer<Owned<HelperPod>> {
    let selector = Selector::all().with_service_account(MANAGER_ACCOUNT);
    Informer::start(
        Api::<Pod>::default_namespaced(client),
        selector,
        HelperPod::check,
    )
}

/// Fails at once if a request has failed, because the next one would time out too. A foreign value on
/// one Node must not stop the work on the others, so that error is returned inside `Ok`.
fn defer_foreign_value(written: Result<()>) -> Result<Result<()>> {
    let problem = written
        .as_ref()
        .err()
        .and_then(|it| it.downcast_ref::<ProblemError>());
    match problem.is_some_and(|it| it.0.code == ProblemCode::KUBERNETES_API_UNREACHABLE) {
        true => written.map(Ok),
        false => Ok(written),
    }
}

/// Fails from [`MAX_FAILED_CHECKS`] on: the plan prefers the workers with the fewest failures, so none
/// is left.
fn tolerate_failed_checks(failed: u32, node: &str) -> Result<()> {
    if failed >= MAX_FAILED_CHECKS {
        return Err(unreachable_candidate(node));
    }
    Ok(())
}

fn unreachable_candidate(node: &str) -> anyhow::Error {
    problem_warning(
        ProblemCode::KUBERNETES_SYNC_FAILED,
        format_args!(
            "the overlay needs another manager, but the leader cannot connect to node {node} or to \
             any other candidate{REMEDY}allow TCP connections from the managers to the control \
             port of the Nodes"
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_api::{FakeApi, listed};

    #[tokio::test]
    async fn only_the_helper_pods_of_the_chart_are_deleted_and_only_by_uid() {
        let pod = |name: &str, labels, account: &str| {
            let metadata = json!({"name": name, "uid": name, "labels": labels});
            let spec = json!({"containers": [], "nodeName": "a", "serviceAccountName": account});
            ("pods", json!({"metadata": metadata, "spec": spec}))
        };
        let label = |workload: &str| json!({"app.kubernetes.io/name": workload});
        let server = FakeApi::new([
            pod("bootstrap", label("ovl-bootstrap"), "ovl-manager"),
            pod("manager", label("ovl-manager"), "ovl-manager"),
            pod("ovl-manager-debug", json!(null), "ovl-manager"),
            pod("ovl-manager-copy", label("ovl-manager"), "default"),
            pod("web", label("web"), "default"),
        ]);
        for pod in listed(&watch_helper_pods(server.client())).await {
            server.writer().revoke_pod(&pod).await.unwrap();
        }
        let writes = server.writes().into_iter();
        let writes = writes.map(|(call, it)| format!("{call} {}", it["preconditions"]["uid"]));
        assert_eq!(
            Vec::from_iter(writes),
            [
                r#"DELETE pods/bootstrap "bootstrap""#,
                r#"DELETE pods/manager "manager""#
            ]
        );
    }

    #[test]
    fn fifth_failed_tcp_check_of_one_candidate_raises_a_warning() {
        let fail = |failed| tolerate_failed_checks(failed, "edge");
        assert!((1..5).all(|failed| fail(failed).is_ok()));
        for failed in [5, 6] {
            let ProblemError(problem) = fail(failed)
                .unwrap_err()
                .downcast::<ProblemError>()
                .unwrap();
            assert_eq!(problem.severity, overlay_api::status::Severity::Warning);
            assert!(problem.message.contains("cannot connect to node edge"));
        }
    }
}
