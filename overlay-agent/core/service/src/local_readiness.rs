//! Tracks the readiness of this node's backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::{
    backends::ServiceBackends,
    damping::{CheckResult, DampedFaults},
    http_check::HttpFailure,
    readiness::{EndpointKey, EndpointReadiness, Fault, RuntimeHealth},
};

/// The result of a check, with the backend and the service that it concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    pub endpoint: EndpointKey,
    /// The [instance](EndpointReadiness::instance) of the endpoint when the check started.
    pub instance: u64,
    pub service: String,
    pub result: CheckResult,
}

#[derive(Debug, Default)]
pub struct LocalReadiness {
    endpoints: BTreeMap<EndpointKey, TrackedEndpoint>,
    /// The endpoints whose readiness may differ from the published value.
    changed: BTreeSet<EndpointKey>,
    revision: u64,
}

#[derive(Debug, Default)]
struct TrackedEndpoint {
    /// `None` until the endpoint first becomes a backend. No row is published before then.
    instance: Option<u64>,
    /// Whether the endpoint was attached after the last change to the services. Such an endpoint is
    /// not ready until it has been checked. Older endpoints are assumed to be ready, so that a new
    /// service does not send all its connections to the backend that is checked first.
    is_new: bool,
    runtime: RuntimeHealth,
    /// An entry stays when the endpoint stops being a backend. After an agent restart, other nodes
    /// may select the endpoint by an alias that this node does not know yet.
    services: BTreeMap<String, DampedFaults>,
    published: Option<Arc<EndpointReadiness>>,
}

impl LocalReadiness {
    pub fn attach(&mut self, endpoint: EndpointKey, runtime: RuntimeHealth) {
        let tracked = TrackedEndpoint {
            is_new: true,
            runtime,
            ..TrackedEndpoint::default()
        };
        self.endpoints.insert(endpoint, tracked);
    }

    pub fn detach(&mut self, endpoint: EndpointKey) {
        let removed = self.endpoints.remove(&endpoint);
        self.revision += u64::from(removed.is_some_and(|it| it.published.is_some()));
    }

    /// Takes over the readiness that the previous agent process published.
    pub fn restore(&mut self, endpoint: EndpointKey, readiness: EndpointReadiness) {
        let faults = readiness.faults.into_iter();
        let services = faults.map(|(service, faults)| (service, DampedFaults::new(faults)));
        let tracked = TrackedEndpoint {
            instance: Some(readiness.instance),
            runtime: readiness.runtime,
            services: services.collect(),
            ..TrackedEndpoint::default()
        };
        self.endpoints.insert(endpoint, tracked);
        self.changed.insert(endpoint);
    }

    pub fn on_services_changed(&mut self) {
        for tracked in self.endpoints.values_mut() {
            tracked.is_new = false;
        }
    }

    pub fn set_runtime_health(&mut self, endpoint: EndpointKey, health: RuntimeHealth) {
        let tracked = self.endpoints.entry(endpoint).or_default();
        if std::mem::replace(&mut tracked.runtime, health) != health && tracked.instance.is_some() {
            self.changed.insert(endpoint);
        }
    }

    /// Records the result of a check, unless the endpoint has been replaced in the meantime.
    pub fn record(&mut self, observation: Observation, now: Instant) {
        if let Some(tracked) = self.endpoints.get_mut(&observation.endpoint)
            && tracked.instance == Some(observation.instance)
            && let Some(faults) = tracked.services.get_mut(&observation.service)
            && faults.record(observation.result, now)
        {
            self.changed.insert(observation.endpoint);
        }
    }

    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Starts to track new backends, and discards the faults of removed services and health checks.
    /// Returns the endpoints whose readiness must be published again.
    pub fn sync(
        &mut self,
        services: &ServiceBackends,
        node: NodeId,
        rng: &mut impl CryptoRng,
    ) -> BTreeSet<EndpointKey> {
        let mut changed = std::mem::take(&mut self.changed);
        for (service, backend) in services.backends_on(node) {
            let endpoint = (service.network, backend.mac);
            let tracked = self.endpoints.entry(endpoint).or_default();
            if tracked.services.contains_key(&service.name) {
                continue;
            }
            tracked.instance.get_or_insert_with(|| rng.next_u64());
            let initial = [Fault::Unchecked, Fault::Http(HttpFailure::Pending)];
            let initial = initial.into_iter().filter(|_| tracked.is_new).collect();
            let faults = DampedFaults::new(initial);
            tracked.services.insert(service.name.clone(), faults);
            changed.insert(endpoint);
        }
        for (endpoint, tracked) in &mut self.endpoints {
            tracked.services.retain(|name, faults| {
                let service = services.service(endpoint.0, name);
                if service.is_none_or(|it| it.attributes.health.is_none() && faults.clear_http()) {
                    changed.insert(*endpoint);
                }
                service.is_some()
            });
        }
        changed.retain(|endpoint| {
            let tracked = self.endpoints.get_mut(endpoint);
            tracked.is_some_and(TrackedEndpoint::update_published)
        });
        self.revision += u64::from(!changed.is_empty());
        changed
    }

    pub fn get(&self, endpoint: EndpointKey) -> Option<&Arc<EndpointReadiness>> {
        self.endpoints.get(&endpoint)?.published.as_ref()
    }

    pub fn iter(&self) -> impl Iterator<Item = (EndpointKey, &EndpointReadiness)> {
        let all = self.endpoints.iter();
        all.filter_map(|(endpoint, it)| Some((*endpoint, it.published.as_deref()?)))
    }

    /// Returns a number that increases whenever the result of [`Self::iter`] changes.
    pub const fn revision(&self) -> u64 {
        self.revision
    }
}

impl TrackedEndpoint {
    /// Recomputes the value to publish. Returns whether it has changed.
    fn update_published(&mut self) -> bool {
        let services = self.services.iter();
        let faulty = services.filter(|(_, faults)| !faults.published().is_empty());
        let faults = faulty.map(|(name, faults)| (name.clone(), faults.published().clone()));
        let next = self.instance.map(|instance| {
            Arc::new(EndpointReadiness {
                instance,
                runtime: self.runtime,
                faults: faults.collect(),
            })
        });
        std::mem::replace(&mut self.published, next) != self.published
    }
}
