//! Passes the host's addresses and default route to a node that is a router.
//!
//! The senders wait for a router's withdrawal, so a slow scan of the routes must not delay the check of
//! the addresses.

use std::sync::Arc;

use overlay_environment::ticks::until_tick;
use overlay_kernel::{
    devices::carrier,
    routing::{
        local_links,
        routing_watch::RoutingWatch,
        scan_pacer::{SCAN_INTERVAL, ScanPacer},
    },
};
use overlay_node::{NodeMachine, routers::LinkNeeds};
use overlay_node_runtime::NodeRuntime;
use tokio::time::{Instant, sleep};

pub(crate) async fn track_router_links(runtime: Arc<NodeRuntime>) {
    loop {
        track_while_router(&runtime).await;
        sleep(until_tick(SCAN_INTERVAL)).await;
    }
}

async fn track_while_router(runtime: &NodeRuntime) {
    let (mut watch, mut addresses) = (RoutingWatch::default(), None);
    let (mut has_default_route, mut is_route_known) = (true, false);
    let (mut pacer, mut next_route_scan) = (ScanPacer::default(), Instant::now());
    while let Some(needs) = runtime.read(NodeMachine::host_link_needs) {
        if watch.has_changed() || addresses.is_none() {
            let listed = carrier::list_addresses().await.inspect_err(|error| {
                tracing::warn!(%error, "failed to list the host's addresses; retrying");
            });
            (addresses, is_route_known) = (listed.ok(), false);
        }
        // A host may have a million routes, so only an exit node lists them.
        let (is_exit, started) = (needs == LinkNeeds::AddressesAndDefaultRoute, Instant::now());
        if is_exit && !is_route_known && started >= next_route_scan {
            match local_links::has_default_route().await {
                Ok(found) => (has_default_route, is_route_known) = (found, true),
                Err(error) => tracing::warn!(%error, "failed to list the host's routes; retrying"),
            }
            next_route_scan = started + pacer.pause_after(started.elapsed());
        }
        if let Some(links) = &addresses {
            runtime.update(|it, now, rng| it.set_host_links(links, has_default_route, now, rng));
        }
        sleep(until_tick(SCAN_INTERVAL)).await;
    }
}
