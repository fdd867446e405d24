//! API handlers that show, move and repair the store of the cluster state.

use std::{sync::Arc, time::Duration};

use overlay_api::{
    ApiError, Code,
    cluster::{ClusterKey, EtcdStore, Store, StoreMoveRequest, StoreMoved},
};
use overlay_cluster::replicated::store::{
    EtcdLocation, StoreRow,
    key::{ClusterKey as Key, Recipient},
};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::Message;
use tokio::time::{Instant, sleep};

use super::manager_access::require_manager;
use crate::agent::system::rng;

/// How long a move waits for this manager to run on the new store.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(20);
const SWITCH_POLL: Duration = Duration::from_millis(50);

/// Handles one API call about the store.
pub struct StoreApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

pub(crate) fn store_error(message: Message) -> ApiError {
    ApiError::new(Code::Conflict, message.description(), message.remedy())
}

pub(crate) fn checked_location(store: Option<EtcdStore>) -> Result<Option<EtcdLocation>, ApiError> {
    let location = store.map(EtcdLocation::from);
    if let Some(location) = &location {
        location
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
    }
    Ok(location)
}

fn not_in_etcd() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the cluster state is in the built-in Raft log, and this command applies only to etcd",
        "see `overlay store show`",
    )
}

/// Moves the state to `target`, and waits until this manager accepts changes again.
pub(crate) async fn move_to(
    runtime: &NodeRuntime,
    target: Option<EtcdLocation>,
    recipient: Recipient,
) -> Result<(), ApiError> {
    let moved = require_manager(runtime)?
        .move_store(target.clone(), recipient)
        .await;
    moved.map_err(store_error)?;
    if runtime.has_lost_managers() {
        // After the loss of the old etcd, the next regular request may be 10 seconds away.
        let _ignored = runtime.pull_view().await;
    }
    let has_switched = || {
        let row = StoreRow::read(&runtime.view().rows);
        let manager = runtime.manager.cluster_manager();
        row.etcd == target
            && manager
                .is_some_and(|it| it.uses_store(&row) && it.has_quorum() && it.leader().is_some())
    };
    // The move is committed, so it succeeds after the timeout too. The caller needs the new key.
    let deadline = Instant::now() + SWITCH_TIMEOUT;
    while !has_switched() && Instant::now() < deadline {
        sleep(SWITCH_POLL).await;
    }
    Ok(())
}

impl StoreApi {
    fn location(&self) -> Option<EtcdLocation> {
        StoreRow::read(&self.runtime.view().rows).etcd
    }

    pub(crate) fn store(&self) -> Result<Store, ApiError> {
        Ok(Store::new(self.location().map(Into::into)))
    }

    pub(crate) async fn move_store(
        &self,
        request: StoreMoveRequest,
    ) -> Result<StoreMoved, ApiError> {
        require_manager(&self.runtime)?;
        let (source, target) = (self.location(), checked_location(request.etcd)?);
        let (key, changed) = (Key::generate(&mut rng()?), source != target);
        if changed {
            move_to(&self.runtime, target.clone(), key.recipient()).await?;
        }
        // The operator may now delete the old keys in etcd, so the next agent must not need them.
        if source.is_some() || !changed {
            self.runtime.persist_view().await.map_err(|error| {
                ApiError::new(
                    Code::Internal,
                    format!("this host cannot record where the cluster state is stored: {error}"),
                    "keep the old store, make the state directory writable, and repeat the command",
                )
            })?;
        }
        Ok(StoreMoved {
            store: Store::new(target.map(Into::into)),
            changed,
            cluster_key: (changed && source.is_none()).then(|| key.to_text().into()),
        })
    }

    pub(crate) async fn repair_store(&self) -> Result<Store, ApiError> {
        let manager = require_manager(&self.runtime)?;
        let log = manager.etcd().ok_or_else(not_in_etcd)?;
        log.repair().await.map_err(store_error)?;
        self.store()
    }

    pub(crate) async fn rotate_cluster_key(&self) -> Result<ClusterKey, ApiError> {
        let manager = require_manager(&self.runtime)?;
        let log = manager.etcd().ok_or_else(not_in_etcd)?;
        let key = Key::generate(&mut rng()?);
        log.rotate_cluster_key(key.recipient())
            .await
            .map_err(store_error)?;
        Ok(ClusterKey {
            cluster_key: key.to_text().into(),
        })
    }
}
