//! Starts and stops the manager role when the node is promoted or demoted, and restarts it after a
//! failure.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::{
    id::NodeId,
    identity::{Role, node_key::NodeKey, unlock::UnlockKey},
    replicated::{command::Command, state::ClusterState},
};
use overlay_control::renew::RenewedCertificate;
use overlay_environment::ticks::until_tick;
use overlay_managers::{Clock as _, ClusterManager, HostClock, HostRandom, RngSource as _};
use overlay_primitives::diagnostic::{Message, ProblemCode};
use overlay_transport::{
    control::request_handler::ControlBackend as _, members::LiveMembers, renewal::RenewalContext,
};
use tokio::time::{sleep, timeout};

use super::manager::{ManagerRole, ManagerState};
use crate::{error::StartError, machine::SharedMachine, status::reporter::Reporter};

/// Log target for Raft failures. Users filter on this name, so it does not follow the module path.
const SUPERVISOR_LOG_TARGET: &str = "overlay_agent::daemon::agent::keep_manager";

/// Delay before retrying a failed step of a root CA rotation.
const ROOT_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Interval between health checks of the Raft manager. A Raft entry that was applied at one check
/// is assumed to be on disk by the next check.
const SUPERVISOR_INTERVAL: Duration = Duration::from_secs(2);

/// Starts, stops and supervises the [`ManagerRole`] as the node's assigned role requires.
pub(crate) struct RoleController {
    pub machine: Arc<SharedMachine>,
    pub manager: Arc<ManagerRole>,
    pub members: Arc<LiveMembers>,
    pub reporter: Arc<Reporter>,
}

impl RoleController {
    /// Unlocks the manager state with the operator's unlock key, and starts Raft.
    pub async fn unlock(&self, key: &UnlockKey) -> Result<(), StartError> {
        let _guard = self.manager.transition_lock.lock().await;
        if self.manager.state() == ManagerState::Running {
            return Ok(());
        }
        let key = self.manager.files.unlock(key)?;
        self.manager.start(&self.machine.view(), key).await
    }

    /// Returns whether the managers are unreachable or, on a manager, have no quorum. Returns
    /// `false` if this node has been evicted.
    pub fn has_lost_managers(&self) -> bool {
        !self.machine.is_evicted()
            && match self.manager.cluster_manager() {
                Some(manager) => !manager.has_quorum(),
                None => self
                    .reporter
                    .problem_message(&ProblemCode::MANAGERS_UNREACHABLE)
                    .is_some(),
            }
    }

    /// Starts or stops the manager role to match this node's role in the cluster view.
    pub(crate) async fn reconcile_role(&self) {
        let manager_role = &self.manager;
        let _guard = manager_role.transition_lock.lock().await;
        let view = self.machine.view();
        let Some(role) = view.peers.get(&view.node).map(|own| own.role) else {
            return;
        };
        if role == Role::Worker {
            *manager_role.inherited_key.lock() = None;
        }
        let discarded = manager_role.discard_superseded_state(&view).await;
        let result = match (role, manager_role.state()) {
            _ if discarded.is_err() => discarded,
            (Role::Manager, ManagerState::Worker) => manager_role.open(&view).await,
            (Role::Manager, ManagerState::Running) => manager_role.follow_move(&view).await,
            (Role::Worker, ManagerState::Running | ManagerState::Locked) => {
                tracing::info!("this node was demoted to a worker");
                manager_role.stop().await;
                manager_role.files.clear().map_err(StartError::from)
            }
            // A demoted manager that had failed to start, for example after losing its Raft log,
            // may have left files behind.
            (Role::Worker, ManagerState::Worker) if manager_role.problem().is_some() => {
                manager_role.files.clear().map_err(StartError::from)
            }
            _ => Ok(()),
        };
        let problem = result.err().map(|error| Message::from_display(&error));
        if let Some(error) = manager_role.set_problem(problem) {
            tracing::error!(%error, "failed to run this node in its assigned role of {role}");
        }
    }

    pub(crate) async fn watch_role(self: Arc<Self>) {
        let mut views = self.machine.subscribe_views();
        loop {
            views.mark_unchanged();
            self.manager.changed.send_modify(|count| *count += 1);
            self.reconcile_role().await;
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// On a manager, keeps [`LiveMembers`] in sync with the full cluster state. Unlike a view, that
    /// state lists the removed and evicted nodes.
    pub(crate) async fn watch_log(self: Arc<Self>) {
        let mut role = self.manager.changed.subscribe();
        loop {
            let Some(manager) = self.manager.cluster_manager() else {
                if role.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let mut log = manager.changes();
            manager.with_log(|log| log.map(|log| self.members.update_from_log(log)));
            // Drop the handle before waiting, because the Raft store stays open while any handle
            // exists.
            drop(manager);
            tokio::select! {
                changed = log.changed() => match changed {
                    Ok(()) => self.manager.changed.send_modify(|count| *count += 1),
                    // The Raft manager is shutting down. Pause to avoid a busy loop.
                    Err(_) => sleep(Duration::from_millis(100)).await,
                },
                changed = role.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// While this manager is the leader, proposes the steps that replace the root CA: before it
    /// expires, after a manager's eviction, and at an operator's request.
    pub(crate) async fn drive_root_rotation(self: Arc<Self>) {
        let mut changed = self.manager.changed.subscribe();
        loop {
            if let Some(manager) = self
                .manager
                .cluster_manager()
                .filter(ClusterManager::is_leader)
                && let Some(command) = next_root_command(&manager)
                && let Err(rejection) = manager.propose(command).await
            {
                tracing::warn!(refused = %rejection, "failed to advance the root CA rotation; retrying");
                sleep(ROOT_RETRY_DELAY).await;
            }
            if timeout(ClusterState::ROOT_CHECK_INTERVAL, changed.changed())
                .await
                .is_ok_and(|it| it.is_err())
            {
                return;
            }
        }
    }

    /// Restarts the manager role after a failed start or a fatal Raft error, such as a full disk.
    /// Also persists the index of the last applied Raft entry, to detect an outdated copy of the
    /// Raft log later.
    pub(crate) async fn supervise_manager(self: Arc<Self>) {
        let manager_role = &self.manager;
        let mut applied = None;
        let mut persisted = None;
        loop {
            sleep(until_tick(SUPERVISOR_INTERVAL)).await;
            let Some(manager) = manager_role.cluster_manager() else {
                (applied, persisted) = (None, None);
                if manager_role.problem().is_some() {
                    self.reconcile_role().await;
                }
                continue;
            };
            if let Some(failure) = manager.fatal_error() {
                drop(manager);
                if let Some(error) = manager_role.set_problem(Some(failure.into())) {
                    tracing::error!(target: SUPERVISOR_LOG_TARGET, %error, "Raft has stopped on this manager");
                }
                manager_role.stop_and_keep_key().await;
                continue;
            }
            let before = std::mem::replace(&mut applied, manager.last_applied());
            // The index decreases if the state has moved to another log.
            if before != persisted && before.is_some() && before <= applied
 // A change of the data key also writes the watermark.
 && let Ok(_guard) = manager_role.transition_lock.try_lock()
            {
                self.persist_log_position(before);
                persisted = before;
            }
        }
    }

    fn persist_log_position(&self, applied: Option<u64>) {
        let manager_role = &self.manager;
        if let Some((index, seal)) = applied.zip(manager_role.seal())
            && let Err(error) = manager_role.files.watermark.record(&seal.key(), index)
        {
            tracing::warn!(target: SUPERVISOR_LOG_TARGET, %error, "failed to record the Raft log position; an outdated copy of the log would not \
                 be detected");
        }
    }
}

impl RenewalContext for RoleController {
    fn role(&self) -> Option<Role> {
        let view = self.machine.view();
        view.peers.get(&view.node).map(|own| own.role)
    }

    fn managers(&self) -> Vec<(NodeId, SocketAddr)> {
        let view = self.machine.view();
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        others
            .filter(|(_, peer)| peer.role == Role::Manager)
            .map(|(id, peer)| (*id, peer.contact.control))
            .collect()
    }

    fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>> {
        let manager = self.manager.cluster_manager()?;
        let trust = manager.with_log(|log| Some(log?.trust().clone()))?;
        let issued = self.manager.issue_certificate(&key.public(), role);
        Some(issued.map(|certificate| RenewedCertificate {
            certificate,
            trust,
            role,
        }))
    }
}

/// Returns the command for the next step of a root CA rotation, if one is due.
fn next_root_command(manager: &ClusterManager) -> Option<Command> {
    let clock = HostClock.now()?;
    let mut rng = HostRandom.rng().ok()?;
    manager.with_log(|log| {
        log?.next_root_step(clock, &mut rng)
            .inspect_err(|error| tracing::error!(%error, "failed to create a new root CA"))
            .ok()?
    })
}
