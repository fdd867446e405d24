//! Finds the active blocks of a node without scanning all leases.

use std::collections::BTreeMap;

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::shared_map::SharedMap;

use crate::id::NodeId;

/// The address blocks of one node, by network. Each list is sorted and not empty.
pub type Leases = BTreeMap<Vni, Vec<IpNet>>;

/// The blocks of each node that has any. This table is derived from the leases, and is not stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Holdings(pub SharedMap<NodeId, Leases>);

impl Holdings {
    pub fn of(&self, node: &NodeId, vni: Vni) -> &[IpNet] {
        let blocks = self.0.get(node).and_then(|leases| leases.get(&vni));
        blocks.map_or(&[], Vec::as_slice)
    }

    pub fn add(&mut self, node: NodeId, vni: Vni, block: IpNet) {
        if !self.0.contains_key(&node) {
            self.0.insert(node, Leases::new());
        }
        if let Some(leases) = self.0.get_mut(&node) {
            let blocks = leases.entry(vni).or_default();
            blocks.insert(blocks.partition_point(|it| *it < block), block);
        }
    }

    /// Removes the node's blocks in one network that `keep` rejects.
    pub fn retain(&mut self, node: &NodeId, vni: Vni, keep: impl FnMut(&IpNet) -> bool) {
        let Some(leases) = self.0.get_mut(node) else {
            return;
        };
        if let Some(blocks) = leases.get_mut(&vni) {
            blocks.retain(keep);
        }
        leases.retain(|_, blocks| !blocks.is_empty());
        if leases.is_empty() {
            self.0.remove(node);
        }
    }
}
