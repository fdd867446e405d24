//! Gathers the [`UnderlayState`]: the host's devices, routes, sysctls and kernel features that the
//! data plane depends on.

mod new_peers;
mod wire_routes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_dataplane::{
    audit::CheckScope,
    compile::routing::forwarding_sysctl,
    cpu_steering,
    desired::{DataPlane, NetnsRef},
    endpoint_name::host_device_name,
    underlay::{UnderlayRoute, UnderlayState, XfrmConflict},
    unreachable::lan_fallbacks,
};
use overlay_primitives::{address::family::Family, shared_map::SharedMap};
use overlay_syscalls::udp_sockets;

pub use self::new_peers::add_routes;
use overlay_firewall::packet_copies;

use super::{
    bpf,
    host::{Host, HostError},
    rtnl, sysctl,
    xfrm::{self, ConflictSeverity},
};
use crate::{
    counters::cpu_load,
    devices::{
        addresses,
        endpoint_link::deleted,
        engine_bridge,
        links::{self, LinkDevice, LinkLayer},
        neighbours, queued_devices, shaping, shared_port,
    },
    namespaces::netns::Netns,
    netfilter::{egress, loopback},
    probes::features,
    routing::{
        exit, host_routes, local_links, owned_subnets, route_conflicts,
        routes::{self, RouteResolver},
        unreachable, uplinks,
    },
};

/// The devices to which kube-proxy and kube-router assign every ClusterIP in IPVS mode. No process
/// listens on those addresses.
const IPVS_DEVICES: [&str; 2] = ["kube-ipvs0", "kube-dummy-if"];

pub async fn gather(host: &mut Host, desired: &DataPlane) -> Result<UnderlayState, HostError> {
    gather_within(host, desired, None, CheckScope::ALL).await
}

/// Like [`gather`], but takes the routes and XFRM conflicts from `known` if they are outside `scope`.
pub async fn gather_within(
    host: &mut Host,
    desired: &DataPlane,
    known: Option<&UnderlayState>,
    scope: CheckScope,
) -> Result<UnderlayState, HostError> {
    let mut features = match host.features {
        Some(features) => features,
        None => *host.features.insert(features::probe(&host.firewall).await),
    };
    let support = host.module_support.get(desired, host.may_change_host).await;
    features.ipsec = support.ipsec;
    features.esp_gso = support.esp_gso
        && packet_copies::find(&host.firewall, features.nft)
            .await
            .is_none();
    if features.nft && features.ipsec && desired.needs_ipsec() {
        host.flow_lease.probe().await;
    }
    features.nft_socket = features.nft
        && !desired.routing.remote_lans().is_empty()
        && features::has_nft_socket().await;
    let all = links::list(&host.rtnl).await?;
    links::check_reserved_names(&all)?;
    let candidates: Vec<_> = links::underlay_candidates(&all).collect();
    let layer3 = candidates
        .iter()
        .filter(|device| device.link_layer == LinkLayer::None)
        .map(|device| device.name.clone())
        .collect();
    let unsupported_link_layers = candidates
        .iter()
        .filter_map(|device| match device.link_layer {
            LinkLayer::Other(kind) => Some((device.name.clone(), kind.to_string())),
            LinkLayer::Ethernet | LinkLayer::None => None,
        })
        .collect();
    let shared_port = shared_port::detect(host, &all, desired.settings.port).await?;
    let devices = candidates.iter().map(|device| device.name.clone());
    let devices: BTreeSet<String> = devices.collect();
    let owned = owned_subnets::find(&host.rtnl, &all, desired).await?;
    let lans = lan_fallbacks(&desired.routing, &owned.conflicts);
    let fallbacks = unreachable::fallbacks(host, &all, desired, lans).await?;
    let scan = &mut host.route_scan;
    let overlaps = route_conflicts::find(&host.rtnl, scan, &all, desired, &fallbacks).await;
    let assigned = addresses::AddressList::read(&host.rtnl).await?;
    let mut underlay = UnderlayState {
        features,
        forbidden_modules: support.forbidden,
        accept_ra: devices_accepting_ra(host, &devices)?,
        not_forwarding: non_forwarding_devices(host, &candidates, desired)?,
        disable_xfrm: devices_with_disable_xfrm(&devices)?,
        flow_table_rejected: host.flow_lease.is_table_rejected(),
        // Only virtio_net can attach XDP without disrupting traffic. Other drivers reset the link
        // or give up queues.
        hitless_xdp: candidates
            .iter()
            .filter(|device| device.virtio)
            .map(|device| device.name.clone())
            .collect(),
        xdp_errors: host.xdp_rejections.current_reasons(&all),
        route_conflicts: overlaps.conflicts,
        overlapping_routes: overlaps.forwarded,
        owned_subnet_conflicts: owned.conflicts,
        exit_overrides: exit::overrides::find(&host.rtnl, &all, &host.directories.state).await,
        fallbacks,
        devices,
        layer3,
        unsupported_link_layers,
        shared_port,
        vteps: assigned.vtep_devices(&all, &desired.node.vteps),
        missing_endpoints: endpoints_without_netns(&all, desired),
        deleted_endpoints: deleted::find(&host.interfaces, &all, desired, host.may_change_host)
            .await?,
        engine_bridge: engine_bridge::read(&host.rtnl, &all).await?,
        ..UnderlayState::default()
    };
    let qdiscs = bpf::configured_qdiscs()?;
    if features.ipsec {
        underlay.queued_devices = queued_devices::find(&candidates, &qdiscs.noqueue);
        underlay.has_tunnel = candidates.iter().any(|it| it.up && it.may_be_tunnel());
    }
    if desired.needs_local_addresses() {
        underlay.local_addresses = local_addresses(&assigned, &all);
    }
    shaping::gather(&all, &qdiscs, desired, host.may_change_host, &mut underlay).await;
    let routes = RouteResolver::new(&host.rtnl, &all);
    let mut refresh = scope.routes;
    if let Some(known) = known {
        underlay.routes = known.routes.clone();
        underlay.marked_routes = known.marked_routes.clone();
        underlay.relay_routes = known.relay_routes.clone();
        let mut deleted = known.devices.difference(&underlay.devices);
        refresh |= known.vteps != underlay.vteps || deleted.any(|it| known.is_underlay_device(it));
    }
    update_peer_routes(&host.rtnl, &routes, desired, &mut underlay, refresh).await?;
    underlay.static_next_hops = match known {
        Some(known) if !refresh => known.static_next_hops.clone(),
        _ => neighbours::static_next_hops(&host.rtnl, &all, &underlay).await?,
    };
    underlay.first_rule_priority =
        wire_routes::first_rule_priorities(&host.rtnl, &underlay).await?;
    for family in desired.routing.gateway_families() {
        let (routing, fallbacks) = (&desired.routing, &underlay.fallbacks);
        let found =
            uplinks::gather(&host.rtnl, &all, family, routing, fallbacks, &owned.to_lans).await?;
        underlay.uplinks.insert(family, found);
    }
    host_routes::gather(&host.rtnl, &all, &assigned, &desired.routing, &mut underlay).await?;
    local_links::gather(&host.rtnl, &all, &assigned, &desired.routing, &mut underlay).await?;
    let can_steer = cpu_steering::is_possible(desired.settings.xdp, &underlay);
    underlay.steering = cpu_load::update_steering(host, can_steer);
    if features.nft {
        let routes = RouteResolver::new(&host.rtnl, &all);
        egress::gather(&host.firewall, &routes, desired, &mut underlay).await?;
    }
    host.loopback.set_devices(&all);
    underlay.loopback = loopback::update(host, desired, &underlay);
    (
        underlay.xfrm_conflicts,
        underlay.unrelated_xfrm_destinations,
    ) = match known {
        Some(known)
            if !scope.xfrm && desired.needs_ipsec() && !has_new_xfrm_conflict(known, desired) =>
        {
            (
                known.xfrm_conflicts.clone(),
                known.unrelated_xfrm_destinations.clone(),
            )
        }
        _ => xfrm_conflicts(&host.xfrm, desired).await?,
    };
    if let Some(port) = desired.settings.esp_in_udp_port {
        underlay.esp_in_udp_sockets =
            udp_sockets::bound_to(port).map_err(|source| HostError::UdpSockets { source })?;
    }
    Ok(underlay)
}

/// Samples the load, and returns whether that changes [`UnderlayState::steering`] or
/// [`UnderlayState::loopback`].
pub fn has_load_changed(host: &mut Host, desired: &DataPlane, known: &UnderlayState) -> bool {
    let can_steer = cpu_steering::is_possible(desired.settings.xdp, known);
    cpu_load::update_steering(host, can_steer) != known.steering
        || loopback::update(host, desired, known) != known.loopback
}

/// Computes [`UnderlayState::local_addresses`].
fn local_addresses(
    assigned: &addresses::AddressList,
    devices: &BTreeMap<String, LinkDevice>,
) -> BTreeSet<IpAddr> {
    let ipvs = IPVS_DEVICES.map(|name| devices.get(name).map(|device| device.index));
    assigned.on_devices(|index| !ipvs.contains(&Some(index)))
}

/// Whether an XFRM policy that concerned no peer when `known` was gathered concerns one now.
fn has_new_xfrm_conflict(known: &UnderlayState, desired: &DataPlane) -> bool {
    let mut destinations = known.unrelated_xfrm_destinations.iter();
    destinations.any(|subnet| desired.peers.values().any(|it| subnet.contains(&it.vtep)))
}

/// Computes [`UnderlayState::xfrm_conflicts`] and [`UnderlayState::unrelated_xfrm_destinations`].
pub(super) async fn xfrm_conflicts(
    handle: &xfrm::Handle,
    desired: &DataPlane,
) -> Result<(Vec<XfrmConflict>, BTreeSet<IpNet>), HostError> {
    if !desired.needs_ipsec() {
        return Ok(Default::default());
    }
    let mut found = handle.find_conflicts(&desired.node.vteps).await?;
    found.retain(|it| it.severity != ConflictSeverity::Notice);
    let unrelated = found.extract_if(.., |it| {
        !it.concerns(desired.peers.values().map(|it| it.vtep))
    });
    let unrelated = unrelated.filter_map(|it| it.destination).collect();
    let conflicts = found.into_iter().map(|foreign| XfrmConflict {
        leaks_cleartext: foreign.severity == ConflictSeverity::LeaksCleartext,
        object: foreign.object,
        effect: foreign.effect.to_owned(),
    });
    Ok((conflicts.collect(), unrelated))
}

/// Updates the plain and the marked routes to the peers. The routes that `underlay` already has are
/// looked up again only if `refresh` is set.
pub(super) async fn update_peer_routes(
    handle: &rtnl::Handle,
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    underlay: &mut UnderlayState,
    refresh: bool,
) -> Result<(), HostError> {
    let mut local = desired.node.vteps.clone();
    local.retain(|vtep| underlay.vteps.contains_key(vtep));
    resolve_peer_routes(routes, desired, &local, None, &mut underlay.routes, refresh).await;
    if desired.needs_ipsec() && routes::has_fwmark_rules(handle).await? {
        let mark = Some(desired.settings.mark.value);
        let marked = underlay.marked_routes.get_or_insert_default();
        resolve_peer_routes(routes, desired, &local, mark, marked, refresh).await;
    } else {
        underlay.marked_routes = None;
    }
    wire_routes::update_link_routes(routes, desired, underlay, refresh).await;
    Ok(())
}

/// Resolves the route to each peer's VTEP for packets with `mark`, from one of the `local` VTEPs.
/// Unreachable and former peers are removed from `found`.
async fn resolve_peer_routes(
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    local: &[IpAddr],
    mark: Option<u32>,
    found: &mut SharedMap<IpAddr, UnderlayRoute>,
    refresh: bool,
) {
    let mut reachable = 0;
    for peer in desired.peers.values() {
        let is_current = |known: &UnderlayRoute| known.wire == desired.wire_addresses(peer);
        if !refresh && found.get(&peer.vtep).is_some_and(is_current) {
            reachable += 1;
            continue;
        }
        let route = wire_routes::peer_route(routes, desired, |it| local.contains(it), peer, mark);
        let route = route.await.and_then(|route| {
            // The reconciler reports the missing route as a problem, and only once.
            route.inspect_err(|error| tracing::debug!(peer = %peer.name, %error, "no underlay route to the peer"))
                .ok()
        });
        reachable += usize::from(route.is_some());
        found.set(peer.vtep, route);
    }
    if found.len() > reachable {
        let vteps: BTreeSet<_> = desired.peers.values().map(|peer| peer.vtep).collect();
        found.retain(|vtep, _| vteps.contains(vtep));
    }
}

/// Computes [`UnderlayState::missing_endpoints`]: the endpoints that have neither a device nor an
/// accessible namespace.
fn endpoints_without_netns(
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
) -> BTreeSet<String> {
    desired
        .local_endpoints
        .iter()
        .map(|endpoint| (endpoint, host_device_name(endpoint.vni, endpoint.mac)))
        .filter(|(endpoint, device)| {
            // A runtime-managed interface is created on the host, so it does not need the
            // container's namespace.
            !matches!(endpoint.netns, NetnsRef::Runtime(_))
                && !devices.contains_key(device)
                && Netns::open(&endpoint.netns).is_err()
        })
        .map(|(_, device)| device)
        .collect()
}

/// Computes [`UnderlayState::not_forwarding`]: the devices on which forwarding was disabled before
/// the agent changed any sysctl.
fn non_forwarding_devices(
    host: &Host,
    devices: &[&LinkDevice],
    desired: &DataPlane,
) -> Result<BTreeSet<(Family, String)>, HostError> {
    let mut found = BTreeSet::new();
    for family in desired.routing.forwarded_families() {
        let all = match family {
            Family::V4 => sysctl::IPV4_FORWARDING,
            Family::V6 => sysctl::IPV6_FORWARDING,
        };
        if read_sysctl_u8(all)? > 0 {
            continue;
        }
        let mut originals = host.original_sysctls.read()?;
        for device in devices.iter().filter(|device| device.master.is_none()) {
            let path = forwarding_sysctl(family, &device.name);
            let before = sysctl::read(&path)?.map(|now| originals.remove(&path).unwrap_or(now));
            if before.as_deref() == Some("0") {
                found.insert((family, device.name.clone()));
            }
        }
    }
    Ok(found)
}

fn read_sysctl_u8(path: &str) -> Result<u8, HostError> {
    Ok(sysctl::read(path)?
        .and_then(|value| value.parse().ok())
        .unwrap_or(0))
}

/// Returns the devices that accepted router advertisements before the agent enabled IPv6
/// forwarding. A device accepts them if `accept_ra` is 2, or if it is 1 and forwarding is off
/// (`ipv6_accept_ra`, include/net/ipv6.h).
fn devices_accepting_ra(
    host: &Host,
    devices: &BTreeSet<String>,
) -> Result<BTreeSet<String>, HostError> {
    let before = host.original_sysctls.overwritten(sysctl::IPV6_FORWARDING)?;
    let mut found = BTreeSet::new();
    for device in devices {
        let path = format!("net/ipv6/conf/{device}/forwarding");
        let inherited = || before.get("net/ipv6/conf/default/forwarding");
        let forwards = match before.get(&path).or_else(inherited) {
            Some(value) => value != "0",
            None => read_sysctl_u8(&path)? > 0,
        };
        let setting = read_sysctl_u8(&format!("net/ipv6/conf/{device}/accept_ra"))?;
        if setting == 2 || (setting == 1 && !forwards) {
            found.insert(device.clone());
        }
    }
    Ok(found)
}

/// Returns the devices with the IPv4 `disable_xfrm` sysctl in effect. For IPv4, the kernel checks
/// both the device and `all` (`IN_DEV_ORCONF(…, NOXFRM)`). For IPv6, it checks only the device
/// (`ip6_dst_alloc` with `disable_policy`).
fn devices_with_disable_xfrm(devices: &BTreeSet<String>) -> Result<BTreeSet<String>, HostError> {
    if read_sysctl_u8("net/ipv4/conf/all/disable_xfrm")? > 0 {
        return Ok(devices.clone());
    }
    let mut found = BTreeSet::new();
    for device in devices {
        if read_sysctl_u8(&format!("net/ipv4/conf/{device}/disable_xfrm"))? > 0 {
            found.insert(device.clone());
        }
    }
    Ok(found)
}
