//! Resolves the underlay routes to peers' VTEPs, and lists the host's routes.

use std::{collections::BTreeMap, net::IpAddr, pin::pin, time::Duration};

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use overlay_dataplane::{
    endpoint_name::is_gateway_name,
    objects::{Neighbour, routing_rule::RouteHop},
    underlay::UnderlayRoute,
};
use overlay_primitives::address::bypass::BYPASS_MARK;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{
        RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric,
        RouteNextHop, RouteNextHopAttribute, RouteNextHopFlags, RouteProtocol, RouteType, RouteVia,
    },
    rule::{RuleAttribute, RuleMessage},
};
use tokio::time::{Instant, sleep};

use super::{route_ownership, routing_rules};
use crate::{
    devices::links::{self, LinkDevice},
    rtnl::{self, Handle},
};

#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    #[error(transparent)]
    Rtnl(#[from] rtnl::RtnlError),
    /// The kernel has no usable route to the VTEP.
    #[error(
        "no route to VTEP {vtep} from {source_vtep}: {reason}; add a route (check it with `ip \
         route get {vtep} from {source_vtep}`)"
    )]
    Unreachable {
        vtep: IpAddr,
        source_vtep: IpAddr,
        reason: String,
    },
    #[error("VTEP {vtep} and local VTEP {source_vtep} have different address families")]
    FamilyMismatch { vtep: IpAddr, source_vtep: IpAddr },
}

/// Looks up routes and resolves their ifindexes against a snapshot of the device list.
pub struct RouteResolver<'a> {
    handle: &'a Handle,
    devices: BTreeMap<u32, &'a LinkDevice>,
}

impl<'a> RouteResolver<'a> {
    pub fn new(handle: &'a Handle, devices: &'a BTreeMap<String, LinkDevice>) -> Self {
        let devices = devices.values();
        Self {
            handle,
            devices: devices.map(|device| (device.index, device)).collect(),
        }
    }

    /// Returns the configured route for packets with `mark` from the local VTEP `source` to `vtep`.
    ///
    /// The query requests the FIB entry rather than a per-packet result. A per-packet result would
    /// contain a path MTU learned from unauthenticated ICMP messages (RFC 1191, RFC 8201), and only
    /// one next hop of a multipath route.
    pub async fn resolve(
        &self,
        vtep: IpAddr,
        source: IpAddr,
        mark: Option<u32>,
    ) -> Result<UnderlayRoute, RouteError> {
        if vtep.is_ipv4() != source.is_ipv4() {
            return Err(RouteError::FamilyMismatch {
                vtep,
                source_vtep: source,
            });
        }
        let unreachable = |reason: String| RouteError::Unreachable {
            vtep,
            source_vtep: source,
            reason,
        };
        let mut request = lookup_request(vtep, source, mark);
        request.header.flags = RouteFlags::FibMatch;
        let mut info = self.query(&request).await.map_err(unreachable)?;
        if info.next_hops.is_empty() {
            // With `nexthop_compat_mode` 0, a FIB entry that uses a nexthop object contains only
            // the object's ID, so fall back to a normal lookup.
            request.header.flags = RouteFlags::empty();
            info.next_hops = self.query(&request).await.map_err(unreachable)?.next_hops;
        }
        let mut next_hops = Vec::new();
        let mut mtu = info.mtu;
        for hop in info.next_hops {
            let device = self.devices.get(&hop.ifindex).ok_or_else(|| {
                unreachable(format!("the route's device {} was deleted", hop.ifindex))
            })?;
            if device.loopback {
                return Err(unreachable("the address belongs to this host".to_owned()));
            }
            if links::OWN_DEVICES.contains(&device.name.as_str()) {
                return Err(unreachable(format!(
                    "the route points to the overlay's own device {}",
                    device.name
                )));
            }
            let device_mtu = device.mtu_for(vtep);
            mtu = Some(mtu.map_or(device_mtu, |mtu| mtu.min(device_mtu)));
            next_hops.push(Neighbour {
                device: device.name.clone(),
                address: hop.via.unwrap_or(vtep),
            });
        }
        next_hops.sort_unstable();
        next_hops.dedup();
        match mtu {
            Some(mtu) if !next_hops.is_empty() => Ok(UnderlayRoute::new(next_hops, mtu)),
            _ => Err(unreachable("the route has no output device".to_owned())),
        }
    }

    /// Returns the output device for `destination`, or `None` if there is no route or the route
    /// uses several devices.
    pub async fn egress_device(&self, destination: IpAddr) -> Option<String> {
        let mut request = lookup_request_without_source(destination);
        request.header.flags = RouteFlags::FibMatch;
        // Egress traffic does not use the routes that the host has chosen for itself.
        request.attributes.push(RouteAttribute::Mark(BYPASS_MARK));
        let next_hops = self.query(&request).await.ok()?.next_hops;
        let device = next_hops.first()?.ifindex;
        let is_single = next_hops.iter().all(|hop| hop.ifindex == device);
        let device = self.devices.get(&device).filter(|_| is_single)?;
        Some(device.name.clone())
    }

    /// Performs one route lookup. The error is a human-readable reason.
    async fn query(&self, request: &RouteMessage) -> Result<RouteInfo, String> {
        let route = lookup(self.handle, request.clone())
            .await
            .map_err(describe_lookup_error)?
            .ok_or_else(|| "the kernel did not respond to the route lookup".to_owned())?;
        match route.header.kind {
            RouteType::Unicast => Ok(RouteInfo::from_message(&route)),
            RouteType::Local => Err("the address belongs to this host".to_owned()),
            kind => Err(format!("the route is of type {kind:?}")),
        }
    }
}

/// Returns the hop through which a packet from the local address `source` to `destination` leaves,
/// or `None` if the host has no route for it.
pub async fn next_hop(handle: &Handle, destination: IpAddr, source: IpAddr) -> Option<RouteHop> {
    let request = lookup_request(destination, source, None);
    let route = lookup(handle, request).await.ok()??;
    let hop = hops(&route).into_iter().next();
    hop.filter(|_| route.header.kind == RouteType::Unicast)
}

/// Returns the table entry that a new connection of the host to `destination` would use.
pub(crate) async fn matching_route(handle: &Handle, destination: IpAddr) -> Option<RouteMessage> {
    let mut request = lookup_request_without_source(destination);
    request.header.flags = RouteFlags::FibMatch;
    // IPv4 would otherwise report the main table.
    (request.header.flags).set(RouteFlags::LookupTable, destination.is_ipv4());
    lookup(handle, request).await.ok()?
}

/// Waits until the namespace accepts packets for the IPv6 addresses among `added`, whose device is up.
///
/// The kernel adds an IPv6 address's local route from a work queue that all namespaces share, even
/// without duplicate address detection (`addrconf_dad_start` in net/ipv6/addrconf.c). A timeout is no
/// error, because a workload's routing rule can hide that route.
pub(crate) async fn wait_until_local(handle: &Handle, added: impl IntoIterator<Item = IpAddr>) {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const POLL_INTERVAL: Duration = Duration::from_millis(1);
    let is_local = async |address| {
        let request = lookup_request_without_source(address);
        matches!(lookup(handle, request).await, Ok(Some(it)) if it.header.kind == RouteType::Local)
    };
    let deadline = Instant::now() + TIMEOUT;
    for address in added.into_iter().filter(IpAddr::is_ipv6) {
        while !is_local(address).await && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Where the host sends its own packets for a subnet.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SubnetLookup {
    /// Through the device with this ifindex.
    Device(u32),
    Rejected,
    Unknown,
}

/// Looks up the route to one of the first addresses of `subnet` that do not belong to the host.
pub(crate) async fn lookup_subnet(handle: &Handle, subnet: IpNet) -> SubnetLookup {
    for address in subnet.hosts().skip(1).take(3) {
        let request = lookup_request_without_source(address);
        match lookup(handle, request).await {
            Ok(Some(route)) if route.header.kind == RouteType::Unicast => {
                let device = hops(&route).first().map(|hop| hop.ifindex);
                return device.map_or(SubnetLookup::Unknown, SubnetLookup::Device);
            }
            Err(rtnetlink::Error::NetlinkError(_)) => return SubnetLookup::Rejected,
            _ => {}
        }
    }
    SubnetLookup::Unknown
}

/// Returns whether any of the host's policy routing rules matches on a firewall mark.
pub async fn has_fwmark_rules(handle: &Handle) -> Result<bool, RouteError> {
    let rules = routing_rules::list_all(handle).await?;
    // The agent's own rule for encrypted packets only repeats the result of another lookup.
    let mut foreign = rules
        .iter()
        .filter(|rule| !route_ownership::is_own_rule(rule));
    Ok(foreign.any(matches_fwmark))
}

fn matches_fwmark(rule: &RuleMessage) -> bool {
    let mut attributes = rule.attributes.iter();
    attributes.any(|attribute| {
        matches!(attribute, RuleAttribute::FwMark(mark) | RuleAttribute::FwMask(mark) if *mark != 0)
    })
}

fn lookup_request(vtep: IpAddr, source: IpAddr, mark: Option<u32>) -> RouteMessage {
    let mut message = RouteMessage::default();
    let bits = if vtep.is_ipv4() { 32 } else { 128 };
    message.header.address_family = family(vtep);
    message.header.destination_prefix_length = bits;
    message.header.source_prefix_length = bits;
    message.attributes = vec![
        RouteAttribute::Destination(vtep.into()),
        RouteAttribute::Source(source.into()),
    ];
    message.attributes.extend(mark.map(RouteAttribute::Mark));
    message
}

fn lookup_request_without_source(destination: IpAddr) -> RouteMessage {
    let mut request = lookup_request(destination, destination, None);
    request.header.source_prefix_length = 0;
    (request.attributes).retain(|attribute| !matches!(attribute, RouteAttribute::Source(_)));
    request
}

fn describe_lookup_error(error: rtnetlink::Error) -> String {
    match error {
        rtnetlink::Error::NetlinkError(message) => {
            let errno = message.to_io();
            match errno.raw_os_error() {
                // The kernel returns `EINVAL` if the source address is not local or a blackhole
                // route matches.
                Some(libc::EINVAL) => {
                    "the local VTEP is not an address of this host, or a blackhole route matches"
                        .to_owned()
                }
                _ => errno.to_string(),
            }
        }
        other => rtnl::RtnlError::new("resolve the route", other).to_string(),
    }
}

/// Stands for the device of a route that has none. No device can have this name.
pub(crate) const NO_DEVICE: &str = "no device";

/// Lists the IPv4 and IPv6 routes of the main table whose destination passes `filter`, each with
/// its device. Default routes and the overlay's own routes are omitted.
pub async fn list_main_table(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    filter: impl Fn(&IpNet) -> bool,
) -> Result<Vec<(IpNet, String)>, RouteError> {
    let with_device = |to, device: &str, _: &RouteMessage| (to, device.to_owned());
    map_main_table(handle, devices, filter, with_device).await
}

/// Like [`list_main_table`], but passes each route's destination, device and message to `map`.
pub(crate) async fn map_main_table<T>(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    filter: impl Fn(&IpNet) -> bool,
    map: impl Fn(IpNet, &str, &RouteMessage) -> T,
) -> Result<Vec<T>, RouteError> {
    let devices = devices.values();
    let names: BTreeMap<u32, &str> = devices
        .map(|device| (device.index, device.name.as_str()))
        .collect();
    let mut found = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let route = |route: RouteMessage| {
            let net = destination(&route).filter(&filter)?;
            let hop = hops(&route).into_iter().next();
            let device = hop.and_then(|hop| names.get(&hop.ifindex));
            let device = device.copied().unwrap_or(NO_DEVICE);
            let is_ours = links::OWN_DEVICES.contains(&device)
                || is_gateway_name(device)
                || route_ownership::is_own_route(&route);
            (!is_ours).then(|| map(net, device, &route))
        };
        found.extend(handle.dump_routes(family, route).await?);
    }
    Ok(found)
}

/// Lists the routes of the main table that have a next hop on an overlay gateway, each with the
/// gateway's interface. Default routes are omitted, as are the agent's routes, the routes that the
/// kernel has learned, and routes that the overlay's `unreachable` routes would override.
pub(crate) async fn list_via_gateways(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<Vec<(IpNet, String)>, RouteError> {
    let gateways = devices.values().filter(|it| is_gateway_name(&it.name));
    let names: BTreeMap<u32, &String> = gateways.map(|it| (it.index, &it.name)).collect();
    let is_overridden = |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Priority(metric) if *metric >= route_ownership::METRIC);
    let mut found = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let through_gateway = |route: RouteMessage| {
            if route.attributes.iter().any(is_overridden)
                || route.header.protocol == route_ownership::PROTOCOL
                || is_learned(&route)
            {
                return None;
            }
            let name = hops(&route)
                .iter()
                .find_map(|hop| names.get(&hop.ifindex))?;
            Some((destination(&route)?, (*name).clone()))
        };
        found.extend(handle.dump_routes(family, through_gateway).await?);
    }
    Ok(found)
}

/// Whether the route comes from a router advertisement or a redirect, and thus from another machine.
fn is_learned(route: &RouteMessage) -> bool {
    [RouteProtocol::Ra, RouteProtocol::IcmpRedirect].contains(&route.header.protocol)
}

pub(crate) const fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

/// Returns the ID of the table that holds a route.
pub(crate) fn table(route: &RouteMessage) -> u32 {
    let mut attributes = route.attributes.iter();
    let table = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    table.unwrap_or_else(|| route.header.table.into())
}

pub(crate) fn metric(route: &RouteMessage) -> u32 {
    let mut attributes = route.attributes.iter();
    let metric = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    metric.unwrap_or(0)
}

/// Returns the next hops of a route, except those whose device is down.
pub(crate) fn hops(route: &RouteMessage) -> Vec<RouteHop> {
    RouteInfo::from_message(route).next_hops
}

/// Returns a route's destination prefix, or `None` for default routes and routes outside the main
/// table.
pub(crate) fn destination(route: &RouteMessage) -> Option<IpNet> {
    let main = u32::from(RouteHeader::RT_TABLE_MAIN);
    if table(route) != main || route.header.destination_prefix_length == 0 {
        return None;
    }
    prefix(route)
}

/// Returns the destination prefix of a route in any table, or `None` for a default route.
pub(crate) fn prefix(route: &RouteMessage) -> Option<IpNet> {
    let mut attributes = route.attributes.iter();
    let address = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => to_ip_addr(address),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

/// Like [`prefix`], but returns `/0` for a default route.
pub(crate) fn prefix_or_default(route: &RouteMessage) -> Option<IpNet> {
    let family = super::routing_rules::ip_family(route.header.address_family)?;
    let any = overlay_primitives::address::family::address_from_u128(family, 0);
    prefix(route).or_else(|| IpNet::new(any, 0).ok())
}

pub(crate) fn to_ip_addr(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct RouteInfo {
    next_hops: Vec<RouteHop>,
    mtu: Option<u32>,
}

impl RouteInfo {
    fn from_message(route: &RouteMessage) -> Self {
        let mut info = Self::default();
        let mut device = None;
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Oif(index) => device = Some(*index),
                RouteAttribute::MultiPath(hops) => {
                    // The kernel does not use dead next hops, whose device is down.
                    let alive = |hop: &&RouteNextHop| !hop.flags.contains(RouteNextHopFlags::Dead);
                    info.next_hops
                        .extend(hops.iter().filter(alive).map(|hop| RouteHop {
                            ifindex: hop.interface_index,
                            via: hop_gateway(hop),
                        }));
                }
                RouteAttribute::Metrics(metrics) => {
                    info.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) if *mtu > 0 => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        if info.next_hops.is_empty() {
            info.next_hops.extend(device.map(|device| RouteHop {
                ifindex: device,
                via: gateway(&route.attributes),
            }));
        }
        info
    }
}

fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => to_ip_addr(address),
        RouteAttribute::Via(via) => via_address(via),
        _ => None,
    })
}

/// Returns the gateway of one next hop of a multipath route.
fn hop_gateway(hop: &RouteNextHop) -> Option<IpAddr> {
    hop.attributes.iter().find_map(|attribute| match attribute {
        RouteNextHopAttribute::Gateway(address) => to_ip_addr(address),
        RouteNextHopAttribute::Via(via) => via_address(via),
        _ => None,
    })
}

fn via_address(via: &RouteVia) -> Option<IpAddr> {
    match via {
        RouteVia::Inet(v4) => Some((*v4).into()),
        RouteVia::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

/// Asks the kernel which route matches `request`.
async fn lookup(
    handle: &Handle,
    request: RouteMessage,
) -> Result<Option<RouteMessage>, rtnetlink::Error> {
    let mut routes = pin!(handle.inner().route().lookup(request)?.execute());
    routes.try_next().await
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::route::RouteMetricLock;

    use super::*;

    #[test]
    fn route_destination_is_none_for_default_routes_and_non_main_tables() {
        let route = |table: u8, length, address: Option<[u8; 4]>| {
            let mut route = RouteMessage::default();
            route.header.table = table;
            route.header.destination_prefix_length = length;
            let address =
                address.map(|v4| RouteAttribute::Destination(RouteAddress::Inet(v4.into())));
            route.attributes.extend(address);
            destination(&route)
        };
        let main = RouteHeader::RT_TABLE_MAIN;
        let net = "192.0.2.0/24".parse().ok();
        assert_eq!(route(main, 24, Some([192, 0, 2, 0])), net);
        assert_eq!(route(255, 24, Some([192, 0, 2, 0])), None);
        assert_eq!(route(main, 0, None), None);
    }

    #[test]
    fn ipv4_route_through_an_ipv6_gateway_keeps_the_gateway() {
        let mut route = RouteMessage::default();
        route.attributes = vec![
            RouteAttribute::Oif(3),
            RouteAttribute::Via(RouteVia::Inet6("fe80::1".parse().unwrap())),
            RouteAttribute::Metrics(vec![
                RouteMetric::Lock(RouteMetricLock::empty()),
                RouteMetric::Mtu(1400),
            ]),
        ];
        assert_eq!(
            RouteInfo::from_message(&route),
            RouteInfo {
                next_hops: vec![RouteHop {
                    ifindex: 3,
                    via: Some("fe80::1".parse().unwrap()),
                }],
                mtu: Some(1400)
            }
        );
    }

    #[test]
    fn dead_next_hops_are_skipped() {
        let hop = |device, flags| {
            let mut hop = RouteNextHop::default();
            (hop.interface_index, hop.flags) = (device, flags);
            hop
        };
        let mut route = RouteMessage::default();
        route.attributes = vec![RouteAttribute::MultiPath(vec![
            hop(3, RouteNextHopFlags::empty()),
            hop(4, RouteNextHopFlags::Dead),
            hop(5, RouteNextHopFlags::OnLink),
        ])];
        let hops = RouteInfo::from_message(&route).next_hops;
        assert_eq!(
            hops.iter().map(|hop| hop.ifindex).collect::<Vec<_>>(),
            [3, 5]
        );
    }

    #[test]
    fn fwmark_rules_are_detected() {
        let uses_mark = |attribute| {
            let mut rule = RuleMessage::default();
            rule.attributes = vec![RuleAttribute::Priority(100), attribute];
            matches_fwmark(&rule)
        };
        assert!(!uses_mark(RuleAttribute::Table(254)));
        assert!(uses_mark(RuleAttribute::FwMark(0xa7)));
        assert!(uses_mark(RuleAttribute::FwMask(0xff)));
    }
}
