//! Applies the changes with which the members follow an outside list of nodes.
//! [`overlay_control::roster`] decides what changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_api::{
    ApiError,
    node::{Node, NodeStatus, NodeUpdate},
};
use overlay_api_server::Backend as _;
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::Role,
};
use overlay_control::roster::{EvictionQueue, MemberInfo, MemberStatus, RosterChanges};
use overlay_managers::status::VotingRole;
use overlay_paths::traversal::RouteReason;
use tokio::time::Instant;

use super::{manager_access::require_manager, nodes::NodeApi};
use crate::agent::{
    Agent, AgentBackend,
    node::current_node::{CurrentNode, HostState},
};

/// How long a batch of evictions may delay the key rotation that locks out the first of the evicted nodes.
const MAX_ROTATION_DELAY: Duration = Duration::from_secs(10);

/// This host's membership in the overlay cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipState {
    NotMember,
    Member {
        cluster: ClusterId,
        id: NodeId,
        is_manager: bool,
        /// The Raft voters. `None` unless this node is the leader and has a quorum.
        voters: Option<Vec<NodeId>>,
    },
    /// The managers have removed this node from the cluster.
    Evicted,
    /// The node is not running: it has failed to start, is restarting, or has stopped.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
}

impl CurrentNode {
    pub fn membership_state(&self) -> MembershipState {
        let runtime = match self.state() {
            HostState::NotMember => return MembershipState::NotMember,
            HostState::Running(runtime) if runtime.is_evicted() => return MembershipState::Evicted,
            HostState::Running(runtime) => runtime,
            _ => return MembershipState::Stopped,
        };
        let view = runtime.view();
        let led = self.quorum().filter(|it| it.leader == Some(view.node));
        MembershipState::Member {
            cluster: view.cluster,
            id: view.node,
            is_manager: runtime.manager.cluster_manager().is_some(),
            voters: led.map(|it| it.voters),
        }
    }

    /// Returns `None` unless this node is a manager that sees a quorum.
    pub fn quorum(&self) -> Option<Quorum> {
        let status = self.runtime().ok()?.manager.cluster_manager()?.status();
        let voters = status
            .managers
            .iter()
            .filter(|it| it.voting_role == VotingRole::Voter);
        status.quorum.then(|| Quorum {
            leader: status.leader,
            voters: voters.filter_map(|it| it.node).collect(),
        })
    }

    /// Returns a future that completes when the member list differs from the one at the time of
    /// this call. It completes immediately if no node is running.
    pub fn members_changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let runtime = self.runtime().ok();
        let watched = runtime.map(|it| (it.view().peers.clone(), it.subscribe_views()));
        async move {
            if let Some((before, mut views)) = watched {
                let _has_stopped = views.wait_for(|it| it.peers != before).await.is_err();
            }
        }
    }
}

/// The owner of the outside list. It confirms each change, because a cached list may be outdated.
pub trait ListOwner {
    /// Returns whether the entry from which the change of `node` was planned is still current.
    fn is_current(&self, node: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns whether `node` is missing from the current list.
    fn is_deleted(&self, node: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns whether the host of `member` is trying to join with a different key.
    fn is_replaced(&self, member: NodeId) -> bool;
}

/// The state that a manager keeps while it follows an outside list.
pub struct Roster {
    api: AgentBackend,
    started: Instant,
    evictions: EvictionQueue,
    /// See [`MemberInfo::failed_checks`].
    failed_checks: BTreeMap<NodeId, u32>,
}

impl Roster {
    /// See [`EvictionQueue::new`] for `grace_period`.
    pub fn new(agent: Arc<Agent>, grace_period: Duration) -> Self {
        Self {
            api: AgentBackend(agent),
            started: Instant::now(),
            evictions: EvictionQueue::new(grace_period),
            failed_checks: BTreeMap::new(),
        }
    }

    /// Lists the members in the order in which they joined. `listed_name` returns a member's name in
    /// the outside list, or `None` if the list does not apply to that member.
    pub async fn members(
        &self,
        voters: &[NodeId],
        listed_name: impl Fn(&Node) -> Option<String>,
    ) -> Result<Vec<MemberInfo>, ApiError> {
        let all = self.api.nodes().await?;
        let behind_nat = self.behind_nat(all.iter().map(|it| it.id));
        let members = all.iter().filter_map(|it| {
            Some(MemberInfo {
                id: it.id,
                node: listed_name(it)?,
                status: match it.status {
                    NodeStatus::Ready => MemberStatus::Ready,
                    NodeStatus::Suspect | NodeStatus::Unknown => MemberStatus::Uncertain,
                    NodeStatus::Down => MemberStatus::Down,
                    NodeStatus::Left => MemberStatus::Left,
                },
                is_manager: it.role == Role::Manager && it.status != NodeStatus::Left,
                is_voter: voters.contains(&it.id),
                is_behind_nat: behind_nat.contains(&it.id),
                failed_checks: self.failed_checks.get(&it.id).copied().unwrap_or_default(),
            })
        });
        Ok(members.collect())
    }

    /// Whether a member is waiting for the next batch of evictions.
    pub fn has_pending_evictions(&self) -> bool {
        !self.evictions.is_empty()
    }

    /// Checks whether a worker accepts TCP connections, as a manager must. Returns the number of
    /// checks that have failed in a row, which is 0 after a success.
    pub async fn check_candidate(&mut self, worker: NodeId) -> u32 {
        if self.accepts_tcp(worker).await {
            self.failed_checks.remove(&worker);
            return 0;
        }
        let failed = self.failed_checks.entry(worker).or_default();
        *failed = failed.saturating_add(1);
        *failed
    }

    /// Changes the planned role, and evicts the batch that is due. The outer error means that
    /// `owner` could not confirm the list, so the caller must not act on the list either.
    pub async fn apply(
        &mut self,
        members: &[MemberInfo],
        changes: &RosterChanges<'_>,
        owner: &impl ListOwner,
    ) -> Result<Result<()>> {
        let mut result = Ok(());
        if let Some((member, role)) = changes.role_change
            && owner.is_current(&member.node).await?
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
            result = changed.map(drop).with_context(context);
        }
        Ok(result.and(self.evict(members, &changes.evictions, owner).await))
    }

    /// Evicts the next due batch of the `unlisted` members, and of those whose host is trying to
    /// join with a different key.
    async fn evict(
        &mut self,
        members: &[MemberInfo],
        unlisted: &[&MemberInfo],
        owner: &impl ListOwner,
    ) -> Result<()> {
        let is_replaced = |it: &MemberInfo| !it.is_up() && owner.is_replaced(it.id);
        let mut candidates = unlisted.to_vec();
        candidates.retain(|it| !is_replaced(it));
        candidates.extend(members.iter().filter(|it| is_replaced(it)));
        let mut batch = Vec::new();
        for member in self
            .evictions
            .next_batch(self.started.elapsed(), &candidates)
        {
            // Confirm the deletion, because an eviction cannot be undone.
            if is_replaced(member)
                || member.status == MemberStatus::Left
                || owner.is_deleted(&member.node).await?
            {
                tracing::info!(node = %member.node, "evicting a member whose node was deleted or replaced");
                batch.push(member.id);
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        let evicted = self.evict_all(&batch).await;
        evicted.context("failed to evict the members whose nodes were deleted")
    }

    /// Evicts all `nodes` and rotates the keys once afterwards. Returns the first error; the other nodes are still
    /// evicted.
    async fn evict_all(&self, nodes: &[NodeId]) -> Result<(), ApiError> {
        let runtime = self.api.0.current.runtime()?;
        let manager = require_manager(&runtime)?;
        let mut deferred = Some(manager.defer_rotation().await);
        let (started, mut result) = (Instant::now(), Ok(()));
        let api = NodeApi {
            runtime: runtime.clone(),
            integrations: self.api.0.lifecycle.options.integrations.clone(),
        };
        for node in super::nodes::list(&runtime) {
            if nodes.contains(&node.id) {
                result = result.and(api.remove(node, true).await.map(drop));
                deferred.take_if(|_| started.elapsed() > MAX_ROTATION_DELAY);
            }
        }
        drop(deferred);
        let _ignored = runtime.pull_view().await;
        result
    }

    /// Returns those of `nodes` that this node reaches through NAT, or not at all.
    fn behind_nat(&self, nodes: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
        let Ok(runtime) = self.api.0.current.runtime() else {
            return BTreeSet::new();
        };
        runtime.read(|machine| {
            let reason =
                |node: &NodeId| machine.reachability().peer_route(node).map(|it| it.reason);
            nodes
                .filter(|it| matches!(reason(it), Some(RouteReason::Nat | RouteReason::NoPath)))
                .collect()
        })
    }

    /// Returns whether this node can open a TCP connection to `node`.
    async fn accepts_tcp(&self, node: NodeId) -> bool {
        let Ok(runtime) = self.api.0.current.runtime() else {
            return false;
        };
        let Some(listed) = runtime.view().peers.get(&node).map(|it| it.contact.control) else {
            return false;
        };
        let checked = runtime.upstream.client().check_accepts_tcp(listed, node);
        checked.await.is_ok()
    }
}
