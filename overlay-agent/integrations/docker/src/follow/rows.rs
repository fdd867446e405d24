//! The rows that link the cluster to a swarm.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::NodeId,
    rows::{
        ManagerRowValue, NodeRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use serde::{Deserialize, Serialize};

/// Maximum number of entries in [`Followed::former`].
const MAX_FORMER_SWARMS: usize = 16;

/// The swarm that the cluster follows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Followed {
    /// The swarm's ID. It is empty if the cluster follows no swarm.
    pub swarm: String,
    /// The IDs of the dissolved swarms that the cluster used to follow, the most recent first.
    pub former: Vec<String>,
}

impl RowValue for Followed {
    const KIND: &'static str = "followed-swarm";
}

impl ManagerRowValue for Followed {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Followed {
    pub fn read(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    /// Returns the write that makes the cluster follow `swarm`, or no swarm.
    pub fn change(rows: &Rows, swarm: Option<&str>) -> RowWrite {
        let Self {
            swarm: before,
            mut former,
        } = Self::read(rows);
        if let Some(swarm) = swarm {
            former.insert(0, before);
            former.retain(|it| !it.is_empty() && it != swarm);
            former.truncate(MAX_FORMER_SWARMS);
        }
        let swarm = swarm.unwrap_or_default().to_owned();
        RowWrite::set(rows, RowSubject::Cluster, "", &Self { swarm, former })
    }
}

/// The swarm node on which a member has proven to run.
///
/// The row's name is the member's ID. Its subject is the cluster, so that a manager can write the
/// row before the member exists. An admitted host is therefore never without a binding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Binding {
    pub swarm: String,
    pub node: String,
    /// Whether a host with another key is trying to take the member's place.
    pub is_replaced: bool,
}

impl RowValue for Binding {
    const KIND: &'static str = "swarm-node";
}

impl ManagerRowValue for Binding {
    const READERS: RowReaders = RowReaders::Nodes;
}

pub type Bindings = BTreeMap<NodeId, Binding>;

impl Binding {
    pub fn new(swarm: &str, node: &str) -> Self {
        Self {
            swarm: swarm.to_owned(),
            node: node.to_owned(),
            is_replaced: false,
        }
    }

    /// Returns the bindings to all swarms.
    pub fn all(rows: &Rows) -> Bindings {
        let rows = rows.range(RowKey::new::<Self>(RowSubject::Cluster, "")..);
        let rows =
            rows.take_while(|(key, _)| key.of == RowSubject::Cluster && key.kind == Self::KIND);
        rows.filter_map(|(key, row)| Some((key.name.parse().ok()?, row.fields.read())))
            .collect()
    }

    /// Returns the write that stores the binding of `member`, or removes it.
    pub fn change(rows: &Rows, member: NodeId, binding: Option<&Self>) -> RowWrite {
        let value = binding.cloned().unwrap_or_default();
        let mut write = RowWrite::set(rows, RowSubject::Cluster, &member.to_string(), &value);
        if binding.is_none() {
            write.rows.values_mut().for_each(|row| *row = None);
        }
        write
    }
}

/// The gossip row that describes a member's Docker daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// The ID of the member's swarm node.
    pub node: String,
    /// The [proof](super::keys::NodeSecret::proof) of that ID, if the member has no binding to it.
    pub proof: String,
    /// The ID of the swarm that the host manages, if any.
    pub manages: String,
    /// Whether the managed plugin runs. The swarm learns that up to 20 seconds later.
    pub has_plugin: bool,
    /// Whether the administrator has disabled that plugin.
    pub is_plugin_disabled: bool,
}

impl RowValue for Announcement {
    const KIND: &'static str = "swarm-announcement";
}

impl NodeRowValue for Announcement {}
