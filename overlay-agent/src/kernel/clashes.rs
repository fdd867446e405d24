//! Which subnets of local endpoints this host reaches elsewhere, for example in its LAN.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use overlay_core::{
    address::subnet::{self, RouteConflict},
    dataplane::desired::{DataPlane, LocalEndpoint},
};

use super::{links::LinkDevice, routes, rtnl::Handle};

/// Reading the routes takes at most one part in this many of the time: a host may have a million.
const SHARE: u32 = 20;

/// The last look at the routes.
#[derive(Debug)]
pub(super) struct Look {
    subnets: BTreeSet<IpNet>,
    began: Instant,
    took: Duration,
    clashes: Vec<RouteConflict>,
}

impl Look {
    fn still_holds(&self, subnets: &BTreeSet<IpNet>, now: Instant) -> bool {
        self.subnets == *subnets && now - self.began < self.took * SHARE
    }
}

/// One route for each subnet that clashes.
pub(super) async fn find(
    handle: &Handle,
    cached: &mut Option<Look>,
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
) -> Vec<RouteConflict> {
    let local = desired.local_endpoints.iter();
    let subnets: BTreeSet<IpNet> = local
        .flat_map(LocalEndpoint::subnets)
        .chain(desired.routing.gateway_subnets.iter().copied())
        .collect();
    let began = Instant::now();
    if subnets.is_empty() {
        return Vec::new();
    }
    if let Some(look) = cached
        && look.still_holds(&subnets, began)
    {
        return look.clashes.clone();
    }
    let overlaps = |route: &IpNet| {
        let mut subnets = subnets.iter();
        subnets.any(|subnet| subnet.contains(route) || route.contains(subnet))
    };
    let routes = match routes::list_main_table(handle, devices, overlaps).await {
        Ok(routes) => routes,
        Err(error) => {
            tracing::warn!(%error, "failed to read the routing table; cannot check whether host routes overlap the \
                 subnets of overlay networks");
            return Vec::new();
        }
    };
    let clashes: Vec<RouteConflict> = subnets
        .iter()
        .filter_map(|subnet| subnet::check_route_conflicts(subnet, &routes).err())
        .collect();
    *cached = Some(Look {
        subnets,
        began,
        took: began.elapsed(),
        clashes: clashes.clone(),
    });
    clashes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_look_holds_longer_and_only_for_its_subnets() {
        let subnets: BTreeSet<IpNet> = ["10.0.9.0/24".parse().unwrap()].into();
        let began = Instant::now();
        let look = Look {
            subnets: subnets.clone(),
            began,
            took: Duration::from_secs(1),
            clashes: Vec::new(),
        };
        assert!(look.still_holds(&subnets, began + Duration::from_secs(19)));
        assert!(!look.still_holds(&subnets, began + Duration::from_secs(20)));
        assert!(!look.still_holds(&BTreeSet::new(), began));
    }
}
