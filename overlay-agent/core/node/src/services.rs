//! Selects the backends of each service from the local and remote endpoints, and holds the service
//! state from Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_cluster::{
    id::NodeId,
    replicated::view::ViewVersion,
    rows::{NodeRow, RowSubject},
};
use overlay_dataplane::routing::OrchestratorServices;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    claims::endpoint_key, gateway::has_network, row::EndpointAttributes, scope::Scope,
};
use overlay_paths::probe::PathId;
use overlay_primitives::time::Instant;
use overlay_service::{
    backends::{Backend, BackendCandidate, RestoredBackends, ServiceBackends},
    readiness::EndpointReadiness,
};
use rand::CryptoRng;

use super::{NodeMachine, attributes::attributes_from_row};

/// A cheap summary of the inputs of [`NodeMachine::backend_paths`]. Equal summaries yield equal
/// paths.
#[derive(Debug, PartialEq, Eq)]
pub struct BackendPathInputs {
    view: ViewVersion,
    revision: u64,
    hosted: BTreeSet<Vni>,
    /// The paths to the nodes that compete for a floating address.
    pub contested: BTreeSet<PathId>,
}

impl NodeMachine {
    pub const fn services(&self) -> &ServiceBackends {
        &self.services
    }

    /// Restores the service backends that the previous agent process left in the kernel. They
    /// stay as long as the endpoints from [`Self::restore_remote_endpoints`].
    pub fn restore_backends(&mut self, restored: RestoredBackends) {
        self.services.restore(restored);
    }

    /// Restores the Kubernetes state of the previous agent process, because the API server may be
    /// unreachable at startup. Must be called before [`Self::announce`].
    pub fn restore_orchestrator_services(&mut self, restored: Option<OrchestratorServices>) {
        self.orchestrated = restored;
    }

    pub const fn orchestrator_services(&self) -> Option<&OrchestratorServices> {
        self.orchestrated.as_ref()
    }

    pub fn set_orchestrator_services(
        &mut self,
        state: OrchestratorServices,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.orchestrated = Some(state);
        self.plan_changed = true;
        self.recompute(now, rng);
    }

    /// Returns the data paths to the remote backends of all services in the networks that this node
    /// hosts, and to the nodes that compete for a floating address.
    pub fn backend_paths(&self) -> BTreeSet<PathId> {
        let hosted = self.hosted_networks();
        let paths = self.services.paths(&self.view, &hosted);
        paths.chain(self.contested_claim_paths()).collect()
    }

    pub fn backend_path_inputs(&self) -> BackendPathInputs {
        BackendPathInputs {
            view: self.view.version,
            revision: self.services.paths_revision(),
            hosted: self.hosted_networks(),
            contested: self.contested_claim_paths(),
        }
    }

    /// Whether [`Self::backend_paths`] can contain a path.
    pub fn needs_health_checks(&self) -> bool {
        !self.services.is_empty() || !self.floating.is_empty()
    }

    /// Sets the backend paths that fail their health checks. Backends on those paths receive no new
    /// connections.
    pub fn set_unreachable_paths(
        &mut self,
        paths: BTreeSet<PathId>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.set_unreachable_claim_paths(&paths);
        self.backends_changed |= self.services.set_unreachable(&self.view, paths);
        self.recompute(now, rng);
    }

    /// Returns the networks in which this node has endpoints.
    pub fn hosted_networks(&self) -> BTreeSet<Vni> {
        let connected = self
            .endpoints
            .iter()
            .filter(|it| has_network(&self.view, it));
        connected.map(|endpoint| endpoint.vni).collect()
    }

    /// Selects service backends among the accepted endpoints in `scope` of the remote node `owner`.
    /// Must be called whenever the accepted endpoints or the `rows` of `owner` have changed,
    /// including when the node has been removed.
    pub(super) fn select_backends_of(&mut self, owner: NodeId, scope: &Scope, rows: &[NodeRow]) {
        self.read_site_of(owner, rows);
        if self.services.is_empty() {
            return;
        }
        let mut attributes: BTreeMap<_, EndpointAttributes> = BTreeMap::new();
        let mut readiness: BTreeMap<_, EndpointReadiness> = BTreeMap::new();
        let is_covered = |row: &&NodeRow| match row.key.of {
            RowSubject::Endpoint { vni, mac } => scope.contains((vni, mac)),
            _ => false,
        };
        for row in rows.iter().filter(is_covered) {
            if let Some((endpoint, part)) = EndpointReadiness::from_row(row) {
                readiness.entry(endpoint).or_default().merge(part);
            } else if let Some((vni, mac, part)) = attributes_from_row(row) {
                let known = attributes.entry((vni, mac)).or_default();
                *known = std::mem::take(known).merge(part);
            }
        }
        let endpoints = self.accepted.endpoints_of(&owner).iter();
        let endpoints = endpoints.filter(|it| {
            let key = endpoint_key(it);
            scope.contains(key) && !self.attaching.contains(&owner, key)
        });
        let candidates = endpoints.map(|endpoint| {
            let key = (endpoint.vni, endpoint.mac);
            let attributes = attributes.get(&key);
            let names = attributes.into_iter().flat_map(|it| &it.names);
            let is_pending =
                !self.has_synced || self.restored.is_returning(owner) || endpoint.name.is_empty();
            BackendCandidate {
                network: endpoint.vni,
                backend: Backend {
                    node: owner,
                    mac: endpoint.mac,
                    name: endpoint.name.clone(),
                    addresses: endpoint.ips.clone(),
                    readiness: readiness.remove(&key).map(Arc::new),
                },
                aliases: names.map(String::as_str).collect(),
                labels: attributes
                    .map(EndpointAttributes::labels)
                    .unwrap_or_default(),
                pending: (is_pending, is_pending),
            }
        });
        self.services.select_among(owner, scope.keys(), candidates);
        self.backends_changed = true;
    }

    /// Selects the backends of changed services and those on this node, and updates the desired
    /// services for the data plane.
    pub(super) fn sync_backends(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        for node in self.services.take_stale_nodes() {
            if node != self.view.node {
                let rows = self.gossiped_rows(node);
                self.select_backends_of(node, &Scope::All, &rows);
            }
        }
        self.backends_changed = false;
        if !self.services.is_empty() {
            let mut aliases: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for alias in self.aliases.iter() {
                let entry = aliases.entry((alias.vni, alias.addresses.first().copied()));
                entry.or_default().push(alias.name.as_str());
            }
            let endpoints = self.endpoints.iter();
            let candidates = endpoints.map(|endpoint| {
                let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
                let aliases = aliases.remove(&(endpoint.vni, addresses.clone().next()));
                BackendCandidate {
                    network: endpoint.vni,
                    backend: Backend {
                        node: self.view.node,
                        mac: endpoint.mac,
                        name: endpoint.name.as_str().into(),
                        addresses: addresses.collect(),
                        readiness: self.readiness.get((endpoint.vni, endpoint.mac)).cloned(),
                    },
                    // Aliases may still be pending, because they are queried from the container
                    // runtime after startup.
                    pending: (aliases.is_none(), false),
                    aliases: aliases.unwrap_or_default(),
                    labels: endpoint.labels.clone(),
                }
            });
            self.services.select_on(self.view.node, candidates);
        }
        self.sync_readiness(now, rng);
        let hosted = self.hosted_networks();
        // The agent also follows the services of other networks, and does so after each data plane.
        self.plan_changed |= self.services.update_desired(&self.view, &hosted);
    }
}
