//! Splits the destinations of several routes into nested prefixes, to each of which one route applies.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use crate::routing::routers::{SteeredRoute, spares_guests};

/// The addresses of a prefix that are in no longer prefix of the same [`Regions`].
pub(super) struct Region<'a> {
    prefix: IpNet,
    /// The index of the next shorter prefix that contains this one.
    parent: Option<usize>,
    is_reserved: bool,
    /// Whether one of the host's own routes leads here.
    pub is_host_route: bool,
    /// The guests' subnet that contains this region.
    guests: Option<IpNet>,
    /// The route that applies, and its matching destination.
    pub route: Option<(&'a SteeredRoute, IpNet)>,
}

impl Region<'_> {
    /// Whether the region is on a bridge for guests, and the route names only a wider range.
    pub fn has_guests(&self) -> bool {
        let both = self.guests.zip(self.route);
        both.is_some_and(|(guests, (_, destination))| spares_guests(destination, guests))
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
            let guests = guests.get(&prefix).copied().or_else(|| outer?.guests);
            regions.push(Region {
                prefix,
                parent,
                is_reserved,
                is_host_route,
                guests,
                route: SteeredRoute::select(routes.iter().copied(), prefix)
                    .filter(|_| !is_reserved),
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
