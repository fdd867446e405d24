//! A node's local address allocator. It assigns addresses from the node's leased blocks without
//! contacting a manager.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use overlay_primitives::{
    address::family::{Family, address_from_u128, address_to_u128, bounds},
    diagnostic::REMEDY,
    time::Instant,
};

use crate::network::{blocks::block_size, subnets::FamilySubnets};

/// Why a pool cannot assign an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// Every address in the node's blocks is in use, reserved or quarantined.
    #[error(
        "no address is free in the {blocks} address blocks that this node holds in \
         {subnet}{REMEDY}lease another block"
    )]
    Empty { subnet: IpNet, blocks: usize },
    #[error(
        "{address} is not in the network's subnet {subnet}{REMEDY}choose an address in that \
         subnet"
    )]
    Outside { address: IpAddr, subnet: IpNet },
    /// The address is not in any block that is leased to this node.
    #[error(
        "{address} is not in any address block that this node holds in {subnet}{REMEDY}claim the \
         address from the managers first"
    )]
    NotLeased { address: IpAddr, subnet: IpNet },
    /// The address is the subnet's network, broadcast or gateway address.
    #[error(
        "{address} cannot be assigned to an endpoint: the first and last addresses of {subnet} \
         and the gateway {gateway} are reserved"
    )]
    NotUsable {
        address: IpAddr,
        subnet: IpNet,
        gateway: IpAddr,
    },
    /// An endpoint of this node has the address.
    #[error(
        "{address} is in use by an endpoint on this node{REMEDY}choose another address, or \
         detach that endpoint"
    )]
    InUse { address: IpAddr },
}

/// An address block that is leased to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Block {
    last: u128,
    /// When this node learned of the lease. A new block is not returned immediately, because the
    /// request that needed it may not have allocated an address yet.
    leased_at: Instant,
}

/// The allocation state of this node's addresses in one network and IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressPool {
    subnets: FamilySubnets,
    /// The leased blocks, keyed by their first address.
    blocks: BTreeMap<u128, Block>,
    /// The blocks that this node is returning to the managers. No address is allocated from them.
    returning: BTreeSet<IpNet>,
    used: BTreeSet<u128>,
    /// Addresses that are assigned only on explicit request. A reserved address may also be in
    /// `used`.
    reserved: BTreeSet<u128>,
    /// Recently released addresses, each with its release time. Other nodes may not have learned of
    /// the release yet.
    quarantined: BTreeMap<u128, Instant>,
    quarantine: Duration,
    /// The address at which the next search starts. Allocation is round-robin, so a released
    /// address is reused as late as possible.
    cursor: u128,
}

impl AddressPool {
    /// Maximum number of quarantined addresses. At this limit, the oldest one is freed early.
    pub const MAX_QUARANTINED: usize = 65_536;

    /// Creates an empty pool. A released address is not allocated again for the duration
    /// `quarantine`.
    pub fn new(subnets: FamilySubnets, quarantine: Duration) -> Self {
        Self {
            subnets,
            blocks: BTreeMap::new(),
            returning: BTreeSet::new(),
            used: BTreeSet::new(),
            reserved: BTreeSet::new(),
            quarantined: BTreeMap::new(),
            quarantine,
            cursor: 0,
        }
    }

    /// Replaces the subnets, which must have the pool's IP family. Forgets the addresses outside them,
    /// because a restore can undo the addition of a subnet.
    pub fn set_subnets(&mut self, subnets: FamilySubnets) {
        if subnets != self.subnets {
            let is_inside = |it: &u128| subnets.contains(address_from_u128(subnets.family(), *it));
            self.used.retain(is_inside);
            self.reserved.retain(is_inside);
            self.subnets = subnets;
        }
    }

    /// Replaces the blocks that are leased to this node. Returns the addresses that are in use
    /// outside these blocks. Those addresses stay in use until their endpoints are detached.
    pub fn set_blocks(
        &mut self,
        blocks: impl IntoIterator<Item = IpNet>,
        now: Instant,
    ) -> Vec<IpAddr> {
        let family = self.subnets.family();
        let before = std::mem::take(&mut self.blocks);
        self.blocks = blocks
            .into_iter()
            .filter(|block| Family::from_address(block.addr()) == family)
            .map(|block| {
                let (first, last) = bounds(&block);
                // A block that was split from another block inherits its lease time.
                let leased_at =
                    block_containing(&before, first).map_or(now, |whole| whole.leased_at);
                (first, Block { last, leased_at })
            })
            .collect();
        let blocks = &self.blocks;
        self.returning.retain(|block| {
            let (first, last) = bounds(block);
            blocks.get(&first).is_some_and(|block| block.last == last)
        });
        self.quarantined
            .retain(|number, _| is_in_blocks(blocks, *number));
        self.used
            .iter()
            .filter(|number| !is_in_blocks(&self.blocks, **number))
            .map(|number| address_from_u128(family, *number))
            .collect()
    }

    /// Allocates the next free address.
    pub fn allocate(&mut self, now: Instant) -> Result<IpAddr, PoolError> {
        self.expire_quarantine(now);
        let cursor = self.cursor;
        let free = self
            .first_free(cursor, u128::MAX)
            .or_else(|| self.first_free(0, cursor));
        let Some(number) = free else {
            return Err(PoolError::Empty {
                subnet: self.subnets.largest().net(),
                blocks: self.blocks.len(),
            });
        };
        self.used.insert(number);
        self.cursor = number.saturating_add(1);
        Ok(address_from_u128(self.subnets.family(), number))
    }

    /// Allocates a free address or, if there is none, the address that has been quarantined
    /// longest. Use this only when the network has no other free address.
    pub fn allocate_or_reuse(&mut self, now: Instant) -> Result<IpAddr, PoolError> {
        self.allocate(now).or_else(|empty| {
            let is_available =
                |number: &u128| !self.is_returning(*number) && !self.reserved.contains(number);
            let quarantined = self
                .quarantined
                .iter()
                .filter(|(number, _)| is_available(number));
            let oldest = quarantined.min_by_key(|(_, released)| **released);
            let number = *oldest.ok_or(empty)?.0;
            self.quarantined.remove(&number);
            self.used.insert(number);
            Ok(address_from_u128(self.subnets.family(), number))
        })
    }

    /// Returns the first free address in the range `from..=until`.
    fn first_free(&self, from: u128, until: u128) -> Option<u128> {
        self.blocks
            .iter()
            .find_map(|(&first, &Block { last, .. })| {
                let (first, last) = (first.max(from), last.min(until));
                if first > last || self.is_returning(first) {
                    return None;
                }
                // This scan stops at the first free address, so its cost is bounded by the number
                // of occupied addresses and not by the block's size.
                (first..=last).find(|number| self.is_free(*number))
            })
    }

    fn is_free(&self, number: u128) -> bool {
        !self.used.contains(&number)
            && !self.reserved.contains(&number)
            && !self.quarantined.contains_key(&number)
            && self
                .subnets
                .is_usable(address_from_u128(self.subnets.family(), number))
    }

    fn is_returning(&self, number: u128) -> bool {
        let address = address_from_u128(self.subnets.family(), number);
        self.returning.iter().any(|block| block.contains(&address))
    }

    /// Allocates an explicitly requested address. The quarantine does not apply, because the user
    /// chose the address deliberately.
    pub fn allocate_specific(&mut self, requested: IpAddr) -> Result<(), PoolError> {
        let number = self.check_assignable(requested)?;
        if !self.used.insert(number) {
            return Err(PoolError::InUse { address: requested });
        }
        self.quarantined.remove(&number);
        Ok(())
    }

    /// Marks the address of an existing endpoint as in use, even if it is not leased to this node.
    pub fn adopt(&mut self, address: IpAddr) {
        if self.subnets.contains(address) {
            let number = address_to_u128(address);
            self.used.insert(number);
            self.quarantined.remove(&number);
        }
    }

    /// Marks the address of an existing reservation as reserved, even if it is not leased to this
    /// node.
    pub fn adopt_reserved(&mut self, address: IpAddr) {
        if self.subnets.contains(address) {
            self.reserved.insert(address_to_u128(address));
        }
    }

    /// Excludes an address from automatic allocation. The address may currently be in use by an
    /// endpoint.
    pub fn reserve(&mut self, requested: IpAddr) -> Result<(), PoolError> {
        let number = self.check_assignable(requested)?;
        self.reserved.insert(number);
        self.quarantined.remove(&number);
        Ok(())
    }

    /// Releases a reservation. The address becomes free as soon as no endpoint uses it.
    pub fn unreserve(&mut self, reserved: IpAddr) {
        if Family::from_address(reserved) == self.subnets.family() {
            self.reserved.remove(&address_to_u128(reserved));
        }
    }

    /// Checks that this node may assign the address, and returns it as an integer.
    fn check_assignable(&self, requested: IpAddr) -> Result<u128, PoolError> {
        let own = self.subnets.for_address(requested);
        let subnet = own.net();
        if !subnet.contains(&requested) {
            return Err(PoolError::Outside {
                address: requested,
                subnet,
            });
        }
        if !own.is_usable(requested) {
            return Err(PoolError::NotUsable {
                address: requested,
                subnet,
                gateway: own.gateway(),
            });
        }
        let number = address_to_u128(requested);
        if !is_in_blocks(&self.blocks, number) || self.is_returning(number) {
            return Err(PoolError::NotLeased {
                address: requested,
                subnet,
            });
        }
        Ok(number)
    }

    /// Releases an address and puts it in quarantine.
    pub fn release(&mut self, released: IpAddr, now: Instant) {
        let number = address_to_u128(released);
        if Family::from_address(released) != self.subnets.family() || !self.used.remove(&number) {
            return;
        }
        self.expire_quarantine(now);
        if self.quarantined.len() >= Self::MAX_QUARANTINED {
            let oldest = self
                .quarantined
                .iter()
                .min_by_key(|(_, released)| **released);
            if let Some((&oldest, _)) = oldest {
                self.quarantined.remove(&oldest);
            }
        }
        if is_in_blocks(&self.blocks, number) {
            self.quarantined.insert(number, now);
        }
    }

    fn expire_quarantine(&mut self, now: Instant) {
        let quarantine = self.quarantine;
        self.quarantined
            .retain(|_, released| *released + quarantine > now);
    }

    /// Returns the number of addresses that endpoints are using.
    pub fn used_count(&self) -> usize {
        self.used.len()
    }

    /// Returns the used or reserved addresses that are not in any of this node's blocks.
    pub fn unleased(&self) -> impl Iterator<Item = IpAddr> {
        let taken = self.used.union(&self.reserved);
        let unleased = taken.filter(|number| !is_in_blocks(&self.blocks, **number));
        unleased.map(|number| address_from_u128(self.subnets.family(), *number))
    }

    /// Whether an address can be allocated without a new lease. The search stops at the first free
    /// address, so it is fast even for huge blocks.
    pub fn has_free(&self) -> bool {
        self.first_free(0, u128::MAX).is_some()
    }

    /// Returns a block that this node can release to the managers. The block must have been unused
    /// for the quarantine period. The remaining blocks must have at least one free address for
    /// every four used or reserved addresses.
    pub fn surplus_block(&self, now: Instant) -> Option<IpNet> {
        let taken = self.used.union(&self.reserved).count() as u128;
        let reserve = taken.div_ceil(4);
        let blocks = self.blocks.iter();
        let all = blocks.map(|(first, block)| self.subnets.usable_count(*first, block.last));
        // Quarantined addresses count as free, because they will be available soon.
        let free = all.sum::<u128>().saturating_sub(taken);
        self.free_parts(now, self.quarantine)
            .filter(|(block, part)| block == part && !self.returning.contains(block))
            .map(|(block, _)| block)
            .find(|block| {
                let (first, last) = bounds(block);
                free.saturating_sub(self.subnets.usable_count(first, last)) >= reserve
            })
    }

    /// Returns the largest free part of a block, or the free part that contains `requested`. Unless
    /// `split` is set, only completely free blocks qualify.
    ///
    /// An address that was released less than `propagation_delay` ago does not count as free,
    /// because other nodes may not have learned of the release yet.
    pub fn find_spare(
        &self,
        requested: Option<IpAddr>,
        split: bool,
        now: Instant,
        propagation_delay: Duration,
    ) -> Option<SpareRange> {
        let is_requested =
            |part: &IpNet| requested.is_none_or(|requested| part.contains(&requested));
        self.free_parts(now, propagation_delay)
            .filter(|(block, part)| split || block == part)
            .filter(|(block, part)| is_requested(part) && !self.returning.contains(block))
            .max_by_key(|(_, part)| block_size(part))
            .map(|(block, part)| SpareRange { block, part })
    }

    /// Stops allocating from a block that this node is about to return. This cannot be undone,
    /// because the managers may already have committed the proposal.
    pub fn start_returning(&mut self, block: IpNet) {
        self.returning.insert(block);
    }

    pub const fn returning(&self) -> &BTreeSet<IpNet> {
        &self.returning
    }

    /// Returns the free prefixes of the blocks as `(block, part)` pairs. Blocks that were leased,
    /// and addresses that were released, less than `quarantine` ago are excluded.
    fn free_parts(
        &self,
        now: Instant,
        quarantine: Duration,
    ) -> impl Iterator<Item = (IpNet, IpNet)> {
        let blocks = self.blocks.iter();
        let settled = blocks.filter(move |(_, block)| block.leased_at + quarantine <= now);
        settled.flat_map(move |(&first, &Block { last, .. })| {
            let within =
                |set: &BTreeSet<u128>| set.range(first..=last).copied().collect::<Vec<_>>();
            let mut taken = within(&self.used);
            taken.extend(within(&self.reserved));
            let quarantined = self.quarantined.range(first..=last);
            let quarantined = quarantined.filter(|(_, released)| **released + quarantine > now);
            taken.extend(quarantined.map(|(number, _)| *number));
            taken.sort_unstable();
            let family = self.subnets.family();
            let block = range_to_nets(family, first, last).into_iter().next();
            let mut parts = Vec::new();
            let mut next = first;
            for number in taken {
                if number > next {
                    parts.extend(range_to_nets(family, next, number - 1));
                }
                next = next.max(number.saturating_add(1));
            }
            if next <= last {
                parts.extend(range_to_nets(family, next, last));
            }
            let is_usable = |part: &IpNet| {
                let (first, last) = bounds(part);
                self.subnets.usable_count(first, last) > 0
            };
            parts.retain(is_usable);
            block
                .into_iter()
                .flat_map(move |block| parts.clone().into_iter().map(move |part| (block, part)))
        })
    }
}

/// A free address range that this node can yield to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpareRange {
    pub block: IpNet,
    /// The free range. If it is smaller than `block`, it must become a separate block before it can
    /// be returned.
    pub part: IpNet,
}

/// Returns the smallest set of prefixes that exactly covers `first..=last`.
fn range_to_nets(family: Family, first: u128, last: u128) -> Vec<IpNet> {
    match (
        address_from_u128(family, first),
        address_from_u128(family, last),
    ) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            Ipv4Subnets::new(first, last, 0).map(IpNet::from).collect()
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            Ipv6Subnets::new(first, last, 0).map(IpNet::from).collect()
        }
        _ => Vec::new(),
    }
}

fn is_in_blocks(blocks: &BTreeMap<u128, Block>, number: u128) -> bool {
    block_containing(blocks, number).is_some()
}

fn block_containing(blocks: &BTreeMap<u128, Block>, number: u128) -> Option<&Block> {
    let (_, block) = blocks.range(..=number).next_back()?;
    (number <= block.last).then_some(block)
}

#[cfg(test)]
mod tests {
    use overlay_primitives::address::subnet::{Subnet, SubnetRequest};
    use proptest::prelude::*;

    use super::*;

    const QUARANTINE: Duration = Duration::from_secs(30);

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn net(text: &str) -> IpNet {
        text.parse().expect("a net")
    }

    fn pool(subnet: &str, blocks: &[&str]) -> AddressPool {
        let subnet = Subnet::new(&SubnetRequest {
            net: net(subnet),
            gateway: None,
            range: None,
            block_prefix: None,
        })
        .expect("a subnet");
        let mut pool = AddressPool::new(subnet.into(), QUARANTINE);
        let blocks = blocks.iter().map(|text| net(text));
        assert!(pool.set_blocks(blocks, Instant::default()).is_empty());
        pool
    }

    #[test]
    fn addresses_are_allocated_in_order_skipping_reserved_ones() {
        let mut pool = pool("10.0.9.0/28", &["10.0.9.0/30", "10.0.9.12/30"]);
        let allocated: Vec<_> = std::iter::from_fn(|| pool.allocate(at(0)).ok())
            .map(|address| address.to_string())
            .collect();
        assert_eq!(
            allocated,
            [
                "10.0.9.2",
                "10.0.9.3",
                "10.0.9.12",
                "10.0.9.13",
                "10.0.9.14"
            ]
        );
        let error = pool.allocate(at(0)).expect_err("empty").to_string();
        assert!(error.contains("2 address blocks"), "{error}");
    }

    #[test]
    fn released_address_is_quarantined_and_reused_last() {
        let mut pool = pool("10.0.9.0/28", &["10.0.9.8/30"]);
        let first = pool.allocate(at(0)).expect("an address");
        pool.release(first, at(0));
        for _ in 0..3 {
            assert_ne!(pool.allocate(at(1)).expect("an address"), first);
        }
        assert!(pool.allocate(at(29)).is_err());
        assert_eq!(pool.allocate(at(30)), Ok(first));
    }

    #[test]
    fn specific_address_is_allocated_once_and_only_if_leased() {
        let mut pool = pool("10.0.9.0/24", &["10.0.9.0/28"]);
        let mut take = |text: &str| pool.allocate_specific(text.parse().expect("an address"));
        assert_eq!(take("10.0.9.5"), Ok(()));
        assert!(matches!(take("10.0.9.5"), Err(PoolError::InUse { .. })));
        assert!(matches!(take("10.0.9.1"), Err(PoolError::NotUsable { .. })));
        assert!(matches!(
            take("10.0.9.20"),
            Err(PoolError::NotLeased { .. })
        ));
        assert!(matches!(take("10.0.8.20"), Err(PoolError::Outside { .. })));
        assert!(matches!(take("fd00::1"), Err(PoolError::Outside { .. })));
    }

    #[test]
    fn idle_address_block_is_surplus_if_enough_other_addresses_are_free() {
        let mut pool = pool("fd00::/64", &["fd00::1:0/112", "fd00::2:0/112"]);
        assert_eq!(
            pool.surplus_block(at(29)),
            None,
            "newly leased blocks are not surplus"
        );
        let address = pool.allocate(at(30)).expect("an address");
        assert_eq!(pool.surplus_block(at(30)), Some(net("fd00::2:0/112")));
        pool.start_returning(net("fd00::2:0/112"));
        assert_eq!(pool.surplus_block(at(30)), None);
        assert!(
            pool.allocate_specific("fd00::2:1".parse().expect("an address"))
                .is_err()
        );
        pool.set_blocks([net("fd00::1:0/112")], at(0));
        pool.release(address, at(40));
        assert_eq!(
            pool.surplus_block(at(69)),
            None,
            "the released address is still quarantined"
        );
        assert_eq!(pool.surplus_block(at(70)), Some(net("fd00::1:0/112")));

        let mut one = self::pool("10.0.9.0/24", &["10.0.9.8/32", "10.0.9.9/32"]);
        one.allocate(at(30)).expect("an address");
        assert_eq!(
            one.surplus_block(at(30)),
            None,
            "a free address must remain for the next endpoint"
        );

        // Two addresses of the first block are unusable: the network address and the gateway.
        let mut first = self::pool("10.0.9.0/24", &["10.0.9.0/30", "10.0.9.4/30"]);
        for _ in 0..2 {
            let address = first.allocate(at(30)).expect("an address");
            assert!(net("10.0.9.0/30").contains(&address), "{address}");
        }
        assert_eq!(first.surplus_block(at(30)), None);
    }

    #[test]
    fn reserved_address_is_allocated_only_on_explicit_request() {
        let mut pool = pool("10.0.9.0/24", &["10.0.9.8/31"]);
        let [first, second] =
            ["10.0.9.8", "10.0.9.9"].map(|text| text.parse().expect("an address"));
        pool.reserve(first).expect("the address is leased");
        assert_eq!(pool.allocate(at(0)), Ok(second));
        assert!(pool.allocate_or_reuse(at(0)).is_err());
        pool.allocate_specific(first)
            .expect("an explicit request gets the reserved address");
        pool.release(first, at(0));
        assert!(
            pool.allocate_or_reuse(at(99)).is_err(),
            "the reservation must outlive the endpoint"
        );
        pool.set_blocks([], at(99));
        assert_eq!(pool.unleased().collect::<Vec<_>>(), [first, second]);
        pool.set_blocks([net("10.0.9.8/31")], at(99));
        pool.unreserve(first);
        assert_eq!(pool.allocate(at(99)), Ok(first));
    }

    #[test]
    fn largest_free_part_of_an_address_block_is_offered_to_other_nodes() {
        let mut pool = pool("10.0.9.0/24", &["10.0.9.16/28", "10.0.9.40/32"]);
        let propagation_delay = Duration::from_secs(3);
        let used = "10.0.9.17".parse().expect("an address");
        pool.allocate_specific(used).expect("the address is leased");
        let spare = |pool: &AddressPool, requested: Option<&str>, now| {
            let requested = requested.map(|text| text.parse().expect("an address"));
            let spare = pool.find_spare(requested, true, at(now), propagation_delay)?;
            assert!(spare.block.contains(&spare.part));
            Some(spare.part.to_string())
        };
        assert_eq!(
            spare(&pool, None, 2),
            None,
            "newly leased blocks are not spare"
        );
        assert_eq!(spare(&pool, None, 3).as_deref(), Some("10.0.9.24/29"));
        assert_eq!(
            spare(&pool, Some("10.0.9.19"), 3).as_deref(),
            Some("10.0.9.18/31")
        );
        assert_eq!(spare(&pool, Some("10.0.9.17"), 3), None);
        let whole = pool
            .find_spare(None, false, at(3), propagation_delay)
            .expect("a block is free");
        assert_eq!(whole.part, net("10.0.9.40/32"));
        pool.release(used, at(3));
        assert_eq!(spare(&pool, Some("10.0.9.17"), 5), None);
        assert_eq!(
            spare(&pool, Some("10.0.9.17"), 6).as_deref(),
            Some("10.0.9.16/28")
        );
        pool.start_returning(net("10.0.9.16/28"));
        assert_eq!(spare(&pool, None, 6).as_deref(), Some("10.0.9.40/32"));
    }

    #[test]
    fn oldest_quarantined_address_is_reused_when_pool_is_empty() {
        let mut pool = pool("10.0.9.0/24", &["10.0.9.8/31"]);
        let first = pool.allocate(at(0)).expect("an address");
        let second = pool.allocate(at(0)).expect("an address");
        pool.release(second, at(1));
        pool.release(first, at(2));
        assert!(pool.allocate(at(3)).is_err());
        assert_eq!(pool.allocate_or_reuse(at(3)), Ok(second));
        assert_eq!(pool.allocate_or_reuse(at(3)), Ok(first));
        assert!(pool.allocate_or_reuse(at(3)).is_err());
    }

    #[test]
    fn addresses_of_lost_block_are_reported_and_not_reallocated() {
        let mut pool = pool("10.0.9.0/24", &["10.0.9.0/28"]);
        let address = pool.allocate(at(0)).expect("an address");
        assert_eq!(pool.set_blocks([net("10.0.9.16/28")], at(0)), [address]);
        pool.release(address, at(0));
        assert_eq!(pool.used_count(), 0);
        assert!(pool.allocate_specific(address).is_err());
    }

    proptest! {
        #[test]
        fn no_address_is_allocated_twice(steps in proptest::collection::vec((0_u8..4, 0_u8..32), 0..200)) {
            let mut pool = pool("10.0.9.0/27", &["10.0.9.0/28", "10.0.9.20/32"]);
            let mut used = BTreeSet::new();
            for (time, (operation, which)) in (0..).zip(steps) {
                match operation {
                    0 | 1 => {
                        if let Ok(address) = pool.allocate(at(time)) {
                            prop_assert!(used.insert(address), "{} twice", address);
                        }
                    }
                    2 => {
                        let address = IpAddr::from([10, 0, 9, which]);
                        if pool.allocate_specific(address).is_ok() {
                            prop_assert!(used.insert(address), "{} twice", address);
                        }
                    }
                    _ => {
                        let address = used.iter().nth(usize::from(which)).copied();
                        if let Some(address) = address {
                            used.remove(&address);
                            pool.release(address, at(time));
                        }
                    }
                }
                prop_assert_eq!(pool.used_count(), used.len());
            }
        }
    }
}
