//! Compiles `ipBlock`s into the trie `policy_blocks`.
//!
//! Each `cidr` and each `except` becomes a prefix, whose class lists the blocks that contain the
//! whole prefix. The longest match for an address then has exactly the blocks that contain it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_policy::{IpBlock, PolicyId};
use overlay_primitives::shared_map::SharedMap;

use super::{classes::Classes, limits::Limits, query::Selector};
use crate::{compile::routing::prefix_key, objects::PolicyEntries};

const ALL_IPV4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// The IPv6 prefix that has the same key as [`ALL_IPV4`].
const IPV4_MAPPED: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()), 96);

/// The blocks that one policy needs in one network, keyed by the IDs of their selectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyBlocks {
    pub vni: Vni,
    pub policy: PolicyId,
    pub blocks: Arc<BTreeMap<u64, IpBlock>>,
}

/// A block's ID, and the [weight](weighted_prefixes) that the block gives to a prefix.
type Weight = (u64, i32);
type Prefixes = BTreeMap<(Vni, IpNet), Vec<Weight>>;

#[derive(Debug, Default)]
pub struct Blocks {
    source: Vec<PolicyBlocks>,
    /// The policies whose blocks do not fit. Only allow rules refer to blocks, so a missing block
    /// can only deny.
    pub omitted: Vec<(Vni, PolicyId)>,
    /// The prefixes whose classes are truncated.
    pub truncated: Vec<(Vni, IpNet)>,
}

impl Blocks {
    /// Returns whether the entries may have changed.
    pub fn update(
        &mut self,
        source: &[PolicyBlocks],
        limits: Limits,
        classes: &mut Classes,
        entries: &mut PolicyEntries,
    ) -> bool {
        if self.source == source {
            return false;
        }
        *self = Self {
            source: source.to_vec(),
            ..Self::default()
        };
        let prefixes = self.admit(source, limits.blocks);
        let (mut enclosing, mut compiled) = (Enclosing::default(), Vec::new());
        for (&(vni, prefix), weights) in &prefixes {
            enclosing.enter(vni, prefix, weights);
            if enclosing.blocks.len() > limits.selectors {
                self.truncated.push((vni, prefix));
            }
            let blocks = enclosing.blocks.iter().copied().take(limits.selectors);
            let selectors: Vec<_> = blocks.map(Selector::new).collect();
            compiled.push((
                prefix_key(vni, prefix),
                classes.acquire(&selectors, entries),
            ));
        }
        let previous = entries.blocks.clone();
        entries.blocks.update_to(&SharedMap::from_iter(compiled));
        for class in previous.values() {
            classes.release(*class, entries);
        }
        true
    }

    /// Returns the prefixes of as many policies as fit, starting with the smallest policy. A block
    /// is never separated from its exceptions.
    fn admit(&mut self, source: &[PolicyBlocks], mut room: usize) -> Prefixes {
        let size = |block: &IpBlock| weighted_prefixes(block).count();
        let mut by_size = Vec::from_iter(source);
        by_size.sort_by_cached_key(|it| it.blocks.values().map(size).sum::<usize>());
        let (mut admitted, mut prefixes) = (BTreeSet::new(), Prefixes::new());
        for PolicyBlocks {
            vni,
            policy,
            blocks,
        } in by_size
        {
            let missing = blocks
                .iter()
                .filter(|(id, _)| !admitted.contains(&(*vni, **id)));
            let missing: Vec<_> = missing.collect();
            let needed: usize = missing.iter().map(|&(_, block)| size(block)).sum();
            if needed > room {
                self.omitted.push((*vni, policy.clone()));
                continue;
            }
            room -= needed;
            for (&id, block) in missing {
                admitted.insert((*vni, id));
                for (prefix, weight) in weighted_prefixes(block) {
                    prefixes
                        .entry((*vni, prefix))
                        .or_default()
                        .push((id, weight));
                }
            }
        }
        prefixes
    }
}

/// Iterates over the prefixes that a block needs. The block contains an address if the weights of
/// the prefixes around the address have a positive sum.
fn weighted_prefixes(block: &IpBlock) -> impl Iterator<Item = (IpNet, i32)> {
    let exceptions = block.except.iter().map(|it| (it.trunc(), -1));
    let own = exceptions.chain([(block.cidr.trunc(), 1)]);
    // An IPv6 block must not match IPv4 addresses, although their keys are IPv4-mapped.
    let barrier = block.cidr.contains(&IPV4_MAPPED).then_some((ALL_IPV4, 0));
    own.filter(|(it, _)| !IPV4_MAPPED.contains(it))
        .chain(barrier)
}

/// The prefixes around the current one, during a walk over [`Prefixes`] in their order.
#[derive(Default)]
struct Enclosing<'a> {
    stack: Vec<(Vni, IpNet, &'a [Weight])>,
    sums: BTreeMap<u64, i32>,
    /// The blocks that contain the current prefix.
    blocks: BTreeSet<u64>,
}

impl<'a> Enclosing<'a> {
    fn enter(&mut self, vni: Vni, prefix: IpNet, weights: &'a [Weight]) {
        while let Some((_, _, left)) =
            (self.stack).pop_if(|it| it.0 != vni || !it.1.contains(&prefix))
        {
            self.add_weights(left, -1);
        }
        self.stack.push((vni, prefix, weights));
        self.add_weights(weights, 1);
    }

    fn add_weights(&mut self, weights: &[Weight], sign: i32) {
        for &(block, weight) in weights {
            let sum = self.sums.entry(block).or_default();
            *sum += sign * weight;
            match *sum > 0 {
                true => self.blocks.insert(block),
                false => self.blocks.remove(&block),
            };
        }
    }
}
