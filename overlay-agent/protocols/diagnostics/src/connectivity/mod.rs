//! The steps of `overlay connectivity-test`.
//!
//! A manager creates a temporary network, and sends each [`TestStep`] to the nodes. [`select_peers`]
//! chooses the pairs, [`wire`] classifies captured packets, and [`summary`] combines the results.
//! With `--throughput`, [`load`] describes the measurements, and [`limit`] interprets them.

pub mod limit;
pub mod load;
pub mod summary;
pub mod wire;

use std::net::Ipv4Addr;

use overlay_api::connectivity::{CheckKind, EgressServer};
use serde::{Deserialize, Serialize};

/// Maximum number of nodes in a test. Each node holds keys for all the others.
pub const MAX_NODES: usize = 128;
/// Maximum number of peers that one node checks.
pub const MAX_PEERS: usize = 16;

/// A request to a node about its endpoint in the temporary `network`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestStep {
    pub network: String,
    pub action: TestAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestAction {
    /// The response is the node's [`TestPeer`].
    Attach,
    /// Waits until the node can exchange traffic with the endpoints that have these addresses.
    /// Earlier packets would be dropped, and would appear as faults in the status.
    Await(Vec<Ipv4Addr>),
    /// The response is a list of [`CheckResult`].
    Check(TestPlan),
    Detach,
    /// A step of a throughput test. Release 0.5 rejects it.
    Load(load::LoadStep),
}

/// The temporary endpoint of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestPeer {
    pub node: String,
    pub endpoint: String,
    pub address: Ipv4Addr,
}

/// The destinations that one node checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestPlan {
    pub peers: Vec<TestPeer>,
    pub service: Ipv4Addr,
    pub egress: Option<EgressServer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub check: CheckKind,
    /// The other node, if the check is about a pair.
    pub peer: Option<String>,
    pub outcome: CheckOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckOutcome {
    Passed,
    /// The reason is empty if the check depends on another one that failed.
    Skipped(String),
    Failed {
        message: String,
        remedy: String,
        /// Identifies the cause within the check, so that messages with different names and
        /// addresses can be merged. Release 0.5 sends no code.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        code: Option<String>,
    },
}

impl CheckOutcome {
    pub fn failed(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::failed_with_code(None, message, remedy)
    }

    pub fn failed_with_code(
        code: Option<&str>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::Failed {
            message: message.into(),
            remedy: remedy.into(),
            code: code.map(str::to_owned),
        }
    }

    pub const fn has_failed(&self) -> bool {
        matches!(self, Self::Failed { .. })
    }
}

/// Returns the positions of the peers that the node at position `own` checks, among `nodes` nodes.
///
/// Up to 17 nodes, these are all others. Up to 33 nodes, every pair is checked from at least one
/// side. In any cluster, every node is both client and server.
pub fn select_peers(own: usize, nodes: usize) -> Vec<usize> {
    let farthest = if nodes <= MAX_PEERS + 1 {
        nodes.saturating_sub(1)
    } else {
        nodes / 2
    };
    let count = farthest.min(MAX_PEERS);
    (1..=count)
        .map(|it| (own + it * farthest / count) % nodes)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_pairs_are_checked_in_small_clusters_and_all_nodes_in_large_ones() {
        for nodes in 1..=MAX_NODES {
            let (mut pairs, mut servers, mut checks) = (BTreeSet::new(), BTreeSet::new(), 0);
            for own in 0..nodes {
                let peers = select_peers(own, nodes);
                let distinct = BTreeSet::from_iter(peers.iter().copied());
                assert!(peers.len() == distinct.len() && !distinct.contains(&own));
                pairs.extend(peers.iter().map(|&it| (own.min(it), own.max(it))));
                checks += peers.len();
                servers.extend(peers);
            }
            assert!(checks <= nodes * MAX_PEERS && (nodes == 1 || servers.len() == nodes));
            assert_eq!(
                pairs.len() == nodes * (nodes - 1) / 2,
                nodes <= 33,
                "{nodes}"
            );
            assert_eq!(checks == nodes * (nodes - 1), nodes <= 17, "{nodes}");
        }
    }
}
