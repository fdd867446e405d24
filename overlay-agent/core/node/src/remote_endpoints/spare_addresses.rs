//! Ranks the nodes by the number of addresses that they have leased but do not use.

use std::{collections::BTreeSet, sync::Arc};

use overlay_cluster::{
    id::NodeId,
    network::blocks::block_size,
    replicated::view::{ClusterView, Leases},
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{claims::AcceptedEndpoints, owner_table::OwnerLists};
use overlay_gossip::record::EndpointRecord;
use overlay_primitives::{address::family::Family, shared_map::SharedMap};

/// A network and IP family, a number of spare addresses, and the node that has them.
type Rank = ((Vni, Family), u128, NodeId);

#[derive(Debug, Default)]
pub(crate) struct SpareAddresses {
    inputs: Inputs,
    ranks: BTreeSet<Rank>,
}

#[derive(Debug, Default)]
struct Inputs {
    leases: SharedMap<NodeId, Leases>,
    endpoints: OwnerLists<EndpointRecord>,
}

impl Inputs {
    fn ranks_of(&self, node: NodeId) -> Vec<Rank> {
        let endpoints = self.endpoints.get(&node).map(Arc::as_ref);
        let mut ranks = Vec::new();
        for (&vni, blocks) in self.leases.get(&node).into_iter().flatten() {
            for family in [Family::V4, Family::V6] {
                let blocks = blocks.iter();
                let blocks = blocks.filter(|it| Family::from_address(it.addr()) == family);
                let held = blocks.map(block_size).fold(0, u128::saturating_add);
                let in_network = endpoints.into_iter().flatten().filter(|it| it.vni == vni);
                let addresses = in_network.flat_map(|it| &it.ips);
                let used = addresses.filter(|it| Family::from_address(**it) == family);
                let spare = held.saturating_sub(used.count() as u128);
                ranks.extend((spare > 0).then_some(((vni, family), spare, node)));
            }
        }
        ranks
    }
}

impl SpareAddresses {
    /// Ranks the nodes again whose leases or endpoints have changed.
    pub fn update(&mut self, view: &ClusterView, accepted: &AcceptedEndpoints) {
        let new = Inputs {
            leases: view.leases.clone(),
            endpoints: accepted.lists().clone(),
        };
        let old = std::mem::replace(&mut self.inputs, new);
        let new = &self.inputs;
        let holders = old.leases.diff(&new.leases).map(|it| *it.key);
        let owners = old.endpoints.diff(&new.endpoints).map(|it| *it.key);
        for node in holders.chain(owners) {
            for rank in old.ranks_of(node) {
                self.ranks.remove(&rank);
            }
            self.ranks.extend(new.ranks_of(node));
        }
    }

    /// Iterates over the nodes with spare addresses. The node with the most comes first.
    pub fn holders(&self, vni: Vni, family: Family) -> impl Iterator<Item = NodeId> {
        let bound = |spare, byte| ((vni, family), spare, NodeId::from_bytes([byte; 16]));
        let ranks = self.ranks.range(bound(0, 0)..=bound(u128::MAX, u8::MAX));
        ranks.rev().map(|(_, _, node)| *node)
    }
}
