//! The services with their backends, as a value that is cheap to clone and to compare.

use std::{collections::BTreeSet, sync::Arc};

use overlay_cluster::{
    id::NodeId,
    member::Availability,
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_dataplane::routing::service_table::{NetworkAddress, ServiceId};
use overlay_ebpf::abi::Vni;
use overlay_paths::probe::PathId;
use overlay_primitives::shared_map::SharedMap;

use super::Backend;
use crate::{
    drain::{Drain, DrainKey},
    index::ServiceIndex,
    row::{ClusterService, Preference},
    selection::AssessedBackend,
    site::{RemoteSite, site_of},
};

/// The services in a node's view, with their selected backends. A clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub struct SelectedBackends {
    pub(super) index: ServiceIndex,
    pub(super) entries: SharedMap<ServiceId, Entry>,
    pub(super) unreachable: Arc<BTreeSet<PathId>>,
    /// The sites of the other nodes. A node without a site has no entry.
    pub(super) sites: SharedMap<NodeId, RemoteSite>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Changes whenever the result of [`SelectedBackends::assess`] may change.
    pub revision: u64,
    pub service: Arc<ClusterService>,
    /// Sorted by node.
    pub backends: Arc<Vec<Backend>>,
}

pub(super) fn is_drained(peer: &ViewPeer) -> bool {
    peer.availability == Availability::Drain
}

/// Returns the site whose backends `service` prefers on the node of `view`.
pub(super) fn preferred_site<'a>(
    view: &'a ClusterView,
    service: &ClusterService,
) -> Option<&'a str> {
    match service.attributes.prefer {
        Preference::Any => None,
        Preference::Site => site_of(&view.labels),
    }
}

impl SelectedBackends {
    pub const fn index(&self) -> &ServiceIndex {
        &self.index
    }

    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn has_network(&self, network: Vni) -> bool {
        self.index.has_network(network)
    }

    pub fn service(&self, network: Vni, name: &str) -> Option<&ClusterService> {
        let id = (network, name.to_ascii_lowercase().into());
        self.index.get(&id).map(Arc::as_ref)
    }

    pub fn get(&self, id: &ServiceId) -> Option<(&ClusterService, &[Backend])> {
        let entry = self.entries.get(id)?;
        Some((&entry.service, &entry.backends))
    }

    /// Iterates over the services, each with its local and remote backends.
    pub fn iter(&self) -> impl Iterator<Item = (&ClusterService, std::slice::Iter<'_, Backend>)> {
        let entries = self.entries.values();
        entries.map(|it| (&*it.service, it.backends.iter()))
    }

    /// Iterates over the services whose attributes, backends or backend states may differ in `new`.
    pub fn changed<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = &'a ServiceId> {
        self.entries.diff(&new.entries).map(|it| it.key)
    }

    /// Iterates over the backends of the service that has `address`.
    pub fn behind(&self, address: NetworkAddress) -> impl Iterator<Item = &Backend> {
        let services = self.index.at(address).filter_map(|it| self.get(&it.id()));
        services.flat_map(|(_, backends)| backends)
    }

    /// Adds the node state, the drain and the readiness to each backend of `service`.
    pub fn assess<'a>(
        &self,
        view: &ClusterView,
        service: &ClusterService,
        backends: impl IntoIterator<Item = &'a Backend>,
    ) -> Vec<AssessedBackend<'a>> {
        let is_node_drained = |node: &NodeId| view.peers.get(node).is_some_and(is_drained);
        self.assess_with(view, service, backends, is_node_drained)
    }

    /// Like [`Self::assess`], for a caller that knows which nodes are drained.
    pub(super) fn assess_with<'a>(
        &self,
        view: &ClusterView,
        service: &ClusterService,
        backends: impl IntoIterator<Item = &'a Backend>,
        is_node_drained: impl Fn(&NodeId) -> bool,
    ) -> Vec<AssessedBackend<'a>> {
        let drains = self.index.drains();
        let site = preferred_site(view, service);
        let is_outside = |node: &NodeId, site: &str| match self.sites.get(node) {
            Some(RemoteSite::Named(name)) => name.as_str() != site,
            Some(RemoteSite::Pending) => false,
            None => *node != view.node,
        };
        let assess = |backend: &'a Backend| {
            let path = || super::path_to(view, service.network, backend.node);
            let drain = || {
                drains.get(&DrainKey {
                    network: service.network,
                    mac: backend.mac,
                    service: service.name.clone(),
                })
            };
            let readiness = backend.readiness.as_deref();
            AssessedBackend {
                backend,
                is_unreachable: !self.unreachable.is_empty()
                    && path().is_some_and(|path| self.unreachable.contains(&path)),
                is_drained: !drains.is_empty()
                    && drain().is_some_and(|drain| drain.matches(&Drain::of(backend))),
                is_node_drained: is_node_drained(&backend.node),
                is_outside_site: site.is_some_and(|site| is_outside(&backend.node, site)),
                runtime: readiness.map(|it| it.runtime).unwrap_or_default(),
                faults: readiness.and_then(|it| it.faults.get(&service.name)),
            }
        };
        backends.into_iter().map(assess).collect()
    }
}
