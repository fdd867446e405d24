//! Runs several nodes' state machines on a simulated network with NAT routers.

mod healing;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::Generation,
    identity::Role,
    names::SoftwareVersion,
    replicated::view::ClusterView,
    testing::{id, peer, view},
};
use overlay_primitives::time::Instant;

use super::{
    internet::{Internet, Nat, Router},
    *,
};
use crate::probe::EspEvent;

const PORT: u16 = 7946;
const TEMPORARY_PORT: u16 = 40_000;
const STEP: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
struct Host {
    site: u8,
    private: IpAddr,
    nat: Nat,
    ipv6: Option<IpAddr>,
}

struct Network {
    hosts: BTreeMap<u8, Host>,
    nodes: BTreeMap<u8, Traversal>,
    view: ClusterView,
    internet: Internet,
    now: Instant,
    /// Every datagram that was delivered, with its receiver.
    delivered: Vec<(u8, Vec<u8>)>,
    down: Option<u8>,
}

fn host(site: u8, last_byte: u8, nat: Nat) -> Host {
    let private = [10, 0, 0, last_byte].into();
    Host {
        site,
        private,
        nat,
        ipv6: None,
    }
}

impl Network {
    /// Node 1 is the manager. All sites use the same private subnet.
    fn new(hosts: &[Host]) -> Self {
        let mut network = Self {
            hosts: (1..).zip(hosts.iter().copied()).collect(),
            nodes: BTreeMap::new(),
            view: view(),
            internet: Internet::default(),
            now: Instant::default(),
            delivered: Vec::new(),
            down: None,
        };
        network.view.peers.clear();
        for (&n, host) in &network.hosts {
            let mut member = peer(n);
            member.role = if n == 1 { Role::Manager } else { Role::Worker };
            member.contact.vteps = [host.private].into_iter().chain(host.ipv6).collect();
            member.contact.software = SoftwareVersion::new(env!("CARGO_PKG_VERSION")).unwrap();
            let internet = &mut network.internet;
            internet.routers.insert(host.site, Router::new(host.nat));
            internet.hosts.insert(n.into(), (host.site, host.private));
            internet.ipv6.extend(host.ipv6.map(|it| (n.into(), it)));
            member.contact.control = (host.private, PORT).into();
            if network
                .hosts
                .range(..n)
                .any(|(_, it)| it.private == host.private)
            {
                member.contact = member.contact.to_placeholder(&id(n));
            }
            network.view.peers.insert(id(n), member);
        }
        for (n, host) in network.hosts.clone() {
            let is_remote = host.site != network.hosts[&1].site;
            let stored = StoredRoutes {
                join_address: is_remote.then(|| (network.public_ip(1), PORT).into()),
                ..StoredRoutes::default()
            };
            network.start(n, 1, &stored);
        }
        network
    }

    fn start(&mut self, n: u8, generation: u64, stored: &StoredRoutes) {
        self.view.node = id(n);
        let config = TraversalConfig {
            key: SigningKey::from_bytes(&[n; 32]),
            generation: Generation(generation),
            seed: [n + 100 * generation as u8; 32],
        };
        let mut node = Traversal::new(config, &self.view);
        let is_placeholder = self.view.peers[&id(n)].contact.is_placeholder(&id(n));
        let private = is_placeholder.then(|| (self.hosts[&n].private, PORT).into());
        node.restore(stored, private, &self.view.peers, self.now);
        node.set_members(&self.view.peers, self.now);
        self.nodes.insert(n, node);
    }

    fn public_ip(&self, n: u8) -> IpAddr {
        self.internet.public_ip(n.into())
    }

    fn router(&mut self, site: u8) -> &mut Router {
        self.internet.routers.get_mut(&site).unwrap()
    }

    /// Whether the routes of both nodes carry a datagram to the other.
    fn connects(&self, a: u8, b: u8) -> bool {
        [(a, b), (b, a)].into_iter().all(|(from, to)| {
            let mut internet = self.internet.clone();
            let address = self.route(from, to).address;
            let arrival =
                address.and_then(|it| internet.send((from.into(), PORT), it, None, self.now));
            arrival.is_some_and(|it| (it.host, it.port) == (to.into(), PORT))
        })
    }

    /// Runs until the pair is connected, and fails after `limit` seconds.
    #[track_caller]
    fn expect_path(&mut self, a: u8, b: u8, limit: u64) {
        for _ in 0..limit {
            if !self.connects(a, b) {
                self.run(1);
            }
        }
        let routes = [self.route(a, b), self.route(b, a)];
        assert!(self.connects(a, b), "{routes:?}");
    }

    fn run(&mut self, seconds: u64) {
        let running = Vec::from_iter(self.hosts.keys().copied().filter(|n| Some(*n) != self.down));
        for _ in 0..seconds * 10 {
            self.now = self.now + STEP;
            let now = self.now;
            for &n in &running {
                self.node(n)
                    .advance(now, |it| running.iter().any(|n| id(*n) == *it));
                let row = self.node(n).own_addresses().clone();
                for &other in &running {
                    self.node(other).set_announced(id(n), row.clone(), now);
                    self.node(other).set_active(id(n), true, now);
                }
                for name in self.node(n).take_lookups() {
                    let found = self.internet.resolve(&name);
                    self.node(n).handle_lookup(&name, &found, now);
                }
                for probe in self.node(n).take_probes() {
                    let port = match probe.from_temporary_port {
                        true => TEMPORARY_PORT,
                        false => PORT,
                    };
                    let sender = (n.into(), port);
                    if let Some(arrival) =
                        self.internet.send(sender, probe.to, probe.hop_limit, now)
                        && [PORT, TEMPORARY_PORT].contains(&arrival.port)
                        && running.contains(&(arrival.host as u8))
                    {
                        let other = arrival.host as u8;
                        self.node(other)
                            .handle_datagram(arrival.from, &probe.bytes, now);
                        self.delivered.push((other, probe.bytes));
                    }
                }
            }
        }
    }

    fn node(&mut self, n: u8) -> &mut Traversal {
        self.nodes.get_mut(&n).unwrap()
    }

    fn route(&self, from: u8, to: u8) -> PeerRoute {
        self.nodes[&from].route(&id(to)).unwrap()
    }

    fn reasons(&self, a: u8, b: u8) -> [RouteReason; 2] {
        [self.route(a, b).reason, self.route(b, a).reason]
    }

    /// Reports `event` from node 1's probes to node 2, and lets three seconds pass.
    fn probe(&mut self, event: EspEvent) {
        let now = self.now;
        self.node(1).handle_esp_event(id(2), event, now);
        self.run(3);
    }
}

fn flat() -> Network {
    let mut network = Network::new(&[1, 2, 3].map(|n| host(1, n, Nat::OneToOne)));
    network.run(2);
    network
}

fn with_hidden_nodes() -> Network {
    let mut network = Network::new(&[
        host(1, 1, Nat::OneToOne),
        host(2, 2, Nat::Symmetric),
        host(2, 3, Nat::Symmetric),
        host(3, 4, Nat::Symmetric),
    ]);
    network.run(20);
    network
}

#[test]
fn cluster_without_nat_probes_the_manager_once_and_stays_silent() {
    let mut network = flat();
    network.run(300);
    assert_eq!(network.delivered.len(), 4);
    for node in network.nodes.values() {
        assert_eq!(node.stored(), StoredRoutes::default());
        assert_eq!(node.deadline(), None);
    }
}

#[test]
fn sites_use_private_addresses_inside_and_public_addresses_between_them() {
    let hosts = [(1, 1), (1, 2), (2, 3), (2, 2)];
    let mut network = Network::new(&hosts.map(|(site, n)| host(site, n, Nat::OneToOne)));
    network.run(20);
    for (a, b) in [(1, 2), (3, 4)] {
        assert_eq!(network.reasons(a, b), [RouteReason::PrivateAddress; 2]);
        let route = network.route(a, b);
        assert_eq!(route.address, Some(([10, 0, 0, 2], PORT).into()));
        assert_eq!(route.transport, Transport::Esp);
    }
    for (a, b) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
        for (from, to) in [(a, b), (b, a)] {
            let route = network.route(from, to);
            let public = (network.public_ip(to), PORT).into();
            assert_eq!(route.translated_address(), Some(public), "{from} to {to}");
            assert!(route.spreads_lanes, "{from} to {to}");
        }
    }
}

#[test]
fn hidden_nodes_reach_open_nodes_on_one_port_and_report_each_other() {
    let network = with_hidden_nodes();
    for hidden in [2, 3, 4] {
        assert_eq!(network.reasons(1, hidden), [RouteReason::Nat; 2]);
        assert!(!network.route(1, hidden).spreads_lanes && !network.route(hidden, 1).spreads_lanes);
    }
    assert_ne!(network.route(1, 2).address, network.route(1, 3).address);
    assert_eq!(network.reasons(2, 3), [RouteReason::PrivateAddress; 2]);
    assert_eq!(network.reasons(2, 4), [RouteReason::NoPath; 2]);
    assert!(network.nodes[&2].unreachable_peers().eq([id(4)]));
}

#[test]
fn new_mapping_is_selected_within_seven_seconds() {
    for offset in 0..5 {
        let mut network = with_hidden_nodes();
        network.run(offset);
        network.router(2).forget_connections();
        assert!(!network.connects(1, 2));
        network.expect_path(1, 2, 7);
    }
}

#[test]
fn replayed_and_relayed_probes_do_not_move_a_working_route() {
    let mut network = with_hidden_nodes();
    let (before, now) = (network.node(1).stored(), network.now);
    let outsider: SocketAddr = ([192, 0, 2, 66], 1234).into();
    assert!(!network.delivered.is_empty());
    for (_, bytes) in network.delivered.clone() {
        network.node(1).handle_datagram(outsider, &bytes, now);
    }
    // The outsider also delivers copies of new requests before the originals arrive.
    network
        .node(2)
        .advance(now + Duration::from_secs(5), |_| true);
    let probes = network.node(2).take_probes();
    assert!(!probes.is_empty());
    for probe in probes {
        network.node(1).handle_datagram(outsider, &probe.bytes, now);
    }
    for _ in 0..10 {
        network.run(1);
        assert_eq!(network.node(1).stored(), before);
    }
}

#[test]
fn restart_and_absent_agent_leave_every_route_as_it_is() {
    let mut network = with_hidden_nodes();
    let routes = |it: &Network| {
        [(1, 2), (2, 1), (2, 3), (3, 2), (2, 4)].map(|(a, b)| it.route(a, b).address)
    };
    let (before, stored) = (routes(&network), network.node(2).stored());
    network.down = Some(2);
    network.run(100);
    assert_eq!(routes(&network), before);
    network.down = None;
    let text = serde_json::to_string(&stored).unwrap();
    network.start(2, 2, &serde_json::from_str(&text).unwrap());
    for _ in 0..30 {
        assert_eq!(routes(&network), before);
        network.run(1);
    }
}

#[test]
fn peer_whose_agent_is_down_keeps_its_listed_address_when_nat_appears() {
    let hosts = [(1, 1), (1, 2), (2, 3)];
    let mut network = Network::new(&hosts.map(|(site, n)| host(site, n, Nat::OneToOne)));
    network.down = Some(2);
    network.run(100);
    assert_eq!(network.route(1, 2).reason, RouteReason::Direct);
}

#[test]
fn only_peers_with_earlier_traffic_are_used_before_their_first_reply() {
    let mut network = Network::new(&[1, 2, 3].map(|n| host(1, n, Nat::OneToOne)));
    let (node, now) = (network.node(1), Instant::default());
    node.set_settings(
        TransportPolicy::Auto,
        &["203.0.113.1".parse().unwrap()],
        now,
    );
    node.set_active(id(2), true, now);
    node.require_replies();
    assert_eq!(network.route(1, 2).reason, RouteReason::Direct);
    assert_eq!(network.route(1, 3).reason, RouteReason::NoPath);
    network.run(1);
    assert_eq!(network.route(1, 3).reason, RouteReason::PrivateAddress);
}

#[test]
fn removal_of_the_last_node_behind_nat_restores_the_listed_addresses() {
    let hosts = [(1, 1), (1, 2), (2, 3)];
    let mut network = Network::new(&hosts.map(|(site, n)| host(site, n, Nat::OneToOne)));
    network.run(10);
    network.node(1).require_replies();
    network.view.peers.remove(&id(3));
    network.hosts.remove(&3);
    let (members, now) = (network.view.peers.clone(), network.now);
    for n in [1, 2] {
        network.node(n).set_members(&members, now);
    }
    network.run(2);
    assert!(network.node(1).table().routes().is_empty());
}

#[test]
fn pair_falls_back_to_udp_and_returns_after_three_answered_trials() {
    let mut network = flat();
    for misses in 1..=4 {
        assert_eq!(network.reasons(1, 2), [RouteReason::Direct; 2]);
        network.probe(EspEvent::Missed { misses });
    }
    assert_eq!(network.reasons(1, 2), [RouteReason::EspBlocked; 2]);
    assert!(network.route(1, 2).spreads_lanes && network.route(2, 1).spreads_lanes);
    assert_eq!(network.reasons(1, 3), [RouteReason::Direct; 2]);
    let (answered, lost) = (EspEvent::TrialAnswered, EspEvent::TrialLost);
    for event in [answered, answered, lost, answered, answered, answered] {
        assert_eq!(network.route(1, 2).transport, Transport::Udp);
        network.probe(event);
    }
    assert_eq!(network.route(1, 2).transport, Transport::Esp);
}

#[test]
fn lost_probes_to_an_absent_agent_cause_no_fallback() {
    let mut network = flat();
    network.down = Some(2);
    (1..=10).for_each(|misses| network.probe(EspEvent::Missed { misses }));
    network.down = None;
    network.start(2, 2, &StoredRoutes::default());
    (11..=12).for_each(|misses| network.probe(EspEvent::Missed { misses }));
    assert_eq!(network.reasons(1, 2), [RouteReason::Direct; 2]);
}

#[test]
fn operator_can_force_either_transport() {
    let mut network = flat();
    let set = |network: &mut Network, n, policy| {
        let now = network.now;
        network.node(n).set_settings(policy, &[], now);
        network.run(2);
    };
    set(&mut network, 2, TransportPolicy::Udp);
    let reasons = [RouteReason::Forced, RouteReason::PeerRequest];
    assert_eq!(network.reasons(2, 3), reasons);
    set(&mut network, 2, TransportPolicy::Auto);
    assert_eq!(network.reasons(2, 3), [RouteReason::Direct; 2]);
    set(&mut network, 1, TransportPolicy::Esp);
    (1..=10).for_each(|misses| network.probe(EspEvent::Missed { misses }));
    assert_eq!(network.route(1, 2).transport, Transport::Esp);
}

/// Lets node 2 send `request` to node 3.
fn request_spreading(network: &mut Network, wants_udp: bool, changes: u8) {
    let mut request = SpreadRequest {
        wants_udp,
        ..SpreadRequest::default()
    };
    request.ports.changes[9] = changes;
    let now = network.now;
    network.node(2).request_spreading(id(3), request, now);
    network.run(2);
}

#[test]
fn request_for_throughput_switches_both_directions_and_keeps_the_connections() {
    let mut network = flat();
    network.node(2).changes().take_moved();
    request_spreading(&mut network, true, 0);
    assert_eq!(network.reasons(2, 3), [RouteReason::Throughput; 2]);
    assert!(network.route(2, 3).spreads_lanes && network.route(3, 2).spreads_lanes);
    request_spreading(&mut network, true, 5);
    assert_eq!(network.route(3, 2).lane_ports.changes[9], 5);
    assert_eq!(network.route(2, 3).lane_ports, Default::default());
    request_spreading(&mut network, false, 5);
    assert_eq!(network.reasons(2, 3), [RouteReason::Direct; 2]);
    assert!(!network.node(2).spans_sites() && network.node(2).changes().take_moved().is_empty());
}

#[test]
fn request_for_throughput_never_overrides_the_peers_setting() {
    let mut network = flat();
    let now = network.now;
    network.node(3).set_settings(TransportPolicy::Esp, &[], now);
    request_spreading(&mut network, true, 0);
    for (from, to) in [(2, 3), (3, 2)] {
        assert_eq!(network.route(from, to).transport, Transport::Esp);
    }
}

#[test]
fn pair_leaves_udp_for_throughput_when_its_probes_are_lost() {
    let mut network = flat();
    request_spreading(&mut network, true, 0);
    let (now, lost) = (network.now, EspEvent::Missed { misses: 3 });
    network.node(2).handle_esp_event(id(3), lost, now);
    request_spreading(&mut network, true, 0);
    assert_eq!(network.reasons(2, 3), [RouteReason::Direct; 2]);
    request_spreading(&mut network, false, 0);
    request_spreading(&mut network, true, 0);
    assert_eq!(network.reasons(2, 3), [RouteReason::Throughput; 2]);
}

#[test]
fn restart_of_the_requesting_node_ends_its_request() {
    let mut network = flat();
    request_spreading(&mut network, true, 0);
    let stored = network.node(2).stored();
    network.start(2, 2, &stored);
    network.run(2);
    assert_eq!(network.reasons(2, 3), [RouteReason::Direct; 2]);
}
