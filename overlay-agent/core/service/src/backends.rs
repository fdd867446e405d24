//! Selects the endpoints that are the backends of each service, and derives the data plane's
//! services from them. A change costs work only for the services that it affects.

mod matching;
mod selected;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::{Deref, Range},
    sync::Arc,
};

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

pub use self::selected::SelectedBackends;
use overlay_cluster::{
    id::NodeId,
    names::Labels,
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_dataplane::routing::service_table::{ServiceId, ServiceTable};
use overlay_paths::probe::{PathId, PathKind};
use overlay_primitives::{address::list::Addresses, shared_map::SharedMap};

use self::{
    matching::{Query, Selectors, Term},
    selected::{Entry, is_drained, preferred_site},
};
use super::{
    readiness::{EndpointKey, EndpointReadiness},
    row::{ClusterService, Preference},
    selection::{self, AssessedBackend},
    site::{RemoteSite, site_of},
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

/// Maps each backend's VNI and address to the services that it belonged to when this agent started.
pub type RestoredBackends = BTreeMap<(Vni, IpAddr), Vec<RestoredService>>;

/// A service to which a backend belonged when this agent started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoredService {
    pub address: IpAddr,
    /// Whether the backend received new connections. Otherwise it only kept its UDP flows.
    pub is_active: bool,
}

/// Keeps the [`SelectedBackends`] and the data plane's services up to date.
#[derive(Debug, Default)]
pub struct ServiceBackends {
    selected: SelectedBackends,
    selectors: Selectors,
    /// The nodes that have endpoints in a network with services.
    nodes: BTreeMap<NodeId, NodeEntry>,
    /// Counts how often a node has gained its first or lost its last backend in a network.
    paths_revision: u64,
    restored: RestoredBackends,
    /// The nodes whose backends must be selected again, because a service has changed.
    stale_nodes: BTreeSet<NodeId>,
    /// The services whose entries in `desired` may be outdated.
    stale_services: BTreeSet<ServiceId>,
    /// The services whose entries in `desired` lack only new backends. See [`Self::defer_additions`].
    deferred_services: BTreeSet<ServiceId>,
    /// The deferred services that wait for [`Self::release_expired`].
    expired_services: BTreeSet<ServiceId>,
    defers_additions: bool,
    /// The most recent [`Entry::revision`].
    revision: u64,
    desired: ServiceTable,
    /// The members and the hosted networks for which `desired` was computed. Each network has the
    /// kind of its data paths.
    peers: SharedMap<NodeId, ViewPeer>,
    hosted: BTreeMap<Vni, Option<PathKind>>,
    /// The drained nodes among `peers`. This saves a search of all members for each backend.
    drained_nodes: BTreeSet<NodeId>,
    /// The local node's site for which `desired` was computed.
    local_site: Option<CompactString>,
    /// The services that prefer the client's site. A change of a site affects no other service.
    site_services: BTreeSet<ServiceId>,
}

/// The number of terms that a node may always gain before all its backends are selected again.
const MIN_SPARE_TERMS: usize = 16;

#[derive(Debug, Default)]
struct NodeEntry {
    /// The sorted terms of the node's endpoints. Only a selection among all endpoints removes the
    /// terms that are no longer used.
    terms: Box<[Term]>,
    /// The number of terms after the last selection among all endpoints.
    used_terms: usize,
    /// The services that have a backend on the node, sorted by network. Their attributes may be
    /// outdated.
    services: Box<[Arc<ClusterService>]>,
    /// For each of `services`, the [`mac_filter`] of its backends on the node.
    mac_filters: Box<[u16]>,
}

/// Returns a Bloom filter of `macs`. Two sets whose filters share no bit have no address in common.
fn mac_filter(macs: impl Iterator<Item = MacAddr>) -> u16 {
    let hashes = macs.map(|mac| mac.0.into_iter().fold(0, u8::wrapping_add));
    hashes.fold(0, |filter, hash| filter | (1 << (hash % 16)))
}

impl Deref for ServiceBackends {
    type Target = SelectedBackends;

    fn deref(&self) -> &SelectedBackends {
        &self.selected
    }
}

/// Returns the data path to `node` in a network, or `None` for the local node.
fn path_to(view: &ClusterView, network: Vni, node: NodeId) -> Option<PathId> {
    Some(PathId {
        peer: view.peers.get(&node).filter(|_| node != view.node)?.index,
        kind: path_kind(view, network)?,
    })
}

fn path_kind(view: &ClusterView, network: Vni) -> Option<PathKind> {
    let network = view.networks.get(&network)?;
    Some(PathKind::from_encrypted(
        view.encryption(network.vni).sends_esp(),
    ))
}

/// Returns the positions of one node's backends in a list that is sorted by node.
fn range_of(node: NodeId, backends: &[Backend]) -> Range<usize> {
    backends.partition_point(|it| it.node < node)..backends.partition_point(|it| it.node <= node)
}

impl ServiceBackends {
    /// Updates the services and drains from `view`. Returns whether they have changed, in which case
    /// the caller must select the backends of the [stale nodes](Self::take_stale_nodes) again.
    pub fn sync_with_view(&mut self, view: &ClusterView) -> bool {
        let before = self.selected.index.clone();
        let changes = self.selected.index.update(&view.rows);
        let mut networks = changes.services.iter().map(|(id, _)| id.0);
        // The nodes have no terms for a network that had no services.
        let affects_all_nodes = networks.any(|it| !before.has_network(it));
        if affects_all_nodes {
            self.stale_nodes.extend(view.peers.keys());
        }
        for (id, old) in &changes.services {
            let new = self.selected.index.get(id).cloned();
            if let Some(new) = new.as_deref().filter(|_| !affects_all_nodes) {
                let query = Query::new(new);
                let nodes = self.nodes.iter();
                let nodes = nodes.filter(|(_, it)| query.may_match(&it.terms));
                self.stale_nodes.extend(nodes.map(|(node, _)| *node));
            }
            self.replace_service(id, old.as_deref(), new);
        }
        for id in &changes.drains {
            self.invalidate(id);
        }
        if self.is_empty() {
            self.nodes.clear();
        }
        !changes.services.is_empty() || !changes.drains.is_empty()
    }

    fn replace_service(
        &mut self,
        id: &ServiceId,
        old: Option<&ClusterService>,
        new: Option<Arc<ClusterService>>,
    ) {
        if let Some(old) = old {
            self.selectors.remove(old);
            if (new.as_ref()).is_none_or(|it| it.attributes.selector != old.attributes.selector) {
                for services in self.restored.values_mut() {
                    services.retain(|it| !old.attributes.addresses.contains(&it.address));
                }
            }
        }
        let backends = self.selected.entries.remove(id).map(|it| it.backends);
        let backends = backends.unwrap_or_default();
        self.stale_nodes.extend(backends.iter().map(|it| it.node));
        self.site_services.remove(id);
        if let Some(service) = new {
            if service.attributes.prefer == Preference::Site {
                self.site_services.insert(id.clone());
            }
            self.selectors.insert(&service);
            let entry = Entry {
                revision: 0,
                service,
                backends,
            };
            self.selected.entries.insert(id.clone(), entry);
        }
        self.invalidate(id);
    }

    /// Records that a service, its backends or their states have changed.
    fn invalidate(&mut self, id: &ServiceId) {
        self.advance_revision(id);
        self.deferred_services.remove(id);
        self.expired_services.remove(id);
        self.stale_services.insert(id.clone());
    }

    fn advance_revision(&mut self, id: &ServiceId) {
        self.revision += 1;
        if let Some(entry) = self.selected.entries.get_mut(id) {
            entry.revision = self.revision;
        }
    }

    /// Sets whether the following selections may leave new backends out of [`Self::desired`].
    ///
    /// Each change rewrites a service's whole list in the kernel, so adding the backends one by one
    /// takes quadratic time. A service that has a ready backend instead waits until the number of its
    /// backends reaches a power of four, until any other change, or until [`Self::release_expired`].
    pub const fn defer_additions(&mut self, defers: bool) {
        self.defers_additions = defers;
    }

    pub fn has_deferred(&self) -> bool {
        !self.deferred_services.is_empty() || !self.expired_services.is_empty()
    }

    /// Queues the services that have deferred backends now for [`Self::release_expired`].
    pub fn expire_deferred(&mut self) {
        self.expired_services.append(&mut self.deferred_services);
    }

    /// Makes the next [`Self::update_desired`] add the backends of up to `count` expired services.
    pub fn release_expired(&mut self, count: usize) {
        let released = std::iter::from_fn(|| self.expired_services.pop_first());
        self.stale_services.extend(released.take(count));
    }

    /// Whether every part of a service in [`Self::desired`] has a ready backend.
    fn is_serving(&self, id: &ServiceId) -> bool {
        let parts = self.desired.get(id);
        !parts.is_empty()
            && (parts.iter()).all(|it| !it.backends.is_empty() && !it.readiness.none_ready)
    }

    fn invalidate_node(&mut self, node: &NodeId) {
        for id in self.services_on(node) {
            self.invalidate(&id);
        }
    }

    fn services_on(&self, node: &NodeId) -> Vec<ServiceId> {
        let services = self.nodes.get(node).into_iter().flat_map(|it| &it.services);
        services.map(|it| it.id()).collect()
    }

    /// Returns the nodes whose backends the caller must select again.
    pub fn take_stale_nodes(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.stale_nodes)
    }

    /// Sets the backends that were restored from the previous agent process. An endpoint stays a
    /// backend of its restored services while its attributes are
    /// [pending](BackendCandidate::pending).
    pub fn restore(&mut self, restored: RestoredBackends) {
        if self.restored != restored {
            self.restored = restored;
            self.stale_nodes.extend(self.nodes.keys());
        }
    }

    /// Keeps only the restored backends whose network and address satisfy `keep`.
    pub fn retain_restored(&mut self, keep: impl Fn(Vni, IpAddr) -> bool) {
        let count = self.restored.len();
        self.restored
            .retain(|&(vni, address), _| keep(vni, address));
        if self.restored.len() != count {
            self.stale_nodes.extend(self.nodes.keys());
        }
    }

    /// Removes the restored entry for an address, so that a new endpoint that reuses the address
    /// does not inherit its services.
    pub fn remove_restored(&mut self, network: Vni, address: IpAddr) {
        self.restored.remove(&(network, address));
    }

    /// Iterates over the backends on `node`, once for each of their services.
    pub fn backends_on(&self, node: NodeId) -> impl Iterator<Item = (&ClusterService, &Backend)> {
        let ids = self.services_on(&node).into_iter();
        ids.filter_map(|id| self.get(&id))
            .flat_map(move |(service, backends)| {
                let backends = backends[range_of(node, backends)].iter();
                backends.map(move |it| (service, it))
            })
    }

    /// Replaces the readiness of the backends on `node`.
    pub fn set_readiness_on(
        &mut self,
        node: NodeId,
        readiness: impl Fn(EndpointKey) -> Option<Arc<EndpointReadiness>>,
    ) {
        for id in self.services_on(&node) {
            let all = self.get(&id).map_or(&[][..], |(_, backends)| backends);
            let updated = all[range_of(node, all)].iter().map(|it| Backend {
                readiness: readiness((id.0, it.mac)),
                ..it.clone()
            });
            let updated = updated.collect();
            self.set_backends(&id, node, updated);
        }
    }

    /// Replaces the backends on `node`, which may be the local node. `candidates` are all its
    /// endpoints.
    pub fn select_on<'a>(
        &mut self,
        node: NodeId,
        candidates: impl Iterator<Item = BackendCandidate<'a>>,
    ) {
        self.select_among(node, None, candidates);
    }

    /// Replaces the backends that are among the `covered` endpoints of `node`, or among all if it is
    /// `None`. `candidates` are the covered endpoints that exist, sorted by MAC address within each
    /// network. The node may become [stale](Self::take_stale_nodes).
    pub fn select_among<'a>(
        &mut self,
        node: NodeId,
        covered: Option<&BTreeSet<EndpointKey>>,
        candidates: impl Iterator<Item = BackendCandidate<'a>>,
    ) {
        let (index, mut terms) = (self.selected.index.clone(), BTreeSet::new());
        let mut selected: BTreeMap<ServiceId, Vec<Backend>> = BTreeMap::new();
        for candidate in candidates.filter(|it| index.has_network(it.network)) {
            let matching = self
                .selectors
                .matching(&candidate, &index, &self.restored, &mut terms);
            for service in matching {
                let backends = selected.entry(service.id()).or_default();
                backends.push(candidate.backend.clone());
            }
        }
        let earlier_networks = self.networks_with_backends(node);
        let earlier = self.nodes.remove(&node).unwrap_or_default();
        // The loop must visit the services that have a covered backend. It visits all services if the
        // list may be outdated, or if one that has selected a candidate is already in the list.
        let is_listed = |id: &ServiceId| {
            let found = self.get(id);
            found.is_some_and(|(_, all)| !range_of(node, all).is_empty())
        };
        let wanted = match covered {
            Some(keys) if !self.stale_nodes.contains(&node) && !selected.keys().any(is_listed) => {
                mac_filter(keys.iter().map(|(_, mac)| *mac))
            }
            _ => u16::MAX,
        };
        let mut services: Vec<(Arc<ClusterService>, u16)> = Vec::new();
        let listed = earlier.services.into_vec().into_iter();
        for (service, filter) in listed.zip(earlier.mac_filters) {
            if filter & wanted == 0 {
                services.push((service, filter));
                continue;
            }
            let id = service.id();
            let Some(covered) = covered else {
                selected.entry(id).or_default();
                continue;
            };
            let all = self.get(&id).map_or(&[][..], |(_, backends)| backends);
            let own = &all[range_of(node, all)];
            let is_covered = |it: &Backend| covered.contains(&(service.network, it.mac));
            if selected.contains_key(&id) || own.iter().any(is_covered) {
                let backends = selected.entry(id).or_default();
                backends.extend(own.iter().filter(|it| !is_covered(it)).cloned());
                backends.sort_by_key(|it| it.mac);
            } else {
                services.push((service, filter));
            }
        }
        for (id, backends) in selected {
            if let Some(service) = index.get(&id).filter(|_| !backends.is_empty()) {
                let at = services.partition_point(|(it, _)| it.network <= service.network);
                let filter = mac_filter(backends.iter().map(|it| it.mac));
                services.insert(at, (service.clone(), filter));
            }
            self.set_backends(&id, node, backends);
        }

        let mut terms = Vec::from_iter(terms);
        let mut used_terms = terms.len();
        if covered.is_none() {
            self.stale_nodes.remove(&node);
        } else {
            used_terms = earlier.used_terms;
            terms.extend_from_slice(&earlier.terms);
            terms.sort();
            terms.dedup();
            if terms.len() > used_terms + MIN_SPARE_TERMS.max(used_terms / 2) {
                self.stale_nodes.insert(node);
            }
        }
        if !terms.is_empty() {
            let (services, mac_filters): (Vec<_>, Vec<_>) = services.into_iter().unzip();
            let entry = NodeEntry {
                terms: terms.into(),
                used_terms,
                services: services.into(),
                mac_filters: mac_filters.into(),
            };
            self.nodes.insert(node, entry);
        }
        self.paths_revision += u64::from(self.networks_with_backends(node) != earlier_networks);
    }

    fn networks_with_backends(&self, node: NodeId) -> Vec<Vni> {
        let services = self.nodes.get(&node).map_or(&[][..], |it| &it.services[..]);
        let by_network = services.chunk_by(|a, b| a.network == b.network);
        by_network.map(|it| it[0].network).collect()
    }

    /// Returns a number that changes whenever [`Self::paths`] changes for the same arguments.
    pub const fn paths_revision(&self) -> u64 {
        self.paths_revision
    }

    /// Replaces the backends that one service has on one node.
    fn set_backends(&mut self, id: &ServiceId, node: NodeId, new: Vec<Backend>) {
        let differs = |(_, all): (_, &[Backend])| all[range_of(node, all)] != new[..];
        if self.get(id).is_some_and(differs)
            && let Some(entry) = self.selected.entries.get_mut(id)
        {
            let range = range_of(node, &entry.backends);
            let backends = Arc::make_mut(&mut entry.backends);
            let is_small_addition = range.is_empty()
                && backends.len().checked_ilog(4) == (backends.len() + new.len()).checked_ilog(4);
            backends.reserve_exact(new.len().saturating_sub(range.len()));
            backends.splice(range, new);
            backends.shrink_to_fit();
            if self.defers_additions && is_small_addition && self.is_serving(id) {
                self.advance_revision(id);
                if !self.expired_services.contains(id) {
                    self.deferred_services.insert(id.clone());
                }
            } else {
                self.invalidate(id);
            }
        }
    }

    /// Replaces the set of unreachable paths. Returns whether the set has changed.
    pub fn set_unreachable(&mut self, view: &ClusterView, unreachable: BTreeSet<PathId>) -> bool {
        let changed = self.unreachable.symmetric_difference(&unreachable);
        let changed: BTreeSet<_> = changed.map(|path| path.peer).collect();
        self.selected.unreachable = Arc::new(unreachable);
        for (node, peer) in &view.peers {
            if changed.contains(&peer.index) {
                self.invalidate_node(node);
            }
        }
        !changed.is_empty()
    }

    /// Sets the site of the remote node `node`.
    pub fn set_site(&mut self, node: NodeId, site: Option<RemoteSite>) {
        if self.sites.get(&node) == site.as_ref() {
            return;
        }
        self.selected.sites.set(node, site);
        for id in self.services_on(&node) {
            if self.site_services.contains(&id) {
                self.invalidate(&id);
            }
        }
    }

    /// Iterates over the data paths to the remote backends in the `hosted` networks.
    pub fn paths(
        &self,
        view: &ClusterView,
        hosted: &BTreeSet<Vni>,
    ) -> impl Iterator<Item = PathId> {
        self.nodes.iter().flat_map(move |(node, entry)| {
            let has_backend = |network: &&Vni| {
                let found = (entry.services).binary_search_by_key(*network, |it| it.network);
                found.is_ok()
            };
            let networks = hosted.iter().filter(has_backend);
            networks.filter_map(move |network| path_to(view, *network, *node))
        })
    }

    /// Returns the data plane's services as of the last call to [`Self::update_desired`].
    pub const fn desired(&self) -> &ServiceTable {
        &self.desired
    }

    /// Updates the data plane's services for the `hosted` networks, each with the backends that
    /// should receive new connections. Returns whether any service has changed since the last call,
    /// even in another network.
    pub fn update_desired(&mut self, view: &ClusterView, hosted: &BTreeSet<Vni>) -> bool {
        self.follow_view(view, hosted);
        let has_changed = !self.stale_services.is_empty();
        for id in std::mem::take(&mut self.stale_services) {
            let found = self.selected.get(&id).filter(|_| hosted.contains(&id.0));
            let parts = found.map(|(service, backends)| {
                let is_node_drained = |node: &NodeId| self.drained_nodes.contains(node);
                let mut assessed = self.assess_with(view, service, backends, is_node_drained);
                if preferred_site(view, service).is_some() {
                    self.infer_pending_sites(service, &mut assessed);
                }
                selection::desired_services(service, &assessed)
            });
            self.desired.set(id, parts.unwrap_or_default());
        }
        has_changed
    }

    /// Counts a backend whose site is [pending](RemoteSite::Pending) as in the local site only if it
    /// received new connections before the agent restarted. The restart then leaves the selection,
    /// and with it the session affinity, unchanged.
    fn infer_pending_sites(&self, service: &ClusterService, backends: &mut [AssessedBackend<'_>]) {
        for assessed in backends {
            if self.sites.get(&assessed.backend.node) == Some(&RemoteSite::Pending) {
                let addresses = assessed.backend.addresses.iter();
                let restored =
                    addresses.filter_map(|it| self.restored.get(&(service.network, *it)));
                let mut active = restored.flatten().filter(|it| it.is_active);
                let own = &service.attributes.addresses;
                assessed.is_outside_site = !active.any(|it| own.contains(&it.address));
            }
        }
    }

    /// Invalidates the services that a change of the members, of the local site or of the hosted
    /// networks affects.
    fn follow_view(&mut self, view: &ClusterView, hosted: &BTreeSet<Vni>) {
        let site = site_of(&view.labels);
        if self.local_site.as_deref() != site {
            self.local_site = site.map(CompactString::from);
            for id in self.site_services.clone() {
                self.invalidate(&id);
            }
        }
        let peers = std::mem::replace(&mut self.peers, view.peers.clone());
        for peer in peers.diff(&view.peers) {
            self.invalidate_node(peer.key);
            match peer.new.is_some_and(is_drained) {
                true => self.drained_nodes.insert(*peer.key),
                false => self.drained_nodes.remove(peer.key),
            };
        }
        let new = hosted.iter().map(|it| (*it, path_kind(view, *it)));
        let old = std::mem::replace(&mut self.hosted, new.collect());
        let networks = old.keys().chain(hosted);
        let changed = networks.filter(|it| old.get(*it) != self.hosted.get(*it));
        let services = changed.flat_map(|it| self.index.in_network(*it));
        for id in services.cloned().collect::<Vec<_>>() {
            self.invalidate(&id);
        }
    }
}
