//! The services and drains in a table of rows, decoded and indexed. An update decodes only the rows
//! that have changed.

use std::{cmp::Ordering, collections::BTreeSet, net::IpAddr, sync::Arc};

use compact_str::CompactString;
use ipnet::IpNet;
use overlay_cluster::rows::log::{Row, Rows};
use overlay_dataplane::routing::service_table::{NetworkAddress, ServiceId};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    address::{
        family::{Family, address_to_u128},
        runs::Runs,
    },
    shared_map::{SharedMap, SharedSet},
};

use super::{
    drain::{Drain, DrainKey},
    row::{ClusterService, MapEntryCount},
};

/// A clone shares its contents with the original.
#[derive(Debug, Clone, Default)]
pub struct ServiceIndex {
    rows: Rows,
    services: SharedMap<ServiceId, Arc<ClusterService>>,
    by_address: SharedSet<(NetworkAddress, CompactString)>,
    /// Each alias, with the service that has it.
    by_alias: SharedSet<(CompactString, ServiceId)>,
    runs: Runs<(Vni, Family)>,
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
        if let Some(old) = self.services.remove(id) {
            for address in &old.attributes.addresses {
                self.set_address(id, *address, false);
            }
            for alias in &old.attributes.aliases {
                self.by_alias.remove(&(alias.into(), id.clone()));
            }
            self.published.remove(id);
            self.map_entries = self.map_entries - old.attributes.max_map_entries();
        }
        if let Some(new) = new {
            for address in &new.attributes.addresses {
                self.set_address(id, *address, true);
            }
            for alias in &new.attributes.aliases {
                self.by_alias.insert((alias.into(), id.clone()));
            }
            if !new.attributes.published.is_empty() {
                self.published.insert(id.clone());
            }
            self.map_entries = self.map_entries + new.attributes.max_map_entries();
            self.services.insert(id.clone(), Arc::new(new));
        }
    }

    /// Records whether the service `id` has `address`.
    fn set_address(&mut self, id: &ServiceId, address: IpAddr, has_address: bool) {
        let key = (id.0, address);
        let is_used = |index: &Self| index.by_address.group(key, |it| it.0).next().is_some();
        let was_used = is_used(self);
        self.by_address.set((key, id.1.clone()), has_address);
        if is_used(self) == was_used {
            return;
        }
        let number = address_to_u128(address);
        self.runs
            .toggle((id.0, Family::from_address(address)), (number, number));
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

    /// Returns the services of `network` that have the lower-case `alias`.
    pub fn with_alias(&self, network: Vni, alias: &str) -> Vec<&ServiceId> {
        let position = |it: &(CompactString, ServiceId)| (&*it.0, it.1.0).cmp(&(alias, network));
        let entries = self.by_alias.group(Ordering::Equal, position);
        entries.map(|(_, id)| id).collect()
    }

    /// Returns the lowest service address in `block`.
    pub fn first_address_in(&self, network: Vni, block: IpNet) -> Option<IpAddr> {
        let first = block.network();
        let position = |address: IpAddr| match block.contains(&address) {
            true => Ordering::Equal,
            false => address.cmp(&first),
        };
        let wanted = (network, Ordering::Equal);
        let mut entries = self
            .by_address
            .group(wanted, |it| (it.0.0, position(it.0.1)));
        entries.next().map(|((_, address), _)| *address)
    }

    /// Returns the first and the last address of each run of consecutive service addresses. The
    /// allocator assigns adjacent addresses, so there are usually few runs.
    pub fn address_runs(&self, network: Vni, family: Family) -> Vec<(u128, u128)> {
        self.runs.iter((network, family)).collect()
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use overlay_primitives::address::family::address_from_u128;
    use proptest::prelude::*;

    use super::*;
    use crate::row::ServiceAttributes;

    proptest! {
        #[test]
        fn address_lookups_agree_with_a_scan_of_all_services(
            changes in prop::collection::vec((0_u8..8, prop::option::of(0_u128..8)), 0..32),
            base in prop::sample::select(vec![0, u128::MAX - 7]),
        ) {
            let network = Vni::new(4096).unwrap();
            let address = |number| address_from_u128(Family::V6, number);
            let (mut index, mut numbers) = (ServiceIndex::default(), BTreeMap::new());
            for (name, offset) in changes {
                let number = offset.map(|it| base + it);
                let service = number.map(|number| ClusterService {
                    network,
                    name: name.to_string(),
                    attributes: ServiceAttributes {
                        addresses: vec![IpAddr::from([10, 0, 0, name]), address(number)],
                        ..ServiceAttributes::default()
                    },
                });
                index.replace(&(network, name.to_string().into()), service);
                numbers.insert(name, number);

                let used: BTreeSet<u128> = numbers.values().flatten().copied().collect();
                let used = Vec::from_iter(used);
                let runs = used.chunk_by(|a, b| b - a == 1);
                let runs = Vec::from_iter(runs.map(|run| (run[0], run[run.len() - 1])));
                prop_assert_eq!(index.address_runs(network, Family::V6), runs);
                let block = IpNet::new_assert(address(base + 2), 127);
                let first = used.iter().copied().map(address).find(|it| block.contains(it));
                prop_assert_eq!(index.first_address_in(network, block), first);
            }
        }
    }
}
