//! Adapts the [routes for replies](overlay_dataplane::objects::reply_mtu) when a container
//! with a published port changes its own routes.
//!
//! The task polls, because a netlink socket for notifications would keep the namespace alive.

use std::{sync::Arc, time::Duration};

use overlay_kernel::{
    devices::endpoint_link::follow_container_routes, namespaces::netns_worker::NetnsWorker,
};
use overlay_reconciler::ApplyOutcome;
use tokio::{sync::watch, time::sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The pause after each namespace, which limits the CPU time on a host with many of them.
const NAMESPACE_PAUSE: Duration = Duration::from_millis(50);

/// Polls the containers' routes until the node stops.
pub(crate) async fn follow(mut outcomes: watch::Receiver<Arc<ApplyOutcome>>) {
    let has_work = |it: &Arc<ApplyOutcome>| !it.reply_namespaces.is_empty();
    while outcomes.wait_for(has_work).await.is_ok() {
        match NetnsWorker::start() {
            Ok(worker) => poll(&worker, &outcomes).await,
            Err(error) => {
                tracing::warn!(%error, "cannot watch the routes of containers with published ports; retrying");
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Returns when no container has a published port.
async fn poll(worker: &NetnsWorker, outcomes: &watch::Receiver<Arc<ApplyOutcome>>) {
    loop {
        let namespaces = outcomes.borrow().reply_namespaces.clone();
        if namespaces.is_empty() {
            return;
        }
        for netns in &namespaces {
            // A failure is expected while a container exits.
            if let Err(error) = follow_container_routes(worker, netns).await {
                tracing::debug!(%error, "cannot update a container's routes for replies; retrying");
            }
            sleep(NAMESPACE_PAUSE).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
