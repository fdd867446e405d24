//! Executes a [`RecoveryPlan`]. Every restore and every takeover goes through
//! [`NodeLifecycle::recover`].

use std::{net::SocketAddr, sync::Arc};

use overlay_api::ApiError;
use overlay_cluster::{
    identity::{
        node_key::NodeKey,
        unlock::{DataKey, LockKind},
    },
    member_list::JoinCandidate,
    replicated::{
        intent_log::has_old_manager,
        recovery::{Activation, Recovery, RecoveryError, RecoveryPlan, RecoverySource},
        state::LogState,
        view::ClusterView,
    },
};
use overlay_managers::saved::{ObjectStore, SaveError, SavedState};
use overlay_node_runtime::{ManagerStart, NodeRuntime, api_errors as errors};
use overlay_primitives::diagnostic::Message;
use overlay_storage::{StateError, manager::ManagerFiles, membership::StoredMembership};

use super::takeover;
use crate::agent::{
    cluster::{force_root_rotation, membership::save_credentials},
    node::{current_node::HostState, lifecycle::NodeLifecycle},
    system::{now, rng},
};

/// The state to recover, and the identity of this host.
pub(super) struct RecoveryRequest<'a> {
    pub source: RecoverySource,
    /// For a takeover, the saved state and its store.
    pub saved: Option<(SavedState, &'a dyn ObjectStore)>,
    pub state: LogState,
    pub host: JoinCandidate,
    pub key: NodeKey,
    /// This host's view, if it is a member.
    pub view: Option<&'a ClusterView>,
    /// The membership to which the host returns on failure.
    pub before: Option<&'a StoredMembership>,
    pub listen: Option<SocketAddr>,
}

pub(super) enum RecoveryFailure {
    /// The leader or another host has changed the saved state since it was read.
    Preempted,
    Failed(ApiError),
}

impl From<ApiError> for RecoveryFailure {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

impl From<RecoveryFailure> for ApiError {
    fn from(failure: RecoveryFailure) -> Self {
        match failure {
            RecoveryFailure::Preempted => Self::conflict(&SaveError::Conflict),
            RecoveryFailure::Failed(error) => error,
        }
    }
}

impl NodeLifecycle {
    /// Makes this host the only manager of the requested state. On failure, the host returns to its
    /// previous state. The caller must hold the membership lock.
    pub(super) async fn recover(
        &self,
        request: RecoveryRequest<'_>,
    ) -> Result<Arc<NodeRuntime>, RecoveryFailure> {
        let needs_head = request.state.cluster().is_some_and(has_old_manager);
        let recovery = Recovery {
            source: request.source,
            state: request.state,
            host: request.host,
            view: request.view,
            proven_incarnation: self.proven_incarnation(),
        };
        let (clock, mut rng) = (now()?, rng()?);
        let RecoveryPlan {
            state,
            view,
            certificate,
            activation,
            needs_root_rotation,
            unrecorded_managers,
        } = (recovery.plan(clock, &mut rng)).map_err(|it| plan_error(&it, request.source))?;
        // A full table of rows must not prevent the restore.
        if let Some(error) = unrecorded_managers {
            tracing::warn!(%error, "failed to record the managers that were promoted after the backup; run \
                 `overlay ca rotate` if you evict one");
        }
        let certificate = certificate.or_else(|| Some(request.before?.certificate.clone()));
        let stored = StoredMembership {
            key: request.key,
            certificate: certificate.ok_or_else(ApiError::not_member)?,
            trust: view.trust.clone(),
            view,
        };
        // The fence follows the plan, so that a host that cannot take over does not stop the leader.
        // It precedes all changes to this host, so that a preempted host keeps running.
        if let Activation::Fence(incarnation) = activation {
            let missing = || errors::internal(&"a takeover needs the saved state");
            let (saved, store) = request.saved.ok_or_else(missing)?;
            takeover::fence(saved, store, incarnation, &state, needs_head).await?;
        }
        let start = |key| match activation {
            Activation::Commit(basis) => ManagerStart::Restore(Box::new(state), basis, key),
            Activation::Fence(_) => ManagerStart::TakeOver(Box::new(state), key),
        };
        let runtime = self.restart_as_manager(stored, start, request.before, request.listen);
        let runtime = runtime.await?;
        if needs_root_rotation && let Err(error) = force_root_rotation(&runtime).await {
            tracing::warn!(%error, "failed to rotate the cluster's root CA after the restore; run `overlay \
                 ca rotate`");
        }
        Ok(runtime)
    }

    /// Returns the incarnation of the lost state that a node has proven to the running manager.
    fn proven_incarnation(&self) -> Option<u32> {
        let manager = self.current.runtime().ok()?.manager.cluster_manager()?;
        let outdated = manager.with_log(|log| log?.outdated())?;
        Some(outdated.incarnation)
    }

    /// Stops the node, and starts it with `stored` as the only manager of a restored state. On
    /// failure, the host returns to the membership `before`.
    async fn restart_as_manager(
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

fn plan_error(error: &RecoveryError, source: RecoverySource) -> ApiError {
    match (error, source) {
        (RecoveryError::Certificate(_), _) => errors::internal(error),
        // The administrator's request has named the host and its addresses.
        (RecoveryError::Admission(refusal), RecoverySource::Backup | RecoverySource::Etcd) => {
            ApiError::from(refusal)
        }
        _ => ApiError::conflict(error),
    }
}
