//! Finds the endpoints behind a port of a node.

use std::net::{IpAddr, SocketAddr};

use overlay_api::{ApiError, policy::ExplainQuery, service::Service};
use overlay_cluster::id::NodeId;
use overlay_diagnostics::policy_report::explain::{
    HostPort, HostPortKind, Party, PartyKind, Route, protocol_number, target_port,
};
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::ConnectionCounts;
use overlay_primitives::address::{host_socket::HostSocket, port::PublishedPort};

use super::{PartyResolver, contains, routes::Destinations};

/// The endpoints to which a node forwards a port.
struct Forwarded {
    kind: HostPortKind,
    /// The node, with the addresses at which the port is open.
    host: Party,
    vni: Vni,
    backends: Vec<Party>,
    target: u16,
}

impl PartyResolver<'_> {
    /// Returns the destinations to which `host` forwards the query's port for the `sources` in
    /// network `vni`. The owners of a port have the same precedence as in the host's firewall.
    pub(super) fn behind_host_port(
        &self,
        host: &Party,
        query: &ExplainQuery,
        vni: Vni,
        sources: &[Party],
        notes: &mut Vec<String>,
    ) -> Result<Option<Destinations>, ApiError> {
        let (local, is_node) = (self.node_name(self.view.node), host.kind == PartyKind::Node);
        let first = sources.first().and_then(|it| it.node.clone());
        let name = match &host.node {
            // The shared gateway address leads to each source's own node.
            None if is_node => {
                first.filter(|name| sources.iter().all(|it| it.node.as_ref() == Some(name)))
            }
            name => name.clone(),
        };
        let is_local = name.is_some() && name == local;
        let owner = match is_node {
            true => name.and_then(|it| self.node_named(&it)),
            false => Some(self.view.node),
        };
        let mut found = match is_node {
            true => self.node_port(host, query, notes)?,
            false => None,
        };
        // kube-proxy does not translate a NodePort without backends.
        if found.as_ref().is_none_or(|it| it.backends.is_empty()) {
            let published = owner.and_then(|it| self.endpoint_port(it, host, query, notes));
            if published.is_some() {
                notes.extend(self.note_on_external_service(host, query));
            }
            found = published.or(found);
        }
        found = found.or_else(|| self.mesh_port(host, is_local, query, notes));
        if owner.is_none() && found.is_none() && query.port != 0 {
            notes.push(format!(
                "if an endpoint on the source's node publishes port {}, name that node as the \
                 destination",
                query.port
            ));
        }
        let Some(found) = found else {
            return Ok(None);
        };
        let is_inside = |it: &IpAddr| contains(&self.view.networks[&vni], *it);
        Ok(Some(Destinations {
            vni: found.vni,
            parties: found.backends,
            port: found.target,
            route: Route::HostPort(HostPort {
                kind: found.kind,
                is_gateway: found.host.addresses.iter().any(is_inside),
                host: found.host,
                port: query.port,
                source_vni: vni,
            }),
        }))
    }

    /// Looks up a port that an endpoint of `node` publishes. Only this node's sockets are known.
    fn endpoint_port(
        &self,
        node: NodeId,
        host: &Party,
        query: &ExplainQuery,
        notes: &mut Vec<String>,
    ) -> Option<Forwarded> {
        let forward =
            |vni, name: &str, own: Vec<IpAddr>, port: &PublishedPort, kept: &[HostSocket]| {
                let target = port.endpoint_port_for(query.port)?.get();
                let addresses = open_addresses(port, host, query, kept)?;
                Some((vni, name.to_owned(), own, target, addresses))
            };
        let (vni, name, own, target, addresses) = self.runtime.read(|machine| {
            if node != self.view.node {
                return machine
                    .lookup()
                    .published_ports_of(node)
                    .find_map(|(it, port)| forward(it.vni, &it.name, it.ips.to_vec(), &port, &[]));
            }
            machine.endpoints().iter().find_map(|it| {
                let ports = &it.exposed.ports;
                let port = |port: &&PublishedPort| port.host_ports().contains(query.port);
                ports.iter().filter(port).find_map(|port| {
                    let own = it.addresses.iter().map(|it| it.0).collect();
                    let kept = Vec::from_iter(machine.ports().kept_sockets(ports));
                    forward(it.vni, &it.name, own, port, &kept)
                })
            })
        })?;
        let mut backend = self.party_at(vni, *own.first()?);
        backend.addresses = own;
        notes.push(format!(
            "endpoint {name} publishes its port {target} as port {} of its node",
            query.port
        ));
        Some(Forwarded {
            kind: HostPortKind::Published,
            host: self.node_party(node, addresses),
            vni,
            backends: vec![backend],
            target,
        })
    }

    /// Returns a note if a Service has the query's port at an address of `host`.
    fn note_on_external_service(&self, host: &Party, query: &ExplainQuery) -> Option<String> {
        let (protocol, port) = (protocol_number(query.protocol), query.port);
        self.runtime.read(|machine| {
            let state = machine.services().orchestrated()?;
            host.addresses.iter().find_map(|&address| {
                let name = state.external_service(address, protocol, port)?;
                Some(format!(
                    "at {address}, service {name} takes precedence over the published port {port}"
                ))
            })
        })
    }

    /// Looks up a port of the routing mesh. This node knows only its own labels and sockets.
    fn mesh_port(
        &self,
        host: &Party,
        is_local: bool,
        query: &ExplainQuery,
        notes: &mut Vec<String>,
    ) -> Option<Forwarded> {
        let counts = ConnectionCounts::default();
        let services: Vec<Service> = self.runtime.backends.services(&counts, |it| {
            let mut published = it.attributes.published.iter();
            published.any(|port| port.host_ports().contains(query.port))
                && (!is_local || it.attributes.is_published_on(&self.view.labels))
        });
        let (service, target, addresses) = services.iter().find_map(|service| {
            service.published.iter().find_map(|port| {
                let own = port.endpoint_port_for(query.port)?.get();
                let target = target_port(service, query.protocol, own)?;
                let kept: Vec<HostSocket> = match is_local {
                    true => {
                        (self.runtime).read(|it| it.ports().sockets_using(*port).copied().collect())
                    }
                    false => Vec::new(),
                };
                Some((service, target, open_addresses(port, host, query, &kept)?))
            })
        })?;
        let (name, network) = (&service.name, &service.network);
        notes.push(format!(
            "the routing mesh forwards port {} to port {target} of the backends of service {name} \
             in network {network}",
            query.port
        ));
        if !is_local && !service.publish_on.is_empty() {
            notes.push(format!(
                "the node is assumed to have the labels on which service {name} is published"
            ));
        }
        Some(Forwarded {
            kind: HostPortKind::Published,
            host: Party {
                addresses,
                ..host.clone()
            },
            vni: service.vni,
            backends: self.backends(service, None, notes),
            target,
        })
    }

    fn node_port(
        &self,
        host: &Party,
        query: &ExplainQuery,
        notes: &mut Vec<String>,
    ) -> Result<Option<Forwarded>, ApiError> {
        let found = self.runtime.read(|machine| {
            let state = machine.services().orchestrated()?;
            let (port, name) = state.node_port(protocol_number(query.protocol), query.port)?;
            Some((port, name.to_owned()))
        });
        let Some((port, name)) = found else {
            return Ok(None);
        };
        let service = self.cluster_ip_service(&name)?;
        Ok(service.and_then(|service| {
            let target = target_port(&service, query.protocol, port.service_port.get())?;
            notes.push(format!(
                "kube-proxy forwards the NodePort {} to port {target} of the backends of service \
                 {name}",
                query.port
            ));
            Some(Forwarded {
                kind: match port.is_local {
                    true => HostPortKind::LocalNodePort,
                    false => HostPortKind::NodePort,
                },
                host: host.clone(),
                vni: service.vni,
                backends: self.usable_backends(&service, None, notes),
                target,
            })
        }))
    }
}

/// Returns the addresses of `host` at which `port` forwards the query's port, if there are any. The
/// sockets in `kept` keep their traffic.
fn open_addresses(
    port: &PublishedPort,
    host: &Party,
    query: &ExplainQuery,
    kept: &[HostSocket],
) -> Option<Vec<IpAddr>> {
    // An address of no known node counts only if the port is published on that very address.
    let is_host =
        host.kind == PartyKind::Node || port.only_at().is_some_and(|it| !it.is_loopback());
    let mut addresses = host.addresses.clone();
    addresses.retain(|&address| {
        let to = SocketAddr::new(address, query.port);
        let is_kept = |it: &HostSocket| it.protocol() == port.protocol && it.receives(to);
        port.matches(to) && !kept.iter().any(is_kept)
    });
    let has_protocol = port.protocol.number() == protocol_number(query.protocol);
    (is_host && has_protocol && !addresses.is_empty()).then_some(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_port_is_open_at_the_addresses_that_no_process_keeps() {
        let query = ExplainQuery {
            port: 8000,
            ..ExplainQuery::default()
        };
        let [v4, v6] = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse::<IpAddr>().unwrap());
        let socket = HostSocket {
            port: 8000,
            is_udp: false,
            address: v4,
            is_root: true,
            is_connected: false,
        };
        for (port, kind, kept, expected) in [
            ("8000:80", PartyKind::Node, None, Some(vec![v4, v6])),
            ("8000:80", PartyKind::Node, Some(socket), Some(vec![v6])),
            ("8000:80/udp", PartyKind::Node, None, None),
            ("8000:80", PartyKind::Address, None, None),
            (
                "192.0.2.1:8000:80",
                PartyKind::Address,
                None,
                Some(vec![v4]),
            ),
        ] {
            let host = Party {
                name: None,
                node: None,
                addresses: vec![v4, v6],
                kind,
            };
            let found = open_addresses(&port.parse().unwrap(), &host, &query, kept.as_slice());
            assert_eq!(found, expected, "{port}");
        }
    }
}
