//! The subnets of a network: one initial subnet for each IP family, and those that were
//! [added](super::growth) later.
//!
//! An added subnet can contain earlier ones. An address always belongs to the smallest subnet that
//! contains it. Growth therefore never changes an address's prefix length, gateway or usability.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_primitives::address::{
    family::{Family, address_from_u128, address_to_u128, bounds},
    subnet::Subnet,
};

use super::{growth, networks::ClusterNetwork};

impl ClusterNetwork {
    pub fn added_subnets(&self) -> impl Iterator<Item = Subnet> {
        let labels = self.labels.iter();
        labels.filter_map(|(key, value)| growth::parse_label(key, value))
    }

    /// Iterates over the initial subnets and then over the added ones.
    pub fn all_subnets(&self) -> impl Iterator<Item = Subnet> {
        self.subnets.values().cloned().chain(self.added_subnets())
    }

    /// Iterates over the prefixes of [`Self::all_subnets`].
    pub fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.all_subnets().map(|it| it.net())
    }

    /// Returns the subnets as users see them, without those that a larger subnet contains.
    pub fn outer_subnets(&self) -> Vec<Subnet> {
        let all = Vec::from_iter(self.all_subnets());
        let is_outer = |it: &&Subnet| !all.iter().any(|other| is_nested(it, other));
        let mut outer = Vec::from_iter(all.iter().filter(is_outer).cloned());
        // A widened subnet keeps its position.
        let is_initial = |it: &Subnet| self.subnets.values().any(|own| is_within(own, it));
        outer.sort_by_key(|it| (!is_initial(it), it.net()));
        outer
    }

    /// Returns the smallest subnet that contains `part`, which is an address or a block.
    pub fn subnet_of(&self, part: impl Into<IpNet>) -> Option<Subnet> {
        let part = part.into();
        let contains = |it: &Subnet| it.net().contains(&part);
        // No added subnet lies within an initial one.
        let initial = self.subnets.values().find(|it| contains(it)).cloned();
        initial.or_else(|| {
            let added = self.added_subnets().filter(contains);
            added.max_by_key(|it| it.net().prefix_len())
        })
    }

    /// Whether an endpoint or a service may have this address.
    pub fn is_usable(&self, address: IpAddr) -> bool {
        self.subnet_of(address)
            .is_some_and(|it| it.is_usable(address))
    }

    pub fn family_subnets(&self, family: Family) -> Option<FamilySubnets> {
        let added = self.added_subnets().filter(|it| it.family() == family);
        Some(FamilySubnets {
            initial: self.subnets.get(&family)?.clone(),
            added: added.collect(),
        })
    }

    /// Iterates over the subnets of each IP family, IPv4 first.
    pub fn families(&self) -> impl Iterator<Item = FamilySubnets> {
        let families = self.subnets.keys();
        families.filter_map(|it| self.family_subnets(*it))
    }
}

fn is_within(inner: &Subnet, outer: &Subnet) -> bool {
    outer.net().contains(&inner.net())
}

fn is_nested(inner: &Subnet, outer: &Subnet) -> bool {
    inner.net() != outer.net() && is_within(inner, outer)
}

/// A network's subnets of one IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FamilySubnets {
    initial: Subnet,
    added: Vec<Subnet>,
}

impl From<Subnet> for FamilySubnets {
    fn from(initial: Subnet) -> Self {
        let added = Vec::new();
        Self { initial, added }
    }
}

impl FamilySubnets {
    pub fn family(&self) -> Family {
        self.initial.family()
    }

    pub const fn initial(&self) -> &Subnet {
        &self.initial
    }

    pub fn iter(&self) -> impl Iterator<Item = &Subnet> {
        std::iter::once(&self.initial).chain(&self.added)
    }

    /// Returns the subnet that messages name for the whole family.
    pub fn largest(&self) -> &Subnet {
        let largest = self.iter().min_by_key(|it| it.net().prefix_len());
        largest.unwrap_or(&self.initial)
    }

    /// Returns the smallest subnet that contains `address`, or else [`Self::largest`].
    pub fn for_address(&self, address: IpAddr) -> &Subnet {
        let containing = self.iter().filter(|it| it.net().contains(&address));
        let smallest = containing.max_by_key(|it| it.net().prefix_len());
        smallest.unwrap_or_else(|| self.largest())
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.iter().any(|it| it.net().contains(&address))
    }

    pub fn is_usable(&self, address: IpAddr) -> bool {
        self.for_address(address).is_usable(address)
    }

    /// Returns the number of addresses in `first..=last` that endpoints may use. The range must lie
    /// within a subnet.
    pub fn usable_count(&self, first: u128, last: u128) -> u128 {
        let special = self.iter().flat_map(|it| {
            let (lowest, highest) = bounds(&it.net());
            [lowest, highest, address_to_u128(it.gateway())]
        });
        let special = BTreeSet::from_iter(special);
        let is_unusable = |it: &&u128| !self.is_usable(address_from_u128(self.family(), **it));
        let unusable = special.range(first..=last).filter(is_unusable).count();
        last - first + 1 - unusable as u128
    }

    /// Iterates over the disjoint ranges from which addresses are allocated, with inclusive bounds.
    pub fn ranges(&self) -> impl Iterator<Item = (u128, u128)> {
        let is_outer = |it: &&Subnet| !self.iter().any(|other| is_nested(it, other));
        self.iter().filter(is_outer).map(|it| bounds(&it.range()))
    }

    /// Returns the number of usable addresses in the [`Self::ranges`].
    pub fn capacity(&self) -> u128 {
        let ranges = self.ranges();
        ranges.map(|it| self.usable_count(it.0, it.1)).sum()
    }

    /// Iterates over the subnets, each with the ranges that are not its to allocate: `reserved`, and
    /// the subnets within it.
    pub fn with_exclusions(
        &self,
        reserved: &[(u128, u128)],
    ) -> impl Iterator<Item = (&Subnet, Vec<(u128, u128)>)> {
        self.iter().map(move |subnet| {
            let nested = self.iter().filter(|it| is_nested(it, subnet));
            let nested = nested.map(|it| bounds(&it.net()));
            (subnet, nested.chain(reserved.iter().copied()).collect())
        })
    }
}
