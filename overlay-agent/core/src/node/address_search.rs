//! How a node gets an address when it has none left: from the managers, else one that its own endpoint had a moment ago,
//! else from a node that has more than it needs.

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

/// How many nodes are asked for one address.
const MAX_QUERIED_NODES: usize = 16;

/// The search for one address.
#[derive(Debug, Default)]
pub struct AddressSearch {
    /// Whether addresses that were released a moment ago are taken.
    pub reuse_quarantined: bool,
    declined: BTreeSet<NodeId>,
}

/// What to do after the managers have refused a lease, and before they are asked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchStep {
    /// Look at the own addresses again.
    Retry,
    /// Look at them again when a newer view of the cluster has come.
    WaitForView,
    /// Ask this node to give up an address.
    QueryNode {
        node: NodeId,
        at: SocketAddr,
        request: AddressReleaseRequest,
    },
    /// There is none.
    Exhausted,
}

impl AddressSearch {
    /// Decides what to do after the managers have refused `command`.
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
            // This node has given a block up, and its view does not show that yet.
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

    /// Takes the answer of a node that was asked.
    pub fn on_response(&mut self, node: NodeId, yielded: bool) {
        if !yielded {
            self.declined.insert(node);
        }
    }
}

impl NodeMachine {
    /// The control address of another node that is up.
    fn live_peer_address(&self, node: &NodeId) -> Option<SocketAddr> {
        let peer = self
            .view()
            .peers
            .get(node)
            .filter(|_| *node != self.view().node)?;
        let is_up = self.gossip().membership().is_up(*node);
        is_up.then_some(peer.contact.control)
    }

    /// The nodes that hold more addresses than they have endpoints, those with the most first.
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
