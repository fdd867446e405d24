//! What managers store of a service: a row of its network, which has the service's name.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use crate::{
    address::service_port::ServicePort,
    cluster::{
        names::Labels,
        rows::{
            ManagerRowValue, RowKey, RowReaders, RowSubject, RowValue,
            log::{self, RowWrite, Rows},
        },
    },
};

/// Label of a network with the names of the services that are made with it, with commas between them.
pub const INITIAL_SERVICES_LABEL: &str = "overlay.services";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceAttributes {
    /// One of each family of the network.
    pub addresses: Vec<IpAddr>,
    /// Without any, each port leads to the same one of the backends.
    pub ports: BTreeSet<ServicePort>,
    /// The labels of its backends. Without any, they are the endpoints that have its name.
    pub selector: Labels,
    pub affinity: Affinity,
}

/// Which connections have the same backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Affinity {
    #[default]
    None,
    /// Those of one address.
    Client,
}

impl RowValue for ServiceAttributes {
    const KIND: &'static str = "service";
}

impl ManagerRowValue for ServiceAttributes {
    const READERS: RowReaders = RowReaders::Nodes;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterService {
    pub network: Vni,
    /// In lower case.
    pub name: String,
    pub attributes: ServiceAttributes,
}

impl ClusterService {
    pub fn key(network: Vni, name: &str) -> RowKey {
        RowKey::new::<ServiceAttributes>(RowSubject::Network(network), name)
    }

    /// `None` if the row is of another kind.
    pub(super) fn from_row(key: &RowKey, fields: &crate::cluster::rows::RowFields) -> Option<Self> {
        match key.of {
            RowSubject::Network(network) if key.kind == ServiceAttributes::KIND => Some(Self {
                network,
                name: key.name.to_string(),
                attributes: fields.read(),
            }),
            _ => None,
        }
    }

    pub fn by_name(rows: &Rows, network: Vni, name: &str) -> Option<Self> {
        let (key, row) = rows.get_key_value(&Self::key(network, name))?;
        Self::from_row(key, &row.fields)
    }

    pub fn to_row_write(&self, rows: &Rows) -> RowWrite {
        let network = RowSubject::Network(self.network);
        RowWrite::set(rows, network, &self.name, &self.attributes)
    }

    pub fn to_row_removal(&self, rows: &Rows) -> RowWrite {
        let mut write = self.to_row_write(rows);
        write.rows.values_mut().for_each(|row| *row = None);
        write
    }
}

/// Ascending by network and name.
pub fn all_services(rows: &Rows) -> impl Iterator<Item = ClusterService> {
    rows.iter()
        .filter_map(|(key, row)| ClusterService::from_row(key, &row.fields))
}

/// The addresses of a network's services, each with the name of its own.
pub fn service_addresses(rows: &Rows, network: Vni) -> impl Iterator<Item = (IpAddr, String)> {
    let rows = log::for_subject(rows, RowSubject::Network(network));
    let services = rows.filter_map(|(key, row)| ClusterService::from_row(key, &row.fields));
    services.flat_map(
        |ClusterService {
             name, attributes, ..
         }| {
            let addresses = attributes.addresses.into_iter();
            addresses.map(move |address| (address, name.clone()))
        },
    )
}

/// The name of the service that has an address.
pub fn service_by_address(rows: &Rows, network: Vni, address: IpAddr) -> Option<String> {
    service_addresses(rows, network).find_map(|(own, name)| (own == address).then_some(name))
}
