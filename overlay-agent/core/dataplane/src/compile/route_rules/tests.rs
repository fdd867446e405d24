//! Tests the kernel objects of routes, and the order of their steps.

use std::net::IpAddr;

use overlay_ebpf::abi::MacAddr;
use overlay_primitives::address::family::Family;

use super::*;
use crate::{
    compile,
    desired::{DataPlane, NetnsRef},
    endpoint_name::{gateway_name, host_device_name},
    engine_bridge::{EngineBridge, Port},
    objects::{Change, GatewayTable, routing_rule::RoutingRule},
    reconcile::reconcile,
    routing::routers::Destinations,
    stale_routes::{is_stale, needs_search},
    step::Step,
    testing::{SimulatedKernel, example, expect_ready, local, underlay_state, vni},
    uplinks::Uplinks,
};

const VNI: u32 = 4097;
const FIXED: [u8; 4] = [198, 51, 100, 7];

fn subnets(list: &str) -> BTreeSet<IpNet> {
    (list.split_whitespace().map(|it| it.parse().unwrap())).collect()
}

fn via(host: u8) -> NextHop {
    NextHop::Remote {
        mac: MacAddr([2, b'g', 0, 0, 0, host]),
        addresses: vec![[10, 0, 0, host].into()],
    }
}

/// Returns a route that selects the endpoint `local(VNI, 2)`.
fn route(name: &str, included: &str, excluded: &str, next_hop: NextHop) -> SteeredRoute {
    SteeredRoute {
        vni: vni(VNI),
        name: name.into(),
        destinations: Destinations {
            included: subnets(included),
            excluded: subnets(excluded),
        },
        sources: [[10, 0, 0, 2].into()].into(),
        undecided: BTreeSet::new(),
        includes_host: false,
        next_hop,
    }
}

fn data_plane(steered: Vec<SteeredRoute>) -> DataPlane {
    let (mut desired, mut gateway) = (example(), local(VNI, 200));
    (gateway.netns, gateway.interface) = (NetnsRef::Host, gateway_name(gateway.vni));
    desired.routing.gateways = vec![Gateway {
        lans: Default::default(),
        resolves_names: false,
        has_routes: false,
        vni: gateway.vni,
        mac: gateway.mac,
        addresses: vec![[10, 0, 0, 254].into()],
        egress: false,
        ports: Vec::new(),
        kept_sockets: Default::default(),
        host_forwarding: Default::default(),
        granted: Default::default(),
        ingress: Default::default(),
    }];
    desired.routing.cluster_subnets = subnets("10.0.0.0/24");
    desired.routing.routers.steered = steered;
    desired.local_endpoints.push(gateway);
    desired
}

/// Returns the data plane of a router that its own endpoint uses.
fn router() -> DataPlane {
    let own = route("pay", "203.0.113.0/24", "", NextHop::Local);
    let served = ServedRoute {
        vni: own.vni,
        name: own.name.clone(),
        destinations: own.destinations.clone(),
        addresses: vec![FIXED.into()],
    };
    let mut desired = data_plane(vec![own]);
    desired.routing.routers.served = vec![served];
    desired
}

/// Returns the steps that have succeeded.
fn apply(kernel: &mut SimulatedKernel, desired: &DataPlane) -> Vec<Step> {
    expect_ready(reconcile(kernel, desired, || false))
        .unwrap()
        .done
}

fn compiled(desired: &DataPlane) -> compile::Compiled {
    compile::compile(desired, &underlay_state(desired)).unwrap()
}

fn table(desired: &DataPlane) -> GatewayTable {
    compiled(desired).objects.gateway_table.unwrap()
}

#[test]
fn failover_changes_only_one_route() {
    let mut kernel = SimulatedKernel::default();
    let with = |next_hop| data_plane(vec![route("world", "0.0.0.0/0 ::/0", "", next_hop)]);
    apply(&mut kernel, &with(via(11)));
    for next_hop in [via(12), NextHop::Unavailable, via(11)] {
        let steps = apply(&mut kernel, &with(next_hop));
        assert!(matches!(steps[..], [Step::TableRoute(_)]), "{steps:?}");
    }
}

#[test]
fn no_step_sends_a_routes_packets_to_the_router_of_another_route() {
    let routers = [("a", 11), ("b", 12), ("c", 13)];
    let with = |names: &str| {
        let named = routers.iter().filter(|(name, _)| names.contains(name));
        data_plane(
            named
                .map(|it| route(it.0, "0.0.0.0/0", "", via(it.1)))
                .collect(),
        )
    };
    let (mut kernel, mut objects) = (SimulatedKernel::default(), Objects::default());
    let mut checked = 0;
    for names in ["b", "ab", "c", "ac", "", "b"] {
        for step in apply(&mut kernel, &with(names)) {
            objects.apply(&step);
            let installed = objects.gateway_table.iter();
            for route in (installed.flat_map(|it| &it.routes.networks)).flat_map(|it| &it.steered) {
                let table = route.mark.table();
                let (_, host) = routers.iter().find(|it| it.0 == route.name).unwrap();
                let mut hops = objects.table_routes.iter().filter(|it| it.0.table == table);
                let own = Some(IpAddr::from([10, 0, 0, *host]));
                assert!(hops.all(|(_, hop)| hop.via == own), "{names}: {step}");
                let is_closed = objects.closed_tables.iter().any(|it| it.table == table);
                assert!(is_closed, "{names}: {step}");
                checked += 1;
            }
        }
    }
    assert!(checked > 0);
}

#[test]
fn selected_endpoint_can_send_only_while_the_firewall_selects_it() {
    let with = data_plane(vec![route("world", "0.0.0.0/0", "", via(11))]);
    let mut without = data_plane(Vec::new());
    let endpoint = without.local_endpoints.remove(1);
    let device = host_device_name(endpoint.vni, endpoint.mac);
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &without);
    let mut objects = kernel.objects.clone();
    let mut check = |steps: Vec<Step>| {
        for step in steps {
            objects.apply(&step);
            let is_selected = !objects.gateway_table.as_ref().unwrap().routes.is_empty();
            let can_send = objects.maps.local_ports.contains_key(&device);
            assert!(is_selected || !can_send, "{step}");
        }
    };
    let steps = apply(&mut kernel, &with);
    let firewall = steps
        .iter()
        .position(|it| matches!(it, Step::GatewayTable(_)));
    let opens = |it: &Step| matches!(it, Step::LocalPort(Change::Set(name, _)) if *name == device);
    assert!(steps.iter().any(opens));
    check(steps);
    check(apply(&mut kernel, &without));

    kernel.failing.insert(kernel.executed + firewall.unwrap());
    check(apply(&mut kernel, &with));
}

#[test]
fn route_without_a_free_mark_gets_the_closed_table() {
    let count = RouteMark::assignable().count();
    let routes = (0..count).map(|it| route(&it.to_string(), "0.0.0.0/0", "", via(11)));
    let desired = data_plane(routes.collect());
    let is_closed = |objects: &Objects| {
        let table = RouteMark::CLOSED.table();
        objects.closed_tables.iter().any(|it| it.table == table)
            && objects.table_routes.keys().all(|it| it.table != table)
    };
    let full = compiled(&desired);
    assert!(
        full.problems
            .iter()
            .any(|it| it.code == ProblemCode::ROUTE_LIMIT)
    );
    assert!(is_closed(&full.objects));
    let last = table(&desired).routes.networks[0].steered[count - 1].mark;
    assert_eq!(last, RouteMark::CLOSED);
}

#[test]
fn mark_rules_follow_the_administrators_rejections() {
    let desired = data_plane(vec![route("world", "0.0.0.0/0", "", via(11))]);
    for (rejecting, expected) in [(100, 32_750), (32_765, 32_765), (40_000, 32_750)] {
        let uplinks = Uplinks {
            reject_rules: vec![RoutingRule::lookup(Family::V4, rejecting, 0)],
            ..Uplinks::default()
        };
        let mut underlay = underlay_state(&desired);
        underlay.uplinks.insert(Family::V4, uplinks);
        let objects = compile::compile(&desired, &underlay).unwrap().objects;
        let priorities = BTreeSet::from_iter(objects.mark_rules.iter().map(|it| it.priority));
        assert_eq!(priorities, [expected].into());
    }
}

#[test]
fn router_reports_a_missing_egress_address() {
    let (desired, mut underlay) = (router(), underlay_state(&router()));
    for is_missing in [true, false] {
        let problems = compile::compile(&desired, &underlay).unwrap().problems;
        let is_reported = (problems.iter()).any(|it| it.code == ProblemCode::ROUTE_ADDRESS_MISSING);
        assert_eq!(is_reported, is_missing);
        underlay.local_addresses.insert(FIXED.into());
    }
}

#[test]
fn connections_are_stale_only_if_their_source_address_changes() {
    let with = |next_hop| {
        table(&data_plane(vec![route(
            "pay",
            "203.0.113.0/24",
            "",
            next_hop,
        )]))
    };
    let (local, remote, plain) = (
        table(&router()),
        with(via(11)),
        table(&data_plane(Vec::new())),
    );
    assert!(needs_search(&local, &remote) && !needs_search(&local, &local));
    assert!(!needs_search(&plain, &remote));
    let stale = |before, now, host: u8, to: [u8; 4]| {
        is_stale(before, now, [10, 0, 0, host].into(), to.into())
    };
    assert!(stale(&local, &remote, 2, [203, 0, 113, 9]));
    assert!(!stale(&local, &remote, 2, [192, 0, 2, 9]));
    // Another host's gateway loses the fixed address, and the router's own gateway never had it.
    assert!(stale(&local, &plain, 11, [203, 0, 113, 9]));
    assert!(!stale(&local, &plain, 200, [203, 0, 113, 9]));
}

#[test]
fn container_spares_an_address_only_if_all_of_its_routes_do() {
    let desired = data_plane(vec![
        route("pay", "203.0.113.0/25 192.168.1.9/32", "", via(11)),
        route("world", "0.0.0.0/0", "203.0.113.0/24", via(12)),
    ]);
    let mut underlay = underlay_state(&desired);
    underlay.host_routes = subnets("192.168.1.0/24");
    let objects = compile::compile(&desired, &underlay).unwrap().objects;
    let selection = |host| {
        let device = host_device_name(vni(VNI), local(VNI, host).mac);
        objects.endpoints[&device].route_selection.clone()
    };
    let decided = |is_selected: bool| {
        let prefixes = selection(2).prefixes.into_iter();
        BTreeSet::from_iter(prefixes.filter(|it| it.1 == is_selected).map(|it| it.0))
    };
    assert_eq!(
        decided(true),
        subnets("0.0.0.0/0 192.168.1.9/32 203.0.113.0/25")
    );
    let spared = "10.0.0.0/24 169.254.0.0/16 192.168.1.0/24 203.0.113.0/24 224.0.0.0/4";
    assert_eq!(decided(false), subnets(spared));
    assert!(selection(200).is_empty());
}

#[test]
fn port_on_dockers_bridge_is_held_until_its_container_has_the_rules() {
    let mut desired = data_plane(vec![route("world", "0.0.0.0/0", "", via(11))]);
    let endpoint = &mut desired.local_endpoints[1];
    endpoint.netns = NetnsRef::Runtime(endpoint.mac);
    let own = [(host_device_name(endpoint.vni, endpoint.mac), 20)].into();
    let ports = [("own", 10, own), ("foreign", 11, BTreeMap::new())];
    let ports = ports.map(|(name, ifindex, endpoints)| {
        let endpoints = Some(endpoints);
        (name.to_owned(), Port { ifindex, endpoints })
    });
    let mut underlay = underlay_state(&desired);
    underlay.engine_bridge = Some(EngineBridge {
        ifindex: 5,
        mac: MacAddr([2; 6]),
        ports: ports.into(),
    });
    let entries = |desired: &DataPlane| {
        let objects = compile::compile(desired, &underlay).unwrap().objects;
        Vec::from_iter(objects.maps.bridge_ports.keys().map(|it| it.ifindex))
    };
    assert_eq!(entries(&desired), [5, 11]);
    desired.local_endpoints[1].netns = NetnsRef::Path("/run/docker/netns/1".into());
    assert!(entries(&desired).is_empty());
}
