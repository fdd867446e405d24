//! Tests the data planes of node 1, in a network in which the nodes 2 and 3 have gateways.

use std::{net::IpAddr, sync::Arc};

use ipnet::IpNet;
use overlay_cluster::{
    names::Labels,
    network::connectivity::ConnectivityOptions,
    rows::{
        RowFields, RowKey, RowReaders, RowSubject,
        log::{self, Row},
    },
    testing::{GREEN, id, index, ip, view, vni},
};
use overlay_dataplane::{
    desired::{Exposure, NetnsRef},
    routing::{Routing, routers::SourceScope},
};
use overlay_endpoint::{
    attach::{EndpointRequest, reservation::Reservation},
    gateway::RESERVATION_OWNER,
    host::HostOptions,
    owned::OwnedSubnetAttributes,
    route::{ROUTE_LABEL, Route, RouteSelector, Router},
};
use overlay_gossip::record::EndpointRecord;
use overlay_policy::{EndpointIdentity, Identity, LabelSelector, LabelSet};
use overlay_primitives::diagnostic::ProblemCode;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{desired::UNKNOWN_ROUTE, users::all_destinations, *};
use crate::{
    NodeAction, NodeMachine, OrchestratorPolicies, RestoredState,
    testing::{NOW, machine},
};

const LAN: &str = "192.168.7.0/24";
const OUTSIDE: [u8; 4] = [198, 18, 0, 1];

fn lan() -> IpNet {
    LAN.parse().unwrap()
}

fn route(name: &str, routers: &[u8], selector: Option<RouteSelector>) -> Route {
    let router = |n: &u8| Router {
        node: id(*n),
        addresses: Vec::new(),
    };
    Route {
        name: name.into(),
        destinations: all_destinations(),
        routers: routers.iter().map(router).collect(),
        selector,
        is_orchestrated: false,
    }
}

fn cluster(lan_routers: &[u8], routes: &[Route]) -> ClusterView {
    let mut view = view();
    let options = ConnectivityOptions {
        gateway: true,
        ..ConnectivityOptions::default()
    };
    let network = view.networks.get_mut(&vni(GREEN)).unwrap();
    network.labels = options.add_to_labels(Labels::default()).unwrap();
    for (rank, n) in lan_routers.iter().enumerate() {
        let grant = serde_json::json!({"grant": {
            "network": vni(GREEN), "subnet": LAN, "mac": gateway_mac(index(*n)),
            "endpoint": "host", "rank": rank, "without_snat": true,
        }});
        let grant: OwnedSubnetAttributes = serde_json::from_value(grant).unwrap();
        let row = Row {
            version: 1,
            readers: RowReaders::Nodes,
            fields: RowFields::from_value(&grant),
        };
        let key = RowKey::new::<OwnedSubnetAttributes>(RowSubject::Node(id(*n)), LAN);
        view.rows.insert(key, row);
    }
    for route in routes {
        let write = route.to_row_write(&view.rows, vni(GREEN));
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
    }
    view
}

struct Node {
    machine: NodeMachine,
    rng: StdRng,
    plane: Option<Box<DataPlane>>,
    events: Vec<String>,
}

impl Node {
    /// Returns a node whose host is attached with `host`, but has no gateway yet.
    fn boot(view: ClusterView, host: HostOptions) -> Self {
        let mut machine = machine(view);
        let gateway = |n| EndpointRecord {
            vni: vni(GREEN),
            mac: gateway_mac(index(n)),
            ips: [ip(GREEN, n, 200)].into(),
            name: "host".into(),
        };
        machine.restore_remote_endpoints([2, 3].map(|n| (id(n), gateway(n))).into(), NOW);
        machine.remote.has_synced = true;
        let reservation = Reservation {
            vni: vni(GREEN),
            address: ip(GREEN, 1, 200),
            owner: RESERVATION_OWNER.into(),
            host,
        };
        (machine.addresses()).adopt_reservations(vec![reservation], NOW);
        Self {
            machine,
            rng: StdRng::seed_from_u64(1),
            plane: None,
            events: Vec::new(),
        }
    }

    fn start(view: ClusterView, host: HostOptions) -> Self {
        let mut node = Self::boot(view, host);
        let (view, local) = (node.machine.view(), node.machine.endpoints());
        let request = local.gateway_request(view, &view.networks[&vni(GREEN)]);
        (node
            .machine
            .attach(request.unwrap(), false, NOW, &mut node.rng))
        .unwrap();
        node
    }

    fn restart(&mut self) -> Self {
        let routing = self.routing().clone();
        let host = self.machine.endpoints().host_options(vni(GREEN));
        let mut node = Self::boot(self.machine.view().clone(), host.unwrap().clone());
        let endpoints = self.machine.endpoints().to_vec();
        assert_eq!(node.machine.adopt_endpoints(endpoints, NOW), Ok(Vec::new()));
        let state = RestoredState {
            policies: self.plane.as_ref().unwrap().policies.clone(),
            owned: routing.owned,
            steered: routing.routers.steered,
            ..RestoredState::default()
        };
        node.machine.restore(state, NOW);
        node
    }

    /// Attaches a container whose address ends in `host`. Without `labels`, its identity is pending.
    fn attach(&mut self, host: u8, labels: Option<&[(&str, &str)]>) {
        let identity = labels.map(|it| Identity::from_labels(it.iter().copied()));
        let request = EndpointRequest {
            network: format!("net-{GREEN}"),
            name: format!("c{host}"),
            netns: NetnsRef::Name(format!("c{host}")),
            interface: "eth0".into(),
            mac: None,
            addresses: vec![ip(GREEN, 1, host)],
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::default(),
            exposed: Exposure {
                identity: identity.map_or(EndpointIdentity::Pending, EndpointIdentity::Known),
                ..Exposure::default()
            },
            managed: true,
        };
        (self.machine.attach(request, false, NOW, &mut self.rng)).unwrap();
    }

    fn set_dead(&mut self, nodes: &[u8]) {
        let path = |n: &u8| PathId {
            peer: index(*n),
            kind: PathKind::Plain,
        };
        let paths = nodes.iter().map(path).collect();
        (self.machine).set_unreachable_paths(paths, NOW, &mut self.rng);
    }

    fn routing(&mut self) -> &Routing {
        self.machine.recompute(NOW, &mut self.rng);
        for action in self.machine.take_actions() {
            match action {
                NodeAction::Apply { data_plane, .. } => self.plane = Some(data_plane),
                NodeAction::ReportRouter(change) => self.events.push(change.to_string()),
                _ => {}
            }
        }
        &self.plane.as_ref().unwrap().routing
    }

    /// Returns the name, the sources' last bytes and the next hop of each steered route.
    fn steered(&mut self) -> Vec<String> {
        let last_bytes = |all: &BTreeSet<IpAddr>| {
            let hosts = (1..10).filter(|it| all.contains(&ip(GREEN, 1, *it)));
            Vec::from_iter(hosts)
        };
        let describe = |it: &SteeredRoute| {
            let hop = match &it.next_hop {
                NextHop::Remote { mac, .. } => mac.0[5].to_string(),
                other => format!("{other:?}"),
            };
            let (sources, undecided) = (last_bytes(&it.sources), last_bytes(&it.undecided));
            let host = if it.includes_host { " host" } else { "" };
            format!("{} {sources:?} {undecided:?}{host} {hop}", it.name)
        };
        let steered = self.routing().routers.steered.iter();
        steered.map(describe).collect()
    }

    fn problems(&self) -> Vec<ProblemCode> {
        let findings = self.machine.router_problems().into_iter();
        findings.map(|it| it.code).collect()
    }
}

fn using(routes: &[&str]) -> HostOptions {
    HostOptions {
        routes: routes.iter().map(ToString::to_string).collect(),
        ..HostOptions::default()
    }
}

#[test]
fn lan_and_route_fail_over_and_stay_with_the_standby_across_a_restart() {
    let view = cluster(&[2, 3], &[route("exit", &[2, 3], None)]);
    let mut node = Node::start(view, using(&["exit"]));
    let expect_router = |node: &mut Node, n: u8| {
        assert_eq!(node.steered(), [format!("exit [] [] host {n}")]);
        let routing = node.routing();
        let via = ip(GREEN, n, 200);
        assert_eq!(Vec::from_iter(routing.owned.iter().map(|it| it.via)), [via]);
        assert_eq!(routing.gateways[0].lans.remote, [(lan(), via)].into());
        let sources = routing.routers.sources.iter();
        let of_lan = sources.filter(|it| it.scope == SourceScope::Endpoints);
        assert_eq!(of_lan.count(), 2, "both routers of the LAN may send");
    };
    expect_router(&mut node, 2);
    for (bridge, is_routed) in [("172.17.0.0/16", true), ("198.18.0.0/24", false)] {
        let guests = BTreeSet::from([bridge.parse::<IpNet>().unwrap()]);
        let group = (node.machine).router_group_for(Sender::Host, OUTSIDE.into(), &guests);
        assert_eq!(group.is_some(), is_routed, "{bridge}");
    }
    assert_eq!(node.machine.backends().backend_paths().len(), 2);
    assert_eq!(node.problems(), []);

    for (dead, problem) in [
        (&[2][..], ProblemCode::ROUTER_DEGRADED),
        (&[2, 3], ProblemCode::ROUTER_UNAVAILABLE),
        (&[], ProblemCode::ROUTER_DEGRADED),
    ] {
        node.set_dead(dead);
        expect_router(&mut node, 3);
        assert_eq!(node.problems(), [problem.clone(), problem]);
    }
    node.events.retain(|it| it.starts_with("route exit"));
    let expected = [
        "moved from router node-2 to router node-3",
        "has no working router",
        "works again through router node-3",
    ];
    let expected = expected.map(|it| format!("route exit in network net-{GREEN} {it}"));
    assert_eq!(node.events, expected);

    let mut restarted = node.restart();
    expect_router(&mut restarted, 3);
    assert!(restarted.events.is_empty());
}

#[test]
fn standby_forwards_its_lan_itself_and_withdraws_when_it_loses_the_link() {
    let host = HostOptions {
        owns: vec![lan()],
        ..HostOptions::default()
    };
    let mut node = Node::start(cluster(&[2, 1], &[]), host);
    node.attach(2, Some(&[]));
    let routing = node.routing();
    assert_eq!(routing.gateways[0].lans.own, [lan()].into());
    assert_eq!(routing.routers.lans_without_snat, [lan()].into());
    assert_eq!(routing.owned[0].via, ip(GREEN, 1, 200));
    assert!(routing.lan_subnets.is_empty() && routing.owned.len() == 1);
    assert!(!node.machine.backends().needs_health_checks());

    let address: IpNet = "192.168.7.1/24".parse().unwrap();
    for (links, is_withdrawn) in [
        (&[][..], false),
        (&[(address, false)], true),
        (&[(address, true)], false),
        (&[], true),
    ] {
        assert!(node.machine.host_link_needs().is_some());
        node.machine
            .set_host_links(links, false, NOW, &mut node.rng);
        let expected = Vec::from_iter(is_withdrawn.then_some(ProblemCode::ROUTER_WITHDRAWN));
        assert_eq!(node.problems(), expected, "{links:?}");
    }
}

#[test]
fn router_withdraws_without_a_default_route_or_a_carrier_for_its_address() {
    let fixed: IpNet = "203.0.113.7/24".parse().unwrap();
    let mut exit = route("exit", &[2, 1], None);
    exit.routers[1].addresses = vec![fixed.addr()];
    let mut node = Node::start(cluster(&[], &[exit]), using(&[]));
    node.attach(2, Some(&[]));
    for (has_carrier, has_default_route) in
        [(true, true), (false, true), (true, false), (true, true)]
    {
        let links = [(fixed, has_carrier)];
        (node.machine).set_host_links(&links, has_default_route, NOW, &mut node.rng);
        let state = node.machine.router_groups()[0].routers[1].state;
        let is_withdrawn = !has_carrier || !has_default_route;
        assert_eq!(state == RouterState::Withdrawn, is_withdrawn);
        let expected = is_withdrawn.then_some(ProblemCode::ROUTER_WITHDRAWN);
        assert_eq!(node.problems(), Vec::from_iter(expected));
    }
}

#[test]
fn router_without_senders_serves_its_route_and_probes_nothing() {
    let routes = [route("a", &[2, 1], None), route("b", &[2, 3], None)];
    let mut node = Node::start(cluster(&[], &routes), using(&[]));
    node.attach(2, Some(&[]));
    let routers = &node.routing().routers;
    assert_eq!(
        Vec::from_iter(routers.served.iter().map(|it| &it.name)),
        ["a"]
    );
    let direct = ["2001:db8:1::/64", "203.0.113.0/24"].map(|it| it.parse::<IpNet>().unwrap());
    let destinations = &routers.served[0].destinations;
    for (to, is_closed) in [
        ("10.1.0.1", true),
        ("2001:db8:1::9", true),
        ("2001:db8:2::9", false),
        ("203.0.113.9", false),
    ] {
        let address = to.parse().unwrap();
        assert_eq!(destinations.is_closed(address, &direct), is_closed, "{to}");
    }
    let senders = BTreeSet::from_iter(routers.sources.iter().map(|it| it.mac));
    assert_eq!(senders, [gateway_mac(index(1))].into());
    assert!(routers.steered.is_empty());
    assert!(!node.machine.backends().needs_health_checks());
}

#[test]
fn checks_outlast_the_last_sender_only_for_a_while() {
    let mut node = Node::start(cluster(&[], &[route("a", &[2, 3], None)]), using(&["a"]));
    (node.machine).set_host_options(vni(GREEN), &using(&[]), NOW, &mut node.rng);
    assert!(node.machine.backends().needs_health_checks());
    node.machine.advance(NOW + IDLE_TIMEOUT, &mut node.rng);
    assert!(!node.machine.backends().needs_health_checks());
}

#[test]
fn labels_select_routes_and_unknown_labels_or_names_drop() {
    let selector = RouteSelector {
        endpoints: LabelSelector::from_labels([("app", "pay")]),
        ..RouteSelector::default()
    };
    // Node 4 has no gateway, and node 9 is not a member.
    let routes = [
        route("open", &[9, 4, 1], None),
        route("pay", &[3], Some(selector)),
    ];
    let mut node = Node::start(cluster(&[], &routes), using(&["open", "gone"]));
    node.attach(2, Some(&[("app", "pay")]));
    node.attach(3, Some(&[(ROUTE_LABEL, "open")]));
    node.attach(4, Some(&[(ROUTE_LABEL, "")]));
    node.attach(5, Some(&[(ROUTE_LABEL, "pay")]));
    node.attach(6, Some(&[(ROUTE_LABEL, "typo"), ("app", "pay")]));
    node.attach(7, None);
    let unknown = format!("{UNKNOWN_ROUTE} [5, 6] [] host Unavailable");
    assert_eq!(
        node.steered(),
        [&unknown, "open [3] [7] Local", "pay [2] [7] 3"]
    );
    let count = |code| node.problems().iter().filter(|it| **it == code).count();
    assert_eq!(count(ProblemCode::ROUTE_UNKNOWN), 3);
    assert_eq!(count(ProblemCode::ROUTE_LABELS_PENDING), 1);

    let group = |host, destination| {
        let sender = Sender::Endpoint(vni(GREEN), ip(GREEN, 1, host));
        let found = node
            .machine
            .router_group_for(sender, destination, &BTreeSet::new());
        found.map(|it| it.name.to_string())
    };
    assert_eq!(group(2, OUTSIDE.into()).as_deref(), Some("route pay"));
    assert_eq!(group(2, ip(GREEN, 2, 9)), None);
    assert_eq!(group(4, OUTSIDE.into()), None);

    let identity = Identity::from_labels([("app", "pay")]);
    (node.machine).set_identity(vni(GREEN), "c7", identity, NOW, &mut node.rng);
    assert_eq!(
        node.steered(),
        [&unknown, "open [3] [] Local", "pay [2, 7] [] 3"]
    );
}

#[test]
fn pod_is_undecided_until_its_namespace_arrives_but_not_after_a_restart() {
    let selector = RouteSelector {
        namespaces: LabelSelector::from_labels([("team", "pay")]),
        ..RouteSelector::default()
    };
    let route = Route {
        is_orchestrated: true,
        ..route("pay", &[2], Some(selector))
    };
    let mut node = Node::start(cluster(&[], &[route]), using(&[]));
    node.attach(2, Some(&[("overlay.namespace", "shop")]));
    node.attach(3, Some(&[]));
    assert_eq!(node.steered(), ["pay [] [2, 3] Unavailable"]);

    let namespace = |name: &str, team| (name.into(), Arc::new(LabelSet::new([("team", team)])));
    let state = OrchestratorPolicies {
        nodes: Default::default(),
        vni: vni(GREEN),
        policies: Default::default(),
        namespaces: [namespace("shop", "pay"), namespace("default", "web")]
            .into_iter()
            .collect(),
    };
    (node.machine).set_orchestrator_policies(state, NOW, &mut node.rng);
    assert_eq!(node.steered(), ["pay [2] [] 2"]);
    assert_eq!(node.restart().steered(), ["pay [2] [] 2"]);
}

#[test]
fn host_drops_its_routed_traffic_before_its_gateway_exists_and_after_its_removal() {
    let view = cluster(&[], &[route("exit", &[2], None)]);
    let mut booted = Node::boot(view.clone(), using(&["exit"]));
    booted.machine.restore(RestoredState::default(), NOW);
    assert_eq!(booted.steered(), ["exit [] [] host Unavailable"]);

    let mut node = Node::start(view, using(&["exit"]));
    node.machine.handle_removal(NOW, &mut node.rng);
    assert_eq!(node.steered(), ["exit [] [] host Unavailable"]);
}
