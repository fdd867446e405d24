//! Gives the cluster a manager in the swarm again, when it has none. Only the swarm's leader does
//! this, so two hosts never restore the cluster at the same time.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_api::{
    REMEDY,
    cluster::{RestoreRequest, Store},
};
use overlay_api_server::Backend as _;
use overlay_cluster::{identity::Role, replicated::view::ClusterView};
use overlay_daemon::agent::roster::MembershipState;

use super::{
    messages::{Content, Message},
    plan::{self, Cluster, Swarm},
    records::{self, Directory, SavedState},
};
use crate::{Driver, client::swarm_queries::SwarmInfo};

/// How long a fault must last. An election or a role change ends within this time.
const DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The managers cannot form a quorum again.
    ManagersGone,
    /// The managers work, but none of them manages the swarm.
    ManagersOutside,
}

#[derive(Debug, Default)]
pub struct Recovery(Option<(Fault, Instant)>);

impl Recovery {
    /// Returns whether a recovery is pending.
    pub async fn sync(
        &mut self,
        driver: &Driver,
        info: &SwarmInfo,
        swarm: &Swarm,
        directory: Option<&Directory>,
    ) -> Result<bool> {
        let cluster = driver.agent.read_cluster();
        let is_outside = driver.agent.current.membership_state() == MembershipState::NotMember;
        let fault = match &cluster {
            _ if !swarm.nodes[&swarm.own].is_leader => None,
            Some(cluster) if !cluster.follows(swarm) => None,
            Some(cluster) if cluster.has_lost_managers => {
                let is_gone = plan::are_managers_gone(&cluster.manager_nodes(), swarm, None);
                is_gone.then_some(Fault::ManagersGone)
            }
            Some(cluster) => {
                let is_needed =
                    !cluster.is_manager() && plan::coordinator(cluster, swarm, None).is_none();
                is_needed.then_some(Fault::ManagersOutside)
            }
            None => directory
                .filter(|it| {
                    is_outside
                        && plan::are_managers_gone(&it.manager_nodes, swarm, Some(&swarm.own))
                })
                .map(|_| Fault::ManagersGone),
        };
        self.0.take_if(|(known, _)| Some(*known) != fault);
        let Some(fault) = fault else {
            return Ok(false);
        };
        if self.0.get_or_insert((fault, Instant::now())).1.elapsed() < DELAY {
            return Ok(true);
        }
        match (fault, &cluster) {
            (Fault::ManagersOutside, Some(cluster)) => {
                request_promotion(driver, cluster, swarm).await?
            }
            _ => {
                let restored = restore(driver, info, swarm, cluster.as_ref()).await;
                restored
                    .context("cannot restore the cluster, whose managers the swarm has lost")?;
            }
        }
        self.0 = None;
        Ok(true)
    }
}

/// Makes this host the only manager, with the newer of its own state and the swarm's backup.
pub async fn restore(
    driver: &Driver,
    info: &SwarmInfo,
    swarm: &Swarm,
    cluster: Option<&Cluster>,
) -> Result<()> {
    let api = driver.agent.api();
    let is_manager = cluster.is_some_and(Cluster::is_manager);
    // A restore would turn autolock off, and would move the state out of etcd.
    require!(
        !(is_manager && api.unlock_key().await?.autolock),
        "this manager has autolock{REMEDY}run `overlay restore`, and then `overlay autolock on`"
    );
    require!(
        cluster.is_none() || api.store().await?.kind == Store::RAFT,
        "its state is in etcd{REMEDY}run `overlay restore --store` with the cluster key"
    );
    let saved = records::read::<SavedState>(&driver.docker, &swarm.key).await?;
    let saved = saved.filter(|it| cluster.is_none_or(|cluster| cluster.id == it.cluster));
    let own = driver.agent.current.runtime().ok().filter(|_| is_manager);
    let own = own.map(|it| it.view().version);
    let backup = match saved {
        Some(saved) if Some(saved.version) > own => saved.backup,
        _ if is_manager => api.backup().await?,
        _ => refuse!(
            "the swarm has no backup of it{REMEDY}run `overlay restore` with your own backup, or \
             `overlay init --swarm` to create a new cluster"
        ),
    };
    tracing::warn!("the swarm has lost the cluster's managers; this host restores the cluster");
    let request = RestoreRequest {
        backup: backup.backup,
        key: backup.key,
        advertise: Vec::from_iter(info.node_address.filter(|_| cluster.is_none())),
        listen: None,
        name: None,
        // Only a manager knows for certain that the other running managers have no quorum.
        force: is_manager,
        store: None,
    };
    Ok(api.restore(request).await.map(drop)?)
}

/// Asks the cluster's managers, through the swarm, to promote this member.
pub async fn request_promotion(driver: &Driver, cluster: &Cluster, swarm: &Swarm) -> Result<()> {
    let content = Content::Promotion {
        cluster: cluster.id,
        member: cluster.own,
    };
    let nodes = plan::likely_manager_nodes(cluster, swarm).into_iter();
    let messages = Vec::from_iter(nodes.map(|it| Message::new(&it.id, content.clone())));
    let sent = join_all(messages.iter().map(|it| it.send(&driver.docker))).await;
    let runtime = driver.agent.current.runtime()?;
    let is_promoted = |view: &ClusterView| {
        let own = view.peers.get(&view.node);
        own.is_some_and(|it| it.role == Role::Manager)
    };
    if sent.iter().any(Result::is_ok) && runtime.wait_for_view(is_promoted).await {
        return Ok(());
    }
    let name = cluster.members.get(&cluster.own).map(|it| it.name.as_str());
    let managers = driver.agent.describe_managers_if_worker()?;
    refuse!(
        "this host is a worker of the cluster, and no manager of the cluster responds through the \
         swarm{REMEDY}run `overlay node promote {}` on {}",
        name.unwrap_or_default(),
        managers.unwrap_or_default()
    )
}
