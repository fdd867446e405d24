//! This node's part of the routing mesh: the services whose ports it opens, and the host's sockets
//! that those ports must leave alone.

mod kept_sockets;

use std::{collections::BTreeSet, net::Ipv6Addr};

use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::routing::{ClosedIngress, Gateway};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::LocalEndpoints;
use overlay_primitives::address::{
    host_socket::HostSocket, kept_sockets::is_wide, port::PublishedPort,
};
use overlay_service::{backends::ServiceBackends, row::ClusterService};

/// Maximum number of sockets that are exempt from the published ports. It bounds the size of the
/// firewall rules.
const MAX_SOCKETS: usize = 4096;
/// The port on which the Docker daemon of every swarm member listens. It is not configurable.
const SWARM_GOSSIP_PORT: u16 = 7946;

/// The result of comparing the published ports with the host's sockets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortCheck {
    /// The ports that were compared. Any other port stays closed until the next comparison, because
    /// it could take the traffic of a process.
    ports: BTreeSet<PublishedPort>,
    /// The sockets that use one of `ports`.
    sockets: BTreeSet<HostSocket>,
}

impl PortCheck {
    /// Whether `socket` keeps its traffic although `port` is published. `self` is the previous
    /// comparison.
    ///
    /// An unprivileged user must not be able to divert the clients of a port that is already open.
    fn yields(&self, port: &PublishedPort, socket: &HostSocket) -> bool {
        let is_trusted = socket.is_privileged() || socket.has_private_address();
        let was_first = !self.ports.contains(port) || self.sockets.contains(socket);
        socket.is_hidden_by(port) && (is_trusted || was_first || is_wide(port))
    }
}

/// Omits the sockets on `swarm_ports` if this host is in a swarm. The Docker daemon then takes those
/// ports from every other process, and would forward their connections unencrypted.
fn without_swarm_sockets(
    sockets: &[HostSocket],
    swarm_ports: &[&PublishedPort],
) -> impl Iterator<Item = HostSocket> {
    let is_in_swarm = (sockets.iter()).any(|it| it.is_root && it.port == SWARM_GOSSIP_PORT);
    sockets.iter().copied().filter(move |socket| {
        let is_taken = swarm_ports.iter().any(|port| socket.is_hidden_by(port));
        !(is_in_swarm && is_taken) || socket.has_private_address()
    })
}

/// The host's sockets, as the published ports of this node see them.
#[derive(Debug, Default)]
pub(crate) struct HostPorts {
    check: PortCheck,
    /// The host's sockets at the last time that the agent listed them.
    pub sockets: BTreeSet<HostSocket>,
    /// The UDP sockets on ephemeral ports in the previous listing. `None` if there is no recent one.
    pub ephemeral: Option<BTreeSet<HostSocket>>,
    pub closed_ingress: Option<ClosedIngress>,
}

impl HostPorts {
    pub const fn published<'a>(
        &'a self,
        view: &'a ClusterView,
        endpoints: &'a LocalEndpoints,
        services: &'a ServiceBackends,
    ) -> PublishedPorts<'a> {
        PublishedPorts {
            view,
            endpoints,
            services,
            state: self,
        }
    }

    /// Replaces the host's sockets. `None` closes the published ports. Returns whether the data plane
    /// must change.
    pub fn set_sockets(
        &mut self,
        view: &ClusterView,
        endpoints: &LocalEndpoints,
        services: &ServiceBackends,
        sockets: Option<&[HostSocket]>,
    ) -> bool {
        let publishes_ports = self.published(view, endpoints, services).publishes_ports();
        let (mut check, mut has_changed) = (PortCheck::default(), false);
        if let Some(settled) = self.settled_sockets(sockets, publishes_ports) {
            let listed = settled.iter().copied().collect();
            if listed != self.sockets {
                let before = self.published(view, endpoints, services).all_kept_sockets();
                self.sockets = listed;
                has_changed =
                    self.published(view, endpoints, services).all_kept_sockets() != before;
            }
            check = self
                .published(view, endpoints, services)
                .check_ports(&settled);
        }
        has_changed |= check != self.check;
        self.check = check;
        has_changed
    }
}

/// Read-only access to the ports that the endpoints and services publish on this node.
#[derive(Clone, Copy)]
pub struct PublishedPorts<'a> {
    view: &'a ClusterView,
    pub(crate) endpoints: &'a LocalEndpoints,
    services: &'a ServiceBackends,
    pub(crate) state: &'a HostPorts,
}

impl<'a> PublishedPorts<'a> {
    /// Iterates over the services that publish ports on this node.
    pub fn published_services(self) -> impl Iterator<Item = &'a ClusterService> {
        let services = self.services.index().published();
        services.filter(move |it| it.attributes.is_published_on(&self.view.labels))
    }

    /// Returns the networks in which this node needs a gateway for the routing mesh.
    pub fn ingress_networks(self) -> BTreeSet<Vni> {
        self.published_services().map(|it| it.network).collect()
    }

    /// Whether the desired data plane forwards the published ports of `service`.
    pub fn has_opened_ports(self, service: &ClusterService) -> bool {
        self.endpoints.gateway(service.network).is_some()
            && service
                .attributes
                .published
                .is_subset(&self.state.check.ports)
    }

    /// Iterates over the host's sockets that keep their traffic although `port` is published.
    pub fn sockets_using(self, port: PublishedPort) -> impl Iterator<Item = &'a HostSocket> {
        let sockets = self.state.check.sockets.iter();
        sockets.filter(move |socket| socket.is_hidden_by(&port))
    }

    /// Whether `socket` has one of the overlay's own ports, which every published range leaves out.
    pub fn is_own_socket(self, socket: &HostSocket) -> bool {
        let mut own = self.own_sockets();
        own.any(|own| (own.port, own.is_udp) == (socket.port, socket.is_udp))
    }

    fn check_ports(self, sockets: &[HostSocket]) -> PortCheck {
        let ports = self.published_services();
        let ports: BTreeSet<_> = ports
            .flat_map(|it| &it.attributes.published)
            .copied()
            .collect();
        let of_swarm = self.published_services();
        let of_swarm = of_swarm.filter(|it| it.attributes.orchestrator_service().is_some());
        let of_swarm: Vec<_> = of_swarm.flat_map(|it| &it.attributes.published).collect();
        let others = without_swarm_sockets(sockets, &of_swarm);
        let sockets = self.own_sockets().chain(others);
        let mut sockets: Vec<_> = sockets
            .filter(|socket| {
                ports
                    .iter()
                    .any(|port| self.state.check.yields(port, socket))
            })
            .collect();
        // Other users must not be able to push the administrator's sockets over the limit.
        sockets.sort_by_key(|socket| (!socket.is_root, socket.port));
        PortCheck {
            sockets: sockets.into_iter().take(MAX_SOCKETS).collect(),
            ports,
        }
    }

    /// Returns the overlay's own ports, which do not have a socket at all times.
    pub(crate) fn own_sockets(self) -> impl Iterator<Item = HostSocket> {
        let settings = &self.view.settings;
        let own = self.view.peers.get(&self.view.node);
        let control = own.map(|own| own.contact.control.port());
        let ports = [
            (control, false),
            (control, true),
            (Some(settings.port), true),
            (settings.esp_in_udp_port, true),
        ];
        ports.into_iter().filter_map(|(port, is_udp)| {
            Some(HostSocket {
                port: port?,
                is_udp,
                address: Ipv6Addr::UNSPECIFIED.into(),
                is_root: true,
                is_connected: false,
            })
        })
    }

    /// Adds the published ports of services to the gateways of their networks.
    pub(crate) fn add_service_ports(self, gateways: &mut [Gateway]) {
        for service in self.published_services() {
            let Some(gateway) = gateways.iter_mut().find(|it| it.vni == service.network) else {
                continue;
            };
            let attributes = &service.attributes;
            for &port in attributes.published.intersection(&self.state.check.ports) {
                for &address in attributes.addresses.iter().filter(|it| port.serves(**it)) {
                    gateway.ports.push((port, address));
                    gateway.ingress.service_addresses.insert(address);
                }
                gateway
                    .ingress
                    .host_sockets
                    .extend(self.sockets_using(port));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprivileged_socket_cannot_take_an_open_port() {
        let port: PublishedPort = "8000:80".parse().unwrap();
        let socket = |is_root| HostSocket {
            port: 8000,
            is_udp: false,
            address: Ipv6Addr::UNSPECIFIED.into(),
            is_root,
            is_connected: false,
        };
        let mut check = PortCheck::default();
        assert!(check.yields(&port, &socket(false)));
        check.ports.insert(port);
        assert!(!check.yields(&port, &socket(false)));
        assert!(check.yields(&port, &socket(true)));
        check.sockets.insert(socket(false));
        assert!(check.yields(&port, &socket(false)));
    }

    #[test]
    fn swarm_service_takes_its_port_only_on_a_host_in_a_swarm() {
        let port: PublishedPort = "443:80".parse().unwrap();
        let [server, gossip] = [443, SWARM_GOSSIP_PORT].map(|port| HostSocket {
            port,
            is_udp: false,
            address: Ipv6Addr::UNSPECIFIED.into(),
            is_root: true,
            is_connected: false,
        });
        let kept = |all: &[HostSocket]| Vec::from_iter(without_swarm_sockets(all, &[&port]));
        assert_eq!(kept(&[server]), [server]);
        assert_eq!(kept(&[server, gossip]), [gossip]);
    }
}
