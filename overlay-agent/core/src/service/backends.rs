//! Selects the endpoints that are the backends of each service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

use super::{
    drain::{self, Drain, DrainKey},
    readiness::{EndpointKey, EndpointReadiness},
    row::{self, ClusterService},
    selection::{self, AssessedBackend},
};
use crate::{
    cluster::{gossip::record::Addresses, id::NodeId, member::Availability, names::Labels},
    dataplane::routing::DesiredService,
    probe::{PathId, PathKind},
    replicated::view::ClusterView,
};

/// An endpoint that a service has selected as a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub node: NodeId,
    pub mac: MacAddr,
    pub name: CompactString,
    pub addresses: Addresses,
    /// `None` if the backend's node has published no readiness.
    pub readiness: Option<Arc<EndpointReadiness>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// The backend receives new connections.
    Ready,
    /// The backend or its node is drained. The backend receives new connections only if no backend
    /// is ready.
    Drained,
    /// The backend's node does not reply to probes on the data path, or the backend's application
    /// is starting, unhealthy or not listening.
    Unreachable,
}

impl BackendState {
    pub const ALL: [Self; 3] = [Self::Ready, Self::Drained, Self::Unreachable];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Drained => "drained",
            Self::Unreachable => "unreachable",
        }
    }
}

/// An endpoint with the name, aliases and labels by which a service can select it.
pub struct BackendCandidate<'a> {
    pub network: Vni,
    pub backend: Backend,
    pub aliases: Vec<&'a str>,
    pub labels: Labels,
    /// Whether the endpoint's aliases (first) and labels (second) may still be unknown because the
    /// agent has just started.
    pub pending: (bool, bool),
}

/// Maps each backend's VNI and address to the addresses of the services that it belonged to when
/// this agent started.
pub type RestoredBackends = BTreeMap<(Vni, IpAddr), Vec<IpAddr>>;

/// The services in a node's view, with their selected backends.
#[derive(Debug, Default)]
pub struct ServiceBackends {
    /// All services, sorted by network and name.
    all: Vec<ClusterService>,
    /// The local backends of each service, indexed like `all`. `remote` holds the backends on other
    /// nodes in the same way.
    local: Vec<Vec<Backend>>,
    remote: Vec<Vec<Backend>>,
    restored: RestoredBackends,
    unreachable: BTreeSet<PathId>,
    drains: BTreeMap<DrainKey, Drain>,
}

impl ServiceBackends {
    /// Updates the services and drains from `view`. Returns whether they have changed, in which case
    /// the caller must select the backends again.
    pub fn sync_with_view(&mut self, view: &ClusterView) -> bool {
        let all: Vec<_> = row::all_services(&view.rows).collect();
        let old_drains = std::mem::replace(&mut self.drains, drain::all_drains(&view.rows));
        if all == self.all {
            return old_drains != self.drains;
        }
        let before = std::mem::replace(&mut self.all, all);
        for old in before
            .iter()
            .filter(|_| !self.restored.is_empty())
            .collect::<Vec<_>>()
        {
            let now = self.index_by_name(old.network, &old.name);
            if now.is_none_or(|now| self.all[now].attributes.selector != old.attributes.selector) {
                for services in self.restored.values_mut() {
                    services.retain(|address| !old.attributes.addresses.contains(address));
                }
            }
        }
        self.local = vec![Vec::new(); self.all.len()];
        self.remote.clone_from(&self.local);
        true
    }

    /// Sets the backends that were restored from the previous agent process. An endpoint stays a
    /// backend of its restored services while its attributes are
    /// [pending](BackendCandidate::pending).
    pub fn restore(&mut self, restored: RestoredBackends) {
        self.restored = restored;
    }

    /// Removes the restored entry for an address, so that a new endpoint that reuses the address
    /// does not inherit its services.
    pub fn remove_restored(&mut self, network: Vni, address: IpAddr) {
        self.restored.remove(&(network, address));
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn has_network(&self, network: Vni) -> bool {
        let first = self.all.partition_point(|it| it.network < network);
        self.all.get(first).is_some_and(|it| it.network == network)
    }

    fn index_by_name(&self, network: Vni, name: &str) -> Option<usize> {
        let name = name.bytes().map(|byte| byte.to_ascii_lowercase());
        let compare = |it: &ClusterService| {
            let by_name = || it.name.bytes().cmp(name.clone());
            it.network.cmp(&network).then_with(by_name)
        };
        self.all.binary_search_by(compare).ok()
    }

    pub fn service(&self, network: Vni, name: &str) -> Option<&ClusterService> {
        Some(&self.all[self.index_by_name(network, name)?])
    }

    /// Iterates over the backends on this node, once for each of their services.
    pub fn local_backends(&self) -> impl Iterator<Item = (&ClusterService, &Backend)> {
        let services = self.all.iter().zip(&self.local);
        services.flat_map(|(service, backends)| backends.iter().map(move |it| (service, it)))
    }

    pub fn set_local_readiness(
        &mut self,
        readiness: impl Fn(EndpointKey) -> Option<Arc<EndpointReadiness>>,
    ) {
        for (service, backends) in self.all.iter().zip(&mut self.local) {
            for backend in backends {
                backend.readiness = readiness((service.network, backend.mac));
            }
        }
    }

    pub fn select_local<'a>(&mut self, candidates: impl Iterator<Item = BackendCandidate<'a>>) {
        self.local = self.select_backends(candidates);
    }

    pub fn select_remote<'a>(&mut self, candidates: impl Iterator<Item = BackendCandidate<'a>>) {
        self.remote = self.select_backends(candidates);
    }

    /// Replaces the backends on the remote node `node`.
    pub fn select_remote_of<'a>(
        &mut self,
        node: NodeId,
        candidates: impl Iterator<Item = BackendCandidate<'a>>,
    ) {
        let selected = self.select_backends(candidates);
        for (backends, new) in self.remote.iter_mut().zip(selected) {
            let start = backends.partition_point(|it| it.node < node);
            let end = backends.partition_point(|it| it.node <= node);
            backends.splice(start..end, new);
        }
    }

    fn select_backends<'a>(
        &self,
        candidates: impl Iterator<Item = BackendCandidate<'a>>,
    ) -> Vec<Vec<Backend>> {
        let mut by_label: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        let mut by_address = BTreeMap::new();
        for (
            number,
            ClusterService {
                network,
                attributes,
                ..
            },
        ) in self.all.iter().enumerate()
        {
            if let Some(first) = attributes.selector.iter().next() {
                by_label.entry((*network, first)).or_default().push(number);
            }
            by_address.extend(
                attributes
                    .addresses
                    .iter()
                    .map(|it| ((*network, *it), number)),
            );
        }
        let selector = |number: usize| &self.all[number].attributes.selector;
        let mut selected = vec![Vec::new(); self.all.len()];
        for candidate in candidates {
            let BackendCandidate {
                network,
                backend,
                aliases,
                labels,
                pending: (names_pending, labels_pending),
            } = candidate;
            let names = aliases.into_iter().chain([backend.name.as_str()]);
            let named = names.filter_map(|name| self.index_by_name(network, name));
            let mut matching: Vec<_> = named.filter(|it| selector(*it).is_empty()).collect();
            for label in labels.iter() {
                let partial_matches = by_label.get(&(network, label)).into_iter().flatten();
                matching.extend(partial_matches.filter(|it| {
                    let mut required = selector(**it).iter();
                    required.all(|(key, value)| labels.get(key) == Some(value))
                }));
            }
            let addresses = backend.addresses.iter();
            let restored = addresses.filter_map(|it| self.restored.get(&(network, *it)));
            let restored = restored
                .flatten()
                .filter_map(|it| by_address.get(&(network, *it)));
            matching.extend(restored.filter(|it| match selector(**it).is_empty() {
                true => names_pending,
                false => labels_pending,
            }));
            matching.sort_unstable();
            matching.dedup();
            for number in matching {
                selected[number].push(backend.clone());
            }
        }
        selected
    }

    /// Replaces the set of unreachable paths. Returns whether the set has changed.
    pub fn set_unreachable(&mut self, unreachable: BTreeSet<PathId>) -> bool {
        std::mem::replace(&mut self.unreachable, unreachable) != self.unreachable
    }

    /// Iterates over the services, each with its local and remote backends.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = (&ClusterService, impl Iterator<Item = &Backend> + Clone)> {
        let backends = self.local.iter().zip(&self.remote);
        let backends = backends.map(|(own, others)| own.iter().chain(others));
        self.all.iter().zip(backends)
    }

    /// Returns the data path to the backend's node, or `None` for a local backend.
    pub fn backend_path(view: &ClusterView, network: Vni, backend: &Backend) -> Option<PathId> {
        let peer = view.peers.get(&backend.node);
        Some(PathId {
            peer: peer.filter(|_| backend.node != view.node)?.index,
            kind: PathKind::from_encrypted(view.networks.get(&network)?.encrypted),
        })
    }

    /// Combines each backend of `service` with its node's state, its drain and its readiness.
    pub fn assess<'a>(
        &self,
        view: &ClusterView,
        service: &ClusterService,
        backends: impl Iterator<Item = &'a Backend>,
    ) -> Vec<AssessedBackend<'a>> {
        let assess = |backend: &'a Backend| {
            let path = || Self::backend_path(view, service.network, backend);
            let drain = || {
                self.drains.get(&DrainKey {
                    network: service.network,
                    mac: backend.mac,
                    service: service.name.clone(),
                })
            };
            let (peer, readiness) = (view.peers.get(&backend.node), backend.readiness.as_deref());
            AssessedBackend {
                backend,
                is_unreachable: !self.unreachable.is_empty()
                    && path().is_some_and(|path| self.unreachable.contains(&path)),
                is_drained: !self.drains.is_empty()
                    && drain().is_some_and(|drain| drain.matches(&Drain::of(backend))),
                is_node_drained: peer.is_some_and(|it| it.availability == Availability::Drain),
                runtime: readiness.map(|it| it.runtime).unwrap_or_default(),
                faults: readiness.and_then(|it| it.faults.get(&service.name)),
            }
        };
        backends.map(assess).collect()
    }

    /// Returns the data plane's services for the `hosted` networks, each with the backends that
    /// should receive new connections.
    pub fn desired_services(
        &self,
        view: &ClusterView,
        hosted: &BTreeSet<Vni>,
    ) -> Vec<DesiredService> {
        let here = self.iter().filter(|(it, _)| hosted.contains(&it.network));
        let desired = here.flat_map(|(service, backends)| {
            selection::desired_services(service, &self.assess(view, service, backends))
        });
        desired.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::rows::log,
        node::plan::testing::{self, BLUE, id, ip, vni},
        service::row::ServiceAttributes,
    };

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let pairs = pairs
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        Labels::new(pairs.collect()).unwrap()
    }

    fn write(view: &mut ClusterView, name: &str, number: u8, selector: &[(&str, &str)]) {
        let service = ClusterService {
            network: vni(BLUE),
            name: name.into(),
            attributes: ServiceAttributes {
                addresses: vec![ip(BLUE, 200, number)],
                selector: labels(selector),
                ..ServiceAttributes::default()
            },
        };
        let write = service.to_row_write(&view.rows);
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
    }

    /// Returns a candidate for the single endpoint of `node`.
    fn candidate(node: u8, name: &str) -> BackendCandidate<'static> {
        BackendCandidate {
            network: vni(BLUE),
            backend: Backend {
                node: id(node),
                mac: MacAddr([node; 6]),
                readiness: None,
                name: name.into(),
                addresses: [ip(BLUE, node, 9)].into_iter().collect(),
            },
            aliases: Vec::new(),
            labels: Labels::default(),
            pending: (false, false),
        }
    }

    /// Returns, for each service, the nodes whose backends receive new connections.
    fn nodes(services: &ServiceBackends, view: &ClusterView) -> Vec<Vec<u8>> {
        let node = |address: &IpAddr| (1..=5).find(|node| ip(BLUE, *node, 9) == *address).unwrap();
        let desired = services.desired_services(view, &[vni(BLUE)].into());
        let backend_nodes = |it: &DesiredService| it.backends.iter().map(node).collect();
        desired.iter().map(backend_nodes).collect()
    }

    #[test]
    fn service_selects_endpoints_by_name_or_all_selector_labels() {
        let mut view = testing::view();
        write(&mut view, "api", 1, &[("app", "api"), ("tier", "front")]);
        write(&mut view, "web", 2, &[]);
        let mut services = ServiceBackends::default();
        assert!(services.sync_with_view(&view) && !services.sync_with_view(&view));
        let with = |node, name, pairs: &[_]| BackendCandidate {
            labels: labels(pairs),
            ..candidate(node, name)
        };
        let candidates = [
            with(2, "Web", &[("app", "api")]),
            with(3, "api", &[]),
            with(4, "x", &[("app", "api"), ("a", "b"), ("tier", "front")]),
            BackendCandidate {
                aliases: vec!["web", "api"],
                ..candidate(5, "web")
            },
        ];
        services.select_remote(candidates.into_iter());
        assert_eq!(nodes(&services, &view), [vec![4], vec![2, 5]]);
    }

    #[test]
    fn drained_backends_are_last_resort_and_unreachable_ones_unused() {
        let mut view = testing::view();
        write(&mut view, "web", 1, &[]);
        let mut services = ServiceBackends::default();
        services.sync_with_view(&view);
        let candidates = || [2, 3].map(|node| candidate(node, "web"));
        services.select_remote(candidates().into_iter());
        let paths = candidates()
            .map(|it| ServiceBackends::backend_path(&view, it.network, &it.backend).unwrap());
        view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
        assert_eq!(nodes(&services, &view), [[3]]);
        assert!(services.set_unreachable([paths[1]].into()));
        assert_eq!(nodes(&services, &view), [[2]]);
        assert!(services.set_unreachable(paths.into()) && !services.set_unreachable(paths.into()));
        assert_eq!(nodes(&services, &view), [[0; 0]]);
    }

    #[test]
    fn drain_applies_to_one_service_and_one_instance_of_an_endpoint() {
        let mut view = testing::view();
        write(&mut view, "api", 1, &[]);
        write(&mut view, "web", 2, &[]);
        let candidates = |instance| {
            let readiness = Arc::new(EndpointReadiness {
                instance,
                ..EndpointReadiness::default()
            });
            let mut both = [2, 3].map(|node| BackendCandidate {
                aliases: vec!["api"],
                ..candidate(node, "web")
            });
            both[0].backend.readiness = Some(readiness);
            both
        };
        let drained = &candidates(7)[0].backend;
        let key = DrainKey {
            network: vni(BLUE),
            mac: drained.mac,
            service: "web".into(),
        };
        let mut change = log::RowWrite::default();
        key.add_to_write(Some(Drain::of(drained)), &view.rows, &mut change);
        log::write(&mut view.rows, 2, change, |_| true).unwrap();
        let mut services = ServiceBackends::default();
        services.sync_with_view(&view);
        services.select_remote(candidates(7).into_iter());
        assert_eq!(nodes(&services, &view), [vec![2, 3], vec![3]]);
        services.select_remote(candidates(8).into_iter());
        assert_eq!(nodes(&services, &view), [[2, 3], [2, 3]]);
    }

    #[test]
    fn restored_service_backend_is_kept_until_its_endpoint_attributes_arrive() {
        let mut view = testing::view();
        write(&mut view, "web", 1, &[]);
        let mut services = ServiceBackends::default();
        services.sync_with_view(&view);
        let behind = |node| ((vni(BLUE), ip(BLUE, node, 9)), vec![ip(BLUE, 200, 1)]);
        services.restore([2, 3].map(behind).into());
        let pending = |node| BackendCandidate {
            pending: (true, true),
            ..candidate(node, "")
        };
        let candidates = || [pending(2), candidate(3, "db"), pending(4)].into_iter();
        services.select_remote(candidates());
        assert_eq!(nodes(&services, &view), [[2]]);
        write(&mut view, "web", 1, &[("app", "web")]);
        services.sync_with_view(&view);
        services.select_remote(candidates());
        assert_eq!(nodes(&services, &view), [[0; 0]]);
    }
}
