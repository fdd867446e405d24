//! Finds an address for a node that has run out of them.
//!
//! The node first requests a lease from the managers. If that fails, it reuses an address that one
//! of its own endpoints released recently. As a last resort, it requests an address from a node
//! that has spare ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_ebpf::abi::Vni;

use crate::{
    address::family::Family,
    cluster::id::NodeId,
    network::blocks::{AddressReleaseRequest, BlockError, block_size},
    node::NodeMachine,
    replicated::command::Command,
};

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
        let (holders, request) = match (command, error) {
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
                (
                    machine.nodes_with_spare_addresses(*network, *family),
                    request,
                )
            }
            (Command::ClaimBlock { network, block, .. }, BlockError::Taken { holder, .. }) => {
                let request = AddressReleaseRequest {
                    network: *network,
                    family: Family::from_address(block.addr()),
                    address: Some(block.addr()),
                };
                (vec![*holder], request)
            }
            // This node has returned a block, but its view does not reflect that yet.
            (_, BlockError::Unknown { .. }) => return SearchStep::WaitForView,
            _ => return SearchStep::Exhausted,
        };
        let mut holders = holders
            .into_iter()
            .filter(|node| !self.declined.contains(node));
        let next = holders.find_map(|node| Some((node, machine.live_peer_address(&node)?)));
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

impl NodeMachine {
    /// Returns the control address of another node, or `None` if gossip does not consider that node
    /// up.
    fn live_peer_address(&self, node: &NodeId) -> Option<SocketAddr> {
        let peer = self
            .view()
            .peers
            .get(node)
            .filter(|_| *node != self.view().node)?;
        let is_up = self.gossip().membership().is_up(*node);
        is_up.then_some(peer.contact.control)
    }

    /// Returns the nodes that have leased more addresses than their endpoints use, sorted by
    /// descending number of spare addresses.
    fn nodes_with_spare_addresses(&self, vni: Vni, family: Family) -> Vec<NodeId> {
        let mut used: BTreeMap<&NodeId, u128> = BTreeMap::new();
        for (node, endpoint) in self
            .accepted_endpoints()
            .endpoints()
            .filter(|(_, it)| it.vni == vni)
        {
            let of_family = endpoint
                .ips
                .iter()
                .filter(|ip| Family::from_address(**ip) == family);
            *used.entry(node).or_default() += of_family.count() as u128;
        }
        let leases = self.view().leases.iter();
        let mut holders: Vec<_> = leases
            .filter_map(|(node, leases)| {
                let blocks = leases.get(&vni)?.iter();
                let blocks = blocks.filter(|block| Family::from_address(block.addr()) == family);
                let held: u128 = blocks.map(block_size).sum();
                let spare = held.saturating_sub(used.get(node).copied().unwrap_or(0));
                (spare > 0).then_some((spare, *node))
            })
            .collect();
        holders.sort_unstable_by(|one, other| other.cmp(one));
        holders.into_iter().map(|(_, node)| node).collect()
    }
}
