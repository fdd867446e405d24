//! The site of a node, which decides the backends of a service that prefers the client's site.
//!
//! A node's view contains only its own labels, so each node publishes its site through gossip.

use compact_str::CompactString;
use overlay_cluster::{
    id::NodeId,
    names::Labels,
    rows::{NodeRow, NodeRowValue, RowKey, RowSubject, RowValue},
};
use serde::{Deserialize, Serialize};

/// The node label whose value is the name of the node's site.
pub const SITE_LABEL: &str = "site";

/// Returns the site of the node that has `labels`. An empty value counts as no site.
pub fn site_of(labels: &Labels) -> Option<&str> {
    labels.get(SITE_LABEL).filter(|name| !name.is_empty())
}

/// The gossip row in which a node publishes its site. A node without a site has no such row.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteRow {
    pub name: String,
}

impl RowValue for SiteRow {
    const KIND: &'static str = "site";
}

impl NodeRowValue for SiteRow {}

impl SiteRow {
    pub fn key(node: NodeId) -> RowKey {
        RowKey::new::<Self>(RowSubject::Node(node), "")
    }
}

/// The site of a remote node, as known from gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteSite {
    /// This agent has restarted, and the other node's gossip records may not have arrived yet.
    Pending,
    Named(CompactString),
}

impl RemoteSite {
    /// Finds the site of `owner` among the `rows` that `owner` has published.
    pub fn from_rows(owner: NodeId, rows: &[NodeRow]) -> Option<Self> {
        let key = SiteRow::key(owner);
        let row: SiteRow = rows.iter().find(|row| row.key == key)?.read()?;
        Some(Self::Named(row.name.into()))
    }
}
