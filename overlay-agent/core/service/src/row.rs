//! The representation of a service in the cluster state: a row whose subject is the service's
//! network and whose name is the service's name.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    ops::{Add, Sub},
};

use overlay_cluster::{
    names::Labels,
    rows::{ManagerRowValue, RowReaders, RowValue, log::Rows, network_row::NetworkRow},
};
use overlay_ebpf::abi::AddressKey;
use overlay_primitives::address::{
    port::{Protocol, PublishedPort},
    service_port::ServicePort,
};
use serde::{Deserialize, Deserializer, Serialize};

use super::http_check::{HealthCheck, HttpCheck};

/// The network label that lists the services to create together with the network, separated by
/// commas.
pub const INITIAL_SERVICES_LABEL: &str = "overlay.services";
/// The endpoint label that holds the ID of a Docker Swarm task's service. A service that selects by
/// this label represents the Swarm service.
pub const SWARM_SERVICE_LABEL: &str = "overlay.swarm-service";

/// Returns the names in a network's [`INITIAL_SERVICES_LABEL`].
pub fn initial_services(labels: &Labels) -> Vec<&str> {
    let names = labels.get(INITIAL_SERVICES_LABEL);
    names.map_or_else(Vec::new, |it| it.split(',').collect())
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceAttributes {
    /// The service's virtual addresses, one for each IP family of the network.
    pub addresses: Vec<IpAddr>,
    /// The service's ports. If empty, every port is forwarded to the same port on the backends.
    #[serde(flatten, with = "super::port_fields")]
    pub ports: BTreeSet<ServicePort>,
    /// The labels that an endpoint must have to be a backend. If empty, the backends are the
    /// endpoints whose name or alias equals the service's name.
    pub selector: Labels,
    pub affinity: Affinity,
    #[serde(deserialize_with = "Preference::deserialize_or_any")]
    pub prefer: Preference,
    /// The host ports that the routing mesh forwards to the service's ports.
    pub published: BTreeSet<PublishedPort>,
    /// The labels that a node must have to open the published ports. If empty, every node does.
    pub publish_on: Labels,
    #[serde(deserialize_with = "HealthCheck::deserialize_or_none")]
    pub health: HealthCheck,
    /// The network aliases of a Docker Swarm service, in lower case. Services may share an alias.
    pub aliases: BTreeSet<String>,
}

impl ServiceAttributes {
    /// Returns the ID of the Docker Swarm service that this service represents.
    pub fn orchestrator_service(&self) -> Option<&str> {
        self.selector.get(SWARM_SERVICE_LABEL)
    }

    /// Returns the HTTP health check with the backend port to which it connects. The port defaults
    /// to the target of the lowest TCP port, or to 80 if the service declares no TCP port.
    pub fn http_check(&self) -> Option<(&HttpCheck, u16)> {
        let HealthCheck::Http(check) = &self.health else {
            return None;
        };
        let first = self.ports.iter().find(|it| it.protocol == Protocol::Tcp);
        let port = check.port.or(first.map(|it| it.target));
        Some((check, port.map_or(80, u16::from)))
    }

    /// Returns an upper bound for the service's number of BPF map entries.
    pub fn max_map_entries(&self) -> MapEntryCount {
        let any = AddressKey {
            vni: 0,
            address: [0; 16],
        };
        let ranges = self.ports.iter().filter(|it| !it.ports().is_single());
        let singles = self.ports.len() - ranges.clone().count();
        let blocks = ranges.flat_map(|port| port.range_keys(any)).count();
        MapEntryCount {
            total: self.addresses.len() * ((singles + blocks).max(2) + 1),
            ranges: self.addresses.len() * blocks,
        }
    }
}

/// A number of entries in the BPF maps `services` and `service_ranges`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MapEntryCount {
    /// The entries in both maps.
    pub total: usize,
    /// The entries in `service_ranges`.
    pub ranges: usize,
}

impl Add for MapEntryCount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            total: self.total + other.total,
            ranges: self.ranges + other.ranges,
        }
    }
}

impl Sub for MapEntryCount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            total: self.total - other.total,
            ranges: self.ranges - other.ranges,
        }
    }
}

/// The session affinity of a service, which determines the connections that share a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Affinity {
    #[default]
    None,
    /// Connections from the same client address go to the same backend.
    Client,
}

/// The backends that a service prefers for new connections, among those that are equally ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preference {
    #[default]
    Any,
    /// The backends in the [site](super::site) of the client's node.
    Site,
}

impl Preference {
    pub const fn is_any(&self) -> bool {
        matches!(self, Self::Any)
    }

    /// Deserializes a preference from a row. A preference that a later release has added reads as
    /// [`Self::Any`], because an error would discard the whole service.
    fn deserialize_or_any<'de, D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(from)?;
        Ok(serde_json::from_value(value).unwrap_or_default())
    }
}

impl RowValue for ServiceAttributes {
    const KIND: &'static str = "service";
}

impl ManagerRowValue for ServiceAttributes {
    const READERS: RowReaders = RowReaders::Nodes;
}

pub type ClusterService = NetworkRow<ServiceAttributes>;

/// Iterates over all services, sorted by network and name.
pub fn all_services(rows: &Rows) -> impl Iterator<Item = ClusterService> {
    rows.iter()
        .filter_map(|(key, row)| ClusterService::from_row(key, &row.fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_unknown_preference_keeps_the_rest_of_the_service() {
        for (field, expected) in [
            ("", Preference::Any),
            (r#", "prefer": "site""#, Preference::Site),
            (r#", "prefer": "rack""#, Preference::Any),
        ] {
            let text = format!(r#"{{"affinity": "client"{field}}}"#);
            let read: ServiceAttributes = serde_json::from_str(&text).unwrap();
            assert_eq!((read.affinity, read.prefer), (Affinity::Client, expected));
        }
    }
}
