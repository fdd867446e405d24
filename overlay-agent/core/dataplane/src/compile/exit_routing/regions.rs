//! Splits the destinations of several routes into nested prefixes, to each of which one route applies.

use std::{cmp::Reverse, collections::BTreeSet};

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use crate::routing::routers::SteeredRoute;

/// The addresses of a prefix that are in no longer prefix of the same [`Regions`].
pub(super) struct Region<'a> {
    prefix: IpNet,
    /// The index of the next shorter prefix that contains this one.
    parent: Option<usize>,
    is_reserved: bool,
    /// Whether one of the host's own routes leads here.
    pub is_host_route: bool,
    /// The prefix length of the guests' subnet that contains this region.
    guest_length: Option<u8>,
    /// The route that applies, and the length of its matching destination.
    pub route: Option<(&'a SteeredRoute, u8)>,
}

impl Region<'_> {
    /// Whether the region is on a bridge for guests, and the route names only a wider range.
    pub fn has_guests(&self) -> bool {
        let lengths = self.guest_length.zip(self.route);
        lengths.is_some_and(|(guests, (_, named))| guests > named)
    }

    pub fn family(&self) -> Family {
        Family::from_address(self.prefix.addr())
    }
}

/// A prefix precedes all prefixes that it contains.
pub(super) struct Regions<'a>(Vec<Region<'a>>);

impl<'a> Regions<'a> {
    /// No route applies to the `reserved` prefixes.
    pub fn new(
        routes: &[&'a SteeredRoute],
        reserved: &BTreeSet<IpNet>,
        host_routes: &BTreeSet<IpNet>,
        guests: &BTreeSet<IpNet>,
    ) -> Self {
        let reserved = BTreeSet::from_iter(reserved.iter().map(IpNet::trunc));
        let named = routes.iter().map(|it| &it.destinations);
        let named = named.flat_map(|it| it.included.iter().chain(&it.excluded));
        let prefixes = named
            .chain(&reserved)
            .chain(host_routes)
            .chain(guests)
            .map(IpNet::trunc);
        let prefixes = BTreeSet::from_iter(prefixes.map(|it| (it.addr(), it.prefix_len())));
        let mut regions = Vec::<Region<'a>>::new();
        for (address, length) in prefixes {
            let prefix = IpNet::new_assert(address, length);
            let mut parent = regions.len().checked_sub(1);
            while let Some(outer) = parent.map(|it| &regions[it])
                && !outer.prefix.contains(&prefix)
            {
                parent = outer.parent;
            }
            let outer = parent.map(|it| &regions[it]);
            let is_reserved = reserved.contains(&prefix) || outer.is_some_and(|it| it.is_reserved);
            let is_host_route =
                host_routes.contains(&prefix) || outer.is_some_and(|it| it.is_host_route);
            let guest_length = guests.contains(&prefix).then_some(length);
            let guest_length = guest_length.or_else(|| outer?.guest_length);
            regions.push(Region {
                prefix,
                parent,
                is_reserved,
                is_host_route,
                guest_length,
                route: best_route(routes, prefix).filter(|_| !is_reserved),
            });
        }
        Self(regions)
    }

    /// Returns the smallest table whose longest match gives each region the result of `decide`. No
    /// match means `None`. `decide` also gets the result for the enclosing region.
    pub fn table<T: Copy + PartialEq>(
        &self,
        decide: impl Fn(&Region<'a>, Option<T>) -> Option<T>,
    ) -> Vec<(IpNet, Option<T>)> {
        let (mut results, mut table) = (Vec::<Option<T>>::new(), Vec::new());
        for region in &self.0 {
            let inherited = region.parent.and_then(|it| results[it]);
            let result = decide(region, inherited);
            if result != inherited {
                table.push((region.prefix, result));
            }
            results.push(result);
        }
        table
    }
}

fn best_route<'a>(routes: &[&'a SteeredRoute], prefix: IpNet) -> Option<(&'a SteeredRoute, u8)> {
    let matching = routes.iter().filter_map(|&route| {
        let mut excluded = route.destinations.excluded.iter();
        let is_excluded = excluded.any(|it| it.contains(&prefix));
        let included = route.destinations.included.iter();
        let included = included.filter(|it| !is_excluded && it.contains(&prefix));
        Some((route, included.map(IpNet::prefix_len).max()?))
    });
    matching.min_by_key(|(_, length)| Reverse(*length))
}
