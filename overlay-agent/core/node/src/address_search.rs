//! Finds an address for a node that has run out of them.
//!
//! The node first requests a lease from the managers. If that fails, it reuses an address that one
//! of its own endpoints released recently. As a last resort, it requests an address from a node
//! that has spare ones.

use std::{collections::BTreeSet, net::SocketAddr};

use overlay_cluster::{
    id::NodeId,
    network::blocks::{AddressReleaseRequest, BlockError},
    replicated::command::Command,
};
use overlay_primitives::address::family::Family;

use crate::NodeMachine;

/// Maximum number of nodes that may decline before the search for an address is abandoned.
const MAX_QUERIED_NODES: usize = 16;

/// The state of the search for one address.
#[derive(Debug, Default)]
pub struct AddressSearch {
    /// Whether the next allocation attempt may reuse recently released addresses.
    pub reuse_quarantined: bool,
    declined: BTreeSet<NodeId>,
}

/// The next step after the managers have rejected a lease request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchStep {
    /// Retry the allocation from this node's own pool.
    Retry,
    /// Wait for a newer cluster view, and then retry the allocation.
    WaitForView,
    /// Request that this node releases an address, and then retry the lease request.
    QueryNode {
        node: NodeId,
        at: SocketAddr,
        request: AddressReleaseRequest,
    },
    /// No address is available, so the search has failed.
    Exhausted,
}

impl AddressSearch {
    /// Returns the next step after the managers have rejected `command` with `error`.
    pub fn on_lease_rejected(
        &mut self,
        machine: &NodeMachine,
        command: &Command,
        error: &BlockError,
    ) -> SearchStep {
        let candidate = |node: NodeId| {
            let at = machine.reachability().live_peer_address(&node)?;
            (!self.declined.contains(&node)).then_some((node, at))
        };
        let (next, request) = match (command, error) {
            (
                Command::LeaseBlock {
                    network, family, ..
                },
                BlockError::Exhausted { .. } | BlockError::Closing { .. },
            ) => {
                if !self.reuse_quarantined {
                    self.reuse_quarantined = true;
                    return SearchStep::Retry;
                }
                let request = AddressReleaseRequest {
                    network: *network,
                    family: *family,
                    address: None,
                };
                let mut holders = machine.remote.spare_addresses.holders(*network, *family);
                (holders.find_map(candidate), request)
            }
            (Command::ClaimBlock { network, block, .. }, BlockError::Taken { holder, .. }) => {
                let request = AddressReleaseRequest {
                    network: *network,
                    family: Family::from_address(block.addr()),
                    address: Some(block.addr()),
                };
                (candidate(*holder), request)
            }
            // This node has returned a block, but its view does not reflect that yet.
            (_, BlockError::Unknown { .. }) => return SearchStep::WaitForView,
            _ => return SearchStep::Exhausted,
        };
        match next.filter(|_| self.declined.len() < MAX_QUERIED_NODES) {
            Some((node, at)) => SearchStep::QueryNode { node, at, request },
            None => SearchStep::Exhausted,
        }
    }

    /// Records whether a queried node yielded an address. A node that declined is not queried
    /// again.
    pub fn on_response(&mut self, node: NodeId, yielded: bool) {
        if !yielded {
            self.declined.insert(node);
        }
    }
}
