//! The services and drains in a table of rows, decoded and indexed. An update decodes only the rows
//! that have changed.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;

use super::{
    drain::{Drain, DrainKey},
    row::{ClusterService, MapEntryCount},
};
use crate::{
    cluster::rows::log::{Row, Rows},
    dataplane::routing::service_table::{NetworkAddress, ServiceId},
    shared_map::{SharedMap, SharedSet},
};

/// A clone shares its contents with the original.
#[derive(Debug, Clone, Default)]
pub struct ServiceIndex {
    rows: Rows,
    services: SharedMap<ServiceId, Arc<ClusterService>>,
    by_address: SharedSet<(NetworkAddress, CompactString)>,
    /// The services that have published ports.
    published: SharedSet<ServiceId>,
    drains: SharedMap<DrainKey, Drain>,
    map_entries: MapEntryCount,
}

/// The result of [`ServiceIndex::update`].
#[derive(Debug, Default)]
pub struct IndexChanges {
    /// The services that were added, changed or removed, each with its earlier value.
    pub services: Vec<(ServiceId, Option<Arc<ClusterService>>)>,
    /// The services whose drains have changed.
    pub drains: BTreeSet<ServiceId>,
}

impl ServiceIndex {
    /// Returns the index of `rows`. The more `rows` has in common with the rows of this index, the
    /// less work this takes.
    pub fn for_rows(&self, rows: &Rows) -> Self {
        let mut index = self.clone();
        index.update(rows);
        index
    }

    /// Makes this the index of `rows`.
    pub fn update(&mut self, rows: &Rows) -> IndexChanges {
        let old = std::mem::replace(&mut self.rows, rows.clone());
        let mut changes = IndexChanges::default();
        for row in old.diff(rows) {
            if let Some(key) = DrainKey::from_row_key(row.key) {
                let id = (key.network, key.service.as_str().into());
                if self.drains.set(key, row.new.map(|it| it.fields.read())) {
                    changes.drains.insert(id);
                }
            } else if let Some(id) = ClusterService::id_of_row(row.key) {
                let decode = |it: &Row| ClusterService::from_row(row.key, &it.fields);
                let new = row.new.and_then(decode);
                let before = self.services.get(&id).cloned();
                if before.as_deref() != new.as_ref() {
                    self.replace(&id, new);
                    changes.services.push((id, before));
                }
            }
        }
        changes
    }

    /// Adds or replaces a service, or removes it if `new` is `None`.
    fn replace(&mut self, id: &ServiceId, new: Option<ClusterService>) {
        let entry = |address: &IpAddr| ((id.0, *address), id.1.clone());
        if let Some(old) = self.services.remove(id) {
            for address in &old.attributes.addresses {
                self.by_address.remove(&entry(address));
            }
            self.published.remove(id);
            self.map_entries = self.map_entries - old.attributes.max_map_entries();
        }
        if let Some(new) = new {
            let addresses = new.attributes.addresses.iter();
            self.by_address.extend(addresses.map(entry));
            if !new.attributes.published.is_empty() {
                self.published.insert(id.clone());
            }
            self.map_entries = self.map_entries + new.attributes.max_map_entries();
            self.services.insert(id.clone(), Arc::new(new));
        }
    }

    pub const fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    pub fn has_network(&self, network: Vni) -> bool {
        self.in_network(network).next().is_some()
    }

    pub fn in_network(&self, network: Vni) -> impl Iterator<Item = &ServiceId> {
        self.services.group(network, |id| id.0).map(|(id, _)| id)
    }

    pub fn get(&self, id: &ServiceId) -> Option<&Arc<ClusterService>> {
        self.services.get(id)
    }

    /// Iterates over the services that have `address`. A valid cluster state has at most one.
    pub fn at(&self, address: NetworkAddress) -> impl Iterator<Item = &Arc<ClusterService>> {
        let names = self.by_address.group(address, |it| it.0);
        names.filter_map(move |(_, name)| self.get(&(address.0, name.clone())))
    }

    /// Iterates over the service addresses in a network, in ascending order.
    pub fn addresses(&self, network: Vni) -> impl Iterator<Item = IpAddr> {
        let entries = self.by_address.group(network, |it| it.0.0);
        entries.map(|((_, address), _)| *address)
    }

    /// Iterates over the services that have published ports, sorted by network and name.
    pub fn published(&self) -> impl Iterator<Item = &ClusterService> {
        let ids = self.published.iter();
        ids.filter_map(|id| self.get(id).map(Arc::as_ref))
    }

    pub const fn drains(&self) -> &SharedMap<DrainKey, Drain> {
        &self.drains
    }

    /// Returns an upper bound for the number of BPF map entries of all services.
    pub const fn map_entries(&self) -> MapEntryCount {
        self.map_entries
    }
}
