//! Lets a router that responds to probes report that it cannot forward.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    rows::{NodeRowValue, RowKey, RowSubject, RowValue},
};
use overlay_gossip::record::RecordKey;
use serde::{Deserialize, Serialize};

/// The gossip row in which a router lists what it lacks. The senders then prefer another router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RouterFaults {
    /// The fixed addresses that no interface of the host has.
    pub addresses: BTreeSet<IpAddr>,
    /// The LANs to which the host has lost its link.
    pub lans: BTreeSet<IpNet>,
}

impl RowValue for RouterFaults {
    const KIND: &'static str = "router faults";
}

impl NodeRowValue for RouterFaults {}

impl RouterFaults {
    pub fn record_key(node: NodeId) -> RecordKey {
        RecordKey::Row(RowKey::new::<Self>(RowSubject::Node(node), "").hash())
    }
}
