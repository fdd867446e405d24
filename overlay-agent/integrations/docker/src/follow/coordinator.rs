//! Applies the swarm's list of nodes to the cluster. One manager of both does this at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_api::cluster::Store;
use overlay_api_server::Backend as _;
use overlay_cluster::{id::NodeId, identity::seal::KeyId, replicated::view::ViewVersion};
use overlay_handlers::agent::cluster::roster::{ListOwner, Roster};
use overlay_node_runtime::clock::Backoff;
use tokio::{task::JoinSet, time::Instant};

use super::{
    messages::{self, Content, Message},
    plan::{self, Cluster, Swarm},
    records::{self, Directory, SavedState, Wiped},
    rows::Binding,
};
use crate::{Driver, client::DockerClient};

/// How long a member may be unreachable before its node gets an invitation. Its host may have lost
/// its state or its managers.
const INVITATION_DELAY: Duration = Duration::from_secs(8);
/// Interval between equal invitations. `docker volume prune --all` can remove one, and a manager
/// cannot list another node's volumes.
const REPEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The interval for a running member after a restore, which reads an invitation immediately.
const MEMBER_REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// The delays after failed deliveries to one node.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
const MAX_CONCURRENT_INVITATIONS: usize = 32;
/// How long a binding waits for its member. A manager completes or abandons a join well within it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum interval between two backups, which grows with their size.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
const SAVED_BYTES_PER_SECOND: u64 = 10_000;
/// Interval between the checks that Docker still lists the backup. The listing contains its data.
const BACKUP_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval after which a backup is replaced although the view has not changed.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(600);

pub struct Coordinator {
    roster: Roster,
    /// The nodes that need an invitation.
    invited: BTreeMap<String, InvitedNode>,
    deliveries: JoinSet<(String, Result<()>)>,
    /// The bindings without a member, and since when.
    orphans: BTreeMap<NodeId, Instant>,
    saved: Option<Saved>,
}

struct InvitedNode {
    /// The name of the last invitation. A different one is sent without a delay.
    last: Option<String>,
    /// When the invitation is sent next, unless it has arrived.
    due: Instant,
    delivered_at: Option<Instant>,
    /// The number of running deliveries. Equal ones would remove each other's service.
    in_flight: usize,
    backoff: Backoff,
}

struct Saved {
    /// `None` if the swarm must hold no backup.
    content: Option<(ViewVersion, KeyId)>,
    at: Instant,
    checked_at: Instant,
    pause: Duration,
}

impl Coordinator {
    pub async fn start(driver: &Driver) -> Result<Self> {
        messages::remove_services(&driver.docker).await?;
        Ok(Self {
            // A swarm never lists a removed node again, so an eviction needs no grace period.
            roster: Roster::new(driver.agent.0.clone(), Duration::ZERO),
            invited: BTreeMap::new(),
            deliveries: JoinSet::new(),
            orphans: BTreeMap::new(),
            saved: None,
        })
    }

    /// Runs one pass. `stored` is the swarm's current record. Returns whether work remains.
    pub async fn sync(
        &mut self,
        driver: &Driver,
        (cluster, swarm): (&Cluster, &Swarm),
        stored: Option<&Directory>,
        voters: &[NodeId],
    ) -> Result<bool> {
        let is_restoring = driver
            .agent
            .with_log(|it| it.epochs().restoring().is_some())
            == Some(true);
        let members = self
            .roster
            .members(voters, |it| cluster.node_of(it.id).map(str::to_owned))
            .await?;
        let changes = plan::roster_changes(&members, swarm);
        let mut owner = SwarmNodes {
            docker: &driver.docker,
            swarm,
            replaced: plan::replaced_members(cluster),
        };
        // After a restore, an eviction would end the wait for the members that must rejoin. Only a
        // host that is waiting to join justifies that.
        owner
            .replaced
            .retain(|it| !is_restoring || cluster.bindings[it].is_replaced);
        let mut result = self.roster.apply(&members, &changes, &owner).await?;
        let directory = driver.agent.directory(cluster, swarm).await?;
        if stored != Some(&directory) {
            let written = records::write(&driver.docker, &swarm.key, &directory, None).await;
            result = result.and(
                written
                    .map(drop)
                    .context("cannot store the join token in the swarm"),
            );
        }
        if stored.is_some_and(|it| it.manager_nodes != directory.manager_nodes) {
            result = result.and(records::remove::<Wiped>(&driver.docker).await);
        }
        result = result.and(
            self.update_bindings(driver, cluster, swarm, &directory)
                .await,
        );
        let is_inviting = self.invite(driver, (cluster, swarm), &directory, is_restoring);
        let saved = self.save_state(driver, cluster, swarm).await;
        let is_saved =
            result.and(saved.context("cannot store a backup of the cluster in the swarm"))?;
        Ok(!is_saved
            || is_inviting
            || changes.role_change.is_some()
            || self.roster.has_pending_evictions())
    }

    /// Binds the members that have proven their nodes, and removes the bindings of former members.
    async fn update_bindings(
        &mut self,
        driver: &Driver,
        cluster: &Cluster,
        swarm: &Swarm,
        directory: &Directory,
    ) -> Result<()> {
        let bound = cluster.bound_nodes();
        for (id, _) in cluster.members.iter().filter(|(_, it)| it.is_up) {
            let announced = driver.agent.announcement_of(*id);
            // A leaked secret is useless while its node has a running member.
            let is_proven = !announced.proof.is_empty()
                && bound.get(announced.node.as_str()) != Some(&true)
                && swarm.nodes.contains_key(&announced.node)
                && directory
                    .invitation(&swarm.key, &announced.node)
                    .secret
                    .verifies(*id, &announced.proof);
            // Writing the binding of a running member again withdraws its replacement.
            let node = is_proven
                .then_some(announced.node.as_str())
                .or(cluster.node_of(*id));
            let binding = node.map(|it| Binding::new(&swarm.id, it));
            if binding.is_some() && binding.as_ref() != cluster.bindings.get(id) {
                driver.agent.bind(*id, binding.as_ref()).await?;
            }
        }
        let listed = driver.agent.api().nodes().await?;
        let listed = BTreeSet::from_iter(listed.iter().map(|it| it.id));
        let orphans = cluster.bindings.keys().filter(|it| !listed.contains(it));
        let since = |id| self.orphans.get(id).copied().unwrap_or_else(Instant::now);
        self.orphans = orphans.map(|id| (*id, since(id))).collect();
        let is_evicted = |id: &NodeId| {
            driver
                .agent
                .with_log(|it| it.member_list().evicted().contains_key(id))
                == Some(true)
        };
        let expired = self.orphans.extract_if(.., |id, since| {
            since.elapsed() > JOIN_TIMEOUT || is_evicted(id)
        });
        for (id, _) in Vec::from_iter(expired) {
            driver.agent.bind(id, None).await?;
        }
        Ok(())
    }

    /// Starts the deliveries that are due. Returns whether a node is expected to respond soon.
    fn invite(
        &mut self,
        driver: &Driver,
        (cluster, swarm): (&Cluster, &Swarm),
        directory: &Directory,
        is_restoring: bool,
    ) -> bool {
        let (now, bound) = (Instant::now(), cluster.bound_nodes());
        while let Some(Ok((node, result))) = self.deliveries.try_join_next() {
            let Some(invited) = self.invited.get_mut(&node) else {
                continue;
            };
            invited.in_flight = invited.in_flight.saturating_sub(1);
            invited.delivered_at = result.is_ok().then_some(now);
            match result {
                Ok(()) => invited.backoff.reset(),
                Err(error) => {
                    tracing::warn!(node, "failed to invite a node of the swarm: {error:#}");
                    invited.due = now + invited.backoff.next_delay();
                }
            }
        }
        let mut before = std::mem::take(&mut self.invited);
        let mut nodes = Vec::from_iter(plan::expected_nodes(swarm).filter(|it| !it.is_manager));
        // Repeated invitations must not keep the deliveries from the nodes that have waited longer.
        nodes.sort_by_key(|node| before.get(&node.id).map(|it| it.delivered_at));
        for node in nodes {
            let delay = match bound.get(node.id.as_str()) {
                Some(true) if !is_restoring => continue,
                Some(false) if !is_restoring => INVITATION_DELAY,
                _ => Duration::ZERO,
            };
            let mut invited = before.remove(&node.id).unwrap_or(InvitedNode {
                last: None,
                due: now + delay,
                delivered_at: None,
                in_flight: 0,
                backoff: RETRY_BACKOFF,
            });
            let invitation = directory.invitation(&swarm.key, &node.id);
            let message = Message::new(&node.id, Content::Invitation(invitation));
            let interval = match bound.get(node.id.as_str()) {
                Some(true) => MEMBER_REPEAT_INTERVAL,
                _ => REPEAT_INTERVAL,
            };
            let due = invited.delivered_at.map_or(invited.due, |at| at + interval);
            let is_due = (due <= now && invited.in_flight == 0)
                || invited
                    .last
                    .as_ref()
                    .is_some_and(|it| *it != message.name());
            if is_due && self.deliveries.len() < MAX_CONCURRENT_INVITATIONS {
                invited.last = Some(message.name());
                invited.in_flight += 1;
                let docker = driver.docker.clone();
                self.deliveries.spawn(async move {
                    let result = message.send(&docker).await;
                    (message.node, result)
                });
            }
            self.invited.insert(node.id.clone(), invited);
        }
        !self.deliveries.is_empty() || self.invited.values().any(|it| it.last.is_none())
    }

    /// Forgets the last backup if the swarm no longer has a complete one.
    async fn check_backup(&mut self, driver: &Driver, swarm: &Swarm) -> Result<()> {
        if let Some(saved) = &mut self.saved
            && saved.content.is_some()
            && saved.checked_at.elapsed() >= BACKUP_CHECK_INTERVAL
        {
            match records::read::<SavedState>(&driver.docker, &swarm.key).await? {
                Some(_) => saved.checked_at = Instant::now(),
                None => self.saved = None,
            }
        }
        Ok(())
    }

    /// Updates the swarm's backup when that is due. Returns whether the backup is current.
    async fn save_state(
        &mut self,
        driver: &Driver,
        cluster: &Cluster,
        swarm: &Swarm,
    ) -> Result<bool> {
        self.check_backup(driver, swarm).await?;
        let api = driver.agent.api();
        // A swarm without autolock would protect the state less than a locked manager does.
        let is_wanted = api.store().await?.kind == Store::RAFT
            && (swarm.has_autolock || !api.unlock_key().await?.autolock);
        let version = || anyhow::Ok(driver.agent.current.runtime()?.view().version);
        let (saved_version, key) = (version()?, swarm.key.id());
        let content = is_wanted.then_some((saved_version, key));
        if let Some(saved) = &self.saved {
            if saved.content == content && saved.at.elapsed() < MAX_SAVE_INTERVAL {
                return Ok(true);
            }
            // A backup under a former manager token is useless, so its replacement never waits.
            if saved.at.elapsed() < saved.pause && saved.content.is_none_or(|it| it.1 == key) {
                return Ok(false);
            }
        }
        let mut len = 0;
        if is_wanted {
            let state = SavedState {
                cluster: cluster.id,
                version: saved_version,
                backup: api.backup().await?,
            };
            len = records::write(&driver.docker, &swarm.key, &state, None).await?;
        } else {
            records::remove::<SavedState>(&driver.docker).await?;
        }
        self.saved = Some(Saved {
            content,
            at: Instant::now(),
            checked_at: Instant::now(),
            pause: MIN_SAVE_INTERVAL.max(Duration::from_secs(len as u64 / SAVED_BYTES_PER_SECOND)),
        });
        Ok(version()? == saved_version)
    }
}

/// Confirms the planned changes with the swarm's leader.
struct SwarmNodes<'a> {
    docker: &'a DockerClient,
    swarm: &'a Swarm,
    replaced: Vec<NodeId>,
}

impl ListOwner for SwarmNodes<'_> {
    async fn is_current(&self, node: &str) -> Result<bool> {
        let current = self.docker.swarm_node(node).await?;
        Ok(current.map(|it| it.is_manager) == self.swarm.nodes.get(node).map(|it| it.is_manager))
    }

    async fn is_deleted(&self, node: &str) -> Result<bool> {
        let is_missing = self.docker.swarm_node(node).await?.is_none();
        let swarm = self.docker.swarm_security().await?;
        ensure!(swarm.id == self.swarm.id, "this host has changed swarms");
        Ok(is_missing)
    }

    fn is_replaced(&self, member: NodeId) -> bool {
        self.replaced.contains(&member)
    }
}
