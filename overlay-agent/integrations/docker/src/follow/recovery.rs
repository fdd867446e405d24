//! Gives the cluster a manager in the swarm again, when it has none. The swarm's list of nodes
//! selects one host for this, so two hosts never restore the cluster at the same time.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_api::{
    REMEDY,
    cluster::{RestoreRequest, Store},
};
use overlay_api_server::Backend as _;
use overlay_cluster::{id::NodeId, identity::Role, replicated::view::ClusterView};
use overlay_handlers::agent::cluster::roster::MembershipState;
use tokio::time::Instant;

use super::{
    messages::{Content, Message},
    own_address,
    plan::{self, Cluster, ManagerNodes, Swarm},
    records::{self, Directory, SavedState, Wiped},
};
use crate::{Driver, client::swarm_queries::SwarmInfo};

/// How long a fault must last. An election or a role change ends within this time.
pub const DELAY: Duration = Duration::from_secs(10);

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
        let managers = match (&cluster, directory) {
            (Some(it), _) if it.follows(swarm) && it.has_lost_managers => Some(it.manager_nodes()),
            (None, Some(it))
                if driver.agent.current.membership_state() == MembershipState::NotMember =>
            {
                Some(it.manager_nodes.clone())
            }
            _ => None,
        };
        let fault = match (managers, &cluster) {
            (Some(managers), _) => {
                let wiped = update_wiped(driver, swarm, &managers, cluster.is_none()).await?;
                let is_chosen = plan::restorer(&managers, swarm, &wiped) == Some(&swarm.own);
                is_chosen.then_some(Fault::ManagersGone)
            }
            (None, Some(cluster)) if cluster.follows(swarm) && !cluster.is_manager() => {
                let is_needed = plan::coordinator(cluster, swarm, None).is_none();
                (is_needed && swarm.nodes[&swarm.own].is_leader).then_some(Fault::ManagersOutside)
            }
            _ => None,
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

/// Returns the managers that have lost their state. A host without a member first adds its own.
async fn update_wiped(
    driver: &Driver,
    swarm: &Swarm,
    managers: &ManagerNodes,
    has_no_member: bool,
) -> Result<BTreeSet<NodeId>> {
    let stored = records::read::<Wiped>(&driver.docker, &swarm.key)
        .await?
        .unwrap_or_default();
    let is_wiped = |id, node: &Option<String>| {
        stored.0.contains(id) || (has_no_member && node.as_ref() == Some(&swarm.own))
    };
    let wiped = managers.iter().filter(|(id, node)| is_wiped(*id, node));
    let wiped = Wiped(wiped.map(|(id, _)| *id).collect());
    if !wiped.0.is_subset(&stored.0) {
        records::write(&driver.docker, &swarm.key, &wiped, None).await?;
    }
    Ok(wiped.0)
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
    let own = own.and_then(|it| match it.manager.cluster_manager() {
        // The log of a newly promoted manager can be older than its view.
        Some(manager) => Some(manager.state().cluster()?.version()),
        None => Some(it.view().version),
    });
    let backup = match saved {
        Some(saved) if Some(saved.version) > own => saved.backup,
        _ if is_manager => api.backup().await?,
        _ => refuse!(
            "the swarm has no backup of it{REMEDY}run `overlay restore` with your own backup, or \
             `overlay init --swarm` to create a new cluster"
        ),
    };
    tracing::warn!("the swarm has lost the cluster's managers; this host restores the cluster");
    let address = match cluster {
        Some(_) => None,
        None => own_address::candidates(driver, info)
            .await?
            .for_first_manager(),
    };
    let request = RestoreRequest {
        backup: backup.backup,
        key: backup.key,
        advertise: Vec::from_iter(address),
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
