//! The labels, aliases and published ports that a node gossips for each endpoint, in addition to its
//! [`EndpointRecord`](overlay_gossip::record::EndpointRecord).

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    names::Labels,
    rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject, RowValue},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::address::port::PublishedPort;
use serde::{Deserialize, Serialize};

/// Maximum size of a row's value in bytes, so that the row fits in a gossip record. Larger
/// attributes are split across several rows.
const MAX_ROW_BYTES: usize = 768;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointAttributes {
    labels: BTreeMap<String, String>,
    /// The endpoint's DNS aliases, such as a service name that many containers share.
    pub names: BTreeSet<String>,
    /// The ports that the endpoint publishes on its node. Only `overlay policy explain` reads them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<PublishedPort>,
}

impl RowValue for EndpointAttributes {
    const KIND: &'static str = "endpoint";
}

impl NodeRowValue for EndpointAttributes {}

impl EndpointAttributes {
    pub fn new(labels: Labels, names: BTreeSet<String>) -> Self {
        Self {
            labels: labels.into(),
            names,
            ports: BTreeSet::new(),
        }
    }

    pub fn with_ports(ports: impl IntoIterator<Item = PublishedPort>) -> Self {
        Self {
            ports: ports.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Returns the endpoint's labels, or an empty set if any label is invalid. The labels come from
    /// another node and are not trusted.
    pub fn labels(&self) -> Labels {
        Labels::new(self.labels.clone()).unwrap_or_default()
    }

    /// Returns the key of one of an endpoint's attribute rows. `group` separates attributes that
    /// become known at different times, and `part` numbers the rows within a group.
    pub fn key(vni: Vni, mac: MacAddr, group: &str, part: usize) -> RowKey {
        RowKey::new::<Self>(
            RowSubject::Endpoint { vni, mac },
            &format!("{group} {part}"),
        )
    }

    /// Splits the attributes into rows of at most [`MAX_ROW_BYTES`]. Readers recombine them with
    /// [`Self::merge`].
    pub fn into_rows(self, vni: Vni, mac: MacAddr, group: &str) -> Vec<NodeRow> {
        let labels = self.labels.into_iter().map(|(key, value)| Self {
            labels: [(key, value)].into(),
            ..Self::default()
        });
        let names = self.names.into_iter().map(|name| Self {
            names: [name].into(),
            ..Self::default()
        });
        let ports = self.ports.into_iter().map(|port| Self::with_ports([port]));
        let mut parts: Vec<Self> = Vec::new();
        for one in labels.chain(names).chain(ports) {
            match parts.last_mut() {
                Some(last)
                    if RowFields::from_value(&last.clone().merge(one.clone())).len()
                        <= MAX_ROW_BYTES =>
                {
                    *last = std::mem::take(last).merge(one);
                }
                _ => parts.push(one),
            }
        }
        let parts = parts.iter().enumerate();
        let row = |(number, part)| NodeRow {
            key: Self::key(vni, mac, group, number),
            fields: RowFields::from_value(part),
        };
        parts.map(row).collect()
    }

    pub fn merge(mut self, other: Self) -> Self {
        self.labels.extend(other.labels);
        self.names.extend(other.names);
        self.ports.extend(other.ports);
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn large_endpoint_attributes_are_split_into_rows_within_the_size_limit(
            labels in proptest::collection::btree_map("[!-<>-~]{1,64}", "[ -~]{0,128}", 0..32),
            names in proptest::collection::btree_set("[a-z]{1,63}", 0..20),
            ports in proptest::collection::btree_set(1..=u16::MAX, 0..200),
        ) {
            let ports = ports.iter().map(|it| format!("{it}:80/udp").parse().expect("a port")).collect();
            let attributes = EndpointAttributes { labels, names, ports };
            let (vni, mac) = (Vni::new(4097).expect("a VNI"), MacAddr([2; 6]));
            let rows = attributes.clone().into_rows(vni, mac, "all");
            prop_assert_eq!(rows.is_empty(), attributes == EndpointAttributes::default());
            let mut read = EndpointAttributes::default();
            for row in &rows {
                prop_assert!(row.fields.len() <= MAX_ROW_BYTES, "{}", row.fields.len());
                read = read.merge(row.read().expect("an endpoint attributes row"));
            }
            prop_assert_eq!(read, attributes);
        }
    }
}
