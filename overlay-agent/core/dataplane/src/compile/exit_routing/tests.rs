use overlay_ebpf::abi::MacAddr;
use proptest::prelude::*;

use super::*;
use crate::{
    desired::{DataPlane, NetnsRef},
    objects::exit_routing::{EXIT_TABLES, ExitOverride},
    routing::{
        OwnedSubnet,
        routers::{Destinations, ServedRoute},
    },
    testing::{example, underlay_state, vni},
};

fn route(name: &str, included: &[&str], excluded: &[&str], next_hop: NextHop) -> SteeredRoute {
    let parse = |texts: &[&str]| texts.iter().map(|it| it.parse().unwrap()).collect();
    SteeredRoute {
        vni: vni(4097),
        name: name.into(),
        destinations: Destinations {
            included: parse(included),
            excluded: parse(excluded),
        },
        sources: [].into(),
        undecided: [].into(),
        includes_host: true,
        next_hop,
    }
}

fn remote(host: u8) -> NextHop {
    NextHop::Remote {
        mac: MacAddr([host; 6]),
        addresses: vec![[10, 0, 0, host].into()],
    }
}

fn host_with(routes: Vec<SteeredRoute>) -> DataPlane {
    let mut desired = example();
    desired.routing.routers.steered = routes;
    desired.routing.gateway_subnets = ["10.0.0.0/24".parse().unwrap()].into();
    desired
}

/// Compiles `desired` for a host whose gateway has only an IPv4 address.
fn compiled(desired: &DataPlane, installed: Option<&ExitRouting>) -> (Objects, Vec<Problem>) {
    let mut underlay = underlay_state(desired);
    underlay.host_routes = ["192.168.1.0/24".parse().unwrap()].into();
    underlay.local_links.guest_subnets = ["172.17.0.0/16".parse().unwrap()].into();
    let all = crate::compile::compile(&example(), &underlay).unwrap();
    let (name, link) = all.objects.endpoints.iter().next().unwrap();
    let (mut objects, mut link, mut problems) = (Objects::default(), link.clone(), Vec::new());
    (link.netns, link.interface) = (NetnsRef::Host, gateway_name(vni(4097)));
    objects.endpoints.insert(name.clone(), link);
    let underlay = &underlay;
    let inputs = Inputs { desired, underlay };
    compile(inputs, installed, &mut objects, &mut problems);
    (objects, problems)
}

/// Looks up `address` like the kernel. Returns `None` if the tables leave it alone, and otherwise the router.
fn lookup(objects: &Objects, address: IpAddr) -> Option<Option<IpAddr>> {
    let exit = objects.exit_routing.as_ref()?;
    EXIT_TABLES.into_iter().find_map(|table| {
        let routes = exit.tables.get(&table)?.iter();
        let matching = routes.filter(|(to, _)| to.contains(&address));
        let (&to, action) = matching.max_by_key(|(to, _)| to.prefix_len())?;
        let hop = objects.table_routes.get(&TableRoute { table, to });
        (*action == ExitAction::Reject).then(|| hop.and_then(|it| it.via))
    })
}

#[test]
fn exit_route_spares_reserved_addresses_and_blocks_a_family_without_a_router() {
    let exit = route("exit", &["0.0.0.0/0", "::/0"], &[], remote(9));
    let (objects, problems) = compiled(&host_with(vec![exit]), None);
    assert_eq!(problems, []);
    let lookup = |address: &str| lookup(&objects, address.parse().unwrap());
    assert_eq!(lookup("203.0.113.1"), Some(Some([10, 0, 0, 9].into())));
    assert_eq!(lookup("2001:db8::1"), Some(None));
    for address in ["10.0.0.7", "169.254.1.1", "255.255.255.255", "ff02::1"] {
        assert_eq!(lookup(address), None, "{address}");
    }
    let (table, to) = (DEFAULT_TABLE, "::/0".parse().unwrap());
    let hop = &objects.table_routes[&TableRoute { table, to }];
    assert_eq!(hop.device, REENTRY_DEVICE);
}

#[test]
fn exit_route_spares_only_the_owned_subnets_that_the_host_routes() {
    let mut desired = host_with(vec![route("exit", &["0.0.0.0/0"], &[], remote(9))]);
    let [routed, unrouted, network] =
        ["192.168.7.0/24", "203.0.113.0/24", "10.0.0.0/24"].map(|it| it.parse::<IpNet>().unwrap());
    let owned = [routed, unrouted].map(|subnet| OwnedSubnet {
        vni: vni(4097),
        subnet,
        mac: MacAddr([7; 6]),
        via: [10, 0, 0, 7].into(),
    });
    desired.routing.owned = owned.into();
    desired.routing.lan_subnets = [(routed, network)].into();
    let (objects, _) = compiled(&desired, None);
    assert_eq!(lookup(&objects, routed.addr()), None);
    let router = Some([10, 0, 0, 9].into());
    assert_eq!(lookup(&objects, unrouted.addr()), Some(router));
}

#[test]
fn route_takes_the_subnet_of_a_bridge_only_if_it_names_that_subnet() {
    for (to, is_taken) in [
        ("172.16.0.0/12", false),
        ("128.0.0.0/1", false),
        ("172.17.0.0/16", true),
        ("172.17.0.0/24", true),
    ] {
        let office = route("office", &[to, "172.18.0.0/16"], &[], remote(9));
        let (objects, _) = compiled(&host_with(vec![office]), None);
        let exit = objects.exit_routing.as_ref().unwrap();
        let precedes_host_routes = |address: [u8; 4]| {
            let routes = exit.tables[&SPECIFIC_TABLE].iter();
            let matching = routes.filter(|it| it.0.contains(&IpAddr::from(address)));
            matching
                .max_by_key(|it| it.0.prefix_len())
                .is_some_and(|it| *it.1 == ExitAction::Reject)
        };
        assert_eq!(precedes_host_routes([172, 17, 0, 2]), is_taken, "{to}");
        assert!(precedes_host_routes([172, 18, 0, 2]), "{to}");
        // Without the bridge, the traffic must not follow the default route.
        let router = Some([10, 0, 0, 9].into());
        assert_eq!(
            lookup(&objects, [172, 17, 0, 2].into()),
            Some(router),
            "{to}"
        );
    }
}

#[test]
fn failover_changes_only_the_next_hops() {
    let [first, second, none] = [remote(8), remote(9), NextHop::Unavailable].map(|hop| {
        let exit = route("exit", &["0.0.0.0/0"], &[], hop);
        compiled(&host_with(vec![exit]), None).0
    });
    assert!(first.exit_routing.is_some() && none.table_routes.is_empty());
    assert_eq!(first.exit_routing, second.exit_routing);
    assert_eq!(first.exit_routing, none.exit_routing);
    assert_ne!(first.table_routes, second.table_routes);
}

#[test]
fn route_of_containers_leaves_the_host_alone() {
    let mut exit = route("exit", &["0.0.0.0/0"], &[], remote(9));
    exit.includes_host = false;
    assert_eq!(compiled(&host_with(vec![exit]), None).0.exit_routing, None);
}

#[test]
fn removed_node_keeps_rejecting_its_former_address_and_its_guests() {
    let exit = route("exit", &["::/0"], &[], NextHop::Unavailable);
    let mut desired = host_with(vec![exit]);
    desired.routing.routers.is_node_removed = true;
    let installed = ExitRouting {
        sources: ["fd00:9::5".parse().unwrap()].into(),
        external_bridges: Some(["br0".to_owned()].into()),
        ..ExitRouting::default()
    };
    let (objects, problems) = compiled(&desired, Some(&installed));
    let exit = objects.exit_routing.unwrap();
    assert_eq!(exit.sources, installed.sources);
    assert_eq!(exit.external_bridges, installed.external_bridges);
    let codes = Vec::from_iter(problems.iter().map(|it| it.code.clone()));
    assert_eq!(codes, [ProblemCode::HOST_ROUTE_BLOCKED]);
}

#[test]
fn router_gives_its_own_connections_the_fixed_address_except_in_its_lan() {
    let own = route("exit", &["0.0.0.0/0"], &[], NextHop::Local);
    let (fixed, mut desired) = (IpAddr::from([192, 0, 2, 77]), host_with(vec![own.clone()]));
    desired.routing.routers.served = vec![ServedRoute {
        vni: own.vni,
        name: own.name,
        destinations: own.destinations,
        addresses: vec![fixed],
    }];
    let exit = compiled(&desired, None).0.exit_routing.unwrap();
    assert!(exit.tables.is_empty());
    let source = |to: &str| exit.fixed_sources[&to.parse::<IpNet>().unwrap()];
    let sources = ["0.0.0.0/0", "192.168.1.0/24", "10.0.0.0/24"].map(source);
    assert_eq!(sources, [Some(fixed), None, None]);
}

#[test]
fn override_names_the_table_and_the_device() {
    let desired = &example();
    let mut underlay = underlay_state(desired);
    let (table, device) = (52, "tailscale0".to_owned());
    underlay.exit_overrides = [("::/0".parse().unwrap(), ExitOverride { table, device })].into();
    let underlay = &underlay;
    let problem = overrides(Inputs { desired, underlay }).unwrap();
    assert!(problem.reason.contains("table 52") && problem.reason.contains("tailscale0"));
    assert!(problem.remedy.contains("`ip -6 rule`"));
}

#[test]
fn only_an_announced_public_subnet_that_leaves_an_exit_route_is_reported() {
    let exit = |except| route("exit", &["0.0.0.0/0"], except, remote(1));
    let partner = route("partner", &["203.0.0.0/16"], &[], remote(2));
    let local = route("exit", &["0.0.0.0/0"], &[], NextHop::Local);
    for (announced, routes, is_reported) in [
        ("203.0.113.0/24", vec![exit(&[])], true),
        ("203.0.113.0/24", vec![exit(&["203.0.113.0/25"])], true),
        ("203.0.113.0/24", vec![exit(&["203.0.113.0/24"])], false),
        ("203.0.113.0/24", vec![exit(&[]), partner], false),
        ("203.0.113.0/24", vec![local], false),
        ("192.168.7.0/24", vec![exit(&[])], false),
    ] {
        let desired = &host_with(routes);
        let mut underlay = underlay_state(desired);
        underlay.announced_routes = [(announced.parse().unwrap(), "eth0".to_owned())].into();
        let underlay = &underlay;
        let problem = announced_bypass(Inputs { desired, underlay });
        let routes = &desired.routing.routers.steered;
        assert_eq!(problem.is_some(), is_reported, "{announced} {routes:?}");
    }
}

fn any_prefixes(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<IpNet>> {
    let length = prop_oneof![1 => Just(0), 4 => 28..=32_u8];
    let prefix = (0..16_u8, length)
        .prop_map(|(host, length)| IpNet::new_assert([203, 0, 113, host].into(), length).trunc());
    prop::collection::vec(prefix, count)
}

proptest! {
    #[test]
    fn tables_select_the_first_route_with_the_longest_destination(
        specs in prop::collection::vec((any_prefixes(1..3), any_prefixes(0..2), any::<bool>()), 1..4),
    ) {
        let routes = specs.into_iter().zip(1..).map(|((included, excluded, is_local), host)| {
            let mut route = route("", &[], &[], if is_local { NextHop::Local } else { remote(host) });
            route.destinations.included.extend(included);
            route.destinations.excluded.extend(excluded);
            route
        });
        let desired = host_with(routes.collect());
        let (objects, _) = compiled(&desired, None);
        for address in (0..=16).map(|host| IpAddr::from([203, 0, 113, host])) {
            let routes = desired.routing.routers.steered.iter().rev();
            let matching = routes.filter_map(|it| Some((it.destinations.longest_match(address)?, it)));
            let best = matching.max_by_key(|(to, _)| to.prefix_len());
            let expected = best.and_then(|(_, route)| match &route.next_hop {
                NextHop::Remote { addresses, .. } => Some(addresses.first().copied()),
                NextHop::Local | NextHop::Unavailable => None,
            });
            prop_assert_eq!(lookup(&objects, address), expected, "{}", address);
        }
        for (_, sample) in objects.exit_routing.iter().flat_map(|it| it.samples(Family::V4)) {
            prop_assert!(lookup(&objects, sample).is_some(), "{}", sample);
        }
    }
}
