//! The representation of a floating address in the cluster state: a row whose subject is its
//! network. Any endpoint of a chosen set may take the address, one endpoint at a time.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use crate::{
    names::Labels,
    rows::{ManagerRowValue, RowReaders, RowValue, log::Rows, network_row::NetworkRow},
};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FloatingAttributes {
    /// One address for each IP family of the network. Each address moves separately.
    pub addresses: Vec<IpAddr>,
    /// The names or aliases of the endpoints that may take the addresses.
    pub endpoints: BTreeSet<String>,
    /// The labels with which any other endpoint may take the addresses. An empty selector matches
    /// no endpoint.
    pub selector: Labels,
}

impl RowValue for FloatingAttributes {
    const KIND: &'static str = "floating address";
}

impl ManagerRowValue for FloatingAttributes {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl FloatingAttributes {
    /// Whether an endpoint with this name, these aliases and these labels may take the addresses.
    pub fn allows(&self, name: &str, aliases: &BTreeSet<String>, labels: &Labels) -> bool {
        let is_listed = |name: &str| {
            self.endpoints
                .iter()
                .any(|it| it.eq_ignore_ascii_case(name))
        };
        let mut required = self.selector.iter();
        is_listed(name)
            || aliases.iter().any(|alias| is_listed(alias))
            || !self.selector.is_empty()
                && required.all(|(key, value)| labels.get(key) == Some(value))
    }
}

pub type ClusterFloating = NetworkRow<FloatingAttributes>;

/// Iterates over all floating addresses, sorted by network and name.
pub fn all_floating(rows: &Rows) -> impl Iterator<Item = ClusterFloating> {
    rows.iter()
        .filter_map(|(key, row)| ClusterFloating::from_row(key, &row.fields))
}

/// Iterates over the floating addresses in a network, each with its name.
pub fn floating_addresses(rows: &Rows, network: Vni) -> impl Iterator<Item = (IpAddr, String)> {
    ClusterFloating::in_network(rows, network).flat_map(|floating| {
        let addresses = floating.attributes.addresses.into_iter();
        addresses.map(move |address| (address, floating.name.clone()))
    })
}

/// Returns the name of the floating address `address` in `network`, if it is one.
pub fn floating_by_address(rows: &Rows, network: Vni, address: IpAddr) -> Option<String> {
    floating_addresses(rows, network).find_map(|(own, name)| (own == address).then_some(name))
}
