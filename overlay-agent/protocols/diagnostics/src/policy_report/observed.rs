//! Turns flows into the connections from which policies are suggested.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
};

use overlay_api::{
    flow::{Flow, Verdict},
    policy::{AddressIdentity, ExplainProtocol, ExplainQuery, Explanation},
    service::Service,
};
use overlay_ebpf::packet::ip_protocol::{
    DESTINATION_OPTIONS, FRAGMENT, HOP_BY_HOP, ICMP, ROUTING, SCTP, TCP, UDP,
};
use overlay_policy::{
    DomainPattern,
    suggest::{ObservedConnection, ObservedEnd},
};

use super::explain::{self, target_port};

/// The client's address, the server's address, the IP protocol and the server's port.
type ConnectionKey = (IpAddr, IpAddr, u8, u16);

/// The distinct connections in a series of flow listings, by network.
#[derive(Debug, Default)]
pub struct Observations(BTreeMap<String, NetworkObservations>);

#[derive(Debug, Default)]
struct NetworkObservations {
    /// Each connection, and whether its client was only ever guessed.
    connections: BTreeMap<ConnectionKey, bool>,
    /// The client ports of each connection's flows.
    client_ports: BTreeMap<ConnectionKey, BTreeSet<u16>>,
    /// The names of each connection's server, which may be DNS names.
    names: BTreeMap<ConnectionKey, BTreeSet<DomainPattern>>,
    /// The address, protocol and port of the backends to which a node forwards observed connections.
    forwarded: BTreeSet<(IpAddr, u8, u16)>,
    owners: BTreeMap<IpAddr, AddressIdentity>,
    /// Whether a flow was skipped because its port or protocol is unknown.
    is_incomplete: bool,
}

impl NetworkObservations {
    /// Iterates over the connections from endpoints to the ports of nodes, with the two owners.
    fn to_nodes(&self) -> impl Iterator<Item = (ConnectionKey, [&AddressIdentity; 2])> {
        self.connections.keys().filter_map(|key| {
            let (from, to) = (self.owners.get(&key.0)?, self.owners.get(&key.1)?);
            (from.identity.is_some() && to.is_node && key.3 != 0).then_some((*key, [from, to]))
        })
    }

    /// Whether a connection from the server's own node was forwarded by that node, and so needs a
    /// rule. `to_nodes` is the result of [`Self::to_nodes`].
    fn is_forwarded(
        &self,
        key: ConnectionKey,
        server: &AddressIdentity,
        to_nodes: &[(ConnectionKey, [&AddressIdentity; 2])],
    ) -> bool {
        // `explain` misses the published ports of 0.5 nodes, and those beyond the limit of gossiped
        // port ranges. Masquerading keeps the client's port unless that port is taken, so the two
        // parts of such a connection share most client ports.
        let shares_ports = |first: &ConnectionKey| {
            let ports = self
                .client_ports
                .get(first)
                .zip(self.client_ports.get(&key));
            ports.is_some_and(|(sent, seen)| 2 * sent.intersection(seen).count() > sent.len())
        };
        self.forwarded.contains(&(key.1, key.2, key.3))
            || (to_nodes.iter()).any(|(first, [_, node])| {
                first.2 == key.2 && is_own_node(node, server) && shares_ports(first)
            })
    }
}

impl Observations {
    /// Records a flow, unless all of its packets were dropped. The server of a flow to a service is
    /// the backend, which is what policies see.
    pub fn add(&mut self, flow: &Flow) {
        if flow.verdict == Verdict::Dropped {
            return;
        }
        let network = self.0.entry(flow.network.clone()).or_default();
        let port = flow.server.port;
        let (protocol, port) = match protocol_number(&flow.protocol) {
            Some(protocol @ (TCP | UDP | SCTP)) if port != 0 => (protocol, port),
            // An IPv6 extension header hides the protocol.
            Some(TCP | UDP | SCTP | HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS)
            | None => {
                network.is_incomplete = true;
                return;
            }
            Some(protocol) => (protocol, 0),
        };
        let key = (flow.client.address, flow.server.address, protocol, port);
        *network.connections.entry(key).or_insert(true) &= flow.guessed;
        (network.client_ports.entry(key).or_default()).insert(flow.client.port);
        for name in flow.server.names().filter_map(DomainPattern::parse_exact) {
            network.names.entry(key).or_default().insert(name);
        }
    }

    /// Replaces each connection to a service's own address with connections to all of its backends.
    /// Flows have that address if kube-proxy or a process on the node handles the port, but rules
    /// must name the backends.
    pub fn resolve_services(&mut self, services: &[Service]) {
        let mut by_address: BTreeMap<(&str, IpAddr), Vec<&Service>> = BTreeMap::new();
        for service in services {
            for &address in &service.addresses {
                let known = by_address.entry((&service.network, address));
                known.or_default().push(service);
            }
        }
        for (name, network) in &mut self.0 {
            for (key, is_guessed) in mem::take(&mut network.connections) {
                let services = by_address
                    .get(&(name.as_str(), key.1))
                    .into_iter()
                    .flatten();
                let mut keys = Vec::from_iter(services.flat_map(|it| to_backends(key, it)));
                (network.forwarded).extend(keys.iter().map(|it| (it.1, it.2, it.3)));
                if keys.is_empty() {
                    keys.push(key);
                }
                for key in keys {
                    *network.connections.entry(key).or_insert(true) &= is_guessed;
                }
            }
        }
    }

    /// Returns, for each network, the addresses whose owner must still be looked up. A known owner
    /// is kept, because a flow is listed for some time after its container has exited.
    pub fn unresolved(&self) -> Vec<(String, Vec<IpAddr>)> {
        let unresolved = |network: &NetworkObservations| {
            let ends = network.connections.keys().flat_map(|it| [it.0, it.1]);
            let ends = ends.filter(|it| network.owners.get(it).is_none_or(lacks_identity));
            Vec::from_iter(BTreeSet::from_iter(ends))
        };
        let networks = self.0.iter();
        networks
            .map(|(name, network)| (name.clone(), unresolved(network)))
            .collect()
    }

    pub fn set_owner(&mut self, network: &str, address: IpAddr, owner: AddressIdentity) {
        if let Some(network) = self.0.get_mut(network) {
            network.owners.insert(address, owner);
        }
    }

    /// Returns a query for each port of a node to which endpoints have connected. The node may
    /// forward the port. [`Self::add_explanation`] takes the responses.
    pub fn host_port_queries(&self) -> Vec<ExplainQuery> {
        let mut queries = BTreeMap::new();
        for (name, network) in &self.0 {
            for ((client, server, protocol, port), [from, _]) in network.to_nodes() {
                let query = explain_protocol(protocol).map(|protocol| ExplainQuery {
                    source: client.to_string(),
                    destination: server.to_string(),
                    protocol,
                    port,
                    network: Some(name.clone()),
                });
                queries.insert((name, &from.node, server, protocol, port), query);
            }
        }
        queries.into_values().flatten().collect()
    }

    /// Records the backends behind a port of a node.
    pub fn add_explanation(&mut self, query: &ExplainQuery, explanation: &Explanation) {
        let protocol = explain::protocol_number(query.protocol);
        for pairs in &explanation.results {
            if let Some(network) = self.0.get_mut(&pairs.network) {
                let backends = pairs.destinations.iter();
                (network.forwarded).extend(backends.map(|it| (it.address, protocol, pairs.port)));
            }
        }
    }

    /// Returns the connections that need a rule, and notes on what may be wrong or missing.
    pub fn finish(&self) -> (Vec<ObservedConnection>, Vec<String>) {
        let (mut connections, mut notes) = (Vec::new(), BTreeSet::new());
        let external = AddressIdentity::default();
        for (name, network) in &self.0 {
            if network.is_incomplete {
                notes.insert(format!(
                    "some flows in network {name} were ignored, because their ports are unknown"
                ));
            }
            let to_nodes = Vec::from_iter(network.to_nodes());
            for (&key, &is_guessed) in &network.connections {
                let (client, server, protocol, port) = key;
                let ends = [client, server].map(|it| (it, network.owners.get(&it)));
                let ends = ends.map(|(address, owner)| (address, owner.unwrap_or(&external)));
                let [(_, from), (_, to)] = ends;
                let is_exempt = is_own_node(from, to) && !network.is_forwarded(key, to, &to_nodes);
                if is_exempt || client == server {
                    continue;
                }
                if is_guessed && port != 0 {
                    notes.insert(format!(
                        "the direction of the connection from {client} to port {port} of {server} \
                         is a guess"
                    ));
                }
                let [source, destination] = ends.map(|(address, owner)| {
                    if lacks_identity(owner) {
                        notes.insert(format!(
                            "the labels of the endpoint with the address {address} are unknown"
                        ));
                    }
                    let identity = owner.identity.clone();
                    ObservedEnd { address, identity }
                });
                let is_external = to.node.is_none() && !to.is_node;
                let names = network.names.get(&key).filter(|_| is_external);
                let names = names.into_iter().flatten().cloned().map(Some);
                let unnamed = (names.clone().count() == 0).then_some(None);
                connections.extend(names.chain(unnamed).map(|name| ObservedConnection {
                    source: source.clone(),
                    destination: destination.clone(),
                    protocol,
                    port,
                    name,
                }));
            }
        }
        (connections, notes.into_iter().collect())
    }
}

/// Returns the connections to the backends of `service`, if it forwards the connection's port.
fn to_backends(key: ConnectionKey, service: &Service) -> Vec<ConnectionKey> {
    let (client, server, protocol, port) = key;
    let target = explain_protocol(protocol).and_then(|it| target_port(service, it, port));
    let addresses = service.backends.iter().flat_map(|it| &it.addresses);
    let backends = addresses.filter(|it| it.is_ipv4() == server.is_ipv4());
    let keys = backends.filter_map(|&backend| Some((client, backend, protocol, target?)));
    keys.collect()
}

/// Returns `None` for a protocol without ports.
const fn explain_protocol(number: u8) -> Option<ExplainProtocol> {
    match number {
        TCP => Some(ExplainProtocol::Tcp),
        UDP => Some(ExplainProtocol::Udp),
        SCTP => Some(ExplainProtocol::Sctp),
        _ => None,
    }
}

/// Whether `owner` is the node of `endpoint`.
fn is_own_node(owner: &AddressIdentity, endpoint: &AddressIdentity) -> bool {
    owner.is_node && (owner.node.is_none() || owner.node == endpoint.node)
}

/// Whether the owner is an endpoint whose identity has not arrived yet.
const fn lacks_identity(owner: &AddressIdentity) -> bool {
    owner.node.is_some() && !owner.is_node && owner.identity.is_none()
}

/// Parses [`Flow::protocol`].
fn protocol_number(name: &str) -> Option<u8> {
    match name {
        "tcp" => Some(TCP),
        "udp" => Some(UDP),
        "sctp" => Some(SCTP),
        "icmp" => Some(ICMP),
        other => other.strip_prefix("ip ")?.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_policy::Identity;
    use serde_json::json;

    use super::*;

    fn address(host: u8) -> IpAddr {
        [10, 0, 9, host].into()
    }

    fn flow(client: (u8, u16), server: (u8, u16), verdict: &str) -> Flow {
        let party = |(host, port): (u8, u16)| {
            json!({"address": address(host), "port": port, "packets": 1, "bytes": 1, "dropped": 0,
                "bytes_per_second": 0, "dropped_per_second": 0})
        };
        let flow = json!({"network": "blue", "protocol": "tcp", "client": party(client),
            "server": party(server), "guessed": false, "encryption": "plain", "verdict": verdict,
            "service": {"address": "10.0.9.200", "port": 80, "client_port": 1}, "closed": false});
        serde_json::from_value(flow).unwrap()
    }

    fn owner(node: &str, app: Option<&str>) -> AddressIdentity {
        AddressIdentity {
            node: Some(node.into()),
            is_node: app.is_none(),
            identity: app.map(|app| Identity::from_labels([("app", app)])),
        }
    }

    #[test]
    fn observed_connections_omit_dropped_flows_and_ingress_from_the_own_node() {
        let mut seen = Observations::default();
        for flow in [
            flow((2, 40_000), (3, 8080), "forwarded"),
            flow((2, 40_001), (3, 8080), "partial"),
            flow((2, 40_002), (3, 22), "dropped"),
            flow((3, 40_005), (101, 10_250), "forwarded"),
            flow((101, 40_003), (3, 9000), "forwarded"),
            flow((102, 40_004), (3, 9001), "forwarded"),
        ] {
            seen.add(&flow);
        }
        seen.set_owner("blue", address(2), owner("n1", Some("web")));
        seen.set_owner("blue", address(3), owner("n1", Some("db")));
        seen.set_owner("blue", address(101), owner("n1", None));
        seen.set_owner("blue", address(102), owner("n2", None));
        let (connections, notes) = seen.finish();
        let found = connections.iter().map(|it| (it.source.address, it.port));
        assert_eq!(
            Vec::from_iter(found),
            [
                (address(2), 8080),
                (address(3), 10_250),
                (address(102), 9001)
            ]
        );
        let db = owner("n1", Some("db")).identity;
        assert_eq!(connections[0].destination.identity, db);
        assert!(notes.is_empty(), "{notes:?}");
    }

    #[test]
    fn connection_that_the_own_node_forwards_needs_a_rule() {
        let mut seen = Observations::default();
        for (client, server) in [
            // A published port, a NodePort with a random source port, and a probe.
            ((2, 40_000), (101, 8081)),
            ((101, 40_000), (3, 80)),
            ((2, 40_001), (101, 30_080)),
            ((101, 1234), (3, 81)),
            ((101, 40_002), (3, 82)),
        ] {
            seen.add(&flow(client, server, "forwarded"));
        }
        seen.set_owner("blue", address(2), owner("n1", Some("web")));
        seen.set_owner("blue", address(3), owner("n1", Some("db")));
        seen.set_owner("blue", address(101), owner("n1", None));
        let queries = seen.host_port_queries();
        assert_eq!(
            Vec::from_iter(queries.iter().map(|it| it.port)),
            [8081, 30_080]
        );
        let side = json!({"allowed": true, "reason": "rule", "policies": [], "mode": "enforce"});
        let explanation = json!({"allowed": true, "results": [{"network": "blue", "port": 81,
            "sources": [], "destinations": [{"address": address(3)}], "egress": side, "ingress": side}]});
        seen.add_explanation(&queries[1], &serde_json::from_value(explanation).unwrap());
        let ports = Vec::from_iter(seen.finish().0.iter().map(|it| it.port));
        assert_eq!(ports, [8081, 30_080, 80, 81]);
    }

    #[test]
    fn connection_to_an_untranslated_service_port_needs_rules_for_all_backends() {
        let backend = |host: u8| {
            json!({"endpoint": "api", "node": "", "addresses": [address(host)], "state": "ready",
                "connections": {"open": 0, "total": 0}})
        };
        let service = json!({"name": "api", "network": "blue", "vni": 4096, "selector": {},
            "addresses": [address(200)], "ports": ["443:6443"], "affinity": "none",
            "backends": [backend(11), backend(12)]});
        let mut seen = Observations::default();
        for port in [443, 444] {
            seen.add(&flow((2, 40_000), (200, port), "forwarded"));
        }
        seen.resolve_services(&[serde_json::from_value(service).unwrap()]);
        let connections = seen.finish().0;
        let found = connections
            .iter()
            .map(|it| (it.destination.address, it.port));
        let expected = [(11, 6443), (12, 6443), (200, 444)].map(|it| (address(it.0), it.1));
        assert_eq!(Vec::from_iter(found), expected);
    }

    #[test]
    fn unknown_identities_are_requested_again_and_doubts_become_notes() {
        let mut seen = Observations::default();
        seen.add(&Flow {
            guessed: true,
            ..flow((2, 40_000), (3, 50_051), "forwarded")
        });
        seen.add(&flow((2, 0), (3, 0), "forwarded"));
        let pending = AddressIdentity {
            identity: None,
            ..owner("n2", Some("db"))
        };
        seen.set_owner("blue", address(2), owner("n1", Some("web")));
        seen.set_owner("blue", address(3), pending);
        assert_eq!(seen.unresolved(), [("blue".to_owned(), vec![address(3)])]);
        let (connections, notes) = seen.finish();
        assert_eq!(connections.len(), 1);
        for part in ["is a guess", "10.0.9.3 are unknown", "ports are unknown"] {
            assert!(notes.iter().any(|it| it.contains(part)), "{notes:?}");
        }
    }
}
