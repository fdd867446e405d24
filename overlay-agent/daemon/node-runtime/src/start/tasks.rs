//! Spawns the background tasks of a node.

use std::{sync::Arc, time::Duration};

use overlay_environment::ticks::until_tick;
use overlay_storage::Directories;
use tokio::time::sleep;

use crate::{
    NodeRuntime,
    action_queues::ActionQueues,
    cluster::{evidence, upstream::Upstream},
    endpoint::{floating, readiness::ReadinessChecker},
    gossip::{calls::PeerCallQueue, sockets::GossipSockets},
    key_rotation::{key_safety, key_sync},
    machine::SharedMachine,
    network_changes,
    paths::routes,
    service::drains::prune_drains,
    status::{drops::emit_drop_events, overview_fanout::OverviewFanout},
};

/// Number of worker tasks that send queued calls to peers. Each worker serves one peer at a time.
const CALL_WORKERS: usize = 16;

/// Interval between passes that close idle connections to peers.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

impl NodeRuntime {
    pub(super) fn start_tasks(
        &self,
        sockets: Arc<GossipSockets>,
        queues: Arc<ActionQueues>,
        directories: Directories,
    ) {
        self.peers.queue_initial_syncs();
        self.tasks
            .lock()
            .spawn(self.gossip.clone().run_gossip(sockets));
        self.spawn(self.views.clone().watch_view());
        self.spawn(self.views.clone().pull_view_on_hints());
        self.spawn(evidence::prove_position(
            self.machine.clone(),
            self.upstream.clone(),
            self.views.clone(),
        ));
        self.spawn(evidence::prove_evictions(
            self.machine.clone(),
            self.upstream.clone(),
        ));
        self.spawn(key_sync::pull_secrets(
            self.machine.clone(),
            self.upstream.clone(),
            queues.clone(),
            self.reporter.clone(),
            self.writer.clone(),
        ));
        self.spawn(key_sync::follow_later_epochs(
            self.machine.clone(),
            self.upstream.clone(),
            self.views.clone(),
            self.reporter.clone(),
        ));
        self.spawn(key_sync::report_digests(
            self.upstream.clone(),
            queues.clone(),
        ));
        self.spawn(key_safety::check_for_resume(
            self.machine.clone(),
            self.reporter.clone(),
        ));
        self.spawn(self.views.clone().report_release());
        self.spawn(self.writer.clone().persist_on_change());
        self.spawn(prune_connections(
            self.machine.clone(),
            queues.calls.clone(),
            self.upstream.clone(),
            self.overview.clone(),
        ));
        self.spawn(routes::report_routes(
            self.machine.clone(),
            self.upstream.client().clone(),
            self.reporter.clone(),
        ));
        self.spawn(self.leaser.clone().maintain_leases());
        let measured_mtus = self.probing.measured_mtus();
        self.spawn(self.writer.clone().persist_path_mtus(measured_mtus));
        self.spawn(self.probing.clone().run_probes());
        self.spawn(self.backends.clone().watch_backends());
        self.spawn(self.backends.clone().prune_counters());
        self.spawn(prune_drains(
            self.machine.clone(),
            self.manager.clone(),
            self.upstream.clone(),
        ));
        self.spawn(network_changes::report_progress(
            self.machine.clone(),
            self.probing.clone(),
        ));
        self.spawn(network_changes::drive_changes(
            self.machine.clone(),
            self.manager.clone(),
            self.upstream.clone(),
        ));
        self.spawn(self.peers.clone().check_down_nodes());
        self.spawn(crate::endpoint::reply_routes::follow(
            self.machine.outcomes(),
        ));
        self.spawn(floating::watch_assignments(self.machine.clone()));
        self.spawn(floating::announce_holders(self.machine.clone()));
        self.spawn(floating::moved_hosts::announce_moves(self.machine.clone()));
        self.spawn(crate::paths::spreading::run(
            self.machine.clone(),
            self.reporter.clone(),
            directories.pins.clone(),
        ));
        self.spawn(emit_drop_events(
            self.machine.clone(),
            self.reporter.clone(),
            directories.pins,
        ));
        self.spawn(self.denials.clone().report_denials());
        for _ in 0..CALL_WORKERS {
            self.spawn(self.peers.clone().run_call_worker());
        }
        self.spawn(ReadinessChecker::new(self.machine.clone(), directories.run).run());
        self.spawn(crate::paths::lookups::run(
            self.machine.clone(),
            queues.clone(),
        ));
        self.spawn(routes::send_unsolicited_probes(
            self.machine.clone(),
            queues,
        ));
    }
}

/// Periodically closes idle connections to peers, and drops the state of nodes that have left the cluster.
async fn prune_connections(
    machine: Arc<SharedMachine>,
    calls: Arc<PeerCallQueue>,
    upstream: Arc<Upstream>,
    overview: Arc<OverviewFanout>,
) {
    loop {
        sleep(until_tick(PRUNE_INTERVAL)).await;
        let view = machine.view();
        calls.prune(|node| view.peers.contains_key(node));
        upstream.prune();
        overview.prune_overview();
    }
}
