//! Keeps this host in the cluster to which its swarm has invited it.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result};
use overlay_api::{
    ApiError, Code, REMEDY,
    cluster::{JoinRequest, LeaveRequest, Membership},
    node::NodeUpdate,
};
use overlay_api_server::Backend as _;
use overlay_cluster::{
    id::ClusterId,
    identity::Role,
    names::{Labels, NodeName},
};
use overlay_handlers::agent::{cluster::roster::MembershipState, node::host_addresses};
use overlay_primitives::ownership::Owned;
use tokio::time::Instant;

use super::{
    SwarmAdmission,
    keys::NodeSecret,
    messages::{self, Content, Invitation, Message},
    own_address,
    plan::{self, Response, Swarm},
    records::{self, Directory},
    rows::Announcement,
};
use crate::{
    Driver,
    client::{follow_queries::Volume, swarm_queries::SwarmInfo},
};

/// The delay before a host joins again after `overlay leave`. The agent stops within this time if
/// the administrator is removing the package.
const REJOIN_DELAY: Duration = Duration::from_secs(20);
/// Maximum age of a request for a promotion. Its sender may have been demoted later.
const MAX_REQUEST_AGE: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub struct MemberSync {
    /// The messages that this host has not finished with, and their volumes.
    messages: Vec<(Owned<Volume>, Message)>,
    /// The secret of an invitation, until the managers have bound this member to its node.
    secret: Option<NodeSecret>,
    /// The host's cluster in the previous pass, and whether the host was its only manager.
    previous: Option<(ClusterId, bool)>,
    left_at: Option<Instant>,
}

impl MemberSync {
    pub async fn receive(&mut self, driver: &Driver, node: &str) -> Result<()> {
        self.messages = messages::receive(&driver.docker, node).await?;
        Ok(())
    }

    /// Returns whether the host must stay outside the cluster, because an administrator has just run
    /// `overlay leave`. The cluster ends with its last manager, so the swarm must then forget it.
    pub async fn has_just_left(
        &mut self,
        driver: &Driver,
        directory: Option<&Directory>,
    ) -> Result<bool> {
        if let Some(cluster) = driver.agent.read_cluster() {
            let is_last = cluster.is_manager() && cluster.managers().count() == 1;
            (self.previous, self.left_at) = (Some((cluster.id, is_last)), None);
        } else if driver.agent.current.membership_state() == MembershipState::NotMember {
            if directory.is_some_and(|it| self.previous == Some((it.cluster, true))) {
                records::remove_all(&driver.docker).await?;
            }
            if self.previous.take().is_some() {
                self.left_at = Some(Instant::now());
            }
        }
        Ok(self.left_at.is_some_and(|at| at.elapsed() < REJOIN_DELAY))
    }

    /// Returns whether work remains.
    pub async fn sync(
        &mut self,
        driver: &Driver,
        admission: &SwarmAdmission,
        info: &SwarmInfo,
        swarm: Option<(&Swarm, &Directory)>,
    ) -> Result<bool> {
        let (node, mut is_busy) = (info.node_id.as_str(), false);
        let swarm = swarm.filter(|(it, _)| !it.nodes[&it.own].is_ignored);
        let mut invitation = swarm.map(|(swarm, it)| (None, it.invitation(&swarm.key, node)));
        for (volume, message) in self.messages.clone() {
            match message.content {
                Content::Invitation(it) if invitation.is_none() => {
                    invitation = Some((Some(volume), it))
                }
                _ => {
                    self.discard(driver, &volume).await?;
                    promote_sender(driver, &message).await?;
                }
            }
        }
        let mut result = Ok(());
        if let Some((volume, invitation)) = invitation {
            admission.set_identity(Some((node, &invitation.secret)));
            let accepted = self.accept(driver, info, &invitation).await;
            admission.set_identity(None);
            match (accepted, volume) {
                (Ok(true), Some(volume)) => self.discard(driver, &volume).await?,
                (Ok(is_done), _) => is_busy = !is_done,
                (Err(error), _) => result = Err(error),
            }
        }
        self.announce(driver, info).await?;
        result.map(|()| is_busy)
    }

    /// Announces this member's swarm node, and installs the plugin once the member is bound to it.
    pub async fn announce(&mut self, driver: &Driver, info: &SwarmInfo) -> Result<()> {
        let (node, cluster) = (info.node_id.as_str(), driver.agent.read_cluster());
        if let Some(cluster) = cluster.filter(|it| !it.followed.swarm.is_empty()) {
            let is_bound = cluster.node_of(cluster.own) == Some(node);
            self.secret.take_if(|_| is_bound);
            let before = driver.agent.announcement_of(cluster.own);
            let mut announcement = Announcement {
                node: node.to_owned(),
                proof: self
                    .secret
                    .as_ref()
                    .map(|it| it.proof(cluster.own))
                    .unwrap_or_default(),
                manages: info
                    .managed_swarm()
                    .map(|it| it.id.clone())
                    .unwrap_or_default(),
                has_plugin: is_bound && before.has_plugin,
                is_plugin_disabled: is_bound && before.is_plugin_disabled,
            };
            driver.agent.announce(&announcement);
            if is_bound {
                let ensured = ensure_plugin(driver).await;
                announcement.has_plugin = matches!(ensured, Ok(true));
                announcement.is_plugin_disabled = matches!(ensured, Ok(false));
                driver.agent.announce(&announcement);
                require!(
                    ensured?,
                    "the Docker plugin is disabled, so this host runs no task of an overlay \
                     network{REMEDY}run `overlay docker enable-swarm`"
                );
            }
        }
        Ok(())
    }

    async fn discard(&mut self, driver: &Driver, volume: &Owned<Volume>) -> Result<()> {
        driver.docker.remove_volume(volume).await?;
        self.messages.retain(|(it, _)| it.name != volume.name);
        Ok(())
    }

    /// Takes the next step. Returns whether the host has no further use for `invitation`.
    async fn accept(
        &mut self,
        driver: &Driver,
        info: &SwarmInfo,
        invitation: &Invitation,
    ) -> Result<bool> {
        let Some(cluster) = driver.agent.read_cluster() else {
            match driver.agent.current.membership_state() {
                MembershipState::NotMember => join(driver, info, invitation).await?,
                MembershipState::Evicted => self.leave(driver).await?,
                _ => {}
            }
            return Ok(false);
        };
        match plan::respond(&cluster, &info.node_id, invitation) {
            Response::Discard => return Ok(true),
            Response::Prove => self.secret = Some(invitation.secret.clone()),
            Response::Leave => self.leave(driver).await?,
            Response::Rejoin => {
                let view = driver.agent.current.runtime()?.view();
                let index = view.peers.get(&view.node).map(|it| it.index);
                let joined = request_join(driver, invitation, None, None).await;
                // With a new index, the cluster had forgotten this member and its addresses.
                if Some(
                    joined
                        .context("cannot join the swarm's cluster again")?
                        .index,
                ) != index
                {
                    self.leave(driver).await?;
                }
            }
            Response::Refuse => refuse_other_cluster(invitation.cluster, cluster.id)?,
        }
        Ok(false)
    }

    async fn leave(&mut self, driver: &Driver) -> Result<()> {
        tracing::warn!("this host leaves a cluster that it can no longer use, and joins again");
        self.previous = None;
        Ok(driver
            .agent
            .api()
            .leave(LeaveRequest { force: true })
            .await
            .map(drop)?)
    }
}

/// Returns the error for a member of the cluster `own` whose swarm uses the cluster `wanted`.
pub fn refuse_other_cluster(wanted: ClusterId, own: ClusterId) -> Result<()> {
    refuse!(
        "the swarm uses cluster {wanted}, but this host belongs to cluster {own}{REMEDY}run \
         `overlay leave --force` if this host should change clusters"
    )
}

async fn join(driver: &Driver, info: &SwarmInfo, invitation: &Invitation) -> Result<()> {
    let mut sources = Vec::new();
    for manager in &invitation.managers {
        sources.extend(
            host_addresses::settled_source_address_for(manager.ip())
                .await
                .ok(),
        );
    }
    let address = own_address::candidates(driver, info)
        .await?
        .for_join(&sources);
    let mut joined = request_join(driver, invitation, address, None).await;
    // The nodes of a swarm can share a host name.
    if joined.as_ref().is_err_and(|it| it.code == Code::Forbidden) {
        let name = format!(
            "{:.56}-{:.6}",
            driver.agent.default_name().as_str(),
            info.node_id
        );
        joined = request_join(driver, invitation, address, NodeName::new(name).ok()).await;
    }
    let joined = joined.context("cannot join the cluster of this host's swarm")?;
    tracing::info!(cluster = %joined.cluster, "joined the cluster of this host's swarm");
    Ok(())
}

async fn request_join(
    driver: &Driver,
    invitation: &Invitation,
    address: Option<IpAddr>,
    name: Option<NodeName>,
) -> Result<Membership, ApiError> {
    let request = JoinRequest {
        token: invitation.token.clone(),
        managers: invitation.managers.clone(),
        advertise: Vec::from_iter(address),
        listen: None,
        name,
        labels: Labels::default(),
    };
    driver.agent.api().join(request).await
}

/// Handles a [`Content::Promotion`], and ignores other messages.
async fn promote_sender(driver: &Driver, message: &Message) -> Result<()> {
    let age = overlay_environment::clock::now().0.abs_diff(message.sent);
    if let Content::Promotion { cluster, member } = message.content
        && age < MAX_REQUEST_AGE
        && driver
            .agent
            .read_cluster()
            .is_some_and(|it| it.id == cluster && it.is_manager())
    {
        tracing::info!(%member, "promoting a manager of this host's swarm");
        let update = NodeUpdate {
            role: Some(Role::Manager),
            ..NodeUpdate::default()
        };
        let promoted = driver
            .agent
            .api()
            .update_node(member.to_string(), update)
            .await;
        promoted.context("cannot promote a manager of the swarm")?;
    }
    Ok(())
}

/// Installs the managed plugin. Returns `false` if the administrator has disabled it.
async fn ensure_plugin(driver: &Driver) -> Result<bool> {
    if let Some(plugin) = driver.docker.plugin().await? {
        return Ok(plugin.enabled);
    }
    // A task, because an interruption could leave the plugin disabled.
    let docker = driver.docker.clone();
    let installed = tokio::spawn(async move { docker.install_plugin_or_remove().await });
    installed
        .await?
        .context("cannot install the Docker plugin")?;
    Ok(true)
}
