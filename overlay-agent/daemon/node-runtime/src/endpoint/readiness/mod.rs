//! Checks the readiness of this node's backends, and stores it for the next agent process.
//!
//! The task sleeps while the node has no backends. It keeps no namespace open between checks,
//! because that would keep the network of an exited container alive.

mod http;
mod sockets;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use overlay_kernel::namespaces::{
    netns::{Netns, NetnsError},
    netns_worker::NetnsWorker,
};
use overlay_node::LocalBackend;
use overlay_service::{
    damping::CheckResult,
    local_readiness::Observation,
    readiness::{EndpointKey, Faults, closed_targets},
};
use overlay_storage::readiness::{self, StoredReadiness};
use tokio::{
    sync::Semaphore,
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep_until},
};

use self::sockets::SocketCache;
use crate::machine::SharedMachine;

/// The pause between two rounds of socket checks is this multiple of a round's duration, within the
/// limits below. This bounds the CPU time on a node with very many backends.
const PAUSE_FACTOR: u32 = 8;
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_millis(1500);
/// The minimum interval between HTTP checks of a backend. They start during a round.
const HTTP_INTERVAL: Duration = Duration::from_millis(900);
const MAX_CONCURRENT_HTTP_CHECKS: usize = 256;

struct WatchedBackend {
    backend: Arc<LocalBackend>,
    sockets: SocketCache,
    http_due: Instant,
}

pub(crate) struct ReadinessChecker {
    machine: Arc<SharedMachine>,
    run_dir: PathBuf,
    backends: BTreeMap<EndpointKey, WatchedBackend>,
    worker: Option<NetnsWorker>,
    http_checks: JoinSet<Observation>,
    /// The backend and the service of each task in `http_checks`.
    http_in_flight: BTreeSet<(EndpointKey, String)>,
    http_permits: Arc<Semaphore>,
    saved_revision: u64,
    /// The advice of the warnings that have been logged.
    warned: BTreeSet<&'static str>,
}

impl ReadinessChecker {
    pub fn new(machine: Arc<SharedMachine>, run_dir: PathBuf) -> Self {
        Self {
            machine,
            run_dir,
            backends: BTreeMap::new(),
            worker: None,
            http_checks: JoinSet::new(),
            http_in_flight: BTreeSet::new(),
            http_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HTTP_CHECKS)),
            saved_revision: 0,
            warned: BTreeSet::new(),
        }
    }

    /// Checks the backends periodically, and a new or changed backend immediately, until the node
    /// stops.
    pub async fn run(mut self) {
        let mut outcomes = self.machine.outcomes();
        outcomes.mark_changed();
        let mut next_round = Instant::now();
        loop {
            tokio::select! {
                changed = outcomes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let changed = self.sync_backends();
                    self.check(changed).await;
                }
                () = sleep_until(next_round), if !self.backends.is_empty() => {
                    let (all, started) = (self.backends.keys().copied().collect(), Instant::now());
                    self.check(all).await;
                    let pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
                    next_round = Instant::now() + pause;
                }
                Some(Ok(result)) = self.http_checks.join_next() => {
                    self.http_in_flight.remove(&(result.endpoint, result.service.clone()));
                    self.record(vec![result]);
                }
            }
            self.save().await;
        }
    }

    /// Reads the backends from the state machine. Returns those that are new or have changed.
    fn sync_backends(&mut self) -> Vec<EndpointKey> {
        let mut before = std::mem::take(&mut self.backends);
        let mut changed = Vec::new();
        for backend in self
            .machine
            .read(|machine| machine.backends().local_backends())
        {
            let endpoint = backend.endpoint;
            let unchanged = before.remove(&endpoint).filter(|it| *it.backend == backend);
            let watched = unchanged.unwrap_or_else(|| {
                changed.push(endpoint);
                WatchedBackend {
                    backend: Arc::new(backend),
                    sockets: SocketCache::default(),
                    http_due: Instant::now(),
                }
            });
            self.backends.insert(endpoint, watched);
        }
        changed
    }

    async fn check(&mut self, endpoints: Vec<EndpointKey>) {
        let mut observations = Vec::new();
        for endpoint in endpoints {
            let Some(mut watched) = self.backends.remove(&endpoint) else {
                continue;
            };
            let closed = self.check_sockets(&mut watched).await;
            let backend = &watched.backend;
            let results = backend.services.iter().zip(closed);
            observations.extend(results.map(|(service, closed)| Observation {
                endpoint,
                instance: backend.instance,
                service: service.name.clone(),
                result: CheckResult::Sockets(closed),
            }));
            if watched.http_due <= Instant::now() {
                watched.http_due = Instant::now() + HTTP_INTERVAL;
                self.start_http_checks(&watched.backend);
            }
            self.backends.insert(endpoint, watched);
        }
        self.record(observations);
    }

    /// Returns the closed targets for each of the backend's services.
    async fn check_sockets(&mut self, watched: &mut WatchedBackend) -> Vec<Faults> {
        let backend = watched.backend.clone();
        let mut cache = std::mem::take(&mut watched.sockets);
        let checked = async {
            let netns = Arc::new(Netns::open(&backend.netns)?);
            let worker = match self.worker.take() {
                Some(worker) => worker,
                None => NetnsWorker::start()?,
            };
            let work = move || (cache.check(&backend), cache);
            self.worker.insert(worker).run(&netns, work).await
        };
        let is_open = match checked.await {
            Ok(((closed, error), cache)) => {
                watched.sockets = cache;
                if let Some(error) = error {
                    let advice = match error.kind() {
                        ErrorKind::FileTooLarge => {
                            "the backend has too many sockets to search, so list single ports in \
                             the service"
                        }
                        _ => "check that the kernel modules tcp_diag and udp_diag are available",
                    };
                    self.warn_once(&error, advice);
                }
                return closed;
            }
            // The container has not started yet, or has exited.
            Err(NetnsError::NotStarted(_) | NetnsError::NotANetns { .. }) => false,
            Err(NetnsError::Open { error, .. }) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => {
                self.warn_once(&error, "check that the agent can enter its namespace");
                true
            }
        };
        let (services, addresses) = (watched.backend.services.iter(), &watched.backend.addresses);
        services
            .map(|it| closed_targets(&it.attributes.ports, addresses, |_, _, _| is_open))
            .collect()
    }

    fn warn_once(&mut self, error: &dyn std::error::Error, advice: &'static str) {
        if self.warned.insert(advice) {
            tracing::warn!(%error, "cannot list the sockets of a service backend, so its ports count as open; {advice}");
        }
    }

    fn start_http_checks(&mut self, backend: &Arc<LocalBackend>) {
        for service in &backend.services {
            let (Some((check, port)), Some(worker)) =
                (service.attributes.http_check(), &self.worker)
            else {
                continue;
            };
            let service = service.name.clone();
            if !self
                .http_in_flight
                .insert((backend.endpoint, service.clone()))
            {
                continue;
            }
            let (backend, check) = (backend.clone(), check.clone());
            let (worker, permits) = (worker.clone(), self.http_permits.clone());
            self.http_checks.spawn(async move {
                let _permit = permits.acquire().await;
                Observation {
                    endpoint: backend.endpoint,
                    instance: backend.instance,
                    service,
                    result: CheckResult::Http(http::check(&worker, &backend, &check, port).await),
                }
            });
        }
    }

    fn record(&self, observations: Vec<Observation>) {
        if !observations.is_empty() {
            self.machine
                .update(|machine, now, rng| machine.record_observations(observations, now, rng));
        }
    }

    /// Writes the readiness to disk if it has changed.
    async fn save(&mut self) {
        let changed = self.machine.read(|machine| {
            let readiness = machine.local().readiness();
            let entries = readiness.iter().map(|(key, it)| (key, it.clone()));
            (readiness.revision() != self.saved_revision)
                .then(|| (readiness.revision(), entries.collect::<StoredReadiness>()))
        });
        let Some((revision, entries)) = changed else {
            return;
        };
        self.saved_revision = revision;
        let run_dir = self.run_dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || readiness::write(&run_dir, &entries)).await {
            tracing::warn!(%error, "failed to store the readiness of service backends; their drains end if the agent \
                 restarts");
        }
    }
}
