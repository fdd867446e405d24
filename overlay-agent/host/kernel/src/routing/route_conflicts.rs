//! Finds overlay subnets in use on this host that overlap the host's other routes, such as the
//! route to its LAN.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use ipnet::IpNet;
use overlay_dataplane::{
    desired::{DataPlane, LocalEndpoint},
    underlay::Fallbacks,
};
use overlay_primitives::address::subnet::{self, RouteConflict};
use overlay_syscalls::work_timer::WorkTimer;

use super::routes;
use crate::{devices::links::LinkDevice, rtnl::Handle};

/// The result of a routing table scan stays valid for the scan's CPU time multiplied by this
/// factor. This limits the share of time spent reading routes, because a host may have a million
/// routes.
const SCAN_INTERVAL_FACTOR: u32 = 20;

/// The cached result of the last routing table scan.
#[derive(Debug)]
pub(crate) struct RouteScan {
    subnets: BTreeSet<IpNet>,
    expires_at: Instant,
    /// The destination and the device of each route that overlaps one of `subnets`.
    routes: Vec<(IpNet, String)>,
}

/// The routes of the main table that overlap the overlay's subnets.
#[derive(Debug, Default)]
pub(crate) struct Overlaps {
    /// One route for each subnet of a local endpoint or gateway that has a conflict.
    pub(crate) conflicts: Vec<RouteConflict>,
    /// The destinations of all routes that forward packets.
    pub(crate) forwarded: BTreeSet<IpNet>,
}

impl Overlaps {
    fn new(networks: &BTreeSet<IpNet>, routes: &[(IpNet, String)]) -> Self {
        let conflict = |subnet| subnet::check_route_conflicts(subnet, routes).err();
        // A route that rejects packets has no device in IPv4, and the loopback device in IPv6.
        let forwarding = routes
            .iter()
            .filter(|(_, it)| it != routes::NO_DEVICE && it != "lo");
        Self {
            conflicts: networks.iter().filter_map(conflict).collect(),
            forwarded: forwarding.map(|(to, _)| *to).collect(),
        }
    }
}

impl RouteScan {
    fn is_valid_for(&self, subnets: &BTreeSet<IpNet>, now: Instant) -> bool {
        self.subnets == *subnets && now < self.expires_at
    }
}

pub(crate) async fn find(
    handle: &Handle,
    cached: &mut Option<RouteScan>,
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
    fallbacks: &Fallbacks,
) -> Overlaps {
    let local = desired.local_endpoints.iter();
    let networks: BTreeSet<IpNet> = local
        .flat_map(LocalEndpoint::subnets)
        .chain(desired.routing.gateway_subnets.iter().copied())
        .chain(desired.growth_subnets())
        .collect();
    let subnets: BTreeSet<IpNet> = networks.iter().chain(fallbacks.keys()).copied().collect();
    if subnets.is_empty() {
        return Overlaps::default();
    }
    if let Some(scan) = cached
        && scan.is_valid_for(&subnets, Instant::now())
    {
        return Overlaps::new(&networks, &scan.routes);
    }
    let overlaps = |route: &IpNet| {
        let mut subnets = subnets.iter();
        subnets.any(|subnet| subnet.contains(route) || route.contains(subnet))
    };
    let timer = WorkTimer::start();
    let routes = match routes::list_main_table(handle, devices, overlaps).await {
        Ok(routes) => routes,
        Err(error) => {
            tracing::warn!(%error, "failed to read the routing table; cannot check whether host routes overlap the \
                 subnets of overlay networks");
            // The host must not block a subnet that may contain its own networks.
            let pending = desired.routing.pending_subnets.iter();
            let conflicts = pending.map(|&(_, subnet)| RouteConflict {
                subnet,
                route: subnet,
                what: "assumed, because the routing table cannot be read".into(),
            });
            return Overlaps {
                conflicts: conflicts.collect(),
                ..Overlaps::default()
            };
        }
    };
    let found = Overlaps::new(&networks, &routes);
    *cached = Some(RouteScan {
        subnets,
        expires_at: Instant::now() + timer.pause(SCAN_INTERVAL_FACTOR),
        routes,
    });
    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn cached_route_scan_expires_over_time_and_when_subnets_change() {
        let subnets: BTreeSet<IpNet> = ["10.0.9.0/24".parse().unwrap()].into();
        let started = Instant::now();
        let scan = RouteScan {
            subnets: subnets.clone(),
            expires_at: started + Duration::from_secs(20),
            routes: Vec::new(),
        };
        assert!(scan.is_valid_for(&subnets, started + Duration::from_secs(19)));
        assert!(!scan.is_valid_for(&subnets, started + Duration::from_secs(20)));
        assert!(!scan.is_valid_for(&BTreeSet::new(), started));
    }
}
