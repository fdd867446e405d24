//! Deletes the drains of backends that no longer exist. Only the leader does this.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_cluster::{identity::Role, replicated::command::Command, rows::log::RowWrite};
use overlay_service::{drain::all_drains, row::ClusterService};
use tokio::time::sleep;

use crate::{
    cluster::{manager::ManagerRole, upstream::Upstream},
    machine::SharedMachine,
};

/// Interval between scans. A drain is deleted only if two consecutive scans find it obsolete,
/// because the records of a node arrive through gossip in any order.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of rows that one command deletes.
const MAX_DELETIONS: usize = 256;

pub(crate) async fn prune_drains(
    machine: Arc<SharedMachine>,
    role: Arc<ManagerRole>,
    upstream: Arc<Upstream>,
) {
    let mut obsolete = BTreeMap::new();
    loop {
        wait_for_drains(&machine, &role).await;
        sleep(SCAN_INTERVAL).await;
        let before = std::mem::take(&mut obsolete);
        let leader = role.cluster_manager().filter(|it| it.is_leader());
        let found = leader.and_then(|leader| {
            leader.with_log(|log| {
                let rows = log?.rows();
                let drains = all_drains(rows);
                (!drains.is_empty()).then(|| (drains, rows.clone()))
            })
        });
        let Some((mut drains, rows)) = found else {
            continue;
        };
        drains.retain(|key, drain| {
            !rows.contains_key(&ClusterService::key(key.network, &key.service))
                || machine.read(|machine| machine.backends().is_drain_obsolete(key, drain))
        });
        obsolete = drains;
        let mut write = RowWrite::default();
        let confirmed = obsolete.iter();
        let confirmed = confirmed.filter(|(key, drain)| before.get(*key) == Some(*drain));
        for (key, _) in confirmed.take(MAX_DELETIONS) {
            key.add_to_write(None, &rows, &mut write);
        }
        if !write.rows.is_empty()
            && let Err(error) = upstream.propose(Command::WriteRows(write)).await
        {
            tracing::debug!(%error, "failed to delete the drains of removed backends; retrying");
        }
    }
}

/// Returns when this node is a manager and the cluster state has a drain.
async fn wait_for_drains(machine: &SharedMachine, role: &ManagerRole) {
    let mut views = machine.subscribe_views();
    loop {
        let is_manager = {
            let view = views.borrow_and_update();
            let own = view.peers.get(&view.node);
            own.is_some_and(|it| it.role == Role::Manager)
        };
        let mut changes = None;
        if let Some(manager) = role.cluster_manager() {
            changes.insert(manager.changes()).mark_unchanged();
            if manager.with_log(|log| log.is_some_and(|it| !all_drains(it.rows()).is_empty())) {
                return;
            }
        }
        if let Some(mut changes) = changes {
            tokio::select! {
                _ = changes.changed() => {}
                _ = views.changed() => {}
            }
        } else if !is_manager && views.changed().await.is_err() {
            return;
        }
        // This limits the rate of scans, and gives a new manager time to start Raft.
        sleep(SCAN_INTERVAL).await;
    }
}
