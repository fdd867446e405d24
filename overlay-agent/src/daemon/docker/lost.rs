//! After a start of the agent, and from time to time: what the engine has and what the agent knows of it are made equal. The
//! engine may have been killed, or have called while no agent ran.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use overlay_core::{
    dataplane::desired::NetnsRef,
    diagnostic::{ProblemCode, Subject},
};
use overlay_ebpf::abi::Vni;
use tokio::{sync::watch, time::sleep};

use super::{
    Driver,
    addresses::OWNER,
    endpoints::{ASK, sandbox},
    engine::EngineNetwork,
    protocol::{DockerId, EndpointRef},
};
use crate::{
    api::status::{Problem, Severity},
    daemon::agent::MembershipHandle,
    state::engine::KeptEndpoint,
};

/// Between two looks. What is missing in both is lost.
const LOOK: Duration = Duration::from_secs(30);
/// The first are soon: containers may have ended while no agent ran.
const FIRST: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(5)];
/// Between two attempts to reach an engine that is starting.
const SOON: Duration = Duration::from_secs(1);

/// What was missing at the last look.
#[derive(Default)]
struct Missing {
    endpoints: BTreeSet<DockerId>,
    addresses: BTreeSet<(Vni, IpAddr)>,
    /// Containers that run and whose interface is gone, with the name of the network.
    interfaces: BTreeSet<(String, String)>,
}

/// Runs until `stop` is true.
pub async fn follow(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        while driver.agent.membership().is_none() || driver.engine.containers().await.is_err() {
            sleep(SOON).await;
        }
        let mut missing = Missing::default();
        let (mut membership, mut all_run) = (MembershipHandle::default(), false);
        let mut pauses = FIRST.into_iter();
        loop {
            let now = driver.agent.membership().unwrap_or_default();
            if !now.ptr_eq(&membership) {
                driver.clone().go_on();
                (membership, all_run) = (now, false);
                pauses = FIRST.into_iter();
            }
            match driver.agent.current.accepts_endpoints() {
                false => all_run = false,
                true if !all_run => all_run = driver.start_containers().await,
                true => {}
            }
            let pause = pauses.next().unwrap_or(LOOK);
            driver.pause(pause, &membership).await;
            missing = driver.end_lost(&missing).await;
        }
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = follow => {}
    }
}

fn cut_off(container: &str, network: &str) -> Problem {
    Problem {
        severity: Severity::Warning,
        code: ProblemCode::DOCKER_INTERFACE_MISSING,
        subjects: vec![
            Subject::network(network),
            Subject::endpoint(network, container),
        ],
        message: format!(
            "container {container} is running without its interface in network {network}"
        ),
        remedy: format!("run `docker restart {container}`"),
    }
}

impl Driver {
    /// Waits for this long, or until this host is another member.
    async fn pause(&self, pause: Duration, membership: &MembershipHandle) {
        let begun = Instant::now();
        let is_same = || {
            let now = self.agent.membership();
            now.is_none_or(|now| now.ptr_eq(membership))
        };
        while begun.elapsed() < pause && is_same() {
            sleep(SOON).await;
        }
    }

    /// Goes on with the containers that an earlier agent or membership knew: their names, and those that were about to start.
    fn go_on(self: Arc<Self>) {
        for (endpoint, known) in self.known.endpoints() {
            let Ok(network) = DockerId::try_from(known.network.clone()) else {
                continue;
            };
            let (driver, at) = (self.clone(), EndpointRef { network, endpoint });
            tokio::spawn(async move {
                match driver.waits(&known) {
                    true => driver.go_into(at).await,
                    false => driver.name_started(&at).await,
                }
            });
        }
    }

    /// Whether the endpoint is not known to be in its container yet.
    fn waits(&self, known: &KeptEndpoint) -> bool {
        let endpoint = self.agent.find_local_endpoint(known.vni, &known.name);
        let endpoint = endpoint.ok().flatten();
        endpoint.is_some_and(|endpoint| matches!(endpoint.netns, NetnsRef::Runtime(_)))
    }

    async fn go_into(self: Arc<Self>, at: EndpointRef) {
        for pause in ASK {
            if let Some((container, _)) = self.container(&at).await {
                let namespace = sandbox(&container.network_settings.sandbox);
                return self.started(at, namespace).await;
            }
            // An engine that starts many containers answers late.
            sleep(pause).await;
        }
    }

    /// Containers that the engine has in the network and the agent has not: this host has left its cluster meanwhile, or the
    /// agent was removed with all that it had made.
    fn cut_off_in(&self, network: &EngineNetwork) -> Vec<(String, String)> {
        let containers = network.containers.iter();
        // Those that are starting have no name yet.
        let running = containers.filter(|(key, _)| !key.starts_with("ep-"));
        let cut_off = running.filter(|(_, container)| {
            let id = DockerId::try_from(container.endpoint.clone()).ok();
            let known = id.and_then(|id| self.known.endpoint(&id));
            let endpoint = known.and_then(|known| {
                self.agent
                    .find_local_endpoint(known.vni, &known.name)
                    .ok()?
            });
            endpoint.is_none()
        });
        cut_off
            .map(|(_, container)| (container.name.clone(), network.name.clone()))
            .collect()
    }

    /// Detaches containers and releases addresses that the engine does not have any more.
    async fn end_lost(&self, before: &Missing) -> Missing {
        if !self.agent.is_membership_known() {
            return Missing::default();
        }
        let mut missing = Missing::default();
        let mut listed = BTreeMap::new();
        for (network, _) in self.known.networks() {
            match self.engine.network(&network).await {
                Ok(found) => {
                    self.follow_names(&found).await;
                    missing.interfaces.extend(self.cut_off_in(&found));
                    listed.insert(network.as_str().to_owned(), found.endpoints())
                }
                Err(error) if error.is_missing() => {
                    listed.insert(network.as_str().to_owned(), BTreeSet::new())
                }
                // An engine that does not answer may have all of them.
                Err(_) => return Missing::default(),
            };
        }
        *self.cut_off() = missing
            .interfaces
            .intersection(&before.interfaces)
            .map(|(container, network)| cut_off(container, network))
            .collect();
        let mut known_addresses = BTreeSet::new();
        for (id, known) in self.known.endpoints() {
            let is_listed = listed.get(&known.network);
            if is_listed.is_none_or(|endpoints| !endpoints.contains(id.as_str())) {
                missing.endpoints.insert(id);
            } else {
                let addresses = known.addresses.into_iter();
                known_addresses.extend(addresses.map(|address| (known.vni, address)));
            }
        }
        for endpoint in missing.endpoints.intersection(&before.endpoints) {
            tracing::info!(%endpoint, "removing an endpoint whose container no longer exists in Docker");
            if let Err(error) = self.end(endpoint).await {
                tracing::warn!(%endpoint, %error, "failed to remove the endpoint of a deleted container");
            }
        }
        for kept in self.agent.addresses.reservations().unwrap_or_default() {
            let address = (kept.vni, kept.address);
            if kept.owner != OWNER || known_addresses.contains(&address) {
                continue;
            }
            missing.addresses.insert(address);
            if before.addresses.contains(&address) {
                tracing::info!(address = %kept.address, network = %kept.network, "releasing an address that no Docker container uses");
                let ended = self
                    .agent
                    .addresses
                    .end_reservation(kept.network, kept.address.to_string());
                if let Err(error) = ended.await {
                    tracing::warn!(%error, "failed to release the address");
                }
            }
        }
        missing
    }
}
