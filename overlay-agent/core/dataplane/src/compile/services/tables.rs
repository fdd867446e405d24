//! Adds the parts of services to the maps `services`, `service_ranges` and `backends`, and removes
//! them again.

use overlay_ebpf::abi::{AddressKey, BackendKey, Service, ServiceKey};
use overlay_primitives::shared_map::SharedMap;

use super::part::Part;
use crate::{compile::backend_list::BackendList, objects::MapEntries};

/// Maximum number of backends in one list. It bounds the binary search in the BPF programs.
pub const MAX_LIST_LEN: usize = BackendKey::MOST / 2;

/// The maximum numbers of desired entries in the maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// ClusterIP services are added only up to this number of entries in `services`. The leader
    /// limits the overlay's own services.
    pub ports: usize,
    pub backends: usize,
}

pub struct Tables<'a> {
    pub maps: &'a mut MapEntries,
    /// The number of parts that use each backend list. Parts with the same backends share a list.
    pub list_users: &'a mut SharedMap<u64, u32>,
    pub limits: Limits,
}

impl Tables<'_> {
    /// Returns the length of the longest list that can still be added.
    pub fn room(&self) -> usize {
        self.free_entries().min(MAX_LIST_LEN)
    }

    fn free_entries(&self) -> usize {
        (self.limits.backends).saturating_sub(self.maps.backends.len())
    }

    fn has_room_for<'k>(&self, keys: impl Iterator<Item = &'k ServiceKey>) -> bool {
        let services = &self.maps.services;
        services.len() + keys.filter(|it| !services.contains_key(*it)).count() <= self.limits.ports
    }

    /// Returns the sorted addresses in the active backend lists to which the first ports of `parts`
    /// refer.
    pub fn active_backends(&self, parts: &[Part<'_>]) -> Vec<AddressKey> {
        let mut addresses = Vec::new();
        for key in parts.iter().filter_map(|it| it.ports().into_keys().next()) {
            if let Some(service) = self.maps.services.get(&key) {
                let list = self.maps.backends.group(service.list, |it| it.list);
                addresses.extend(list.map(|(_, backend)| AddressKey {
                    vni: key.vni,
                    address: backend.bytes,
                }));
            }
        }
        addresses.sort_unstable();
        addresses
    }

    /// Adds a part, except for its fragment hint. Returns the value that refers to `list`, or `None`
    /// if the part does not fit.
    pub fn add(&mut self, part: Part<'_>, list: &BackendList) -> Option<Service> {
        let (value, ports) = (part.value(list), part.ports());
        let users = self.list_users.get(&value.list).copied().unwrap_or(0);
        let fits =
            list.backend_count() <= MAX_LIST_LEN && list.entry_count() <= self.free_entries();
        if (users == 0 && !fits)
            || (part.orchestrated.is_some() && !self.has_room_for(ports.keys()))
        {
            return None;
        }
        self.list_users.insert(value.list, users + 1);
        if users == 0 {
            self.maps.backends.extend(list.entries(value.list));
        }
        let with_target = |target_port| Service {
            target_port,
            ..value
        };
        for (key, target) in ports {
            self.maps.services.insert(key, with_target(target));
        }
        for (key, offset) in part.ranges() {
            self.maps.service_ranges.insert(key, with_target(offset));
        }
        Some(value)
    }

    /// Adds a [fragment hint](Part::fragment_hint). Returns whether it fits.
    pub fn add_hint(&mut self, key: ServiceKey, value: Service) -> bool {
        let fits = self.has_room_for([&key].into_iter());
        if fits {
            self.maps.services.insert(key, value);
        }
        fits
    }

    /// Removes a part that was added with `list`, including its fragment hint.
    pub fn remove(&mut self, part: Part<'_>, list: &BackendList) {
        for key in part.ports().into_keys().chain(part.fragment_hint()) {
            self.maps.services.remove(&key);
        }
        for (key, _) in part.ranges() {
            self.maps.service_ranges.remove(&key);
        }
        let id = list.id();
        if let Some(users @ 2..) = self.list_users.remove(&id) {
            self.list_users.insert(id, users - 1);
            return;
        }
        for (key, _) in list.entries(id) {
            self.maps.backends.remove(&key);
        }
    }
}
