//! Restores a cluster from a backup of the cluster state.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use futures_util::future::join_all;
use overlay_api::{
    ApiError, Code,
    cluster::{RestoreRequest, Restored},
};
use overlay_cluster::{
    id::{EpochName, NodeId},
    identity::{
        Role,
        authority::Validity,
        unlock::{DataKey, LockKind},
    },
    key::epochs::NewEpoch,
    log::tokens::{Token, Tokens},
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::Labels,
    replicated::{
        backup::{Backup as SealedBackup, BackupKey},
        command::Command,
        recovery::{admit_manager, record_later_managers, skip_to_incarnation},
        state::LogState,
        view::ClusterView,
    },
};
use overlay_paths::traversal::StoredRoutes;
use overlay_primitives::diagnostic::Message;
use overlay_runtime::{ManagerStart, NodeRuntime, api_errors as errors};
use overlay_storage::{StateError, manager::ManagerFiles, membership::StoredMembership};
use overlay_transport::control::manager_probe::may_be_manager;

use super::{
    cluster::force_root_rotation,
    current_node::HostState,
    etcd_restore, host_addresses,
    lifecycle::NodeLifecycle,
    membership::{
        build_view, check_kernel, load_or_create_key, local_membership, save_credentials,
    },
    store,
    system::{now, rng},
};

/// Maximum number of earlier restores that a restore repeats. Each repetition skips node indices.
const MAX_REPEATED_RESTORES: u32 = 16;

impl NodeLifecycle {
    /// Restores the cluster from a backup, with this host as its only manager. On failure, the host
    /// returns to its previous state.
    pub(super) async fn restore(&self, request: RestoreRequest) -> Result<Restored, ApiError> {
        let _guard = self.membership_lock.lock().await;
        // The check for running managers skips this host's own node, which the original still runs.
        if let HostState::Failed(reason) = self.current.state()
            && self.current.is_clone()
        {
            return Err(ApiError::from_error(Code::Conflict, &reason));
        }
        let files = self.files();
        let before = files.load().map_err(|error| errors::internal(&error))?;
        if before.is_none() {
            check_kernel().await?;
        }
        let own_view = before.as_ref().map(|before| &before.view);
        let etcd = store::checked_location(request.store.clone())?;
        let (mut state, recipient) = match &etcd {
            Some(location) => {
                let (state, recipient) =
                    etcd_restore::read_state(location, &request, own_view).await?;
                (state, Some(recipient))
            }
            None => (decrypt_backup(&request, before.as_ref())?, None),
        };
        let mut departed = (own_view.filter(|_| etcd.is_some()))
            .map_or_else(Vec::new, |view| etcd_restore::departed_nodes(&state, view));
        departed.extend(own_view.into_iter().flat_map(ClusterView::evicted_nodes));
        etcd_restore::detach_from_etcd(&mut state)?;
        let newest = self.newest_incarnation(&state, own_view);
        advance_incarnation(&mut state, newest, own_view)?;
        if !request.force {
            check_old_managers_down(&state, own_view, &files.routes()).await?;
        }
        let mut plan = match &before {
            Some(before) if is_manager(&state, before.view.node) => {
                let state = with_updated_contact(state, before.view.node, &request).await?;
                let view = build_view(&state, &before.key)?;
                let trust = view.trust.clone();
                let stored = StoredMembership {
                    trust,
                    view,
                    ..before.clone()
                };
                RestorePlan {
                    state,
                    stored,
                    is_new_manager: false,
                }
            }
            _ => {
                self.plan_restore_as_new_manager(state, before.as_ref(), &request)
                    .await?
            }
        };
        // A full table of rows must not prevent the restore.
        if let Some(view) = own_view
            && let Err(error) = record_later_managers(&mut plan.state, view)
        {
            tracing::warn!(%error, "failed to record the managers that were promoted after the backup; run \
                 `overlay ca rotate` if you evict one");
        }
        etcd_restore::evict(&mut plan.state, &departed)?;
        if let Some(view) = own_view {
            plan.stored.view.inherit_irreversible(view);
        }
        let is_new = plan.is_new_manager;
        let (now, mut rng) = (now()?, rng()?);
        let tokens = match plan.state.cluster() {
            Some(log) => log.tokens().regenerate(log.now(now), &mut rng),
            None => Tokens::random(now, None, &mut rng),
        };
        let start = |key| ManagerStart::Restore(Box::new(plan.state), tokens, key);
        let runtime = self.restart_as_manager(plan.stored, start, before.as_ref(), request.listen);
        let runtime = runtime.await?;
        if is_new && let Err(error) = force_root_rotation(&runtime).await {
            tracing::warn!(%error, "failed to rotate the cluster's root CA after the restore; run `overlay \
                 ca rotate`");
        }
        if let Some(recipient) = recipient {
            let moved = store::move_to(&runtime, etcd, recipient).await;
            moved.map_err(|error| failed_move_error(&error, is_new))?;
        }
        Ok(Restored {
            membership: local_membership(&runtime)?,
            nodes_join_again: is_new,
        })
    }

    /// Stops the node, and starts it with `stored` as the only manager of a restored state. On
    /// failure, the host returns to the membership `before`.
    pub(super) async fn restart_as_manager(
        &self,
        stored: StoredMembership,
        start: impl FnOnce(DataKey) -> ManagerStart,
        before: Option<&StoredMembership>,
        listen: Option<SocketAddr>,
    ) -> Result<Arc<NodeRuntime>, ApiError> {
        let previous_listen = self.files().listen_address();
        let previous_listen = previous_listen.map_err(|error| errors::internal(&error))?;
        if let HostState::Running(runtime) = self.current.state() {
            self.resolvers.stop_resolvers(&runtime).await;
            runtime.stop().await;
            self.current
                .set_state(HostState::Restarting("a backup is being restored"));
        }
        let incarnation = before.map_or(0, |it| it.view.version.incarnation);
        let manager = ManagerFiles::new(&self.options.directories.state, stored.view.cluster);
        let restored = self.apply_restore(stored, start, &manager, incarnation, listen);
        match restored.await {
            Ok(runtime) => {
                if let Err(error) = manager.remove_stash() {
                    tracing::warn!(%error, "failed to delete the manager state from before the restore; it remains \
                         on disk");
                }
                Ok(runtime)
            }
            Err(error) => {
                tracing::error!(%error, "failed to restore the backup; this host returns to its previous state");
                self.roll_back_restore(&manager, before, previous_listen)
                    .await;
                Err(error)
            }
        }
    }

    /// Returns the newest incarnation that this host has seen, or that a node has proven to the running
    /// manager or to the manager of `backup`.
    pub(super) fn newest_incarnation(&self, backup: &LogState, own: Option<&ClusterView>) -> u32 {
        let runtime = self.current.runtime().ok();
        let manager = runtime.and_then(|it| it.manager.cluster_manager());
        let proven = [
            manager.and_then(|it| it.with_log(|log| log?.outdated())),
            backup.cluster().and_then(|log| log.outdated()),
        ];
        let proven = proven.into_iter().flatten().map(|it| it.incarnation);
        proven.fold(own.map_or(0, |it| it.version.incarnation), u32::max)
    }

    /// Plans a restore on a host that was not a manager when the backup was taken. Adds the host to
    /// the restored state as a manager and issues it a certificate.
    async fn plan_restore_as_new_manager(
        &self,
        mut state: LogState,
        before: Option<&StoredMembership>,
        request: &RestoreRequest,
    ) -> Result<RestorePlan, ApiError> {
        let known = before.and_then(|before| before.view.peers.get(&before.view.node));
        let advertise = match (request.advertise.as_slice(), known) {
            ([], Some(known)) => known.contact.vteps.iter().collect(),
            (advertise, _) => advertise.to_vec(),
        };
        let contact = self.build_contact(&advertise, request.listen)?;
        host_addresses::check_assigned(&advertise).await?;
        let (now, mut rng) = (now()?, rng()?);
        let key = match before {
            Some(before) => before.key.clone(),
            None => load_or_create_key(&self.files())?,
        };
        let name = request
            .name
            .clone()
            .or(known.map(|known| known.name.clone()));
        let public = MemberKey::new(key.public().to_bytes());
        let host = JoinCandidate {
            key: public.map_err(|error| errors::internal(&error))?,
            name: name.unwrap_or_else(|| self.options.name.clone()),
            contact,
            labels: before.map_or_else(Labels::default, |before| before.view.labels.clone()),
        };
        admit_manager(&mut state, host, Token::random(now, None, &mut rng))
            .map_err(|refusal| ApiError::from(&refusal))?;
        let view = build_view(&state, &key)?;
        let log = state.cluster().ok_or_else(ApiError::not_member)?;
        let validity = Validity::default();
        let certificate =
            log.issue_certificate(&key.public(), Role::Manager, &validity, now, &mut rng);
        let stored = StoredMembership {
            key,
            certificate: certificate.map_err(|error| errors::internal(&error))?,
            trust: view.trust.clone(),
            view,
        };
        Ok(RestorePlan {
            state,
            stored,
            is_new_manager: true,
        })
    }

    /// Starts this host as the only manager of the restored cluster. The previous manager state is
    /// stashed on disk, so that a failed restore can be rolled back.
    async fn apply_restore(
        &self,
        stored: StoredMembership,
        start: impl FnOnce(DataKey) -> ManagerStart,
        manager: &ManagerFiles,
        incarnation: u32,
        listen: Option<SocketAddr>,
    ) -> Result<Arc<NodeRuntime>, ApiError> {
        let (files, mut rng) = (self.files(), rng()?);
        // The restored state is encrypted with a new key, so the operator's unlock key does not
        // apply to it.
        if manager
            .lock_kind()
            .is_ok_and(|lock| lock == LockKind::Unlock)
        {
            tracing::warn!(
                "restoring a backup disables autolock; enable it again with `overlay autolock on`"
            );
        }
        // An interrupted restore may have left a stash. That stash holds the real previous state,
        // so move it back before stashing again.
        manager
            .restore_stash(incarnation)
            .and_then(|()| manager.stash(incarnation))
            .map_err(|error| errors::internal(&error))?;
        let created = manager
            .create(LockKind::Disk, &mut rng)
            .map_err(|error| errors::internal(&error))?;
        save_credentials(&files, &stored.certificate, &stored.trust, listen)?;
        self.start_node(stored, start(created.key)).await
    }

    async fn roll_back_restore(
        &self,
        manager: &ManagerFiles,
        before: Option<&StoredMembership>,
        previous_listen: Option<SocketAddr>,
    ) {
        let files = self.files();
        let text = |error: StateError| Message::from_display(&error);
        let result = match before {
            None => manager
                .clear()
                .map_err(|error| Message::from_display(&error))
                .and_then(|()| files.clear().map_err(text)),
            Some(before) => {
                let restored = manager.restore_stash(before.view.version.incarnation);
                let saved = restored
                    .map_err(|error| Message::from_display(&error))
                    .and_then(|()| {
                        files.save_trust(&before.trust).map_err(text)?;
                        files.save_certificate(&before.certificate).map_err(text)?;
                        files.save_view(&before.view).map_err(text)?;
                        match previous_listen {
                            Some(listen) => files.save_listen_address(listen).map_err(text),
                            None => files.remove_listen_address().map_err(text),
                        }
                    });
                match saved {
                    Ok(()) => self
                        .resume()
                        .await
                        .map_err(|error| Message::from_display(&error)),
                    error => error,
                }
            }
        };
        if let Err(error) = result {
            tracing::error!(%error, "failed to start this host as a node of its cluster");
            self.current.set_state(HostState::Failed(error));
        }
    }
}

/// The cluster state and node credentials with which this host starts as the only manager.
struct RestorePlan {
    state: LogState,
    stored: StoredMembership,
    /// True if the backup does not list this host as a manager. The other nodes must then join
    /// again.
    is_new_manager: bool,
}

/// Decrypts the backup in `request`. If this host is in a cluster, the backup must be from that
/// cluster.
pub(super) fn decrypt_backup(
    request: &RestoreRequest,
    own: Option<&StoredMembership>,
) -> Result<LogState, ApiError> {
    let key: BackupKey = request
        .key
        .expose()
        .trim()
        .parse()
        .map_err(|error| ApiError::bad_request(&error))?;
    let sealed =
        SealedBackup::parse(&request.backup.0).map_err(|error| ApiError::bad_request(&error))?;
    sealed
        .open(&key, own.map(|own| own.view.cluster))
        .map_err(|error| ApiError::bad_request(&error))
}

/// Raises the incarnation (the count of restores) of `state` to at least `incarnation`. Otherwise,
/// nodes that have seen an earlier restore would reject the state as outdated.
fn advance_incarnation(
    state: &mut LogState,
    incarnation: u32,
    own: Option<&ClusterView>,
) -> Result<(), ApiError> {
    let mut rng = rng()?;
    if let Some(log) = state.cluster()
        && incarnation.saturating_sub(log.version().incarnation) > MAX_REPEATED_RESTORES
    {
        let newest = own.map_or(log.epochs().current(), |it| it.epochs.current);
        let seen = EpochName {
            incarnation,
            ..newest
        };
        return skip_to_incarnation(state, seen, &mut rng).map_err(|it| ApiError::conflict(&it));
    }
    while let Some(log) = state.cluster()
        && log.version().incarnation < incarnation
    {
        let (at, epochs) = (log.time(), log.epochs());
        let next_incarnation = epochs.current().incarnation.saturating_add(1);
        let number = epochs.newest().saturating_add(1);
        let next = NewEpoch::random(next_incarnation, number, &mut rng);
        let tokens = log.tokens().regenerate(at, &mut rng);
        let restore = Command::Restore { next, tokens };
        let restored = state.apply(at, restore);
        restored.map_err(|error| ApiError::conflict(&error))?;
    }
    Ok(())
}

fn is_manager(state: &LogState, node: NodeId) -> bool {
    let managers = state.cluster().map(|log| log.member_list().managers());
    managers.into_iter().flatten().any(|(id, _)| *id == node)
}

/// Returns an error if another manager of the backup or of this host's view still runs as a manager.
/// `routes` has the addresses of the managers in other sites, if this host has been a member.
async fn check_old_managers_down(
    state: &LogState,
    own: Option<&ClusterView>,
    routes: &StoredRoutes,
) -> Result<(), ApiError> {
    let lists = [
        state.cluster().map(|it| it.peers()),
        own.map(|it| &it.peers),
    ];
    let members = lists.into_iter().flatten().flat_map(|it| it.iter());
    let own = own.map(|it| it.node);
    let others = members.filter(|(id, it)| it.role == Role::Manager && Some(**id) != own);
    let others =
        BTreeSet::from_iter(others.map(|(id, it)| (it.name.clone(), *id, it.contact.control)));
    let checks = others.into_iter().map(|(name, id, listed)| async move {
        for address in routes.tcp_addresses(&id, listed, false) {
            if may_be_manager(address).await {
                return Some(format!("{name} at {address}"));
            }
        }
        None
    });
    let reachable: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    if reachable.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Conflict,
        format!("other managers are still running: {}", reachable.join(", ")),
        "stop those managers first, or pass `--force` to replace their cluster state; they accept \
         changes until they learn of the restore, and those changes are lost",
    ))
}

/// Builds the error for a restore whose state did not move to etcd. The error replaces the response,
/// so it must also say whether the nodes have to join again.
fn failed_move_error(error: &ApiError, nodes_join_again: bool) -> ApiError {
    let mut advice = "fix the cause, and run `overlay store move`".to_owned();
    if nodes_join_again {
        advice.push_str(
            "; the running nodes do not know this manager, so also run `overlay token show worker` \
             here, and its join command on each of them",
        );
    }
    errors::with_advice(
        error.code,
        &format_args!(
            "the cluster is restored, but its state is in the built-in Raft log: {error}"
        ),
        &advice,
    )
}

/// Updates the addresses and control port of `node` in `state` to those given in `request`.
async fn with_updated_contact(
    mut state: LogState,
    node: NodeId,
    request: &RestoreRequest,
) -> Result<LogState, ApiError> {
    let known = state.cluster().and_then(|log| {
        let member = log.member_list().get(&node)?;
        Some((log.time(), member.contact.clone()))
    });
    let Some((time, known)) = known else {
        return Ok(state);
    };
    let mut contact: Contact = known.clone();
    if let Some(first) = request.advertise.first() {
        host_addresses::check_assigned(&request.advertise).await?;
        contact.vteps = host_addresses::vteps(&request.advertise)?;
        contact.control = SocketAddr::new(*first, contact.control.port());
    }
    if let Some(listen) = request.listen {
        contact.control.set_port(listen.port());
    }
    if contact != known {
        let renew = Command::SetContact { node, contact };
        state
            .apply(time, renew)
            .map_err(|error| ApiError::from(&error))?;
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_move_to_etcd_says_whether_the_nodes_must_join_again() {
        let cause = ApiError::new(Code::Unavailable, "etcd is down", "start etcd");
        for nodes_join_again in [false, true] {
            let remedy = failed_move_error(&cause, nodes_join_again).remedy;
            assert!(remedy.contains("overlay store move"), "{remedy}");
            assert_eq!(remedy.contains("join command"), nodes_join_again);
        }
    }
}
