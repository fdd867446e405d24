//! The representation of a service in the cluster state: a row whose subject is the service's
//! network and whose name is the service's name.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use super::http_check::{HealthCheck, HttpCheck};
use crate::{
    address::{
        port::{Protocol, PublishedPort},
        service_port::ServicePort,
    },
    cluster::{
        names::Labels,
        rows::{ManagerRowValue, RowReaders, RowValue, log::Rows, network_row::NetworkRow},
    },
};

/// The network label that lists the services to create together with the network, separated by
/// commas.
pub const INITIAL_SERVICES_LABEL: &str = "overlay.services";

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
    /// The host ports that the routing mesh forwards to the service's ports.
    pub published: BTreeSet<PublishedPort>,
    /// The labels that a node must have to open the published ports. If empty, every node does.
    pub publish_on: Labels,
    #[serde(deserialize_with = "HealthCheck::deserialize_or_none")]
    pub health: HealthCheck,
}

impl ServiceAttributes {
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

/// Iterates over the service addresses in a network, each with the name of its service.
pub fn service_addresses(rows: &Rows, network: Vni) -> impl Iterator<Item = (IpAddr, String)> {
    ClusterService::in_network(rows, network).flat_map(
        |ClusterService {
             name, attributes, ..
         }| {
            let addresses = attributes.addresses.into_iter();
            addresses.map(move |address| (address, name.clone()))
        },
    )
}

/// Returns the name of the service that has `address` in `network`, if any.
pub fn service_by_address(rows: &Rows, network: Vni, address: IpAddr) -> Option<String> {
    service_addresses(rows, network).find_map(|(own, name)| (own == address).then_some(name))
}
