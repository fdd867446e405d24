//! Keeps the overlay's members and managers consistent with the Kubernetes Nodes.
//! [`overlay_node::kubernetes::members`] decides what changes.
//!
//! Only managers and the Nodes that hold the managers' token watch all Nodes.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use overlay_api::{
    node::{NodeStatus, NodeUpdate},
    status::Severity,
};
use overlay_api_server::Backend as _;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_daemon::agent::MembershipState;
use overlay_node::kubernetes::{
    evictions::EvictionQueue,
    members::{self, KubernetesNode, MemberInfo, MemberStatus, MembershipPlan},
};
use overlay_primitives::{diagnostic::ProblemCode, shared_map::SharedMap};
use tokio::time::sleep;

use super::{
    Controller, api_request,
    conditions::ConditionSync,
    informer::{Informer, Subscription},
    objects, problem_error,
};

/// Selects the helper pods, which hold the managers' token.
const HELPER_POD_SELECTOR: &str = "spec.serviceAccountName=ovl-manager";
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
    /// The name of the Node on which each helper pod runs.
    helper_pods: Informer<String>,
    /// Exists only on the leader.
    conditions: Option<ConditionSync>,
    evictions: EvictionQueue,
    /// See [`MemberInfo::failed_checks`].
    failed_checks: BTreeMap<NodeId, u32>,
}

impl NodeSync {
    /// Waits until a Node, a pod of the overlay or the member list changes, or the next pass is due.
    async fn wait_for_change(&mut self, members_changed: impl Future<Output = ()>) {
        let count = self.nodes.read(SharedMap::len).unwrap_or_default();
        let mut pause = IDLE_PAUSE_PER_NODE * u32::try_from(count).unwrap_or(u32::MAX);
        // A waiting eviction has a deadline of only a few seconds.
        if self.evictions.is_empty() {
            pause = pause.max(RESYNC_INTERVAL);
        }
        let conditions = self.conditions.as_ref();
        let agent_pods_changed = async move {
            match conditions {
                Some(conditions) => conditions.pods_changed().await,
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

impl Controller {
    pub(super) async fn sync_nodes(&self) {
        let mut sync: Option<NodeSync> = None;
        loop {
            let has_token = self.admission.manager_token.exists()
                && self
                    .local_node()
                    .is_some_and(|own| own.node.is_manager_eligible());
            let members_changed = self.agent.members_changed();
            let result = match self.agent.membership_state() {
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
                    self.admission.set_nodes(None);
                    Ok(())
                }
            };
            let has_succeeded = result.is_ok();
            self.report_and_sleep("nodes", result).await;
            if has_succeeded && let Some(sync) = &mut sync {
                sync.wait_for_change(members_changed).await;
            }
        }
    }

    fn start_watches(&self) -> NodeSync {
        let nodes = Api::<Node>::all(self.client.clone());
        let nodes = Arc::new(Informer::start(nodes, "", |it| {
            Some(objects::parse_node(&it))
        }));
        self.admission.set_nodes(Some(nodes.clone()));
        let pods = Api::<Pod>::default_namespaced(self.client.clone());
        NodeSync {
            node_changes: nodes.subscribe(),
            nodes,
            helper_pods: Informer::start(pods, HELPER_POD_SELECTOR, |pod| pod.spec?.node_name),
            conditions: None,
            evictions: EvictionQueue::default(),
            failed_checks: BTreeMap::new(),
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
        let members = self
            .members(voters.unwrap_or_default(), &sync.failed_checks)
            .await?;
        let plan = match voters {
            Some(_) => members::plan(&members, &nodes),
            None => MembershipPlan::default(),
        };
        let mut result = sync.nodes.check_health();
        if let Some((member, role)) = plan.role_change
            && self.is_node_current(&member.node, &nodes).await?
        {
            let update = NodeUpdate {
                role: Some(role),
                ..NodeUpdate::default()
            };
            let changed = self.api.update_node(member.id.to_string(), update).await;
            let context = || {
                format!(
                    "failed to change the role of node {} to {role}",
                    member.node
                )
            };
            result = result.and(changed.map(drop).with_context(context));
        }
        result = result.and(self.evict(sync, &members, &plan).await);
        if let Some(id) = token_holder {
            result = result.and(self.announce(id, &members, &nodes).await);
            if voters.is_some() {
                result = result.and(self.update_nodes(sync, &plan, &members, &nodes).await);
                let conditions = sync
                    .conditions
                    .get_or_insert_with(|| self.start_condition_sync());
                result = result.and(self.sync_conditions(conditions, &members, &nodes).await);
            }
        }
        result
    }

    /// Returns whether the cached state of the Node `name` is still its state in etcd.
    async fn is_node_current(&self, name: &str, cached: &Nodes<'_>) -> Result<bool> {
        let nodes = Api::<Node>::all(self.client.clone());
        let current = api_request(nodes.get(name)).await?;
        Ok(current.as_ref().map(objects::parse_node).as_ref() == cached.get(name).copied())
    }

    /// Lists the members that must have a Kubernetes Node, in the order in which they joined.
    async fn members(
        &self,
        voters: &[NodeId],
        failed_checks: &BTreeMap<NodeId, u32>,
    ) -> Result<Vec<MemberInfo>> {
        let mut all = self.api.nodes().await?;
        all.retain(|it| !self.settings.external_members.contains(&it.name));
        let behind_nat = self.agent.behind_nat(all.iter().map(|it| it.id));
        let members = all.iter().map(|it| MemberInfo {
            id: it.id,
            node: members::kubernetes_node_name(&it.name, &it.labels).to_owned(),
            status: match it.status {
                NodeStatus::Ready => MemberStatus::Ready,
                NodeStatus::Suspect | NodeStatus::Unknown => MemberStatus::Uncertain,
                NodeStatus::Down => MemberStatus::Down,
                NodeStatus::Left => MemberStatus::Left,
            },
            is_manager: it.role == Role::Manager && it.status != NodeStatus::Left,
            is_voter: voters.contains(&it.id),
            is_behind_nat: behind_nat.contains(&it.id),
            failed_checks: failed_checks.get(&it.id).copied().unwrap_or_default(),
        });
        Ok(members.collect())
    }

    /// Evicts the next due batch of members whose Node was deleted, or whose host is trying to join
    /// with a different key.
    async fn evict(
        &self,
        sync: &mut NodeSync,
        members: &[MemberInfo],
        plan: &MembershipPlan<'_>,
    ) -> Result<()> {
        let is_replaced = |it: &MemberInfo| !it.is_up() && self.admission.is_replaced(it.id);
        let mut candidates = plan.evictions.clone();
        candidates.retain(|it| !is_replaced(it));
        candidates.extend(members.iter().filter(|it| is_replaced(it)));
        let nodes = Api::<Node>::all(self.client.clone());
        let mut batch = Vec::new();
        for member in sync
            .evictions
            .next_batch(self.started.elapsed(), &candidates)
        {
            // Confirm the deletion with the API server, because the watch may lag and an eviction
            // cannot be undone.
            if is_replaced(member)
                || member.status == MemberStatus::Left
                || api_request(nodes.get_metadata(&member.node))
                    .await?
                    .is_none()
            {
                tracing::info!(node = %member.node, "evicting a member whose Node was deleted or replaced");
                batch.push(member.id);
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        let evicted = self.agent.evict_all(&batch).await;
        evicted.context("failed to evict the members whose Nodes were deleted")
    }

    /// Annotates this Node with its member ID `id`, and labels the Nodes of managers that lack the
    /// managers' token so that they receive it. The leader itself can lack the token after an
    /// upgrade, or if its Node has lost a label.
    async fn announce(&self, id: NodeId, members: &[MemberInfo], nodes: &Nodes<'_>) -> Result<()> {
        let writer = self.manager_client()?;
        let own = nodes.get(self.node_name.as_str());
        if own.is_some_and(|own| own.agent != Some(id)) {
            writer.set_member_id(&self.node_name, Some(id)).await?;
        }
        let managers = members.iter().filter(|it| it.is_manager);
        let managers = Vec::from_iter(managers.map(|it| it.node.as_str()));
        for (node, _) in nodes.iter().filter(|(_, it)| !it.is_manager_eligible()) {
            // Also match by member name, because a worker cannot see the member labels that hold
            // the Node names.
            let name = members::member_name(node);
            if managers.contains(node) || name.is_ok_and(|it| managers.contains(&it.as_str())) {
                writer.set_role_label(node, Role::Manager).await?;
            }
        }
        Ok(())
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
        let writer = self.manager_client()?;
        let mut result = Ok(());
        for (node, role) in plan.labels.iter().take(MAX_PATCHES) {
            // Just after a worker has joined, the leader does not know yet whether it is behind NAT.
            if *role == Role::Manager
                && let Some(worker) = members.iter().find(|it| it.node == *node && !it.is_manager)
            {
                if !self.agent.accepts_tcp(worker.id).await {
                    result =
                        result.and(count_failed_check(&mut sync.failed_checks, worker.id, node));
                    continue;
                }
                sync.failed_checks.remove(&worker.id);
            }
            writer.set_role_label(node, *role).await?;
        }
        let is_worker = |node: &str| {
            nodes
                .get(node)
                .is_some_and(|it| !it.is_manager_eligible() && it.role.is_some())
        };
        let misplaced = sync.helper_pods.read(|all| {
            let misplaced = all.iter().filter(|(_, node)| is_worker(node));
            Vec::from_iter(misplaced.map(|((_, pod), _)| pod.clone()))
        });
        for pod in misplaced.unwrap_or_default() {
            writer.revoke_pod(&pod).await?;
        }
        let changes = members::standby_changes(members, nodes);
        for (node, is_standby) in changes.into_iter().take(MAX_PATCHES) {
            writer.set_standby_label(node, is_standby).await?;
        }
        result
    }
}

/// Counts a failed TCP check of the worker that was chosen as a manager. Fails from
/// [`MAX_FAILED_CHECKS`] on: the plan prefers the workers with the fewest failures, so none is left.
fn count_failed_check(
    counts: &mut BTreeMap<NodeId, u32>,
    worker: NodeId,
    node: &str,
) -> Result<()> {
    let failed = counts.entry(worker).or_default();
    *failed = failed.saturating_add(1);
    if *failed >= MAX_FAILED_CHECKS {
        return Err(unreachable_candidate(node));
    }
    Ok(())
}

fn unreachable_candidate(node: &str) -> anyhow::Error {
    problem_error(
        Severity::Warning,
        ProblemCode::KUBERNETES_SYNC_FAILED,
        &format!(
            "the overlay needs another manager, but the leader cannot connect to node {node} or \
             to any other candidate"
        ),
        "allow TCP connections from the managers to the control port of the Nodes",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProblemError;

    #[test]
    fn fifth_failed_tcp_check_of_one_candidate_raises_a_warning() {
        let mut counts = BTreeMap::new();
        let mut fail = |n: u8| count_failed_check(&mut counts, NodeId::from_bytes([n; 16]), "edge");
        for _ in 0..4 {
            assert!(fail(1).is_ok() && fail(2).is_ok());
        }
        for _ in 0..2 {
            let ProblemError(problem) = fail(1).unwrap_err().downcast::<ProblemError>().unwrap();
            assert_eq!(problem.severity, Severity::Warning);
            assert!(problem.message.contains("cannot connect to node edge"));
        }
    }
}
