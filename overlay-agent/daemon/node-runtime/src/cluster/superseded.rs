//! Deletes this manager's Raft log after a restore or a demotion that the node has missed.
//!
//! After a restore, the former managers may still have a quorum among themselves, so they cannot wait for its loss.
//! They need the same proof as a worker: a view of a later incarnation, received over mutual TLS
//! from a node that is a manager in their own view.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::{demotions::Demotions, view::ClusterView},
};
use overlay_control::member::MemberRequest;
use tokio::time::{sleep, timeout};

use super::{
    freshness::managers_in,
    manager::{ManagerRole, ManagerState},
    upstream::Upstream,
    views::ViewSync,
};
use crate::{error::StartError, machine::SharedMachine};

/// Interval between requests to a manager that takes no part in this manager's log.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// On a manager, asks the managers that are silent in the log whether they have restored the cluster.
pub(crate) async fn watch_for_restore(
    machine: Arc<SharedMachine>,
    role: Arc<ManagerRole>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
) {
    let mut changed = role.changed.subscribe();
    loop {
        let Some(silent) = role.cluster_manager().map(|it| it.silent_managers()) else {
            if changed.changed().await.is_err() {
                return;
            }
            continue;
        };
        let check = |node| adopt_later_incarnation(node, &machine, &upstream, &views);
        join_all(silent.into_iter().map(check)).await;
        sleep(POLL_INTERVAL).await;
    }
}

/// Ignores every other response, including a report of this node's eviction, because the manager
/// `node` may be the outdated one.
async fn adopt_later_incarnation(
    node: NodeId,
    machine: &SharedMachine,
    upstream: &Upstream,
    views: &ViewSync,
) {
    let have = machine.view().version;
    let request = MemberRequest::PullView { have: Some(have) };
    let response = timeout(REQUEST_TIMEOUT, upstream.request_view_from(node, &request)).await;
    if let Ok(Ok(update)) = response
        && update.version().incarnation > have.incarnation
        && let Err(error) = views.apply_update(update)
    {
        tracing::debug!(%node, %error, "rejected the view of a restored manager");
    }
}

impl ManagerRole {
    /// Deletes the manager's files if `view` shows that they are obsolete. The role in `view` is not
    /// sufficient, because the node may have been promoted again.
    pub(crate) async fn discard_superseded_state(
        &self,
        view: &ClusterView,
    ) -> Result<(), StartError> {
        self.discard_after_restore(view).await?;
        let (current, earlier) = (Demotions::of(&view.rows, view.node), *self.demotions.lock());
        // A running manager keeps its log, because it may already vote again.
        let has_failed = self.state() == ManagerState::Worker && self.problem().is_some();
        if has_failed && earlier.is_some_and(|it| current.exceed(it)) {
            self.files.clear()?;
        }
        *self.demotions.lock() = Some(current);
        Ok(())
    }

    /// Stops the manager and deletes its files if `view` comes from a later restore than they do.
    async fn discard_after_restore(&self, view: &ClusterView) -> Result<(), StartError> {
        let (current, checked) = (view.version.incarnation, *self.incarnation.lock());
        if checked == Some(current) {
            return Ok(());
        }
        let recorded = self.files.incarnation()?;
        // If the agent exits during its own restore, the Raft log can be ahead of the stored view.
        let is_own_restore = managers_in(view).eq([view.node])
            || self.cluster_manager().is_some_and(|manager| {
                manager.with_log(|log| log.is_some_and(|it| it.version().incarnation >= current))
            });
        if recorded.or(checked).is_some_and(|it| it < current) && !is_own_restore {
            if self.cluster_manager().is_some() || recorded.is_some() {
                tracing::warn!(
                    "another manager has restored the cluster; deleting this node's manager state"
                );
            }
            self.stop().await;
            *self.inherited_key.lock() = None;
            self.files.clear()?;
        } else if recorded != Some(current) {
            self.files.record_incarnation(current)?;
        }
        // Release 0.6 left the watermark on a former manager, where it blocks the next promotion.
        if (view.peers.get(&view.node)).is_some_and(|own| own.role == Role::Worker) {
            self.files.remove_orphaned_watermark()?;
        }
        *self.incarnation.lock() = Some(current);
        Ok(())
    }
}
