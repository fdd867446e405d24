//! Reads the swarm and the cluster for [`plan`](super::plan), and writes the cluster's rows.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use overlay_api::ApiError;
use overlay_api_server::Backend as _;
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::state::ClusterState,
    rows::log::{RowWrite, Rows},
};
use overlay_handlers::agent::{
    AgentBackend,
    cluster::lookup::{visible_rows, write_rows},
};

use super::{
    addresses::join_addresses,
    keys::SwarmKey,
    plan::{Cluster, Member, Swarm},
    records::Directory,
    rows::{Announcement, Binding, Followed},
};
use crate::{agent::DockerHandle, client::DockerClient};

/// Maximum length of [`Directory::evicted`].
const MAX_EVICTED: usize = 64;

/// Reads the swarm in which this host is the node `own`. Fails unless the host manages that swarm
/// and the swarm has a leader.
pub async fn read_swarm(docker: &DockerClient, own: &str) -> Result<Swarm> {
    let settings = docker.swarm_security().await?;
    let token = &settings.join_tokens.manager;
    ensure!(!token.expose().is_empty(), "Docker shows no join token");
    let nodes = docker.swarm_nodes().await?.into_iter();
    let swarm = Swarm {
        own: own.to_owned(),
        key: SwarmKey::new(token),
        has_autolock: settings.has_autolock(),
        nodes: nodes.map(|it| (it.id.clone(), it)).collect(),
        id: settings.id,
    };
    ensure!(
        swarm.nodes.contains_key(own),
        "this host has changed swarms"
    );
    Ok(swarm)
}

impl DockerHandle {
    pub fn follows_swarm(&self) -> bool {
        !self.followed().swarm.is_empty()
    }

    /// Returns whether this member is bound to a node of the swarm that the cluster follows.
    pub fn is_swarm_node(&self) -> bool {
        self.read_cluster()
            .is_some_and(|it| it.node_of(it.own).is_some())
    }

    /// Returns the IDs of the dissolved swarms that the cluster used to follow.
    pub fn former_swarms(&self) -> BTreeSet<String> {
        self.followed().former.into_iter().collect()
    }

    fn followed(&self) -> Followed {
        let read = self
            .current
            .runtime()
            .map(|it| Followed::read(&visible_rows(&it)));
        read.unwrap_or_default()
    }

    pub(super) fn api(&self) -> AgentBackend {
        AgentBackend(self.0.clone())
    }

    /// Returns whether `swarm` has autolock, while this manager's keys do not.
    pub(super) async fn lacks_autolock_of(&self, swarm: &Swarm) -> bool {
        swarm.has_autolock && self.api().unlock_key().await.is_ok_and(|it| !it.autolock)
    }

    /// Returns `None` unless a node runs and is still a member.
    pub(super) fn read_cluster(&self) -> Option<Cluster> {
        let runtime = self.current.runtime().ok().filter(|it| !it.is_evicted())?;
        let (view, rows, up) = (runtime.view(), visible_rows(&runtime), runtime.live_nodes());
        let members = view.peers.iter().map(|(id, peer)| {
            let member = Member {
                name: peer.name.clone(),
                addresses: peer.contact.addresses().collect(),
                port: peer.contact.control.port(),
                is_manager: peer.role == Role::Manager,
                is_up: *id == view.node || up.contains(id),
            };
            (*id, member)
        });
        Some(Cluster {
            id: view.cluster,
            incarnation: view.version.incarnation,
            own: view.node,
            has_lost_managers: runtime.has_lost_managers(),
            is_current: runtime.stale_reason().is_none(),
            followed: Followed::read(&rows),
            bindings: Binding::all(&rows),
            members: members.collect(),
        })
    }

    /// Returns `None` unless this node is a manager that has the cluster state.
    pub(super) fn with_log<T>(&self, read: impl FnOnce(&ClusterState) -> T) -> Option<T> {
        let manager = self.current.runtime().ok()?.manager.cluster_manager()?;
        manager.with_log(|log| log.map(read))
    }

    /// Builds the directory record. Fails unless this node is a manager with a quorum.
    pub(super) async fn directory(
        &self,
        cluster: &Cluster,
        swarm: &Swarm,
    ) -> Result<Directory, ApiError> {
        let token = self.api().token(Role::Worker).await?;
        let evicted = self.with_log(|log| {
            let all = log.member_list().evicted().iter();
            BTreeSet::from_iter(all.map(|(id, it)| (it.at, *id)))
        });
        let evicted = evicted.into_iter().flatten().rev().take(MAX_EVICTED);
        Ok(Directory {
            evicted: evicted.map(|(_, id)| id).collect(),
            cluster: cluster.id,
            incarnation: cluster.incarnation,
            token: token.token,
            managers: join_addresses(&token.managers, cluster, swarm),
            manager_nodes: cluster.manager_nodes(),
        })
    }

    /// Commits the write that `plan` returns for the current rows.
    pub(super) async fn write_rows(
        &self,
        plan: impl FnOnce(&Rows) -> RowWrite,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let write = plan(&visible_rows(&runtime));
        write_rows(&runtime, write, |it| it.view().rows.clone()).await
    }

    pub(super) async fn bind(&self, member: NodeId, to: Option<&Binding>) -> Result<(), ApiError> {
        self.write_rows(|rows| Binding::change(rows, member, to))
            .await
    }

    pub(super) fn announcement_of(&self, member: NodeId) -> Announcement {
        let runtime = self.current.runtime().ok();
        let found = runtime.and_then(|it| it.read(|machine| machine.node_row(member)));
        found.unwrap_or_default()
    }

    pub(super) fn announce(&self, announcement: &Announcement) {
        if let Ok(runtime) = self.current.runtime()
            && self.announcement_of(runtime.view().node) != *announcement
            && let Err(error) =
                runtime.update(|it, now, rng| it.publish_node_row(announcement, now, rng))
        {
            tracing::debug!(%error, "failed to announce this host's swarm node");
        }
    }
}
