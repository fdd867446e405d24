//! Defines the BPF map entries for networks, endpoints, addresses, peers and flood lists.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::{
    abi::{self, MacAddr, NetworkFlags, PeerIndex, Vni, VtepRole},
    packet::flow::FIRST_LANE_PORT,
};

use super::{
    peer_plan::PeerPlan,
    plan::{FloodDestination, Plan},
    routing, shaping,
};
use crate::{
    desired::{DataPlane, MapSizes, UdpRoute},
    objects::{ESP_MARK, EndpointEntry, MapEntries, PeerEntry},
    path::PathKind,
    routing::{Routing, floating_holders},
    step::to_mapped_bytes,
    validate::ValidationError,
};

/// Adds the entries for the networks, the local endpoints and the floating addresses.
pub fn compile_local(plan: &Plan<'_>, maps: &mut MapEntries) {
    compile_networks(plan, maps);
    compile_flood_lists(plan, maps);
    let desired = plan.desired;
    let address = |vni, ip, mac| address_entry(&desired.routing, vni, ip, mac);
    // An endpoint's own address overwrites an equal floating address.
    let floating = floating_holders(&desired.routing.floating);
    (maps.addresses).extend(floating.map(|it| address(it.vni, it.address, it.mac)));
    for endpoint in &desired.local_endpoints {
        let (vni, mac) = (endpoint.vni, endpoint.mac);
        let device = shaping::port_device(plan, endpoint);
        maps.local_ports.insert(device, local_port(vni, mac));
        let entry = shaping::endpoint_entry(plan, endpoint);
        maps.endpoints.insert(endpoint_key(vni, mac), entry);
        let addresses = routing::interface_addresses(&desired.routing, endpoint);
        (maps.addresses).extend(addresses.map(|(ip, _)| address(vni, ip, mac)));
    }
    let own = desired.node.index;
    for path in plan.probes.iter().map(|network| network.path) {
        let (vni, mac, device) = (path.vni(), path.mac(own), path.device(own));
        (maps.local_ports).insert(device.clone(), local_port(vni, mac));
        let device = device.into();
        (maps.endpoints).insert(endpoint_key(vni, mac), EndpointEntry::Local { device });
        let owners = [(mac, path.address(own)), path.next_hop()];
        (maps.addresses).extend(owners.map(|(mac, ip)| address(vni, ip.into(), mac)));
    }
}

/// Adds the entries of one peer to the maps `peers`, `vteps`, `udp_paths` and `lane_ports`.
pub fn compile_peer(desired: &DataPlane, plan: &PeerPlan<'_>, maps: &mut MapEntries) {
    let index = plan.peer.index;
    (maps.vteps).extend([vtep_entry(plan.peer.vtep, VtepRole::Remote, index)]);
    let path = (plan.udp).map(|udp| udp_path(udp, desired.node.udp_port.unwrap_or(0)));
    if let Some(path) = path {
        maps.udp_paths.insert(vtep_key(plan.peer.vtep), path);
    }
    let ports = plan.udp.map(|udp| udp.lane_ports);
    if let Some(ports) = ports.filter(|it| *it != abi::LanePorts::UNCHANGED) {
        maps.lane_ports.insert(vtep_key(plan.peer.vtep), ports);
    }
    let route = plan.routes().next();
    let known = desired.path_mtus.get(&index);
    let limit = known.and_then(|it| it.outer_limit(plan.peer, route));
    let entry = peer_entry(plan, path.map_or(0, |it| it.overhead()), limit);
    maps.peers.set(abi::PeerKey { peer: index.get() }, entry);
}

fn udp_path(udp: UdpRoute, own_port: u16) -> abi::UdpPath {
    let (source_port, lane_mask) = match udp.spreads_lanes {
        true => (FIRST_LANE_PORT, 0xf),
        false => (own_port, 0),
    };
    abi::UdpPath {
        address: to_mapped_bytes(udp.address.ip()),
        port: udp.address.port(),
        source_port,
        lane_mask: lane_mask | udp.relay.map_or(0, PeerIndex::get) << abi::UdpPath::RELAY_SHIFT,
        nat_mark: if udp.is_translated { ESP_MARK } else { 0 },
    }
}

fn compile_networks(plan: &Plan<'_>, maps: &mut MapEntries) {
    for (vni, &mtu) in &plan.open_networks {
        let network = &plan.desired.networks[vni];
        let mut flags = 0;
        if network.encrypted {
            flags |= NetworkFlags::ENCRYPTED;
        }
        if network.mixed {
            flags |= NetworkFlags::MIXED;
        }
        if network.replicate {
            flags |= NetworkFlags::REPLICATE;
        }
        maps.networks.insert(
            abi::NetworkKey { vni: vni.get() },
            abi::Network { flags, mtu },
        );
    }
    for probes in &plan.probes {
        let flags = match probes.path {
            PathKind::Plain => 0,
            PathKind::Encrypted => NetworkFlags::ENCRYPTED,
        };
        let vni = probes.path.vni().get();
        let mtu = probes.mtu;
        maps.networks
            .insert(abi::NetworkKey { vni }, abi::Network { flags, mtu });
    }
}

pub fn endpoint_key(vni: Vni, mac: MacAddr) -> abi::EndpointKey {
    abi::EndpointKey {
        vni: vni.get(),
        mac: mac.0,
        reserved: [0; 2],
    }
}

fn local_port(vni: Vni, mac: MacAddr) -> abi::LocalPort {
    abi::LocalPort {
        vni: vni.get(),
        mac: mac.0,
        reserved: [0; 2],
    }
}

pub fn address_key(vni: Vni, ip: IpAddr) -> abi::AddressKey {
    abi::AddressKey {
        vni: vni.get(),
        address: to_mapped_bytes(ip),
    }
}

/// Builds the entry of the `addresses` BPF map that resolves `ip` to `mac`.
pub fn address_entry(
    routing: &Routing,
    vni: Vni,
    ip: IpAddr,
    mac: MacAddr,
) -> (abi::AddressKey, abi::Address) {
    let address = abi::Address {
        mac: mac.0,
        reserved: match routing.is_backend((vni, ip)) {
            true => abi::Address::BACKEND,
            false => [0; 2],
        },
    };
    (address_key(vni, ip), address)
}

fn compile_flood_lists(plan: &Plan<'_>, maps: &mut MapEntries) {
    for (vni, targets) in &plan.flood {
        for (position, target) in (0..).zip(targets) {
            let entry = match *target {
                FloodDestination::Local(endpoint) => EndpointEntry::Local {
                    device: shaping::port_device(plan, endpoint).into(),
                },
                FloodDestination::Peer(index) => EndpointEntry::Remote { peer: index.get() },
            };
            let key = abi::FloodKey {
                vni: vni.get(),
                position,
            };
            maps.flood_lists.insert(key, entry);
        }
    }
}

pub fn vtep_key(address: IpAddr) -> abi::VtepKey {
    abi::VtepKey {
        address: to_mapped_bytes(address),
    }
}

pub fn vtep_entry(address: IpAddr, role: VtepRole, node: PeerIndex) -> (abi::VtepKey, abi::Vtep) {
    let peer = node.get();
    (vtep_key(address), abi::Vtep { role, peer })
}

/// Builds a peer's entry in the `peers` BPF map. Returns `None` if there is no route to the peer.
/// Traffic to a peer without an entry is dropped. `udp_len` is the length of the headers that
/// precede ESP in UDP.
fn peer_entry(plan: &PeerPlan<'_>, udp_len: u32, limit: Option<u32>) -> Option<PeerEntry> {
    // Fall back to the route for unencrypted packets, so that a peer gets an entry even if it
    // shares no network with this node.
    let mut routes = plan.routes().chain(plan.plain_route);
    let route = routes.next()?;
    let tx = match plan.peer.transmit {
        Some(transmit) if plan.may_transmit => abi::TxState {
            epoch: transmit.epoch.get(),
            slot: transmit.slot.get(),
            lanes: transmit.lanes,
            reserved: plan.udp.map_or([0; 2], |_| abi::TxState::IN_UDP),
        },
        _ => TX_CLOSED,
    };
    // The MTU applies to the ESP packet, which gets its UDP header afterwards.
    let mtus = routes.chain([route]);
    let mtus = mtus.map(|route| route.mtu.saturating_sub(udp_len));
    Some(PeerEntry {
        tx,
        vtep: to_mapped_bytes(plan.peer.vtep),
        local_vtep: to_mapped_bytes(plan.local_vtep),
        underlay_device: route.devices().next()?.to_owned(),
        underlay_mtu: mtus.chain(limit).min()?,
    })
}

/// The transmit state of a peer without a usable outbound SA. Frames of encrypted networks to that
/// peer are dropped.
pub const TX_CLOSED: abi::TxState = abi::TxState {
    epoch: 0,
    slot: 0,
    lanes: 0,
    reserved: [0; 2],
};

/// Returns an error for each BPF map that is too small for its entries.
pub fn capacity_errors(
    maps: &MapEntries,
    sa_count: usize,
    sizes: &MapSizes,
) -> Vec<ValidationError> {
    let used: BTreeMap<&str, (usize, u32)> = [
        ("networks", (maps.networks.len(), sizes.networks)),
        ("local_ports", (maps.local_ports.len(), sizes.local_ports)),
        ("endpoints", (maps.endpoints.len(), sizes.endpoints)),
        ("addresses", (maps.addresses.len(), sizes.addresses)),
        ("peers", (maps.peers.len(), sizes.peers)),
        // The `peers` setting also sizes the `vteps` and `peer_stats` maps.
        ("peers (map vteps)", (maps.vteps.len(), sizes.peers)),
        (
            "peers (map relay_links)",
            (maps.relay_links.len(), sizes.peers),
        ),
        ("memberships", (maps.memberships.len(), sizes.memberships)),
        ("flood_lists", (maps.flood_lists.len(), sizes.flood_lists)),
        ("sas", (sa_count, sizes.sas)),
    ]
    .into();
    used.into_iter()
        .filter(|&(_, (used, size))| used > size as usize)
        .map(|(map, (used, size))| {
            ValidationError::Setting(format!(
                "BPF map {map} needs {used} entries, but its size is {size}: raise map_sizes.{}",
                map.split(' ').next().unwrap_or(map)
            ))
        })
        .collect()
}
