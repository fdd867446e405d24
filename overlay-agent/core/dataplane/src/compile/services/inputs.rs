//! The values on which the map entries of services depend, and the services that a change affects.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::{self, AddressKey, Vni};
use overlay_primitives::shared_map::SharedMap;

use super::part::Part;
use crate::{
    compile::backend_list::BackendList,
    objects::MapEntries,
    routing::{
        OrchestratorServices, Routing,
        service_table::{NetworkAddress, ServiceTable, addresses_of},
    },
    step::from_mapped_bytes,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inputs {
    services: ServiceTable,
    orchestrated: Option<OrchestratorServices>,
    /// The networks that have an entry in the `networks` map.
    networks: BTreeSet<u32>,
    /// The `addresses` map, which has an entry for every backend that this node can reach.
    addresses: SharedMap<AddressKey, abi::Address>,
    /// The host's own addresses.
    local_addresses: BTreeSet<IpAddr>,
}

impl Inputs {
    pub fn new(routing: &Routing, local_addresses: &BTreeSet<IpAddr>, maps: &MapEntries) -> Self {
        Self {
            services: routing.services.clone(),
            orchestrated: routing.orchestrated.clone(),
            networks: maps.networks.keys().map(|key| key.vni).collect(),
            addresses: maps.addresses.clone(),
            local_addresses: local_addresses.clone(),
        }
    }

    /// Iterates over the tables of services, each with the value for [`Part::kubernetes`].
    fn tables(&self) -> impl Iterator<Item = (&ServiceTable, Option<&OrchestratorServices>)> {
        let cluster_ips = self.orchestrated.iter().map(|it| (&it.services, Some(it)));
        std::iter::once((&self.services, None)).chain(cluster_ips)
    }

    /// Whether a part gets map entries. A ClusterIP that the host holds gets none, so that its
    /// traffic reaches the process that listens on the host, such as NodeLocal DNSCache.
    fn is_served(&self, part: &Part<'_>) -> bool {
        let (vni, address) = (part.service.vni, part.address);
        let is_left_to_host = part.orchestrated.is_some_and(|state| {
            self.local_addresses.contains(&address) && !state.is_external_address((vni, address))
        });
        self.networks.contains(&vni.get()) && !is_left_to_host
    }

    /// Iterates over all parts, starting with those of the overlay's own services.
    pub fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let services = (self.tables())
            .flat_map(|(table, orchestrated)| table.iter().map(move |it| (it, orchestrated)));
        let parts = services.flat_map(|(service, orchestrated)| {
            service.addresses.iter().map(move |&address| Part {
                service,
                address,
                orchestrated,
            })
        });
        parts.filter(|part| self.is_served(part))
    }

    /// Iterates over the parts that have one address, in the order of [`Self::parts`].
    pub fn parts_at(&self, (vni, address): NetworkAddress) -> impl Iterator<Item = Part<'_>> {
        let parts = self.tables().flat_map(move |(table, orchestrated)| {
            table.at((vni, address)).map(move |service| Part {
                service,
                address,
                orchestrated,
            })
        });
        parts.filter(|part| self.is_served(part))
    }

    /// Returns the reachable backends of a part. `reachable` is a sorted list of addresses that are
    /// known to be reachable, which saves their lookups in the much larger `addresses` map.
    pub fn backends(&self, part: Part<'_>, reachable: &[AddressKey]) -> BackendList {
        BackendList::new(part.service, part.address, |key| {
            reachable.binary_search(key).is_ok() || self.addresses.contains_key(key)
        })
    }

    /// Returns the sorted addresses that are reachable in only one of the two inputs, or none if
    /// `new` has no services.
    pub fn toggled_addresses(&self, new: &Self) -> Vec<AddressKey> {
        if new.tables().all(|(table, _)| table.is_empty()) {
            return Vec::new();
        }
        let changed = self.addresses.diff(&new.addresses);
        let toggled = changed.filter(|it| it.old.is_some() != it.new.is_some());
        toggled.map(|it| *it.key).collect()
    }

    /// Returns the service addresses whose entries may differ in `new`, or `None` if any may.
    /// `toggled` must be the result of [`Self::toggled_addresses`].
    pub fn affected(&self, new: &Self, toggled: &[AddressKey]) -> Option<BTreeSet<NetworkAddress>> {
        let network = |it: &Self| it.orchestrated.as_ref().map(|it| it.cluster_ip_rules.vni);
        if self.networks != new.networks || network(self) != network(new) {
            return None;
        }
        let mut affected = BTreeSet::new();
        for ((before, _), (after, _)) in self.tables().zip(new.tables()) {
            for id in before.changed(after) {
                affected.extend(addresses_of(before.get(id)).chain(addresses_of(after.get(id))));
            }
        }
        if let Some((before, after)) = self.orchestrated.as_ref().zip(new.orchestrated.as_ref()) {
            let vni = after.cluster_ip_rules.vni;
            for details in before.details.diff(&after.details) {
                let id = (vni, details.key.as_str().into());
                affected.extend(addresses_of(after.services.get(&id)));
            }
            let local = (self.local_addresses).symmetric_difference(&new.local_addresses);
            affected.extend(local.map(|address| (vni, *address)));
        }
        for key in toggled {
            if let Ok(vni) = Vni::new(key.vni) {
                let backend = (vni, from_mapped_bytes(&key.address));
                affected.extend(new.tables().flat_map(|(table, _)| table.fronting(backend)));
            }
        }
        Some(affected)
    }
}
