//! Tests for compiling desired data planes into kernel objects.

use std::collections::BTreeSet;

use overlay_ebpf::abi::{self, ConfigFlags, NetworkFlags, VtepRole, network::FLOOD_TARGETS_MAX};
use overlay_primitives::address::subnet::RouteConflict;

use super::*;
use crate::{
    desired::{Direction, Route, UdpRoute, XdpMode},
    endpoint_name::host_device_name,
    guard::block_policy_key,
    objects::{
        AcceptedTraffic, Attachment, ChainFamily, DATAGRAM_DEVICE, EndpointEntry, ForeignChain,
        HOP_DEVICE, Link, Neighbour, OwnedTable, PolicyAction, Program, REENTRY_DEVICE, StateMode,
        XFRM_DEVICE,
    },
    problem::ProblemSubject,
    testing::*,
    underlay::XfrmConflict,
    validate::ValidationError,
};

fn compiled(desired: &DataPlane) -> Compiled {
    compile(desired, &underlay_state(desired)).unwrap()
}

fn compile_for(
    desired: &DataPlane,
    underlay: &UnderlayState,
    observed: &Objects,
) -> Result<Compiled, Vec<ValidationError>> {
    let kernel = KernelState {
        observed,
        used_keys: None,
    };
    Compiler::default().compile(desired, underlay, kernel)
}

fn encrypted_network_key() -> abi::NetworkKey {
    abi::NetworkKey { vni: 4096 }
}

fn lanes(compiled: &Compiled, peer: u32) -> Option<u8> {
    let entry = compiled.objects.maps.peers.get(&abi::PeerKey { peer })?;
    Some(entry.tx.lanes)
}

fn attached(compiled: &Compiled, program: Program) -> BTreeSet<&str> {
    compiled
        .objects
        .attachments
        .iter()
        .filter(|a| a.program == program)
        .map(|a| a.device.as_str())
        .collect()
}

fn has_closing_problem(compiled: &Compiled, expected: &str) -> bool {
    compiled.problems.iter().any(|problem| {
        problem.closes && problem.reason.contains(expected) && !problem.remedy.is_empty()
    })
}

#[test]
fn endpoint_without_network_namespace_gets_no_kernel_objects() {
    let desired = example();
    let endpoint = &desired.local_endpoints[0];
    let device = host_device_name(endpoint.vni, endpoint.mac);
    let mut underlay = underlay_state(&desired);
    let baseline = compile(&desired, &underlay).unwrap().objects;
    underlay.missing_endpoints.insert(device.clone());
    let compiled = compile(&desired, &underlay).unwrap();
    assert!(has_closing_problem(
        &compiled,
        "network namespace does not exist"
    ));
    let Objects {
        endpoints,
        attachments,
        maps,
        ..
    } = &compiled.objects;
    assert!(!endpoints.contains_key(&device));
    assert!(attachments.iter().all(|a| a.device != device));
    assert!(!maps.local_ports.contains_key(&device));
    assert_eq!(maps.endpoints.len(), baseline.maps.endpoints.len() - 1);
    assert!(maps.addresses.len() < baseline.maps.addresses.len());
}

#[test]
fn proposed_network_that_would_be_closed_is_only_reported() {
    let mut desired = example();
    let mut proposed = network(4097, true);
    proposed.mtu = Some(1450);
    let current = desired.networks.get_mut(&vni(4097)).unwrap();
    current.proposed = Some(Box::new(proposed));
    let (checked, baseline) = (compiled(&desired), compiled(&example()));
    assert_eq!(checked.objects, baseline.objects);
    let [problem] = &checked.problems[..] else {
        panic!("{:?}", checked.problems);
    };
    assert!(
        !problem.closes && problem.reason.contains("1450"),
        "{problem}"
    );
}

#[test]
fn interface_that_checks_its_mtu_shrinks_only_after_cleartext_has_ended() {
    let mtu = |mixed, redirect_peer| {
        let mut desired = example();
        desired.networks.get_mut(&vni(4096)).unwrap().mixed = mixed;
        let mut underlay = underlay_state(&desired);
        underlay.features.redirect_peer = redirect_peer;
        let mut endpoints = desired.local_endpoints.iter();
        let endpoint = endpoints.find(|it| it.vni == vni(4096)).unwrap();
        let objects = compile(&desired, &underlay).unwrap().objects;
        objects.endpoints[&host_device_name(endpoint.vni, endpoint.mac)].mtu
    };
    let mtus = [mtu(true, true), mtu(true, false), mtu(false, false)];
    assert_eq!(mtus, [1416, 1450, 1416]);
}

#[test]
fn example_data_plane_compiles_without_problems() {
    let compiled = compiled(&example());
    assert_eq!(compiled.problems, []);
    let objects = &compiled.objects;
    let network = objects.maps.networks[&encrypted_network_key()];
    assert_eq!(
        (network.flags, network.mtu),
        (NetworkFlags::ENCRYPTED, 1416)
    );
    let plain = objects.maps.networks[&abi::NetworkKey { vni: 4097 }];
    assert_eq!((plain.flags, plain.mtu), (0, 1450));
    // Only one peer shares the encrypted network. It has two lanes in each direction.
    assert_eq!(objects.states.len(), 4);
    assert_eq!(objects.maps.sas.len(), 4);
    assert_eq!(objects.policies.len(), 2 + 1);
    assert_eq!(lanes(&compiled, 2), Some(2));
    assert_eq!(lanes(&compiled, 3), Some(0));
    // Each of the two peers in the plain network needs a neighbour entry. The re-entry device needs
    // one for the flowtable's reverse path.
    let (own, others): (Vec<_>, Vec<_>) = objects
        .neighbours
        .iter()
        .partition(|neighbour| neighbour.device == REENTRY_DEVICE);
    assert_eq!((own.len(), others.len()), (1, 2));
    assert_eq!(objects.maps.vteps.len(), 3);
    let own = objects
        .maps
        .vteps
        .values()
        .find(|vtep| vtep.role == VtepRole::Local);
    assert_eq!(own.map(|vtep| vtep.peer), Some(1));
    assert_eq!(
        attached(&compiled, Program::UnderlayAudit),
        ["eth0", "eth1"].into()
    );
    assert_eq!(attached(&compiled, Program::UnderlayRx), ["eth0"].into());
    assert_eq!(
        attached(&compiled, Program::DecryptedRx),
        [XFRM_DEVICE, DATAGRAM_DEVICE].into()
    );
    assert_eq!(attached(&compiled, Program::EndpointTx).len(), 2);
    assert!(attached(&compiled, Program::Sink).contains(HOP_DEVICE));
}

#[test]
fn each_xfrm_policy_selects_one_packet_mark_and_one_sa() {
    let desired = example();
    let compiled = compiled(&desired);
    let local = desired.node.vteps[0];
    let block = &compiled.objects.policies[&block_policy_key(local, 4789)];
    assert_eq!(block.action, PolicyAction::Block);
    for (key, policy) in &compiled.objects.policies {
        let PolicyAction::Encrypt { spi, .. } = policy.action else {
            continue;
        };
        assert!(
            policy.priority < block.priority,
            "encrypt policies must match before the block policy"
        );
        assert_eq!(
            key.mark,
            desired
                .settings
                .mark
                .mark(spi.slot().get(), spi.lane().get())
        );
        assert_eq!(key.mark_mask, desired.settings.mark.mask);
        assert_eq!(spi.sender().unwrap(), desired.node.index);
    }
    for (key, state) in &compiled.objects.states {
        let outbound = key.source == local;
        assert_eq!(outbound, state.mode == StateMode::Transport);
    }
}

#[test]
fn inactive_key_slots_keep_their_xfrm_policies() {
    let mut desired = example();
    desired.peers.insert(index(2), peer(2, &[0, 1], 2, Some(1)));
    let compiled = compiled(&desired);
    assert_eq!(compiled.objects.policies.len(), 4 + 1);
    let entry = &compiled.objects.maps.peers[&abi::PeerKey { peer: 2 }];
    assert_eq!((entry.tx.slot, entry.tx.lanes, entry.tx.epoch), (1, 2, 1));
}

#[test]
fn kernel_without_esp_keeps_encrypted_networks_closed_and_plain_ones_open() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.features.ipsec = false;
    let compiled = compile(&desired, &underlay).unwrap();
    assert!(
        !compiled
            .objects
            .maps
            .networks
            .contains_key(&encrypted_network_key())
    );
    assert_eq!(compiled.objects.maps.networks.len(), 1);
    assert!(compiled.objects.states.is_empty());
    assert_eq!(lanes(&compiled, 2), Some(0));
    assert!(has_closing_problem(&compiled, "cannot do IPsec"));
    // The barriers are installed even without IPsec support.
    assert_eq!(compiled.objects.policies.len(), 1);
    assert_eq!(attached(&compiled, Program::UnderlayAudit).len(), 2);
}

#[test]
fn device_without_a_link_layer_carries_encrypted_networks_only() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    let baseline = compile(&desired, &underlay).unwrap();
    underlay.layer3.insert("eth0".into());
    let compiled = compile(&desired, &underlay).unwrap();
    assert_eq!(
        attached(&compiled, Program::UnderlayAuditL3),
        ["eth0"].into()
    );
    assert_eq!(attached(&compiled, Program::UnderlayAudit), ["eth1"].into());
    assert_eq!(attached(&compiled, Program::UnderlayRx), ["eth0"].into());
    assert!(has_closing_problem(
        &compiled,
        "does not carry Ethernet frames"
    ));
    let mut neighbours = compiled.objects.neighbours.iter();
    assert!(neighbours.all(|neighbour| neighbour.device == REENTRY_DEVICE));
    assert_eq!(lanes(&compiled, 2), Some(2));
    // The peers' endpoints in the plain network have no map entries, so traffic to and from them is
    // dropped.
    let remote = |compiled: &Compiled, vni| {
        let endpoints = compiled.objects.maps.endpoints.iter();
        endpoints
            .filter(|(key, entry)| key.vni == vni && matches!(entry, EndpointEntry::Remote { .. }))
            .count()
    };
    assert_eq!((remote(&baseline, 4096), remote(&baseline, 4097)), (1, 2));
    assert_eq!((remote(&compiled, 4096), remote(&compiled, 4097)), (1, 0));
}

#[test]
fn underlay_device_with_unsupported_link_layer_closes_the_peers_behind_it() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay
        .unsupported_link_layers
        .insert("eth0".into(), "INFINIBAND".into());
    let compiled = compile(&desired, &underlay).unwrap();
    assert_eq!(lanes(&compiled, 2), Some(0));
    assert!(has_closing_problem(&compiled, "INFINIBAND header"));
    assert!(has_closing_problem(
        &compiled,
        "does not carry Ethernet frames"
    ));
    assert_eq!(attached(&compiled, Program::UnderlayAudit).len(), 2);
}

#[test]
fn missing_firewall_tool_closes_encrypted_networks() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.features.nft = false;
    let compiled = compile(&desired, &underlay).unwrap();
    assert!(
        !compiled
            .objects
            .maps
            .networks
            .contains_key(&encrypted_network_key())
    );
    assert_eq!(compiled.objects.firewall, None);
    assert!(has_closing_problem(&compiled, "the kernel has no nftables"));
}

#[test]
fn peer_without_an_underlay_route_has_no_bpf_map_entry() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.routes.remove(&desired.peers[&index(2)].vtep);
    let compiled = compile(&desired, &underlay).unwrap();
    assert_eq!(lanes(&compiled, 2), None);
    assert_eq!(lanes(&compiled, 3), Some(0));
    assert!(has_closing_problem(
        &compiled,
        "no route to the peer's VTEP 192.0.2.2"
    ));
}

#[test]
fn vtep_on_no_device_closes_its_peers_and_keeps_the_endpoints() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.vteps.clear();
    let compiled = compile(&desired, &underlay).unwrap();
    assert!(compiled.objects.maps.peers.is_empty());
    assert!(compiled.objects.maps.networks.is_empty());
    assert_eq!(compiled.objects.endpoints.len(), 2);
    assert!(has_closing_problem(
        &compiled,
        "VTEP address 192.0.2.1 is not assigned to any device"
    ));
}

#[test]
fn peer_without_transmit_key_slot_is_closed_but_keeps_its_sas() {
    let mut desired = example();
    desired.peers.get_mut(&index(2)).unwrap().transmit = None;
    let compiled = compiled(&desired);
    assert_eq!(lanes(&compiled, 2), Some(0));
    assert_eq!(compiled.objects.states.len(), 4);
    assert!(has_closing_problem(&compiled, "no transmit slot"));
}

#[test]
fn host_settings_that_break_or_bypass_ipsec_close_the_peers() {
    let desired = example();
    let mut bypass = underlay_state(&desired);
    bypass.disable_xfrm.insert("eth0".into());
    let compiled = compile(&desired, &bypass).unwrap();
    assert_eq!(lanes(&compiled, 2), Some(0));
    assert!(has_closing_problem(&compiled, "disable_xfrm"));

    let mut foreign = underlay_state(&desired);
    foreign.xfrm_conflicts.push(XfrmConflict {
        leaks_cleartext: true,
        object: "policy out".into(),
        effect: "matches first".into(),
    });
    let compiled = compile(&desired, &foreign).unwrap();
    assert!(
        !compiled
            .objects
            .maps
            .networks
            .contains_key(&encrypted_network_key())
    );
    assert!(has_closing_problem(&compiled, "policies of other software"));
}

#[test]
fn reentry_device_has_loose_rp_filter_and_the_address_that_it_requires() {
    let desired = example();
    let objects = compile(&desired, &underlay_state(&desired))
        .unwrap()
        .objects;
    assert_eq!(objects.sysctls["net/ipv4/conf/ovl-in/rp_filter"], "2");
    let devices = Vec::from_iter(objects.addresses.iter().map(|it| it.device.as_str()));
    assert_eq!(devices, ["ovl-in"]);
}

#[test]
fn esp_from_peers_is_marked_when_a_foreign_firewall_chain_filters_input() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    let mut chain = |traffic| {
        underlay.foreign_chains.insert(ForeignChain {
            family: ChainFamily::Ip,
            table: "filter".into(),
            chain: "chain".into(),
            traffic,
        });
        let firewall = compile(&desired, &underlay).unwrap().objects.firewall;
        firewall.unwrap().esp_from
    };
    assert!(chain(AcceptedTraffic::Reentered).is_empty());
    // Node 3 is not listed, because it shares only a plain network.
    assert_eq!(
        chain(AcceptedTraffic::Esp),
        ["192.0.2.2".parse().unwrap()].into_iter().collect()
    );
}

#[test]
fn nftables_table_owned_by_firewalld_causes_a_warning_with_remedy() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.owned_tables.insert(OwnedTable {
        name: "firewalld".into(),
        chains: ["filter_FORWARD".to_owned()].into(),
    });
    let problems = compile(&desired, &underlay).unwrap().problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].reason.contains("filter_FORWARD") && !problems[0].closes);
    assert!(problems[0].remedy.contains("--add-interface=ovl-in"));
}

#[test]
fn only_peers_across_nat_use_the_second_vtep_of_a_family() {
    let mut desired = example();
    desired.node.udp_port = Some(7790);
    desired.node.vteps.push("198.51.100.1".parse().unwrap());
    let [first, uplink] = [desired.node.vteps[0], desired.node.vteps[1]];
    for (is_translated, own) in [(false, first), (true, uplink)] {
        desired.peers.get_mut(&index(2)).unwrap().udp = Some(UdpRoute {
            address: "192.0.2.2:7790".parse().unwrap(),
            spreads_lanes: false,
            lane_ports: Default::default(),
            is_translated,
            avoids_uplink: false,
            relay: None,
        });
        let objects = compiled(&desired).objects;
        let ends = objects.states.keys().map(|it| [it.source, it.destination]);
        let ends = Vec::from_iter(ends);
        assert!(!ends.is_empty() && ends.iter().all(|it| it.contains(&own)));
        for vtep in [first, uplink] {
            let block = &objects.policies[&block_policy_key(vtep, 4789)];
            assert_eq!(block.action, PolicyAction::Block);
        }
    }
}

#[test]
fn ipv6_vtep_enables_global_forwarding_and_keeps_router_advertisements() {
    let mut desired = example();
    desired.node.vteps.push("2001:db8::1".parse().unwrap());
    desired.peers.get_mut(&index(2)).unwrap().vtep = "2001:db8::2".parse().unwrap();
    let mut underlay = underlay_state(&desired);
    let sysctls = |underlay: &UnderlayState| compile(&desired, underlay).unwrap().objects.sysctls;
    let set = sysctls(&underlay);
    assert_eq!(set["net/ipv6/conf/all/forwarding"], "1");
    assert_eq!(set["net/ipv6/conf/eth0/accept_ra"], "2");
    assert!(!set.contains_key("net/ipv4/ip_forward"));
    underlay.features.force_forwarding = true;
    let set = sysctls(&underlay);
    assert_eq!(set["net/ipv6/conf/ovl-in/force_forwarding"], "1");
    assert!(!set.contains_key("net/ipv6/conf/all/forwarding"));
    let mtu =
        compile(&desired, &underlay).unwrap().objects.maps.networks[&encrypted_network_key()].mtu;
    assert_eq!(mtu, 1396);
}

#[test]
fn endpoint_ipv6_routes_are_dropped_when_mtu_is_too_small() {
    let mut desired = example();
    let endpoint = &mut desired.local_endpoints[0];
    endpoint.addresses.push(("fd00::1".parse().unwrap(), 64));
    let to = |to: &str| Route::unicast((to.parse().unwrap(), 32), None);
    endpoint.routes = vec![to("10.9.0.1"), to("fd00:9::")];
    let routes = |desired: &DataPlane| {
        let endpoints = compiled(desired).objects.endpoints;
        let mut routes = endpoints.values().flat_map(|link| link.routes.clone());
        (routes.next(), routes.next(), routes.next())
    };
    assert_eq!(
        routes(&desired),
        (Some(to("10.9.0.1")), Some(to("fd00:9::")), None)
    );
    desired.networks.get_mut(&vni(4096)).unwrap().mtu = Some(1000);
    assert_eq!(routes(&desired), (Some(to("10.9.0.1")), None, None));
}

#[test]
fn mtu_limit_caps_derived_but_not_manual_mtu() {
    let mtu = |manual: Option<u32>, at_most: Option<u32>| {
        let mut desired = example();
        let network = desired.networks.get_mut(&vni(4096)).unwrap();
        (network.mtu, network.mtu_at_most) = (manual, at_most);
        compiled(&desired).objects.maps.networks[&encrypted_network_key()].mtu
    };
    assert_eq!(mtu(None, None), 1416);
    assert_eq!(mtu(None, Some(1400)), 1400);
    assert_eq!(mtu(None, Some(1500)), 1416);
    assert_eq!(mtu(Some(1410), Some(1400)), 1410);
    // The derived MTU replaces a manual one that the path cannot carry.
    assert_eq!(mtu(Some(1450), Some(1366)), 1366);
    assert_eq!(mtu(Some(9000), Some(8916)), 1416);
}

#[test]
fn flood_lists_have_no_gaps_and_start_with_local_endpoints() {
    let mut desired = example();
    desired.networks.get_mut(&vni(4097)).unwrap().replicate = true;
    desired.remote_endpoints.insert(remote(4097, 3, 9));
    let compiled = compiled(&desired);
    let list: Vec<&EndpointEntry> = compiled.objects.maps.flood_lists.values().collect();
    assert!(matches!(list[0], EndpointEntry::Local { .. }));
    assert_eq!(
        list[1..],
        [
            &EndpointEntry::Remote { peer: 2 },
            &EndpointEntry::Remote { peer: 3 }
        ]
    );
    for (position, key) in (0..).zip(compiled.objects.maps.flood_lists.keys()) {
        assert_eq!(key.position, position);
    }
    let members = compiled.objects.maps.memberships[&abi::MembershipKey { vni: 4097, peer: 3 }];
    assert_eq!(members.endpoints, 2);
}

#[test]
fn network_with_too_many_flood_targets_stays_closed() {
    let mut desired = example();
    desired.networks.get_mut(&vni(4097)).unwrap().replicate = true;
    for host in 0..=FLOOD_TARGETS_MAX {
        let mut endpoint = local(4097, 100 + host as u8);
        endpoint.interface = format!("many{host}");
        desired.local_endpoints.push(endpoint);
    }
    let compiled = compiled(&desired);
    assert!(
        !compiled
            .objects
            .maps
            .networks
            .contains_key(&abi::NetworkKey { vni: 4097 })
    );
    assert!(
        compiled
            .objects
            .maps
            .networks
            .contains_key(&encrypted_network_key())
    );
    assert!(has_closing_problem(&compiled, "the limit is 64"));
}

#[test]
fn oversized_manual_mtu_closes_network_and_shows_calculation() {
    let mut desired = example();
    desired.networks.get_mut(&vni(4096)).unwrap().mtu = Some(1417);
    let compiled = compiled(&desired);
    assert!(
        !compiled
            .objects
            .maps
            .networks
            .contains_key(&encrypted_network_key())
    );
    assert!(has_closing_problem(&compiled, "1500 − 20 (outer IP)"));
    assert!(
        compiled
            .objects
            .endpoints
            .values()
            .all(|link| link.mtu <= 1450)
    );
}

#[test]
fn mtu_below_ipv6_minimum_drops_ipv6_addresses_with_a_warning() {
    let mut desired = example();
    let ipv6 = ("fd00::1".parse().unwrap(), 64);
    desired.local_endpoints[0].addresses.push(ipv6);
    let device = host_device_name(
        desired.local_endpoints[0].vni,
        desired.local_endpoints[0].mac,
    );
    for (mtu, warns) in [(1280, false), (1279, true)] {
        let network = desired.networks.values_mut();
        network.for_each(|network| network.mtu = Some(mtu));
        let compiled = compiled(&desired);
        let addresses = &compiled.objects.endpoints[&device].addresses;
        assert_eq!(addresses.contains(&ipv6), !warns);
        assert!(!addresses.is_empty());
        let problem = |problem: &Problem| {
            problem
                .reason
                .contains("IPv6 addresses and routes are not configured")
        };
        assert_eq!(compiled.problems.iter().any(problem), warns);
    }
}

#[test]
fn xdp_attachment_follows_xdp_mode() {
    use Program::{UnderlayRxXdpGeneric as Generic, UnderlayRxXdpNative as Native};
    let mut desired = example();
    let underlay = underlay_state(&desired);
    let compiled = |desired: &DataPlane, observed: &Objects| {
        let compiled = compile_for(desired, &underlay, observed).unwrap();
        let flags = compiled.objects.maps.config.as_ref().unwrap().flags;
        assert_eq!(
            !attached(&compiled, Native).is_empty(),
            flags & ConfigFlags::XDP_DECAP != 0
        );
        compiled
    };
    let nothing = Objects::default();
    for (xdp, program) in [
        (XdpMode::Auto, None),
        (XdpMode::Off, None),
        (XdpMode::Generic, Some(Generic)),
        (XdpMode::Native, Some(Native)),
    ] {
        desired.settings.xdp = xdp;
        let compiled = compiled(&desired, &nothing);
        for candidate in [Native, Generic] {
            let there = !attached(&compiled, candidate).is_empty();
            assert_eq!(there, program == Some(candidate), "{xdp:?}");
        }
    }
    // Auto mode keeps an attached program, because detaching it may reset the link.
    let there = compiled(&desired, &nothing).objects;
    desired.settings.xdp = XdpMode::Auto;
    assert_eq!(
        attached(&compiled(&desired, &there), Native),
        ["eth0"].into()
    );
    desired.settings.xdp = XdpMode::Off;
    assert!(attached(&compiled(&desired, &there), Native).is_empty());
}

#[test]
fn auto_mode_attaches_xdp_only_for_steering_on_hitless_drivers() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    let mut observed = Objects::default();
    for (hitless, requested, cpus) in [(false, 4, 0), (true, 4, 4), (true, 0, 0)] {
        underlay
            .hitless_xdp
            .extend(hitless.then(|| "eth0".to_owned()));
        underlay.steering.cpus = requested;
        let compiled = compile_for(&desired, &underlay, &observed).unwrap();
        let config = compiled.objects.maps.config.as_ref().unwrap();
        assert_eq!(
            (config.steering_cpus, config.flags & ConfigFlags::XDP_DECAP),
            (cpus, 0)
        );
        assert_eq!(
            attached(&compiled, Program::UnderlayRxXdpNative).is_empty(),
            cpus == 0
        );
        observed = compiled.objects;
    }
}

#[test]
fn device_that_rejects_xdp_is_reported_and_falls_back_to_tc() {
    let mut desired = example();
    desired.settings.xdp = XdpMode::Native;
    let mut underlay = underlay_state(&desired);
    let reason = "the driver refuses an MTU of 9000".to_owned();
    underlay.xdp_errors.insert("eth0".into(), reason.clone());
    let compiled = compile(&desired, &underlay).unwrap();
    assert!(attached(&compiled, Program::UnderlayRxXdpNative).is_empty());
    assert_eq!(attached(&compiled, Program::UnderlayRx), ["eth0"].into());
    assert_eq!(compiled.objects.maps.networks.len(), 2);
    let mut problems = compiled.problems.iter();
    assert!(problems.any(|problem| !problem.closes && problem.reason.contains(&reason)));
}

#[test]
fn every_ecmp_next_hop_is_configured() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    let vtep = desired.peers[&index(3)].vtep;
    let hop = |device: &str, last| Neighbour {
        device: device.into(),
        address: [192, 0, 2, last].into(),
    };
    let hops = vec![hop("eth0", 253), hop("eth1", 254)];
    underlay.routes.get_mut(&vtep).unwrap().next_hops = hops.clone();
    let objects = compile(&desired, &underlay).unwrap().objects;
    assert!(hops.iter().all(|hop| objects.neighbours.contains(hop)));
    for device in ["eth0", "eth1"] {
        let path = format!("net/ipv4/conf/{device}/arp_evict_nocarrier");
        assert_eq!(objects.sysctls[&path], "0");
        assert!(objects.attachments.contains(&Attachment {
            program: Program::UnderlayRx,
            device: device.into(),
        }));
    }
}

#[test]
fn encrypted_packets_follow_the_routes_for_their_mark() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    let vtep = desired.peers[&index(2)].vtep;
    let mut marked = underlay.routes.clone();
    let route = marked.get_mut(&vtep).unwrap();
    route.mtu = 1400;
    route.next_hops[0].device = "eth1".into();
    underlay.marked_routes = Some(marked);
    let mtus = |underlay: &UnderlayState| {
        let networks = compile(&desired, underlay).unwrap().objects.maps.networks;
        networks.into_values().map(|network| network.mtu)
    };
    // The MTUs of the encrypted network and the plain network.
    assert!(mtus(&underlay).eq([1316, 1450]));

    underlay.disable_xfrm.insert("eth0".into());
    assert_eq!(lanes(&compile(&desired, &underlay).unwrap(), 2), Some(2));
    underlay.disable_xfrm = ["eth1".to_owned()].into();
    assert_eq!(lanes(&compile(&desired, &underlay).unwrap(), 2), Some(0));

    underlay.disable_xfrm.clear();
    underlay.marked_routes = Some(Default::default());
    let compiled = compile(&desired, &underlay).unwrap();
    assert_eq!(lanes(&compiled, 2), Some(0));
    assert!(has_closing_problem(
        &compiled,
        "192.0.2.2 for encrypted packets"
    ));
}

#[test]
fn subnet_overlapping_a_host_route_causes_a_warning() {
    let desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.route_conflicts.push(RouteConflict {
        subnet: "10.0.0.0/24".parse().unwrap(),
        route: "10.0.0.0/16".parse().unwrap(),
        what: "eth1".into(),
    });
    let compiled = compile(&desired, &underlay).unwrap();
    assert_eq!(compiled.objects.maps.networks.len(), 2);
    let warning = |problem: &&Problem| {
        !problem.closes
            && problem
                .reason
                .contains("overlaps this host's route to 10.0.0.0/16 (eth1)")
    };
    assert_eq!(compiled.problems.iter().filter(warning).count(), 2);
}

#[test]
fn undersized_map_error_includes_map_and_setting() {
    let mut desired = example();
    desired.settings.map_sizes.endpoints = Some(2);
    let errors = compile(&desired, &underlay_state(&desired)).unwrap_err();
    assert_eq!(
        errors[0].to_string(),
        "settings: BPF map endpoints needs 5 entries, but its size is 2: raise map_sizes.endpoints"
    );
}

#[test]
fn mark_overlapping_other_software_causes_a_warning() {
    let mut desired = example();
    desired.settings.mark.mask |= 0x4f00;
    let compiled = compiled(&desired);
    let warnings: Vec<&str> = compiled
        .problems
        .iter()
        .filter(|problem| !problem.closes && problem.subject == ProblemSubject::Node)
        .map(|problem| problem.reason.as_str())
        .collect();
    assert_eq!(warnings.len(), 2);
    assert!(warnings[0].contains("kube-proxy") && warnings[1].contains("Cilium"));
}

#[test]
fn xfrm_if_id_setting_applies_to_the_xfrm_device_and_sas() {
    let mut desired = example();
    desired.settings.if_id = 5;
    let compiled = compiled(&desired);
    assert!(matches!(
        compiled.objects.links[XFRM_DEVICE],
        Link::Xfrm { if_id: 5, .. }
    ));
    assert!(
        compiled
            .objects
            .states
            .values()
            .any(|s| s.mode == StateMode::Beet { if_id: 5 })
    );
}

#[test]
fn esp_in_udp_gives_each_outbound_sa_a_port_and_costs_eight_bytes() {
    let mut desired = example();
    desired.settings.esp_in_udp_port = Some(4500);
    let compiled = compiled(&desired);
    assert_eq!(compiled.problems, []);
    let objects = &compiled.objects;
    assert_eq!(objects.maps.networks[&encrypted_network_key()].mtu, 1408);
    assert_eq!(
        objects.maps.networks[&abi::NetworkKey { vni: 4097 }].mtu,
        1450
    );
    let config = objects.maps.config.as_ref().unwrap();
    assert_eq!((config.port, config.esp_in_udp_port), (4789, 4500));
    let firewall = objects.firewall.as_ref().unwrap();
    assert_eq!(
        (firewall.port, firewall.esp_in_udp_port),
        (4789, Some(4500))
    );
    let mut ports = BTreeSet::new();
    for state in objects.states.values() {
        match (state.mode, state.encap) {
            (StateMode::Transport, Some(encap)) => {
                assert_eq!(encap.destination_port, 4500);
                assert!(ports.insert(encap.source_port), "{encap:?}");
            }
            (StateMode::Beet { .. }, None) => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(ports.len(), 2);
}

fn with_udp_peer(address: &str, is_translated: bool) -> DataPlane {
    let mut desired = example();
    desired.node.udp_port = Some(7790);
    desired.peers.get_mut(&index(2)).unwrap().udp = Some(UdpRoute {
        address: address.parse().unwrap(),
        spreads_lanes: false,
        lane_ports: Default::default(),
        is_translated,
        avoids_uplink: false,
        relay: None,
    });
    desired
}

#[test]
fn udp_for_one_peer_changes_no_sa_and_lowers_only_its_mtu() {
    let (native, udp) = (
        compiled(&example()),
        compiled(&with_udp_peer("192.0.2.2:7790", false)),
    );
    assert_eq!(udp.problems, []);
    assert_eq!(udp.objects.states, native.objects.states);
    assert_eq!(udp.objects.maps.networks, native.objects.maps.networks);
    let peers = udp.objects.maps.peers.values();
    let peers = peers.map(|it| (it.tx.is_in_udp(), it.underlay_mtu));
    assert_eq!(Vec::from_iter(peers), [(true, 1492), (false, 1500)]);
    let paths = udp.objects.maps.udp_paths.values();
    let paths = paths.map(|it| (it.port, it.source_port_for(3), it.nat_mark));
    assert_eq!(Vec::from_iter(paths), [(7790, 7790, 0)]);
}

#[test]
fn path_through_nat_carries_only_encrypted_networks() {
    let desired = with_udp_peer("203.0.113.2:20000", true);
    let compiled = compiled(&desired);
    assert!(has_closing_problem(&compiled, "crosses NAT"));
    let on_peer = |(key, entry): (&abi::EndpointKey, &EndpointEntry)| {
        (*entry == EndpointEntry::Remote { peer: 2 }).then_some(key.vni)
    };
    let networks = compiled.objects.maps.endpoints.iter().filter_map(on_peer);
    assert_eq!(Vec::from_iter(networks), [4096]);
}

#[test]
fn unusable_udp_address_is_rejected() {
    for address in [
        "[2001:db8::2]:7790",
        "192.0.2.2:4789",
        "192.0.2.2:0",
        "224.0.0.1:7790",
    ] {
        let desired = with_udp_peer(address, true);
        let errors = compile(&desired, &underlay_state(&desired)).unwrap_err();
        assert!(errors[0].to_string().contains("udp_address"), "{errors:?}");
    }
}

#[test]
fn esp_in_udp_needs_no_ethernet_header() {
    let mut with_port = example();
    with_port.settings.esp_in_udp_port = Some(4500);
    for desired in [with_port, with_udp_peer("203.0.113.2:20000", true)] {
        let mut underlay = underlay_state(&desired);
        underlay.layer3.insert("eth0".into());
        let layer3 = compile(&desired, &underlay).unwrap();
        assert_eq!(lanes(&layer3, 2), Some(2));
        let paths = compiled(&desired).objects.maps.udp_paths;
        assert_eq!(layer3.objects.maps.udp_paths, paths);
    }
}

#[test]
fn foreign_socket_on_esp_in_udp_port_is_reported() {
    let mut desired = example();
    let mut underlay = underlay_state(&desired);
    underlay.esp_in_udp_sockets = ["0.0.0.0".parse().unwrap()].into();
    assert_eq!(compile(&desired, &underlay).unwrap().problems, []);
    desired.settings.esp_in_udp_port = Some(4500);
    let problems = compile(&desired, &underlay).unwrap().problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].reason.contains("0.0.0.0:4500"), "{problems:?}");
    assert!(!problems[0].closes);
}

#[test]
fn invalid_data_planes_are_rejected_with_specific_errors() {
    type Mutation = fn(&mut DataPlane);
    fn route(to: &str, length: u8, via: Option<&str>) -> Route {
        Route::unicast(
            (to.parse().unwrap(), length),
            via.map(|via| via.parse().unwrap()),
        )
    }
    let cases: [(&str, Mutation); 27] = [
        ("already used by this node", |d| {
            let mut peer = d.peers.remove(&index(3)).unwrap();
            peer.index = index(1);
            d.remote_endpoints.retain(|e| e.peer != index(3));
            d.peers.insert(index(1), peer);
        }),
        ("a unique address", |d| {
            d.peers.get_mut(&index(3)).unwrap().vtep = "192.0.2.2".parse().unwrap();
        }),
        ("no IPv6 VTEP", |d| {
            d.peers.get_mut(&index(3)).unwrap().vtep = "2001:db8::3".parse().unwrap();
        }),
        ("at most one IPv4", |d| {
            d.node.vteps.push("192.0.2.9".parse().unwrap())
        }),
        ("cannot be a VTEP", |d| {
            d.node.vteps[0] = "127.0.0.1".parse().unwrap()
        }),
        ("belongs to endpoint local4096-1 and to", |d| {
            let mac = d.local_endpoints[0].mac;
            change_first_remote(d, |it| it.mac = mac);
        }),
        ("address 10.0.0.1 belongs to", |d| {
            change_first_remote(d, |it| it.addresses = ["10.0.0.1".parse().unwrap()].into());
        }),
        ("there is no network with VNI 5000", |d| {
            change_first_remote(d, |it| it.vni = vni(5000))
        }),
        ("there is no peer 9", |d| {
            change_first_remote(d, |it| it.peer = index(9))
        }),
        ("no outbound SA for lane 1", |d| {
            d.peers
                .get_mut(&index(2))
                .unwrap()
                .sas
                .retain(|sa| sa.direction == Direction::In || sa.lane.get() == 0);
        }),
        ("used by epochs 0 and 7", |d| {
            d.peers.get_mut(&index(2)).unwrap().sas[3].epoch = abi::Epoch::new(7);
        }),
        ("would have the same SPI", |d| {
            let peer = d.peers.get_mut(&index(2)).unwrap();
            peer.sas.push(sa(Direction::In, 2, 0, 0, 5));
        }),
        ("would reuse nonces", |d| {
            let peer = d.peers.get_mut(&index(2)).unwrap();
            peer.sas[1].keying = peer.sas[0].keying.clone();
        }),
        ("are inconsistent", |d| d.settings.mark.shift = 0),
        ("conflicts with the VXLAN port", |d| {
            d.settings.esp_in_udp_port = Some(d.settings.port)
        }),
        ("for a VXLAN header", |d| {
            d.node.index = index(0x8000);
            d.settings.esp_in_udp_port = Some(4500);
        }),
        ("must be less than block_priority", |d| {
            d.settings.policy_priority = u32::MAX
        }),
        ("is not a valid interface name", |d| {
            d.local_endpoints[0].interface = "a/b".into()
        }),
        ("a multicast address", |d| {
            d.local_endpoints[0].mac = abi::MacAddr([1, 0, 0, 0, 0, 1])
        }),
        ("prefix length 33 is greater than 32", |d| {
            d.local_endpoints[0].routes = vec![route("10.9.0.0", 33, None)]
        }),
        ("write 10.9.0.0/16", |d| {
            d.local_endpoints[0].routes = vec![route("10.9.1.0", 16, None)]
        }),
        ("different IP families", |d| {
            d.local_endpoints[0].routes = vec![route("10.9.0.0", 16, Some("fd00::1"))]
        }),
        ("no IPv6 address", |d| {
            d.local_endpoints[0].routes = vec![route("fd00:9::", 32, Some("fd00::1"))]
        }),
        (
            "10.9.0.0/16 via 10.0.1.254: the next hop is not in any",
            |d| d.local_endpoints[0].routes = vec![route("10.9.0.0", 16, Some("10.0.1.254"))],
        ),
        ("the endpoint itself", |d| {
            d.local_endpoints[0].routes = vec![route("10.9.0.0", 16, Some("10.0.0.1"))]
        }),
        (
            "and address 10.0.0.1/24 of endpoint local4096-1 both",
            |d| d.local_endpoints[0].routes = vec![route("10.0.0.0", 24, None)],
        ),
        ("and a route of endpoint local4096-1 both", |d| {
            d.local_endpoints[1].netns = d.local_endpoints[0].netns.clone();
            d.local_endpoints[0].routes = vec![route("0.0.0.0", 0, Some("10.0.0.254"))];
            d.local_endpoints[1].routes = vec![route("0.0.0.0", 0, None)];
        }),
    ];
    for (expected, mutate) in cases {
        let mut desired = example();
        mutate(&mut desired);
        let errors = compile(&desired, &underlay_state(&example())).unwrap_err();
        let texts: Vec<String> = errors.iter().map(ValidationError::to_string).collect();
        assert!(
            texts.iter().any(|text| text.contains(expected)),
            "{expected}: {texts:?}"
        );
    }
}
