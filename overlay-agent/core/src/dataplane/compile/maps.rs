//! Compiles the BPF map entries for networks, endpoints, addresses, peers and flood lists.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::{self, MacAddr, NetworkFlags, PeerIndex, Vni, VtepRole};

use super::{
    plan::{FloodDestination, PeerPlan, Plan, ProbeNetwork},
    reuse_if_equal, routing, services, shaping,
};
use crate::dataplane::{
    desired::{MapSizes, RemoteEndpoint},
    objects::{EndpointEntry, MapEntries, Objects, PeerEntry},
    path::PathKind,
    routing::floating_holders,
    step::to_mapped_bytes,
    validate::ValidationError,
};

/// Adds the BPF map entries to `objects`. A large map that equals its counterpart in `observed`
/// shares that allocation.
pub fn compile(plan: &Plan<'_>, observed: &MapEntries, objects: &mut Objects) {
    let maps = &mut objects.maps;
    compile_networks(plan, maps);
    compile_local_ports(plan, maps);
    let size_hint = plan.desired.local_endpoints.len() + plan.desired.remote_endpoints.len();
    maps.endpoints = reuse_if_equal(&observed.endpoints, size_hint, || endpoint_entries(plan));
    maps.addresses = reuse_if_equal(&observed.addresses, size_hint, || address_entries(plan));
    compile_memberships(plan, maps);
    compile_flood_lists(plan, maps);
    compile_vteps(plan, maps);
    for peer in plan.peers.values() {
        let measured = plan.desired.path_mtus.get(&peer.peer.index);
        if let Some(entry) = peer_entry(peer, measured.copied()) {
            let key = abi::PeerKey {
                peer: peer.peer.index.get(),
            };
            maps.peers.insert(key, entry);
        }
    }
}

fn compile_networks(plan: &Plan<'_>, maps: &mut MapEntries) {
    for (vni, &mtu) in &plan.open_networks {
        let network = &plan.desired.networks[vni];
        let mut flags = 0;
        if network.encrypted {
            flags |= NetworkFlags::ENCRYPTED;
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

fn endpoint_key(vni: Vni, mac: MacAddr) -> abi::EndpointKey {
    abi::EndpointKey {
        vni: vni.get(),
        mac: mac.0,
        reserved: [0; 2],
    }
}

fn compile_local_ports(plan: &Plan<'_>, maps: &mut MapEntries) {
    for endpoint in &plan.desired.local_endpoints {
        let port = abi::LocalPort {
            vni: endpoint.vni.get(),
            mac: endpoint.mac.0,
            reserved: [0; 2],
        };
        let device = shaping::port_device(plan, endpoint);
        maps.local_ports.insert(device, port);
    }
    let own = plan.desired.node.index;
    for ProbeNetwork { path, .. } in &plan.probes {
        let port = abi::LocalPort {
            vni: path.vni().get(),
            mac: path.mac(own).0,
            reserved: [0; 2],
        };
        maps.local_ports.insert(path.device(own), port);
    }
}

/// The remote endpoints that this node can send to.
fn reachable_endpoints<'a>(plan: &'a Plan<'_>) -> impl Iterator<Item = &'a RemoteEndpoint> {
    let all = plan.desired.remote_endpoints.iter();
    all.filter(|endpoint| plan.can_reach(endpoint))
}

fn endpoint_entries(plan: &Plan<'_>) -> impl Iterator<Item = (abi::EndpointKey, EndpointEntry)> {
    let local = plan.desired.local_endpoints.iter().map(|endpoint| {
        let entry = shaping::endpoint_entry(plan, endpoint);
        (endpoint_key(endpoint.vni, endpoint.mac), entry)
    });
    let remote = reachable_endpoints(plan).map(|endpoint| {
        let peer = endpoint.peer.get();
        let entry = EndpointEntry::Remote { peer };
        (endpoint_key(endpoint.vni, endpoint.mac), entry)
    });
    let own = plan.desired.node.index;
    let probes = probe_endpoints(plan).map(move |(path, node)| {
        let entry = match node == own {
            true => EndpointEntry::Local {
                device: path.device(own),
            },
            false => EndpointEntry::Remote { peer: node.get() },
        };
        (endpoint_key(path.vni(), path.mac(node)), entry)
    });
    local.chain(remote).chain(probes)
}

/// Returns the nodes that have an endpoint in each probe network, including this node.
fn probe_endpoints(plan: &Plan<'_>) -> impl Iterator<Item = (PathKind, PeerIndex)> {
    let own = plan.desired.node.index;
    plan.probes.iter().flat_map(move |network| {
        let nodes = network.peers.iter().copied().chain([own]);
        nodes.map(|node| (network.path, node))
    })
}

fn address_entries(plan: &Plan<'_>) -> impl Iterator<Item = (abi::AddressKey, abi::Address)> {
    let local = plan.desired.local_endpoints.iter().flat_map(|endpoint| {
        let addresses = routing::interface_addresses(&plan.desired.routing, endpoint);
        addresses.map(|(ip, _)| (endpoint.vni, endpoint.mac, ip))
    });
    let remote = reachable_endpoints(plan).flat_map(|endpoint| {
        let addresses = endpoint.addresses.iter();
        addresses.map(|ip| (endpoint.vni, endpoint.mac, *ip))
    });
    let probes =
        probe_endpoints(plan).map(|(path, node)| (path.vni(), path.mac(node), path.address(node)));
    let next_hops = plan.probes.iter().map(|network| {
        let (mac, address) = network.path.next_hop();
        (network.path.vni(), mac, address)
    });
    let probes = probes.chain(next_hops);
    let probes = probes.map(|(vni, mac, address)| (vni, mac, IpAddr::from(address)));
    // After a backup is restored, an endpoint may have the same address as a service. The services
    // come first, so that the endpoint's entry overwrites the service's.
    let services = services::address_entries(&plan.desired.routing);
    let floating = floating_holders(&plan.desired.routing.floating);
    services
        .chain(floating.map(|it| (it.vni, it.mac, it.address)))
        .chain(local)
        .chain(remote)
        .chain(probes)
        .map(|(vni, mac, ip)| {
            let key = abi::AddressKey {
                vni: vni.get(),
                address: to_mapped_bytes(ip),
            };
            let address = abi::Address {
                mac: mac.0,
                reserved: match plan.desired.routing.is_backend((vni, ip)) {
                    true => abi::Address::BACKEND,
                    false => [0; 2],
                },
            };
            (key, address)
        })
}

fn compile_memberships(plan: &Plan<'_>, maps: &mut MapEntries) {
    let mut counts: BTreeMap<abi::MembershipKey, u32> = BTreeMap::new();
    for endpoint in reachable_endpoints(plan) {
        let key = abi::MembershipKey {
            vni: endpoint.vni.get(),
            peer: endpoint.peer.get(),
        };
        *counts.entry(key).or_default() += 1;
    }
    let counts = counts.into_iter();
    maps.memberships = counts
        .map(|(key, endpoints)| (key, abi::Membership { endpoints }))
        .collect();
}

fn compile_flood_lists(plan: &Plan<'_>, maps: &mut MapEntries) {
    for (vni, targets) in &plan.flood {
        for (position, target) in (0..).zip(targets) {
            let entry = match *target {
                FloodDestination::Local(endpoint) => EndpointEntry::Local {
                    device: shaping::port_device(plan, endpoint),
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

fn compile_vteps(plan: &Plan<'_>, maps: &mut MapEntries) {
    let own = plan.desired.node.index.get();
    let local = plan
        .desired
        .node
        .vteps
        .iter()
        .map(|&vtep| (vtep, VtepRole::Local, own));
    let remote = plan
        .peers
        .values()
        .map(|peer| (peer.peer.vtep, VtepRole::Remote, peer.peer.index.get()));
    for (ip, role, peer) in local.chain(remote) {
        maps.vteps.insert(
            abi::VtepKey {
                address: to_mapped_bytes(ip),
            },
            abi::Vtep { role, peer },
        );
    }
}

/// Builds a peer's entry in the `peers` BPF map. Returns `None` if there is no route to the peer.
/// Traffic to a peer without an entry is dropped.
fn peer_entry(plan: &PeerPlan<'_>, measured: Option<u32>) -> Option<PeerEntry> {
    // Fall back to the route for unencrypted packets, so that a peer gets an entry even if it
    // shares no network with this node.
    let mut routes = plan.routes().chain(plan.plain_route);
    let route = routes.next()?;
    let tx = match plan.peer.transmit {
        Some(transmit) if plan.may_transmit => abi::TxState {
            epoch: transmit.epoch.get(),
            slot: transmit.slot.get(),
            lanes: transmit.lanes,
            reserved: [0; 2],
        },
        _ => TX_CLOSED,
    };
    Some(PeerEntry {
        tx,
        vtep: to_mapped_bytes(plan.peer.vtep),
        local_vtep: to_mapped_bytes(plan.local_vtep),
        underlay_device: route.devices().next()?.to_owned(),
        underlay_mtu: routes
            .map(|route| route.mtu)
            .chain(measured)
            .fold(route.mtu, u32::min),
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
pub fn capacity_errors(maps: &MapEntries, sizes: &MapSizes) -> Vec<ValidationError> {
    let used: BTreeMap<&str, (usize, u32)> = [
        ("networks", (maps.networks.len(), sizes.networks)),
        ("local_ports", (maps.local_ports.len(), sizes.local_ports)),
        ("endpoints", (maps.endpoints.len(), sizes.endpoints)),
        ("addresses", (maps.addresses.len(), sizes.addresses)),
        ("peers", (maps.peers.len(), sizes.peers)),
        // The `peers` setting also sizes the `vteps` and `peer_stats` maps.
        ("peers (map vteps)", (maps.vteps.len(), sizes.peers)),
        ("memberships", (maps.memberships.len(), sizes.memberships)),
        ("flood_lists", (maps.flood_lists.len(), sizes.flood_lists)),
        ("sas", (maps.sas.len(), sizes.sas)),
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
