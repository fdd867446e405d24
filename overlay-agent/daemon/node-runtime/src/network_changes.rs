//! Runs [`overlay_node::network_change`]. Both tasks poll only while a change is active.

use std::{sync::Arc, time::Duration};

use overlay_cluster::identity::Role;
use overlay_node::network_change::{ChangeDriver, InstalledNetworks, LocalChanges};
use overlay_paths::probe::{PathId, PathKind};
use tokio::time::sleep;

use super::machine::SharedMachine;
use crate::{
    cluster::{manager::ManagerRole, upstream::Upstream},
    paths::probing::Probing,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay after a failed proposal, and between checks whether a new manager has started Raft.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn report_progress(machine: Arc<SharedMachine>, probing: Arc<Probing>) {
    let mut views = machine.subscribe_views();
    loop {
        while machine.read(LocalChanges::need_reports) {
            let outcome = machine.outcome();
            let installed = outcome.stages.clone().map(|stages| InstalledNetworks {
                attempt: outcome.attempt,
                stages,
                blocked: outcome.blocked_changes.clone(),
                overlaps: outcome.route_overlaps.clone(),
            });
            let reports = probing.reports();
            let reaches = |peer| {
                let kind = PathKind::Encrypted;
                let report = reports.get(&PathId { peer, kind });
                report.is_some_and(|it| it.reachable == Some(true))
            };
            let installed = installed.unwrap_or_default();
            machine.update(|it, now, _| LocalChanges(it).report(&installed, reaches, now));
            sleep(POLL_INTERVAL).await;
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

pub(super) async fn drive_changes(
    machine: Arc<SharedMachine>,
    role: Arc<ManagerRole>,
    upstream: Arc<Upstream>,
) {
    let (mut views, mut driver) = (machine.subscribe_views(), ChangeDriver::default());
    loop {
        let view = views.borrow_and_update().clone();
        let Some(manager) = role.cluster_manager() else {
            let own = view.peers.get(&view.node);
            if own.is_some_and(|it| it.role == Role::Manager) {
                sleep(RETRY_DELAY).await;
            } else if views.changed().await.is_err() {
                return;
            }
            continue;
        };
        let mut changes = manager.changes();
        changes.mark_unchanged();
        let work = manager.with_log(|log| log.map(|log| ChangeDriver::find_work(log, &view)));
        let (work, is_leader) = (work.unwrap_or_default(), manager.is_leader());
        // The manager must be able to stop while this task waits.
        drop(manager);
        if work.is_empty() || !is_leader {
            driver = ChangeDriver::default();
        } else {
            for command in machine.read(|it| driver.advance(&work, it, machine.clock.now())) {
                if let Err(error) = upstream.propose(command).await {
                    tracing::warn!(%error, "failed to continue the change of a network; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        if work.is_empty() {
            tokio::select! {
                _ = changes.changed() => {}
                _ = views.changed() => {}
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
