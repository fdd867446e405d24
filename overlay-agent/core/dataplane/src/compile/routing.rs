//! Compiles the kernel objects for gateways, published ports and owned subnets.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::IpNet;
use overlay_ebpf::abi::{self, MacAddr, Vni};
use overlay_primitives::address::family::{self, Family, nets_overlap};

use super::{inputs::Inputs, lan_replies, plan::Plan, return_paths, route_tables};
use crate::{
    desired::{DataPlane, LocalEndpoint, Route},
    endpoint_name::{gateway_name, is_gateway_name},
    objects::{AcceptedTraffic, GatewayTable, Objects, REENTRY_DEVICE, route_rules::RouteRules},
    routing::{Gateway, HostForwarding, Routing},
    step::to_mapped_bytes,
    unreachable,
};

pub fn compile(plan: &Plan<'_>, routes: RouteRules, objects: &mut Objects) {
    let routing = &plan.desired.routing;
    objects.unreachable = unreachable::desired_routes(plan.desired, plan.underlay);
    if plan.underlay.features.nft {
        objects.subnet_filter =
            unreachable::subnet_filter(routing, plan.underlay, &objects.unreachable);
    }
    let owned = routing.owned.iter();
    objects.maps.prefixes = owned
        .map(|it| prefix_entry(it.vni, it.subnet, it.mac))
        .chain(super::router_sources::compile(routing))
        .collect();
    let mut rules = route_tables::compile(plan, &routes, objects);
    if routing.gateways.is_empty() {
        objects.gateway_table = routing.closed_ingress.is_some().then(|| GatewayTable {
            port: plan.desired.settings.port,
            closed_ingress: routing.closed_ingress.clone(),
            ..GatewayTable::default()
        });
        return;
    }
    let gateways = effective_gateways(plan);
    for gateway in &gateways {
        gateway_sysctls(plan, gateway, objects);
        for &lan in &gateway.lans.own {
            let (key, mut entry) = prefix_entry(gateway.vni, lan, gateway.mac);
            entry.reserved = abi::Address::HOST_LAN;
            objects.maps.prefixes.insert(key, entry);
        }
        if gateway.forwards() {
            // Route `::/0` to a gateway that forwards traffic. The prefix also covers IPv4, because
            // the `prefixes` map stores IPv4-mapped addresses. Other nodes route this prefix to
            // their own gateway, so they reject packets with external source addresses from this
            // node's gateway.
            let any_address = IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0);
            objects
                .maps
                .prefixes
                .extend([prefix_entry(gateway.vni, any_address, gateway.mac)]);
        }
    }
    rules.extend(super::host_backends::compile(plan, objects));
    let (desired, underlay) = (plan.desired, plan.underlay);
    let (lan_replies, bypass) =
        lan_replies::compile(Inputs { desired, underlay }, &gateways, &mut rules, objects);
    let uplink_marks = return_paths::compile(routing, underlay, &bypass, rules, objects);
    if let Some(filter) = &mut objects.subnet_filter {
        filter.bypass = bypass;
    }
    objects.gateway_table = Some(GatewayTable {
        gateways,
        cluster_subnets: routing.cluster_subnets.clone(),
        port: plan.desired.settings.port,
        owned_egress: BTreeSet::new(),
        lans_without_snat: routing.routers.lans_without_snat.clone(),
        forwarding_devices: enable_device_forwarding(plan, objects),
        cluster_ip_rules: routing
            .orchestrated
            .as_ref()
            .map(|it| it.cluster_ip_rules.clone()),
        has_portmap: (routing.gateways.iter()).any(|gateway| has_portmap(plan, gateway)),
        publishes_last: routing.orchestrated.is_some(),
        routed_exceptions: Default::default(),
        uplinks: plan.underlay.uplink_devices(),
        external_bridges: plan.underlay.external_bridges.clone(),
        has_foreign_nat: plan.underlay.has_foreign_nat,
        closed_ingress: routing.closed_ingress.clone(),
        marks_replies: (plan.underlay.gateway_accepts.iter())
            .any(|chain| chain.traffic == AcceptedTraffic::ReplyFromGateway),
        uplink_marks,
        lan_replies,
        routes,
    });
}

/// Returns the gateways, of which those are closed that have no translated connections to forward. Their
/// rules would turn connection tracking on. An orchestrator's network has its own rules for NAT.
fn effective_gateways(plan: &Plan<'_>) -> Vec<Gateway> {
    let routing = &plan.desired.routing;
    let orchestrated = routing
        .orchestrated
        .as_ref()
        .map(|it| it.cluster_ip_rules.vni);
    let mut gateways = routing.gateways.clone();
    for gateway in &mut gateways {
        gateway.has_routes = routing.has_routes(gateway);
        let is_unused = !plan.underlay.has_foreign_nat || orchestrated == Some(gateway.vni);
        if is_unused && gateway.host_forwarding == HostForwarding::Translated {
            gateway.host_forwarding = HostForwarding::Closed;
        }
    }
    gateways
}

pub(super) fn prefix_key(vni: Vni, subnet: IpNet) -> abi::PrefixKey {
    abi::PrefixKey {
        length: abi::PrefixKey::WHOLE - u32::from(subnet.max_prefix_len() - subnet.prefix_len()),
        first: abi::AddressKey {
            vni: vni.get(),
            address: to_mapped_bytes(subnet.addr()),
        },
    }
}

pub(super) fn prefix_entry(
    vni: Vni,
    subnet: IpNet,
    mac: MacAddr,
) -> (abi::PrefixKey, abi::Address) {
    (
        prefix_key(vni, subnet),
        abi::Address {
            mac: mac.0,
            reserved: [0; 2],
        },
    )
}

/// Whether the CNI plugin `portmap` may publish a port of an endpoint behind this gateway.
fn has_portmap(plan: &Plan<'_>, gateway: &Gateway) -> bool {
    let mut endpoints = plan.desired.local_endpoints.iter();
    endpoints.any(|it| it.vni == gateway.vni && plan.desired.routing.chained_plugins(it).portmap)
}

fn gateway_sysctls(plan: &Plan<'_>, gateway: &Gateway, objects: &mut Objects) {
    let device = gateway_name(gateway.vni);
    let mut set = |family: &str, name: &str, on: bool| {
        let path = format!("net/{family}/conf/{device}/{name}");
        objects.sysctls.insert(path, u8::from(on).to_string());
    };
    let forwards = gateway.has_forwarding_enabled(&plan.desired.routing.gateways);
    set("ipv4", "forwarding", forwards);
    let mut ports = gateway.ports.iter();
    set(
        "ipv4",
        "route_localnet",
        has_portmap(plan, gateway)
            || ports.any(|(port, _)| port.only_at().is_none_or(|at| at.is_loopback())),
    );
    if plan.underlay.features.force_forwarding && gateway.network_addresses().any(|it| it.is_ipv6())
    {
        set("ipv6", "force_forwarding", forwards);
    }
}

/// Enables forwarding on the host's devices, as required by the gateways. Returns the IP family and
/// name of each device that would not forward otherwise.
fn enable_device_forwarding(plan: &Plan<'_>, objects: &mut Objects) -> BTreeSet<(Family, String)> {
    let mut families = plan.desired.routing.forwarded_families();
    if !plan.underlay.features.force_forwarding && families.remove(&Family::V6) {
        enable_global_ipv6_forwarding(plan, objects);
    }
    let mut opened = BTreeSet::new();
    for (family, device) in &plan.underlay.not_forwarding {
        if families.contains(family) {
            objects
                .sysctls
                .insert(forwarding_sysctl(*family, device), "1".into());
            opened.insert((*family, device.clone()));
        }
    }
    opened
}

/// Turns on the global IPv6 forwarding switch. Before Linux 6.17, IPv6 forwarding cannot be enabled
/// for a single device.
pub(super) fn enable_global_ipv6_forwarding(plan: &Plan<'_>, objects: &mut Objects) {
    let sysctls = &mut objects.sysctls;
    // With forwarding enabled, the kernel ignores router advertisements unless `accept_ra` is 2,
    // and the host would lose the routes that it learned from them.
    for device in &plan.underlay.accept_ra {
        sysctls.insert(format!("net/ipv6/conf/{device}/accept_ra"), "2".into());
    }
    sysctls.insert("net/ipv6/conf/all/forwarding".into(), "1".into());
}

/// Returns the path of the sysctl that enables forwarding of the packets received on `device`.
pub fn forwarding_sysctl(family: Family, device: &str) -> String {
    match family {
        Family::V4 => format!("net/ipv4/conf/{device}/forwarding"),
        Family::V6 => format!("net/ipv6/conf/{device}/force_forwarding"),
    }
}

/// Whether `path` is the forwarding sysctl of a device that does not belong to the overlay.
pub fn is_foreign_forwarding_sysctl(path: &str) -> bool {
    let device = path.split('/').nth(3).unwrap_or_default();
    let mut own = [Family::V4, Family::V6].into_iter();
    own.any(|family| path == forwarding_sysctl(family, device))
        && ![REENTRY_DEVICE, crate::loopback::LOOPBACK_DEVICE].contains(&device)
        && !is_gateway_name(device)
}

/// Returns the addresses of an endpoint's interface, with their prefix lengths. A gateway also gets
/// the network's gateway addresses, which all hosts share.
pub(super) fn interface_addresses(
    routing: &Routing,
    endpoint: &LocalEndpoint,
) -> impl Iterator<Item = (IpAddr, u8)> {
    let gateway = routing
        .gateway(endpoint.vni)
        .filter(|_| endpoint.is_gateway());
    let shared = gateway.into_iter().flat_map(|gateway| &gateway.addresses);
    let shared = shared.map(|address| (*address, Family::from_address(*address).bits()));
    endpoint.addresses.iter().copied().chain(shared)
}

/// Returns the host routes from an ingress-only gateway to its published services.
pub(super) fn service_routes(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> Vec<Route> {
    let gateway = plan.desired.routing.gateway(endpoint.vni);
    let gateway = gateway.filter(|_| endpoint.is_gateway());
    let addresses = gateway.into_iter().flat_map(Gateway::routed_services);
    addresses
        .filter(|address| address.is_ipv4() || plan.underlay.features.ipv6)
        .map(|address| Route::unicast((address, Family::from_address(address).bits()), None))
        .collect()
}

/// Returns a gateway's routes to its network's other subnets. The kernel would reject a route to a
/// destination that the host already routes elsewhere.
pub(super) fn subnet_routes(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> Vec<Route> {
    let subnets = plan.desired.routing.other_subnets(endpoint);
    subnets
        .filter(|it| endpoint.is_gateway() && !plan.underlay.overlapping_routes.contains(it))
        .map(on_link_route)
        .collect()
}

fn on_link_route(subnet: IpNet) -> Route {
    Route::unicast((subnet.addr(), subnet.prefix_len()), None)
}

/// Returns a gateway's routes to the LANs of other hosts. The host's own routes take precedence.
///
/// A LAN without a router is on the gateway's link, where no endpoint responds for it. Its `unreachable`
/// route would reject the host's replies before the gateway table can return them to an uplink.
pub(super) fn lan_routes(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> Vec<Route> {
    let routing = &plan.desired.routing;
    let gateway = routing.gateway(endpoint.vni);
    let Some(gateway) = gateway.filter(|_| endpoint.is_gateway()) else {
        return Vec::new();
    };
    let lans = unreachable::lan_fallbacks(routing, &plan.underlay.owned_subnet_conflicts);
    let route = |(lan, network): (IpNet, IpNet)| {
        let via = gateway.lans.remote.get(&lan).copied();
        let is_vacant = routing
            .connected_subnets(gateway)
            .any(|it| it.contains(&network))
            && !(routing.owned.iter()).any(|it| nets_overlap(&it.subnet, &lan));
        (via.is_some() || is_vacant).then(|| Route::unicast((lan.addr(), lan.prefix_len()), via))
    };
    lans.into_iter().filter_map(route).collect()
}

/// Returns the routes that an endpoint gets from its network: default routes through the gateway,
/// and routes to the network's other subnets and to owned subnets. A gateway gets none, because
/// containers must not control the host's routing.
pub(super) fn implied_routes(desired: &DataPlane, endpoint: &LocalEndpoint) -> BTreeSet<Route> {
    let routing = &desired.routing;
    if endpoint.is_gateway() {
        return BTreeSet::new();
    }
    let has = |address: &IpAddr| endpoint.addresses.iter().any(|(own, _)| own == address);
    let gateway = routing.gateway(endpoint.vni);
    let gateway = gateway.filter(|it| it.egress || it.ports.iter().any(|(_, to)| has(to)));
    // A default route without egress must not hide that of another network with egress.
    let has_egress_elsewhere = |via: &IpAddr| {
        desired.local_endpoints.iter().any(|other| {
            other.netns == endpoint.netns
                && routing.gateway(other.vni).is_some_and(|it| it.egress)
                && (other.addresses.iter()).any(|(own, _)| own.is_ipv4() == via.is_ipv4())
        })
    };
    let defaults = gateway.into_iter().flat_map(|gateway| {
        // A widened subnet can contain several gateway addresses.
        let subnets = endpoint.subnets();
        let addresses =
            subnets.filter_map(|own| gateway.addresses.iter().find(|it| own.contains(*it)));
        addresses.filter(move |via| gateway.egress || !has_egress_elsewhere(via))
    });
    let defaults = defaults.map(|via| {
        (
            (family::address_from_u128(Family::from_address(*via), 0), 0),
            *via,
        )
    });
    let owned = routing
        .owned
        .iter()
        .filter(|it| it.vni == endpoint.vni && it.mac != endpoint.mac);
    let owned = owned.map(|it| ((it.subnet.addr(), it.subnet.prefix_len()), it.via));
    defaults
        .chain(owned)
        .filter(|(_, via)| routing.link_subnets(endpoint).any(|it| it.contains(via)))
        .map(|(to, via)| Route::unicast(to, Some(via)))
        .chain(routing.other_subnets(endpoint).map(on_link_route))
        .collect()
}
