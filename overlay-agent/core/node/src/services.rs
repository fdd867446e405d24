//! Selects the backends of each service from the local and remote endpoints, and holds the service
//! state from an orchestrator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use overlay_cluster::{
    id::NodeId,
    replicated::view::ViewVersion,
    rows::{NodeRow, RowSubject},
};
use overlay_dataplane::routing::OrchestratorServices;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{claims::endpoint_key, row::EndpointAttributes, scope::Scope};
use overlay_paths::probe::PathId;
use overlay_service::{
    backends::{Backend, BackendCandidate, ServiceBackends},
    readiness::EndpointReadiness,
    site::RemoteSite,
};

use crate::{
    attaching::AttachingEndpoints,
    floating::FloatingAddresses,
    local_endpoints::{OwnEndpoints, attributes::attributes_from_row},
    remote_endpoints::RemoteEndpoints,
    routers::RouterGroups,
    shared::SharedState,
};

/// A cheap summary of the inputs of [`BackendLookup::backend_paths`]. Equal summaries yield equal
/// paths.
#[derive(Debug, PartialEq, Eq)]
pub struct BackendPathInputs {
    view: ViewVersion,
    revision: u64,
    hosted: BTreeSet<Vni>,
    /// The paths to the nodes that compete for a floating address.
    pub contested: BTreeSet<PathId>,
    /// The paths to routers, each with the agent's port at the router's gateway.
    pub routers: BTreeMap<PathId, SocketAddr>,
}

/// The services that this node balances.
#[derive(Debug, Default)]
pub struct Services {
    pub(crate) backends: ServiceBackends,
    pub(crate) orchestrated: Option<OrchestratorServices>,
    /// Whether the local backends, or the set of backends that receive new connections, may have
    /// changed.
    pub(crate) is_outdated: bool,
}

impl Services {
    /// Returns the services in the cluster state, with their backends.
    pub const fn backends(&self) -> &ServiceBackends {
        &self.backends
    }

    pub const fn orchestrated(&self) -> Option<&OrchestratorServices> {
        self.orchestrated.as_ref()
    }

    /// Selects service backends among the accepted endpoints in `scope` of the remote node `owner`.
    /// Must be called whenever the accepted endpoints or the `rows` of `owner` have changed,
    /// including when the node has been removed.
    pub(crate) fn select_remote(
        &mut self,
        remote: &RemoteEndpoints,
        attaching: &AttachingEndpoints,
        owner: NodeId,
        scope: &Scope,
        rows: &[NodeRow],
    ) {
        let awaits_first_sync = remote.restored.is_starting() && !remote.has_synced;
        let site = match awaits_first_sync || remote.restored_owners.contains(&owner) {
            true => Some(RemoteSite::Pending),
            false => RemoteSite::from_rows(owner, rows),
        };
        self.backends.set_site(owner, site);
        if self.backends.is_empty() {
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
        let endpoints = remote.accepted.endpoints_of(&owner).iter();
        let endpoints = endpoints.filter(|it| {
            let key = endpoint_key(it);
            scope.contains(key) && !attaching.contains(&owner, key)
        });
        let candidates = endpoints.map(|endpoint| {
            let key = (endpoint.vni, endpoint.mac);
            let attributes = attributes.get(&key);
            let names = attributes.into_iter().flat_map(|it| &it.names);
            let is_pending = !remote.has_synced
                || remote.restored.is_returning(owner)
                || endpoint.name.is_empty();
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
        self.backends.select_among(owner, scope.keys(), candidates);
        self.is_outdated = true;
    }

    /// Selects the backends of changed services and those on this node.
    pub(crate) fn select_outdated(
        &mut self,
        shared: &SharedState,
        local: &OwnEndpoints,
        remote: &RemoteEndpoints,
        attaching: &AttachingEndpoints,
    ) {
        for node in self.backends.take_stale_nodes() {
            if node != shared.view.node {
                let rows = shared.rows_of(node);
                self.select_remote(remote, attaching, node, &Scope::All, &rows);
            }
        }
        self.is_outdated = false;
        if !self.backends.is_empty() {
            let mut aliases: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for alias in local.aliases.iter() {
                let entry = aliases.entry((alias.vni, alias.addresses.first().copied()));
                entry.or_default().push(alias.name.as_str());
            }
            let endpoints = local.endpoints.iter();
            let candidates = endpoints.map(|endpoint| {
                let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
                let aliases = aliases.remove(&(endpoint.vni, addresses.clone().next()));
                BackendCandidate {
                    network: endpoint.vni,
                    backend: Backend {
                        node: shared.view.node,
                        mac: endpoint.mac,
                        name: endpoint.name.as_str().into(),
                        addresses: addresses.collect(),
                        readiness: local.readiness.get((endpoint.vni, endpoint.mac)).cloned(),
                    },
                    // Aliases may still be pending, because they are queried from the container
                    // runtime after startup.
                    pending: (aliases.is_none(), false),
                    aliases: aliases.unwrap_or_default(),
                    labels: endpoint.labels.clone(),
                }
            });
            self.backends.select_on(shared.view.node, candidates);
        }
    }
}

/// Read-only access to the backends of services, for the agent's health checks and drains.
#[derive(Clone, Copy)]
pub struct BackendLookup<'a> {
    pub(crate) shared: &'a SharedState,
    pub(crate) local: &'a OwnEndpoints,
    pub(crate) remote: &'a RemoteEndpoints,
    pub(crate) services: &'a Services,
    pub(crate) routers: &'a RouterGroups,
    pub(crate) floating: &'a FloatingAddresses,
}

impl BackendLookup<'_> {
    /// Returns the data paths to the remote backends of all services in the networks that this node
    /// hosts, to the nodes that compete for a floating address, and to the routers that need a check.
    pub fn backend_paths(self) -> BTreeSet<PathId> {
        let hosted = self.local.hosted_networks(&self.shared.view);
        let paths = self.services.backends.paths(&self.shared.view, &hosted);
        paths
            .chain(self.floating.contested_paths(&self.shared.view, self.local))
            .chain(self.routers.checked_paths().keys().copied())
            .collect()
    }

    pub fn backend_path_inputs(self) -> BackendPathInputs {
        BackendPathInputs {
            view: self.shared.view.version,
            revision: self.services.backends.paths_revision(),
            hosted: self.local.hosted_networks(&self.shared.view),
            contested: self.floating.contested_paths(&self.shared.view, self.local),
            routers: self.routers.checked_paths().clone(),
        }
    }

    /// Whether [`Self::backend_paths`] can contain a path.
    pub fn needs_health_checks(self) -> bool {
        !self.services.backends.is_empty()
            || !self.floating.claims.is_empty()
            || !self.routers.checked_paths().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::rows::log;
    use overlay_service::row::{ClusterService, ServiceAttributes};

    use super::*;
    use crate::testing::{NOW, endpoint, shared};

    #[test]
    fn local_endpoint_becomes_a_backend_of_the_service_with_its_name() {
        let (mut shared, mut own, endpoint) = (shared(), OwnEndpoints::default(), endpoint());
        let service = ClusterService {
            network: endpoint.vni,
            name: endpoint.name.clone(),
            attributes: ServiceAttributes::default(),
        };
        let write = service.to_row_write(&shared.view.rows);
        log::write(&mut shared.view.rows, 1, write, |_| true).unwrap();
        own.adopt(&mut shared, vec![endpoint.clone()], NOW).unwrap();
        let mut services = Services {
            is_outdated: true,
            ..Services::default()
        };
        services.backends.sync_with_view(&shared.view);
        services.select_outdated(&shared, &own, &Default::default(), &Default::default());
        let backends = services.backends.backends_on(shared.view.node);
        assert_eq!(
            Vec::from_iter(backends.map(|(_, it)| it.mac)),
            [endpoint.mac]
        );
        assert!(!services.is_outdated);
    }
}
