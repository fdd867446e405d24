//! Backends that an operator has drained. Each is a row of the service's network.
//!
//! A drain is a row in the Raft log, so it works while the backend's agent is down. Container
//! runtimes reuse names and addresses, so the row refers to a random instance number that the
//! backend's node publishes. The leader deletes the row once gossip shows that this instance is
//! gone.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::NodeId,
    rows::{
        ManagerRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{RowWrite, Rows},
    },
};
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

use super::backends::Backend;

/// Identifies the drained endpoint among all endpoints that ever have its MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Drain {
    pub node: Option<NodeId>,
    /// The endpoint's [instance](super::readiness::EndpointReadiness::instance). Release 0.4
    /// publishes none.
    pub instance: Option<u64>,
}

impl RowValue for Drain {
    const KIND: &'static str = "drain";
}

impl ManagerRowValue for Drain {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Drain {
    pub fn of(backend: &Backend) -> Self {
        Self {
            node: Some(backend.node),
            instance: backend.readiness.as_ref().map(|it| it.instance),
        }
    }

    /// Whether both values can refer to the same endpoint. An unknown instance matches any other,
    /// so that a drain stays in effect while a restarted agent waits for gossip.
    pub fn matches(&self, other: &Self) -> bool {
        let instances = self.instance.zip(other.instance);
        self.node == other.node && instances.is_none_or(|(one, other)| one == other)
    }
}

/// A backend of one service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DrainKey {
    pub network: Vni,
    pub mac: MacAddr,
    pub service: String,
}

impl DrainKey {
    pub fn row_key(&self) -> RowKey {
        let name = format!("{} {}", self.service, self.mac);
        RowKey::new::<Drain>(RowSubject::Network(self.network), &name)
    }

    pub(super) fn from_row_key(key: &RowKey) -> Option<Self> {
        let RowSubject::Network(network) = key.of else {
            return None;
        };
        let parts = (key.kind == Drain::KIND).then(|| key.name.split_once(' '));
        let (service, mac) = parts.flatten()?;
        Some(Self {
            network,
            mac: mac.parse().ok()?,
            service: service.to_owned(),
        })
    }

    /// Adds a change to `write` that stores `drain` for this backend, or deletes the row if `drain`
    /// is `None`.
    pub fn add_to_write(&self, drain: Option<Drain>, rows: &Rows, write: &mut RowWrite) {
        let key = self.row_key();
        let mut change = RowWrite::set(rows, key.of, &key.name, &drain.unwrap_or_default());
        if drain.is_none() {
            change.rows.insert(key, None);
        }
        write.expected_versions.extend(change.expected_versions);
        write.rows.extend(change.rows);
    }
}

pub fn all_drains(rows: &Rows) -> BTreeMap<DrainKey, Drain> {
    rows.iter()
        .filter_map(|(key, row)| Some((DrainKey::from_row_key(key)?, row.fields.read())))
        .collect()
}
