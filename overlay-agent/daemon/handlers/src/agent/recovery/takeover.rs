//! Makes this host the only manager of a cluster whose managers are lost, from the state that their
//! leader has [saved](overlay_managers::saved).

use std::net::IpAddr;

use overlay_api::{ApiError, Code};
use overlay_cluster::{
    identity::{node_key::NodeKey, unlock::LockKind},
    member::MemberKey,
    member_list::JoinCandidate,
    names::{Labels, NodeName},
    replicated::{
        intent_log::Entry,
        recovery::{RecoverySource, replay_intent_log},
        state::LogState,
        view::ClusterView,
    },
};
use overlay_managers::saved::{ObjectStore, SaveError, SavedState};
use overlay_node_runtime::api_errors as errors;
use overlay_storage::manager::ManagerFiles;

use super::executor::{RecoveryFailure, RecoveryRequest};
use crate::agent::{
    Agent,
    cluster::membership::load_or_create_key,
    node::{current_node::HostState, host_addresses, lifecycle::NodeLifecycle},
    system::rng,
};

/// The identity with which a host that is not a member joins.
#[derive(Debug, Clone)]
pub struct NewMember {
    pub name: NodeName,
    pub labels: Labels,
    pub advertise: Vec<IpAddr>,
}

/// The result of [`Agent::take_over`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverOutcome {
    Done,
    /// The leader or another host has changed the saved state since it was read.
    Preempted,
    /// The saved state has evicted this node, so the host must leave first.
    Evicted,
}

impl Agent {
    /// Restores the cluster from `saved`, or from this manager's own state if that is newer. `new` is
    /// needed unless this host is a member. On failure, the host keeps its membership.
    pub async fn take_over(
        &self,
        store: &dyn ObjectStore,
        saved: SavedState,
        new: Option<NewMember>,
    ) -> Result<TakeoverOutcome, ApiError> {
        self.lifecycle.take_over(store, saved, new).await
    }
}

impl NodeLifecycle {
    async fn take_over(
        &self,
        store: &dyn ObjectStore,
        saved: SavedState,
        new: Option<NewMember>,
    ) -> Result<TakeoverOutcome, ApiError> {
        let _guard = self.membership_lock.lock().await;
        // The view on disk can be older than that of the running node.
        let before = self.files().load();
        let before = before.map_err(|error| errors::internal(&error))?;
        let view = match self.current.state() {
            HostState::NotMember => None,
            _ => Some(self.current.runtime()?.view()),
        };
        let view = view.as_deref();
        self.check_may_take_over(&saved, view)?;
        let mut state = self.newest_state(store, &saved).await?;
        if let Some(intent_log) = &saved.intent_log.content {
            for error in replay_intent_log(&mut state, intent_log, &mut rng()?) {
                tracing::warn!(%error, "the takeover loses a change that was not saved");
            }
        }
        let key = match &before {
            Some(before) => before.key.clone(),
            None => load_or_create_key(&self.files())?,
        };
        let log = state.cluster().ok_or_else(ApiError::not_member)?;
        if log.member_list().evicted().contains_key(&key.node_id()) {
            return Ok(TakeoverOutcome::Evicted);
        }

        let host = self.candidate(&key, view, new).await?;
        let head = saved.version();
        let recovery = RecoveryRequest {
            source: RecoverySource::Saved { head },
            saved: Some((saved, store)),
            state,
            host,
            key,
            view,
            before: before.as_ref(),
            listen: None,
        };
        match self.recover(recovery).await {
            Ok(_) => Ok(TakeoverOutcome::Done),
            Err(RecoveryFailure::Preempted) => Ok(TakeoverOutcome::Preempted),
            Err(RecoveryFailure::Failed(error)) => Err(error),
        }
    }

    fn check_may_take_over(
        &self,
        saved: &SavedState,
        view: Option<&ClusterView>,
    ) -> Result<(), ApiError> {
        let cluster = saved.head.cluster;
        if view.is_some_and(|it| it.cluster != cluster) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "the saved state belongs to cluster {cluster}, but this node belongs to another one"
                ),
                "run `overlay leave --force` on this node",
            ));
        }
        let files = ManagerFiles::new(&self.options.directories.state, cluster);
        if files.lock_kind().is_ok_and(|it| it == LockKind::Unlock) {
            return Err(ApiError::new(
                Code::Conflict,
                "this manager has autolock, which a restore would turn off",
                "start and unlock the other managers, or run `overlay restore` on this one",
            ));
        }
        Ok(())
    }

    /// Returns the saved state, unless it is damaged or this manager has a newer one.
    async fn newest_state(
        &self,
        store: &dyn ObjectStore,
        saved: &SavedState,
    ) -> Result<LogState, ApiError> {
        let manager = self.current.runtime().ok();
        let own = manager.and_then(|it| Some(it.manager.cluster_manager()?.state()));
        let rank = |state: &LogState| {
            state
                .cluster()
                .map(|it| (it.outdated().is_none(), it.version()))
        };
        match (
            saved.load(store).await,
            own.filter(|it| it.cluster().is_some()),
        ) {
            (Ok(saved), Some(own)) if rank(&own) > rank(&saved) => Ok(own),
            (Ok(saved), _) => Ok(saved),
            (Err(SaveError::Damaged(_)), Some(own)) => Ok(own),
            (Err(error @ SaveError::Damaged(_)), None) => Err(errors::with_advice(
                Code::Conflict,
                &error,
                "start a former manager, or restore a backup with `overlay restore`",
            )),
            (Err(error), _) => Err(ApiError::from_error(Code::Unavailable, &error)),
        }
    }

    async fn candidate(
        &self,
        key: &NodeKey,
        view: Option<&ClusterView>,
        new: Option<NewMember>,
    ) -> Result<JoinCandidate, ApiError> {
        let key =
            MemberKey::new(key.public().to_bytes()).map_err(|error| errors::internal(&error))?;
        let own = view.and_then(|view| Some((view.peers.get(&view.node)?, &view.labels)));
        let (name, contact, labels) = match (own, new) {
            (Some((own, labels)), _) => (own.name.clone(), own.contact.clone(), labels.clone()),
            (None, Some(new)) => {
                host_addresses::check_assigned(&new.advertise).await?;
                (
                    new.name,
                    self.build_contact(&new.advertise, None)?,
                    new.labels,
                )
            }
            (None, None) => return Err(ApiError::not_member()),
        };
        Ok(JoinCandidate {
            key,
            name,
            contact,
            labels,
        })
    }
}

/// Reserves `store` for the managers of `incarnation`, so that the former leader can save no command.
pub(super) async fn fence(
    saved: SavedState,
    store: &dyn ObjectStore,
    incarnation: u32,
    planned: &LogState,
    needs_head: bool,
) -> Result<(), RecoveryFailure> {
    let entries = planned
        .cluster()
        .map(Entry::for_takeover)
        .unwrap_or_default();
    match saved.fence(store, incarnation, entries, needs_head).await {
        Err(SaveError::Conflict) => return Err(RecoveryFailure::Preempted),
        fenced => fenced.map_err(|error| ApiError::from_error(Code::Unavailable, &error))?,
    }
    tracing::warn!(
        incarnation,
        "the cluster has lost its leader; this host takes over as its only manager"
    );
    Ok(())
}
