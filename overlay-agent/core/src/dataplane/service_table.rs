//! The services of a desired data plane, in a table that is cheap to clone and to compare.

use std::sync::Arc;

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::routing::DesiredService;
use crate::shared_map::SharedMap;

/// The network and the name of a service.
pub type ServiceId = (Vni, CompactString);

/// Services sorted by network and name. A service consists of one or more parts, because its
/// addresses and ports can have different backends. Parts with the same address are adjacent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceTable(SharedMap<ServiceId, Arc<Vec<DesiredService>>>);

impl ServiceTable {
    /// Returns the number of services.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the parts of all services.
    pub fn iter(&self) -> impl Iterator<Item = &DesiredService> + Clone {
        self.by_service().flatten()
    }

    /// Iterates over the services, each as a list of its parts.
    pub fn by_service(&self) -> impl Iterator<Item = &[DesiredService]> + Clone {
        self.0.values().map(|parts| parts.as_slice())
    }

    /// Returns the parts of a service, or none if the service does not exist.
    pub fn get(&self, id: &ServiceId) -> &[DesiredService] {
        self.0.get(id).map_or(&[], |parts| parts.as_slice())
    }

    /// Replaces the parts of a service, or removes the service if `parts` is empty. Returns whether
    /// the table has changed.
    pub fn set(&mut self, id: ServiceId, mut parts: Vec<DesiredService>) -> bool {
        parts.shrink_to_fit();
        self.0.set(id, (!parts.is_empty()).then(|| Arc::new(parts)))
    }

    /// See [`SharedMap::update_to`].
    pub fn update_to(&mut self, new: &Self) {
        self.0.update_to(&new.0);
    }

    /// Iterates over the services that differ between this table and `new`.
    pub fn changed<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = &'a ServiceId> {
        self.0.diff(&new.0).map(|difference| difference.key)
    }
}

impl FromIterator<DesiredService> for ServiceTable {
    fn from_iter<I: IntoIterator<Item = DesiredService>>(parts: I) -> Self {
        let mut parts: Vec<_> = parts.into_iter().collect();
        parts.sort_by(|a, b| (a.vni, &a.name).cmp(&(b.vni, &b.name)));
        let services = parts.chunk_by(|a, b| (a.vni, &a.name) == (b.vni, &b.name));
        let entry = |parts: &[DesiredService]| (parts[0].id(), Arc::new(parts.to_vec()));
        Self(services.map(entry).collect())
    }
}

impl From<Vec<DesiredService>> for ServiceTable {
    fn from(parts: Vec<DesiredService>) -> Self {
        parts.into_iter().collect()
    }
}

/// The serialized form is the list of all parts.
impl Serialize for ServiceTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Vec::from_iter(self.iter()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ServiceTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<DesiredService>::deserialize(deserializer).map(Self::from)
    }
}
