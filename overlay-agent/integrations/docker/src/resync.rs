//! Reconciles the agent's endpoints and addresses with Docker's containers, at agent startup and
//! periodically. They can diverge if Docker was killed or sent calls while the agent was down.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use overlay_api::status::Problem;
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::Vni;
use overlay_environment::ticks::until_tick;
use overlay_primitives::diagnostic::{ProblemCode, Subject};
use tokio::time::{Instant, sleep};

use super::{
    Driver,
    addresses::OWNER,
    endpoints::{INSPECT_DELAYS, sandbox_path},
};
use crate::{
    agent::MembershipHandle,
    client::DockerNetwork,
    id_files::StoredDockerEndpoint,
    protocol::{DockerId, EndpointRef},
    tasks::retry,
};

/// Interval between scans. An endpoint or address is treated as orphaned only if two consecutive
/// scans find that Docker does not know it.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Shorter delays before the first scans, because containers may have exited while the agent was
/// down.
const INITIAL_DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(5)];
/// Polling interval while waiting for the Docker daemon to start or for the membership to change.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The endpoints, addresses and interfaces that one scan found to be orphaned or missing.
#[derive(Default)]
struct Orphans {
    endpoints: BTreeSet<DockerId>,
    addresses: BTreeSet<(Vni, IpAddr)>,
    /// Running containers whose overlay interface is missing, as (container name, network name).
    interfaces: BTreeSet<(String, String)>,
}

/// The IDs of Docker's endpoints by network ID. `None` means that Docker fails to inspect the network.
type Listings = BTreeMap<String, Option<BTreeSet<String>>>;

fn is_orphan(listed: &Listings, network: &str, endpoint: &str) -> bool {
    match listed.get(network) {
        Some(Some(endpoints)) => !endpoints.contains(endpoint),
        Some(None) => false,
        None => true,
    }
}

/// Runs the periodic resync with Docker.
pub async fn run(driver: Arc<Driver>) {
    let both_running = || async {
        driver.agent.membership()?;
        driver.docker.containers().await.ok()
    };
    retry(&driver.docker, RETRY_DELAY, both_running).await;
    let mut orphans = Orphans::default();
    let mut membership = MembershipHandle::default();
    let may_have_failed = &driver.may_have_failed_containers;
    let mut pauses = INITIAL_DELAYS.into_iter();
    let mut image_count = 0;
    loop {
        let now = driver.agent.membership().unwrap_or_default();
        if !now.ptr_eq(&membership) {
            driver.clone().resume_endpoints();
            membership = now;
            may_have_failed.store(true, Ordering::Relaxed);
            pauses = INITIAL_DELAYS.into_iter();
        }
        if !driver.agent.current.accepts_endpoints()
            || (may_have_failed.swap(false, Ordering::Relaxed)
                && !driver.restart_failed_containers().await)
        {
            may_have_failed.store(true, Ordering::Relaxed);
        }
        let pause = pauses.next().unwrap_or(RESYNC_INTERVAL);
        driver
            .sleep_unless_membership_changes(pause, &membership)
            .await;
        orphans = driver.remove_orphans(&orphans).await;
        // Listing all images is expensive, so only a new record triggers it.
        if driver.ids.recorded_images().len() > image_count {
            if let Err(error) = driver.prune_image_records().await {
                tracing::debug!(%error, "failed to remove the records of deleted images");
            }
            image_count = driver.ids.recorded_images().len();
        }
    }
}

fn missing_interface_problem(container: &str, network: &str) -> Problem {
    Problem::of(
        ProblemCode::DOCKER_INTERFACE_MISSING,
        format!("container {container} is running without its interface in network {network}"),
    )
    .with_remedy(format!("run `docker restart {container}`"))
    .with_subjects([
        Subject::network(network),
        Subject::endpoint(network, container),
    ])
}

impl Driver {
    /// Sleeps for `pause`, but returns early if this host's node has started again since
    /// `membership` was obtained, for example after a join.
    async fn sleep_unless_membership_changes(
        &self,
        pause: Duration,
        membership: &MembershipHandle,
    ) {
        let started = Instant::now();
        let is_same = || {
            let now = self.agent.membership();
            now.is_none_or(|now| now.ptr_eq(membership))
        };
        while started.elapsed() < pause && is_same() {
            sleep(until_tick(RETRY_DELAY)).await;
        }
    }

    /// Resumes work on the stored endpoints after an agent restart or a membership change.
    /// Endpoints whose containers were starting are tracked again, and the others get their names
    /// refreshed.
    fn resume_endpoints(self: Arc<Self>) {
        for (endpoint, stored) in self.ids.endpoints() {
            let Ok(network) = DockerId::try_from(stored.network.clone()) else {
                continue;
            };
            let (driver, at) = (self.clone(), EndpointRef { network, endpoint });
            tokio::spawn(async move {
                match driver.is_awaiting_container(&stored) {
                    true => driver.resume_container_start(at).await,
                    false => driver.sync_aliases_with_retry(&at).await,
                }
            });
        }
    }

    /// Returns whether the agent has not yet seen the endpoint's interface inside its container.
    fn is_awaiting_container(&self, stored: &StoredDockerEndpoint) -> bool {
        let endpoint = self.agent.find_local_endpoint(stored.vni, &stored.name);
        let endpoint = endpoint.ok().flatten();
        endpoint.is_some_and(|endpoint| matches!(endpoint.netns, NetnsRef::Runtime(_)))
    }

    async fn resume_container_start(self: Arc<Self>, at: EndpointRef) {
        for pause in INSPECT_DELAYS
            .into_iter()
            .chain(iter::repeat(RESYNC_INTERVAL))
        {
            if let Some((container, _)) = self.inspect_container(&at).await {
                let namespace = sandbox_path(&container.network_settings.sandbox);
                return self.track_container_start(at, namespace).await;
            }
            // Docker responds slowly while it is starting many containers.
            sleep(pause).await;
            let stored = self.ids.endpoint(&at.endpoint);
            if !stored.is_some_and(|it| self.is_awaiting_container(&it)) {
                return;
            }
        }
    }

    /// Returns the containers that Docker lists in `network` but that have no local endpoint, as
    /// (container name, network name). This happens after the host has left its cluster, or after
    /// the agent was uninstalled with all its state.
    fn disconnected_containers(&self, network: &DockerNetwork) -> Vec<(String, String)> {
        let containers = network.containers.iter();
        // Skip containers that are still starting, which Docker keys by `ep-<endpoint ID>`.
        let running = containers.filter(|(key, _)| !key.starts_with("ep-"));
        let disconnected = running.filter(|(_, container)| {
            let id = DockerId::try_from(container.endpoint.clone()).ok();
            let stored = id.and_then(|id| self.ids.endpoint(&id));
            let endpoint = stored.and_then(|stored| {
                self.agent
                    .find_local_endpoint(stored.vni, &stored.name)
                    .ok()?
            });
            endpoint.is_none()
        });
        disconnected
            .map(|(_, container)| (container.name.clone(), network.name.clone()))
            .collect()
    }

    /// Removes the endpoints and address reservations that Docker does not know, if the previous
    /// scan (`before`) found them too. Returns the findings of this scan.
    async fn remove_orphans(&self, before: &Orphans) -> Orphans {
        if !self.agent.is_membership_known() {
            return Orphans::default();
        }
        let mut orphans = Orphans::default();
        let mut listed = Listings::new();
        for (network, _) in self.ids.networks() {
            match self.docker.network(&network).await {
                Ok(found) => {
                    self.sync_endpoint_names(&found).await;
                    self.identify_pending_endpoints(&found).await;
                    orphans
                        .interfaces
                        .extend(self.disconnected_containers(&found));
                    listed.insert(network.as_str().to_owned(), Some(found.endpoints()))
                }
                Err(error) if error.is_not_found() => {
                    listed.insert(network.as_str().to_owned(), Some(BTreeSet::new()))
                }
                Err(error) if error.is_permanent() => {
                    self.identify_from_container_list(&network).await;
                    listed.insert(network.as_str().to_owned(), None)
                }
                // If Docker does not respond, all containers may still exist, so remove nothing.
                Err(_) => return Orphans::default(),
            };
        }
        let problems = orphans
            .interfaces
            .intersection(&before.interfaces)
            .map(|(container, network)| missing_interface_problem(container, network));
        self.agent
            .problems
            .set_problem(crate::problem_sources::INTERFACES, problems);
        let mut known_addresses = BTreeSet::new();
        for (id, stored) in self.ids.endpoints() {
            if is_orphan(&listed, &stored.network, id.as_str()) {
                orphans.endpoints.insert(id);
            } else {
                let addresses = stored.addresses.into_iter();
                known_addresses.extend(addresses.map(|address| (stored.vni, address)));
            }
        }
        for endpoint in orphans.endpoints.intersection(&before.endpoints) {
            tracing::info!(%endpoint, "removing an endpoint whose container no longer exists in Docker");
            if let Err(error) = self.remove_endpoint(endpoint).await {
                tracing::warn!(%endpoint, %error, "failed to remove the endpoint of a deleted container");
            }
        }
        for reservation in self.agent.addresses.reservations().unwrap_or_default() {
            let address = (reservation.vni, reservation.address);
            if reservation.owner != OWNER || known_addresses.contains(&address) {
                continue;
            }
            orphans.addresses.insert(address);
            if before.addresses.contains(&address) {
                tracing::info!(address = %reservation.address, network = %reservation.network, "releasing an address that no Docker container uses");
                let released = self
                    .agent
                    .addresses
                    .end_reservation(reservation.network, reservation.address.to_string());
                if let Err(error) = released.await {
                    tracing::warn!(%error, "failed to release the address");
                }
            }
        }
        orphans
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_inspection_protects_only_the_endpoints_of_its_network() {
        let listed = Listings::from([
            ("broken".into(), None),
            ("blue".into(), Some(BTreeSet::from(["web".into()]))),
        ]);
        assert!(!is_orphan(&listed, "broken", "db"));
        assert!(!is_orphan(&listed, "blue", "web"));
        assert!(is_orphan(&listed, "blue", "db"));
        assert!(is_orphan(&listed, "removed", "db"));
    }
}
