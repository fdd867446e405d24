//! The leader's policy for choosing which free addresses to lease next.
//!
//! The replicated state machine accepts any free block, so this policy may differ between releases.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::{
    family::{self, Family, address_to_u128, bounds},
    subnet::Subnet,
};

use super::{AddressBlocks, ClusterNetwork, SubnetBlocks, has_usable_address};
use crate::id::NodeId;

/// Limits the size of a new block to `free addresses / members / FAIR_SHARE_DIVISOR`, so that
/// addresses remain for every member.
const FAIR_SHARE_DIVISOR: u128 = 4;
/// A new block may exceed the fair share, up to `addresses that the node holds / GROWTH_DIVISOR`. A
/// node with many endpoints thus needs few requests and few blocks.
const GROWTH_DIVISOR: u128 = 8;
/// Maximum number of addresses at the end of a subnet that service allocation leaves free for
/// gateways.
const MAX_GATEWAY_ADDRESSES: u128 = 4095;

impl AddressBlocks {
    /// Chooses the next block for a node that holds the blocks `held`, in a cluster of `members`
    /// nodes.
    ///
    /// Blocks are large while most of the network is free, and shrink to a single address as it
    /// fills up. The block is taken from the longest free range, so that recently returned
    /// addresses are reused late. It never contains an address in `used` or in the inclusive
    /// ranges `reserved`, even if that address is not leased. It comes from the subnet that offers the
    /// largest block.
    pub fn choose_next_block(
        &self,
        network: &ClusterNetwork,
        family: Family,
        held: &[IpNet],
        members: usize,
        used: &BTreeSet<IpAddr>,
        reserved: &[(u128, u128)],
    ) -> Option<IpNet> {
        let subnets = network.family_subnets(family)?;
        let candidates = subnets.with_exclusions(reserved);
        let blocks = candidates.filter_map(|(subnet, excluded)| {
            self.choose_block_in(network.vni, subnet, held, members, used, &excluded)
        });
        blocks.min_by_key(IpNet::prefix_len)
    }

    fn choose_block_in(
        &self,
        vni: Vni,
        subnet: &Subnet,
        held: &[IpNet],
        members: usize,
        used: &BTreeSet<IpAddr>,
        reserved: &[(u128, u128)],
    ) -> Option<IpNet> {
        let (family, empty) = (subnet.family(), SubnetBlocks::default());
        let blocks = self.subnet_blocks(vni, family).unwrap_or(&empty);
        let (first, last) = bounds(&subnet.range());
        let gaps = blocks.free_ranges(family, (first, last), used, reserved);
        let free: u128 = gaps.iter().map(|(first, last)| last - first + 1).sum();
        let members = u128::try_from(members).unwrap_or(u128::MAX).max(1);
        let held: u128 = held.iter().map(block_size).sum();
        let share = (free / FAIR_SHARE_DIVISOR / members)
            .max(held / GROWTH_DIVISOR)
            .max(1);
        let largest = family.bits() - subnet.block_prefix();
        let largest = share.ilog2().min(largest.into());
        (0..=largest).rev().find_map(|host_bits| {
            let host_bits = u8::try_from(host_bits).ok()?;
            let size = 1_u128.checked_shl(host_bits.into())?;
            let fits = gaps.iter().filter_map(|&(first, last)| {
                let mut at = first.checked_next_multiple_of(size)?;
                while at <= last && last - at >= size - 1 {
                    if has_usable_address(subnet, at, at + (size - 1)) {
                        return Some((last - first, at));
                    }
                    at = at.checked_add(size)?;
                }
                None
            });
            // `max_by_key` returns the last maximum, so reverse the order to prefer the first of
            // two equally long ranges.
            let (_, at) = fits.rev().max_by_key(|(length, _)| *length)?;
            family::net(family, at, family.bits() - host_bits)
        })
    }

    /// Chooses a service address that is not leased, and is neither in `used` nor in `reserved`.
    ///
    /// Users tend to choose the first addresses for containers, and gateways take the last ones.
    /// Service addresses are therefore allocated downwards, starting below the gateways' range.
    pub fn choose_service_address(
        &self,
        vni: Vni,
        subnet: &Subnet,
        used: &BTreeSet<IpAddr>,
        reserved: &[(u128, u128)],
    ) -> Option<IpAddr> {
        let (family, empty) = (subnet.family(), SubnetBlocks::default());
        let blocks = self.subnet_blocks(vni, family).unwrap_or(&empty);
        let (first, last) = bounds(&subnet.range());
        let top = last - ((last - first) / 8).min(MAX_GATEWAY_ADDRESSES);
        [top, last].into_iter().find_map(|last| {
            let gaps = blocks
                .free_ranges(family, (first, last), used, reserved)
                .into_iter()
                .rev();
            let numbers = gaps.flat_map(|(first, last)| (first..=last).rev());
            let mut addresses = numbers.map(|number| family::address_from_u128(family, number));
            addresses.find(|address| subnet.is_usable(*address))
        })
    }

    /// Returns the leased block that contains `address`, and the node that holds it.
    pub fn block_containing(&self, vni: Vni, address: IpAddr) -> Option<(IpNet, NodeId)> {
        let blocks = self.subnet_blocks(vni, Family::from_address(address))?;
        let lease = blocks.overlapping_lease(address_to_u128(address), address_to_u128(address))?;
        Some((lease.block, lease.node))
    }
}

/// Returns the number of addresses in a block.
pub fn block_size(block: &IpNet) -> u128 {
    let (first, last) = bounds(block);
    (last - first).saturating_add(1)
}

impl SubnetBlocks {
    /// Returns the inclusive address ranges within `first..=last` that are not leased, and are
    /// neither in `used` nor in `reserved`.
    fn free_ranges(
        &self,
        family: Family,
        (first, last): (u128, u128),
        used: &BTreeSet<IpAddr>,
        reserved: &[(u128, u128)],
    ) -> Vec<(u128, u128)> {
        let used = used
            .iter()
            .filter(|address| Family::from_address(**address) == family)
            .map(|address| (address_to_u128(*address), address_to_u128(*address)));
        let mut taken: Vec<_> = self.runs.iter(()).chain(used).collect();
        taken.extend_from_slice(reserved);
        taken.sort_unstable();
        let mut gaps = Vec::new();
        let mut next = Some(first);
        for (from, to) in taken {
            let Some(at) = next.filter(|at| *at <= last) else {
                break;
            };
            if from > at {
                gaps.push((at, (from - 1).min(last)));
            }
            next = to.checked_add(1).map(|after| after.max(at));
        }
        if let Some(at) = next.filter(|at| *at <= last) {
            gaps.push((at, last));
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::blocks::tests::network_with_subnet;

    fn node(n: u32) -> NodeId {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(bytes)
    }

    fn held(blocks: &AddressBlocks, vni: Vni, n: u32) -> Vec<IpNet> {
        blocks.held_by(&node(n)).remove(&vni).unwrap_or_default()
    }

    fn lease(
        blocks: &mut AddressBlocks,
        network: &ClusterNetwork,
        n: u32,
        members: usize,
    ) -> Option<IpNet> {
        let held = held(blocks, network.vni, n);
        let block =
            blocks.choose_next_block(network, Family::V4, &held, members, &BTreeSet::new(), &[])?;
        let claimed = blocks.claim(network, &node(n), block);
        assert_eq!(claimed, Ok(block), "the chosen block must be free");
        Some(block)
    }

    #[test]
    fn block_size_shrinks_as_cluster_grows() {
        let network = network_with_subnet("10.0.9.0/24");
        let mut few = AddressBlocks::default();
        let first = lease(&mut few, &network, 1, 3);
        assert_eq!(first, "10.0.9.0/28".parse().ok());
        let mut many = AddressBlocks::default();
        let all = (0..253).map(|n| lease(&mut many, &network, n, 253));
        let all: BTreeSet<_> = all.map(|block| block.expect("a block is free")).collect();
        assert_eq!(all.len(), 253);
        assert!(all.iter().all(|block| block.prefix_len() == 32));
        assert_eq!(lease(&mut many, &network, 0, 253), None, "no block is left");
    }

    #[test]
    fn one_network_holds_30_endpoints_on_each_of_5000_nodes() {
        let network = network_with_subnet("10.0.0.0/14");
        let mut blocks = AddressBlocks::default();
        for n in 0..5000 {
            let mut addresses = 0;
            while addresses < 30 {
                let block = lease(&mut blocks, &network, n, 5000).expect("there is room");
                addresses += block_size(&block);
            }
        }
        let leases = blocks.count(network.vni);
        assert!(leases < AddressBlocks::MAX / 4, "{leases} blocks");
        // The search for the next block visits each run once.
        let subnet = blocks
            .subnet_blocks(network.vni, Family::V4)
            .expect("leases");
        assert!(subnet.runs.iter(()).count() < 10);
    }

    #[test]
    fn node_with_many_endpoints_needs_few_address_blocks() {
        let network = network_with_subnet("10.0.0.0/16");
        let mut blocks = AddressBlocks::default();
        let mut addresses = 0;
        while addresses < 8192 {
            let block = lease(&mut blocks, &network, 1, 100_000).expect("there is room");
            addresses += block_size(&block);
        }
        let number = held(&blocks, network.vni, 1).len();
        assert!(number < 150, "{number} blocks");
    }

    #[test]
    fn allocator_reuses_released_address_blocks_late_and_skips_used_addresses() {
        let network = network_with_subnet("10.0.9.0/28");
        let mut blocks = AddressBlocks::default();
        let first = lease(&mut blocks, &network, 1, 9).expect("a first block");
        let second = lease(&mut blocks, &network, 1, 9).expect("a second block");
        blocks
            .release(&network, &node(1), first)
            .expect("the node holds the block");
        let used = BTreeSet::from(["10.0.9.9".parse().expect("an address")]);
        let mut later = Vec::new();
        while let Some(block) = blocks.choose_next_block(&network, Family::V4, &[], 9, &used, &[]) {
            blocks
                .claim(&network, &node(2), block)
                .expect("the block is free");
            later.push(block);
        }
        assert!(
            later.contains(&first) && !later[..3].contains(&first),
            "{later:?}"
        );
        assert_eq!(
            later.len(),
            11,
            "{later:?} must be all addresses except {second} and the used one"
        );
    }
}
