//! Address blocks, which determine which node may assign which addresses of a network.
//!
//! A node leases a block once through the Raft log, and then assigns the block's addresses locally.
//! When a node leaves, is removed or is evicted, its blocks stay unavailable until every key epoch
//! that it may know has retired, so that the running nodes have had time to remove its SAs. A host
//! whose agent is down keeps routing those addresses to the former holder.

mod allocate;
mod holdings;

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    address::{
        family::{self, Family, address_to_u128, bounds},
        runs::Runs,
        subnet::Subnet,
    },
    diagnostic::REMEDY,
    shared_map::SharedMap,
};
use serde::{Deserialize, Serialize};

use crate::{
    id::NodeId,
    names::NetworkName,
    network::{networks::ClusterNetwork, subnets::FamilySubnets},
};
pub use allocate::block_size;
use holdings::Holdings;
pub use holdings::Leases;

/// A request from one node to another to give up an unused address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressReleaseRequest {
    pub network: Vni,
    pub family: Family,
    /// The specific address that is needed, or `None` if any address of the family will do.
    pub address: Option<IpAddr>,
}

/// Why an address block cannot be leased or returned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum BlockError {
    /// The network has no subnet of the requested IP family.
    #[error(
        "network {network} has no {family} subnet{REMEDY}request an address of the other IP \
         family"
    )]
    NoSubnet {
        network: NetworkName,
        family: Family,
    },
    /// All addresses of the network are leased.
    #[error(
        "no address is free in {range} of network {network}: {blocks} blocks are leased; detach \
         endpoints, remove nodes that are permanently down, or add a subnet to the network"
    )]
    Exhausted {
        network: NetworkName,
        range: IpNet,
        blocks: usize,
    },
    /// The node has reached the limit of blocks per node in this network.
    #[error(
        "the node has reached the limit of {limit} address blocks in network \
         {network}{REMEDY}use a larger block size for the network"
    )]
    TooMany { network: NetworkName, limit: usize },
    /// The cluster has reached the limit of leased blocks.
    #[error(
        "the cluster has reached the limit of {limit} leased address blocks{REMEDY}use a larger \
         block size for networks"
    )]
    Full { limit: usize },
    /// The node reports more blocks than the cluster state has leased to it.
    #[error(
        "the node reports {known} address blocks of network {network}, but the cluster state has \
         {leased}{REMEDY}the node must claim the missing blocks"
    )]
    Unknown {
        network: NetworkName,
        known: u32,
        leased: usize,
    },
    /// The address or the block is outside the subnet or reserved in it.
    #[error(
        "{block} contains no usable endpoint address in network {network}{REMEDY}choose an \
         address in {subnet} other than the first address, the last address and the gateway \
         {gateway}"
    )]
    NotUsable {
        block: IpNet,
        network: NetworkName,
        subnet: IpNet,
        gateway: IpAddr,
    },
    /// The requested block is larger than the blocks of the network.
    #[error(
        "{block} is larger than the block size of network {network} (/{prefix}){REMEDY}claim it \
         in smaller blocks"
    )]
    TooLarge {
        block: IpNet,
        network: NetworkName,
        prefix: u8,
    },
    /// The requested addresses overlap a block that is already leased.
    #[error(
        "{wanted} overlaps address block {block}, which is leased to node {holder}{REMEDY}choose \
         another address, or attach the endpoint on that node"
    )]
    Taken {
        wanted: IpNet,
        block: IpNet,
        holder: NodeId,
    },
    /// The requested addresses were leased to a node that has left the cluster and may still be
    /// using them.
    #[error(
        "{wanted} overlaps address block {block} of node {holder}, which is no longer in the \
         cluster{REMEDY}wait until key epoch {epoch} is retired, or run `overlay keys rotate \
         --wait`"
    )]
    Closing {
        wanted: IpNet,
        block: IpNet,
        holder: NodeId,
        epoch: u32,
    },
    /// The node tried to return a block that is not leased to it.
    #[error(
        "node {node} does not hold address block {block} of network {network}{REMEDY}the node \
         must fetch its list of blocks again"
    )]
    NotHeld {
        node: NodeId,
        block: IpNet,
        network: NetworkName,
    },
}

/// The assignment of an address block to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    block: IpNet,
    node: NodeId,
    /// The key epoch whose retirement frees the block. It is set when the node leaves the cluster.
    closing: Option<u32>,
}

/// The leased blocks of one network and IP family, keyed by their first address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct SubnetBlocks {
    leases: BTreeMap<u128, Lease>,
    /// The address at which the search for a free block starts, so that a returned block is not
    /// leased again immediately.
    cursor: u128,
    #[serde(skip)]
    runs: Runs,
}

impl SubnetBlocks {
    /// Returns the highest lease that overlaps the address range `first..=last`.
    fn overlapping_lease(&self, first: u128, last: u128) -> Option<&Lease> {
        let (_, lease) = self.leases.range(..=last).next_back()?;
        (bounds(&lease.block).1 >= first).then_some(lease)
    }

    /// Returns the next free block of the subnet. If no block of the configured size is free,
    /// returns the largest smaller one.
    fn find_free_block(&self, subnet: &Subnet) -> Option<IpNet> {
        let (first, last) = bounds(&subnet.range());
        let cursor = self.cursor.clamp(first, last);
        (subnet.block_prefix()..=subnet.family().bits()).find_map(|prefix| {
            self.first_free_block(subnet, prefix, cursor, last)
                .or_else(|| self.first_free_block(subnet, prefix, first, last))
        })
    }

    /// Returns the first free block with prefix length `prefix` in the address range `from..=last`.
    fn first_free_block(
        &self,
        subnet: &Subnet,
        prefix: u8,
        from: u128,
        last: u128,
    ) -> Option<IpNet> {
        let size = 1_u128.checked_shl((subnet.family().bits() - prefix).into())?;
        let mut at = from.checked_next_multiple_of(size)?;
        while at <= last && last - at >= size - 1 {
            let end = at + (size - 1);
            if let Some(lease) = self.overlapping_lease(at, end) {
                at = bounds(&lease.block)
                    .1
                    .checked_add(1)?
                    .checked_next_multiple_of(size)?;
            } else if has_usable_address(subnet, at, end) {
                return family::net(subnet.family(), at, prefix);
            } else {
                at = end.checked_add(1)?;
            }
        }
        None
    }
}

/// Whether the range `first..=last` contains an address that endpoints may use. Checking four
/// addresses is enough, because a subnet reserves at most three.
pub fn has_usable_address(subnet: &Subnet, first: u128, last: u128) -> bool {
    (first..=last)
        .take(4)
        .any(|number| subnet.is_usable(family::address_from_u128(subnet.family(), number)))
}

/// The leased address blocks of all networks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "NetworkBlocks")]
pub struct AddressBlocks {
    networks: NetworkBlocks,
    #[serde(skip)]
    holdings: Holdings,
}

type NetworkBlocks = BTreeMap<Vni, BTreeMap<Family, SubnetBlocks>>;

impl From<NetworkBlocks> for AddressBlocks {
    fn from(mut networks: NetworkBlocks) -> Self {
        for blocks in networks.values_mut().flat_map(BTreeMap::values_mut) {
            for lease in blocks.leases.values() {
                blocks.runs.toggle((), bounds(&lease.block));
            }
        }
        let mut blocks = Self {
            networks,
            holdings: Holdings::default(),
        };
        let mut holdings = Holdings::default();
        for (vni, node, block) in blocks.held() {
            holdings.add(node, vni, block);
        }
        blocks.holdings = holdings;
        blocks
    }
}

impl AddressBlocks {
    /// Maximum number of blocks per node in one network and IP family.
    pub const MAX_PER_NODE: usize = 1024;
    /// Maximum total number of leased blocks in the cluster.
    pub const MAX: usize = 262_144;

    /// Leases a block to `node`, and returns all blocks that the node holds in this network and IP
    /// family.
    ///
    /// `known` is the number of blocks that the node knows it holds. It makes the request
    /// idempotent: a node that missed the response retries with the same number, and gets the same
    /// result.
    pub fn lease(
        &mut self,
        network: &ClusterNetwork,
        node: &NodeId,
        family: Family,
        known: u32,
    ) -> Result<Vec<IpNet>, BlockError> {
        let mut held = self.held_in(network.vni, family, node);
        if !self.needs_another_block(network, family, held.len(), known)? {
            return Ok(held);
        }
        let subnets = subnets_for_family(network, family)?;
        let subnet = subnets.initial();
        let subnet_blocks = self.subnet_blocks(network.vni, family);
        let free = match subnet_blocks {
            Some(blocks) => blocks.find_free_block(subnet),
            None => SubnetBlocks::default().find_free_block(subnet),
        };
        let Some(block) = free else {
            return Err(self.exhausted_error(network, subnet));
        };
        let blocks = self.subnet_blocks_mut(network.vni, family);
        blocks.cursor = bounds(&block).1.saturating_add(1);
        self.insert(network.vni, block, *node);
        held.push(block);
        held.sort_unstable();
        Ok(held)
    }

    /// Whether a lease request should allocate a new block. `held` is the node's number of blocks
    /// in the cluster state, and `known` is the number that the node reported.
    ///
    /// Returns `false` if `held` is greater, because the node has missed an earlier response. Fails
    /// if `known` is greater or if a limit is reached.
    pub fn needs_another_block(
        &self,
        network: &ClusterNetwork,
        family: Family,
        held: usize,
        known: u32,
    ) -> Result<bool, BlockError> {
        subnets_for_family(network, family)?;
        match held.cmp(&usize::try_from(known).unwrap_or(usize::MAX)) {
            std::cmp::Ordering::Greater => Ok(false),
            std::cmp::Ordering::Less => Err(BlockError::Unknown {
                network: network.name.clone(),
                known,
                leased: held,
            }),
            std::cmp::Ordering::Equal => self.check_limits(network, held).map(|()| true),
        }
    }

    /// Returns the error for a network without free addresses. If any block is waiting for an epoch
    /// to retire, the error identifies that block.
    pub fn no_free_address_error(&self, network: &ClusterNetwork, family: Family) -> BlockError {
        let subnets = match subnets_for_family(network, family) {
            Ok(subnets) => subnets,
            Err(error) => return error,
        };
        let leases = self.subnet_blocks(network.vni, family).into_iter();
        let mut leases = leases.flat_map(|blocks| blocks.leases.values());
        match leases.find_map(|lease| Some((lease, lease.closing?))) {
            Some((lease, epoch)) => BlockError::Closing {
                wanted: lease.block,
                block: lease.block,
                holder: lease.node,
                epoch,
            },
            None => self.exhausted_error(network, subnets.largest()),
        }
    }

    fn exhausted_error(&self, network: &ClusterNetwork, subnet: &Subnet) -> BlockError {
        let blocks = self.subnet_blocks(network.vni, subnet.family());
        BlockError::Exhausted {
            network: network.name.clone(),
            range: subnet.range(),
            blocks: blocks.map_or(0, |blocks| blocks.leases.len()),
        }
    }

    /// Leases exactly `block` to `node`, and returns the lease that covers it. The block is either
    /// a single address that a user has chosen, or a block that the node holds but that is missing
    /// from a restored backup.
    pub fn claim(
        &mut self,
        network: &ClusterNetwork,
        node: &NodeId,
        block: IpNet,
    ) -> Result<IpNet, BlockError> {
        let family = Family::from_address(block.addr());
        let subnets = subnets_for_family(network, family)?;
        let block = block.trunc();
        let containing = network.subnet_of(block);
        let subnet = containing.as_ref().unwrap_or_else(|| subnets.largest());
        let (first, last) = bounds(&block);
        if !subnet.net().contains(&block) || !has_usable_address(subnet, first, last) {
            return Err(BlockError::NotUsable {
                block,
                network: network.name.clone(),
                subnet: subnet.net(),
                gateway: subnet.gateway(),
            });
        }
        if block.prefix_len() < subnet.block_prefix() {
            return Err(BlockError::TooLarge {
                block,
                network: network.name.clone(),
                prefix: subnet.block_prefix(),
            });
        }
        let subnet_blocks = self.subnet_blocks(network.vni, family);
        let conflict = subnet_blocks.and_then(|blocks| blocks.overlapping_lease(first, last));
        match conflict {
            None => {}
            Some(lease)
                if lease.node == *node
                    && lease.closing.is_none()
                    && lease.block.contains(&block) =>
            {
                return Ok(lease.block);
            }
            Some(Lease {
                block: other_block,
                node: holder,
                closing: Some(epoch),
            }) => {
                return Err(BlockError::Closing {
                    wanted: block,
                    block: *other_block,
                    holder: *holder,
                    epoch: *epoch,
                });
            }
            Some(lease) => {
                return Err(BlockError::Taken {
                    wanted: block,
                    block: lease.block,
                    holder: lease.node,
                });
            }
        }
        let held = self.held_in(network.vni, family, node).len();
        self.check_limits(network, held)?;
        self.insert(network.vni, block, *node);
        Ok(block)
    }

    /// Ends the node's lease of a block. The node must have no endpoint in the block.
    pub fn release(
        &mut self,
        network: &ClusterNetwork,
        node: &NodeId,
        block: IpNet,
    ) -> Result<(), BlockError> {
        let family = Family::from_address(block.addr());
        let first = address_to_u128(block.network());
        let is_held =
            |lease: &Lease| lease.block == block && lease.node == *node && lease.closing.is_none();
        let blocks = self
            .networks
            .get_mut(&network.vni)
            .and_then(|families| families.get_mut(&family))
            .filter(|blocks| blocks.leases.get(&first).is_some_and(is_held));
        match blocks {
            Some(blocks) => {
                blocks.leases.remove(&first);
                blocks.runs.toggle((), bounds(&block));
                self.holdings.retain(node, network.vni, |it| *it != block);
                Ok(())
            }
            None => Err(BlockError::NotHeld {
                node: *node,
                block,
                network: network.name.clone(),
            }),
        }
    }

    /// Marks the blocks of a departed node as unavailable until `epoch` has retired. Returns the
    /// VNIs of the affected networks.
    pub fn close_node_blocks(&mut self, node: &NodeId, epoch: u32) -> Vec<Vni> {
        self.holdings.0.remove(node);
        let mut affected = Vec::new();
        for (vni, families) in &mut self.networks {
            let mut any = false;
            for lease in families
                .values_mut()
                .flat_map(|blocks| blocks.leases.values_mut())
                .filter(|lease| lease.node == *node && lease.closing.is_none())
            {
                lease.closing = Some(epoch);
                any = true;
            }
            if any {
                affected.push(*vni);
            }
        }
        affected
    }

    /// Frees the blocks of departed nodes whose epoch has retired. `oldest` is the oldest epoch
    /// that is still live.
    pub fn free_retired(&mut self, oldest: u32) {
        for blocks in self.networks.values_mut().flat_map(BTreeMap::values_mut) {
            blocks.leases.retain(|_, lease| {
                let is_kept = lease.closing.is_none_or(|epoch| epoch >= oldest);
                if !is_kept {
                    blocks.runs.toggle((), bounds(&lease.block));
                }
                is_kept
            });
        }
    }

    /// Frees `block` if a departed node held it.
    pub(crate) fn free_closing(&mut self, vni: Vni, block: IpNet) {
        let blocks = self.subnet_blocks_mut(vni, Family::from_address(block.addr()));
        let first = address_to_u128(block.network());
        let is_closing = |lease: &Lease| lease.block == block && lease.closing.is_some();
        if blocks.leases.get(&first).is_some_and(is_closing) {
            blocks.leases.remove(&first);
            blocks.runs.toggle((), bounds(&block));
        }
    }

    /// Returns the number of leased blocks in a network, including the blocks of departed nodes.
    pub fn count(&self, vni: Vni) -> usize {
        self.networks
            .get(&vni)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|blocks| blocks.leases.len())
            .sum()
    }

    /// Nodes that hold blocks of a network.
    pub fn holders(&self, vni: Vni) -> std::collections::BTreeSet<NodeId> {
        self.networks
            .get(&vni)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flat_map(|blocks| blocks.leases.values())
            .filter(|lease| lease.closing.is_none())
            .map(|lease| lease.node)
            .collect()
    }

    /// Removes all leases of a network.
    pub fn remove_network(&mut self, vni: Vni) {
        for node in self.holders(vni) {
            self.holdings.retain(&node, vni, |_| false);
        }
        self.networks.remove(&vni);
    }

    /// Iterates over all active leases, as VNI, holder and block.
    pub fn held(&self) -> impl Iterator<Item = (Vni, NodeId, IpNet)> {
        self.networks.iter().flat_map(|(vni, families)| {
            families
                .values()
                .flat_map(|blocks| blocks.leases.values())
                .filter(|lease| lease.closing.is_none())
                .map(|lease| (*vni, lease.node, lease.block))
        })
    }

    /// Returns the blocks of every node that holds any.
    pub const fn by_holder(&self) -> &SharedMap<NodeId, Leases> {
        &self.holdings.0
    }

    /// Returns the blocks that a node holds, grouped by network.
    pub fn held_by(&self, node: &NodeId) -> Leases {
        self.by_holder().get(node).cloned().unwrap_or_default()
    }

    /// The blocks that a node holds in one network and family.
    pub fn held_in(&self, vni: Vni, family: Family, node: &NodeId) -> Vec<IpNet> {
        let held = self.holdings.of(node, vni).iter().copied();
        held.filter(|block| Family::from_address(block.addr()) == family)
            .collect()
    }

    fn insert(&mut self, vni: Vni, block: IpNet, node: NodeId) {
        let lease = Lease {
            block,
            node,
            closing: None,
        };
        let blocks = self.subnet_blocks_mut(vni, Family::from_address(block.addr()));
        if blocks
            .leases
            .insert(address_to_u128(block.network()), lease)
            .is_none()
        {
            blocks.runs.toggle((), bounds(&block));
        }
        self.holdings.add(node, vni, block);
    }

    fn subnet_blocks(&self, vni: Vni, family: Family) -> Option<&SubnetBlocks> {
        self.networks.get(&vni)?.get(&family)
    }

    fn subnet_blocks_mut(&mut self, vni: Vni, family: Family) -> &mut SubnetBlocks {
        self.networks
            .entry(vni)
            .or_default()
            .entry(family)
            .or_default()
    }

    fn check_limits(&self, network: &ClusterNetwork, held: usize) -> Result<(), BlockError> {
        if held >= Self::MAX_PER_NODE {
            return Err(BlockError::TooMany {
                network: network.name.clone(),
                limit: Self::MAX_PER_NODE,
            });
        }
        let all: usize = self.networks.keys().map(|vni| self.count(*vni)).sum();
        if all >= Self::MAX {
            return Err(BlockError::Full { limit: Self::MAX });
        }
        Ok(())
    }

    /// Checks the invariants of the leases, and returns a description of the first violation.
    pub fn find_inconsistency<'a>(
        &self,
        network: impl Fn(Vni) -> Option<&'a ClusterNetwork>,
        is_member: impl Fn(&NodeId) -> bool,
    ) -> Option<String> {
        for (vni, families) in &self.networks {
            let Some(network) = network(*vni) else {
                return Some(format!(
                    "address blocks exist for VNI {vni}, but no network has that VNI"
                ));
            };
            for (family, blocks) in families {
                if !network.subnets.contains_key(family) {
                    return Some(format!(
                        "{family} address blocks exist for network {}, which has no such subnet",
                        network.name
                    ));
                }
                let mut free = 0;
                for (key, lease) in &blocks.leases {
                    let (first, last) = bounds(&lease.block);
                    if *key != first || first < free {
                        return Some(format!(
                            "address block {} overlaps another block",
                            lease.block
                        ));
                    }
                    free = last.saturating_add(1);
                    let fits = network.subnet_of(lease.block).is_some_and(|subnet| {
                        subnet.family() == *family
                            && lease.block == lease.block.trunc()
                            && lease.block.prefix_len() >= subnet.block_prefix()
                            && has_usable_address(&subnet, first, last)
                    });
                    if !fits {
                        return Some(format!(
                            "address block {} is not valid for its subnet",
                            lease.block
                        ));
                    }
                    if lease.closing.is_none() && !is_member(&lease.node) {
                        return Some(format!(
                            "address block {} is leased to a node that is not in the cluster",
                            lease.block
                        ));
                    }
                }
            }
        }
        None
    }
}

fn subnets_for_family(
    network: &ClusterNetwork,
    family: Family,
) -> Result<FamilySubnets, BlockError> {
    network
        .family_subnets(family)
        .ok_or_else(|| BlockError::NoSubnet {
            network: network.name.clone(),
            family,
        })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        log::settings::ClusterSettings,
        network::networks::Networks,
        replicated::fixtures::{network, node, now},
    };

    pub(crate) fn network_with_subnet(subnet: &str) -> ClusterNetwork {
        let mut networks = Networks::default();
        let vni = networks
            .create(
                now(0),
                network("net", subnet),
                [],
                ClusterSettings::default().vnis,
            )
            .expect("created");
        networks.get(vni).expect("exists").clone()
    }

    fn net(text: &str) -> IpNet {
        text.parse().expect("a net")
    }

    #[test]
    fn nodes_lease_disjoint_blocks_idempotently() {
        let network = network_with_subnet("10.0.9.0/24");
        let mut blocks = AddressBlocks::default();
        let mut lease = |n, known| blocks.lease(&network, &node(n), Family::V4, known);
        assert_eq!(lease(1, 0), Ok(vec![net("10.0.9.0/28")]));
        assert_eq!(lease(2, 0), Ok(vec![net("10.0.9.16/28")]));
        assert_eq!(
            lease(1, 0),
            Ok(vec![net("10.0.9.0/28")]),
            "a retry must return the same block"
        );
        let both = vec![net("10.0.9.0/28"), net("10.0.9.32/28")];
        assert_eq!(lease(1, 1), Ok(both));
        assert!(matches!(lease(1, 3), Err(BlockError::Unknown { .. })));
        let v6 = blocks.lease(&network, &node(1), Family::V6, 0);
        assert!(matches!(v6, Err(BlockError::NoSubnet { .. })));
    }

    #[test]
    fn nearly_full_network_leases_smaller_blocks_until_exhausted() {
        let network = network_with_subnet("10.0.9.0/27");
        let mut blocks = AddressBlocks::default();
        blocks
            .claim(&network, &node(9), net("10.0.9.20/32"))
            .expect("claimed");
        let mut sizes = Vec::new();
        for n in 1..=9 {
            match blocks.lease(&network, &node(n), Family::V4, u32::from(n == 9)) {
                Ok(held) => sizes.push(held[held.len() - 1].prefix_len()),
                Err(error) => {
                    assert!(matches!(error, BlockError::Exhausted { .. }), "{error}");
                    break;
                }
            }
        }
        assert_eq!(sizes, [28, 29, 30, 31, 32]);
    }

    #[test]
    fn released_address_block_is_leased_again_last() {
        let network = network_with_subnet("10.0.9.0/26");
        let mut blocks = AddressBlocks::default();
        let next = |blocks: &mut AddressBlocks, n: u8| {
            let held = blocks
                .lease(&network, &node(n), Family::V4, 0)
                .expect("leased");
            held[0]
        };
        let first = next(&mut blocks, 1);
        blocks.release(&network, &node(1), first).expect("returned");
        assert!(blocks.release(&network, &node(1), first).is_err());
        let others = [2, 3, 4].map(|n| next(&mut blocks, n));
        assert!(!others.contains(&first));
        assert_eq!(next(&mut blocks, 5), first);
    }

    #[test]
    fn claim_leases_single_address_or_reports_its_holder() {
        let network = network_with_subnet("10.0.9.0/24");
        let mut blocks = AddressBlocks::default();
        blocks
            .lease(&network, &node(1), Family::V4, 0)
            .expect("leased");
        let mut claim = |n, block| blocks.claim(&network, &node(n), net(block));
        assert_eq!(claim(1, "10.0.9.5/32"), Ok(net("10.0.9.0/28")));
        assert_eq!(claim(1, "10.0.9.100/32"), Ok(net("10.0.9.100/32")));
        assert_eq!(claim(1, "10.0.9.100/32"), Ok(net("10.0.9.100/32")));
        let error = claim(2, "10.0.9.5/32").expect_err("taken").to_string();
        assert!(error.contains(&node(1).to_string()), "{error}");
        for unusable in ["10.0.9.0/32", "10.0.9.1/32", "10.0.9.255/32", "10.0.8.1/32"] {
            let error = claim(1, unusable).expect_err(unusable);
            assert!(matches!(error, BlockError::NotUsable { .. }), "{error}");
        }
        let error = claim(1, "10.0.9.128/27").expect_err("large");
        assert!(matches!(error, BlockError::TooLarge { .. }), "{error}");
    }

    #[test]
    fn blocks_of_removed_node_are_freed_when_epoch_retires() {
        let network = network_with_subnet("10.0.9.0/24");
        let mut blocks = AddressBlocks::default();
        let held = blocks
            .lease(&network, &node(1), Family::V4, 0)
            .expect("leased");
        assert_eq!(blocks.close_node_blocks(&node(1), 7), [network.vni]);
        let error = blocks.claim(&network, &node(2), net("10.0.9.5/32"));
        assert!(matches!(error, Err(BlockError::Closing { epoch: 7, .. })));
        blocks.free_retired(7);
        assert_eq!(blocks.count(network.vni), 1);
        blocks.free_retired(8);
        assert_eq!(blocks.count(network.vni), 0);
        blocks
            .claim(&network, &node(2), held[0])
            .expect("free again");
    }

    #[derive(Debug, Clone)]
    enum Step {
        Lease(u8, u32),
        Claim(u8, u8, u8),
        Release(u8, usize),
        Close(u8, u32),
        Retired(u32),
    }

    fn step() -> impl Strategy<Value = Step> {
        let n = 1_u8..6;
        prop_oneof![
            4 => (n.clone(), 0_u32..4).prop_map(|(n, known)| Step::Lease(n, known)),
            4 => (n.clone(), 0_u8..80, 26_u8..=32).prop_map(|(n, at, len)| Step::Claim(n, at, len)),
            3 => (n.clone(), 0_usize..4).prop_map(|(n, at)| Step::Release(n, at)),
            1 => (n, 0_u32..4).prop_map(|(n, epoch)| Step::Close(n, epoch)),
            1 => (0_u32..5).prop_map(Step::Retired),
        ]
    }

    proptest! {
        #[test]
        fn no_address_is_leased_twice(steps in proptest::collection::vec(step(), 0..60)) {
            let network = network_with_subnet("10.0.9.0/26");
            let mut blocks = AddressBlocks::default();
            for step in steps {
                let before = blocks.clone();
                let failed = match step {
                    Step::Lease(n, known) => {
                        blocks.lease(&network, &node(n), Family::V4, known).is_err()
                    }
                    Step::Claim(n, at, len) => {
                        let block = IpNet::new(IpAddr::from([10, 0, 9, at]), len).expect("a net");
                        blocks.claim(&network, &node(n), block).is_err()
                    }
                    Step::Release(n, at) => {
                        let held = blocks.held_by(&node(n)).remove(&network.vni);
                        let block = held.and_then(|held| held.get(at).copied());
                        let block = block.unwrap_or_else(|| net("10.0.9.16/28"));
                        blocks.release(&network, &node(n), block).is_err()
                    }
                    Step::Close(n, epoch) => {
                        blocks.close_node_blocks(&node(n), epoch);
                        false
                    }
                    Step::Retired(oldest) => {
                        blocks.free_retired(oldest);
                        false
                    }
                };
                if failed {
                    prop_assert_eq!(&blocks, &before);
                }
                let mut owners = BTreeMap::new();
                for n in 1..6 {
                    for block in blocks.held_by(&node(n)).into_values().flatten() {
                        for address in block.trunc().hosts() {
                            let other = owners.insert(address, n);
                            prop_assert!(other.is_none(), "{address} of {n} and {other:?}");
                        }
                    }
                }
                let vni = network.vni;
                let inconsistency = blocks.find_inconsistency(|other_vni| (other_vni == vni).then_some(&network), |_| true);
                prop_assert_eq!(inconsistency, None);
            }
        }
    }
}
