//! The parts of the desired data plane that go beyond layer-2 forwarding: gateways, published
//! ports, owned subnets and services.

pub mod routers;
pub mod service_table;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    num::NonZeroU16,
};

use ipnet::IpNet;
use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::{
    address::{
        family::Family, host_socket::HostSocket, port::PublishedPort, service_port::ServicePort,
    },
    shared_map::SharedMap,
};
use serde::{Deserialize, Serialize};

use self::{
    routers::Routers,
    service_table::{NetworkAddress, ServiceId, ServiceTable},
};
use super::{
    chained::ChainedPlugins,
    cluster_ips::{NodePort, ServiceDetails},
    desired::LocalEndpoint,
    endpoint_name::host_device_name,
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routing {
    /// The gateways on this host.
    pub gateways: Vec<Gateway>,
    /// Overlay subnets that this host may reach only through a gateway, and never through its
    /// default route.
    #[serde(rename = "enclosed")]
    pub gateway_subnets: BTreeSet<IpNet>,
    /// The subnets of all overlay networks, to which gateways must not forward traffic. Empty if
    /// this host has no gateway.
    #[serde(rename = "inside")]
    pub cluster_subnets: BTreeSet<IpNet>,
    /// All subnets of the local endpoints' networks that have grown.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub grown_subnets: BTreeSet<(Vni, IpNet)>,
    /// The subnets that a pending change would add to the local endpoints' encrypted networks. The
    /// host blocks them in advance, because its agent may miss the end of the change.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pending_subnets: BTreeSet<(Vni, IpNet)>,
    pub owned: Vec<OwnedSubnet>,
    /// The LANs of other hosts that this host routes through a gateway, each with a subnet of that
    /// gateway's network. A LAN stays here while either gateway is missing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lan_subnets: BTreeMap<IpNet, IpNet>,
    #[serde(default, skip_serializing_if = "Routers::is_empty")]
    pub routers: Routers,
    /// The claims to floating addresses, sorted by network and address. Only the first claim to an
    /// address takes effect. The others are stored for the next agent process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<FloatingClaim>,
    #[serde(default)]
    pub services: ServiceTable,
    #[serde(default)]
    #[serde(rename = "orchestration")]
    pub orchestrated: Option<OrchestratorServices>,
    /// The CNI plugins that may configure a local endpoint, keyed by its host-side device.
    #[serde(default)]
    pub chained: BTreeMap<String, ChainedPlugins>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_ingress: Option<ClosedIngress>,
}

/// The published ports that Docker Swarm must not forward through its unencrypted ingress network,
/// whether or not this host's routing mesh has opened them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedIngress {
    /// The address of Docker's load balancer on the [bridge](crate::engine_bridge). It is unknown
    /// while Docker is stopped or starts.
    pub balancer: Option<Ipv4Addr>,
    /// Docker keeps the host port when it forwards a packet to its load balancer.
    pub ports: Vec<PublishedPort>,
}

/// The ClusterIP services and rules that Kubernetes adds to one network. Each node reads them from
/// the API server, so they are not replicated or gossiped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrchestratorServices {
    #[serde(rename = "passage")]
    pub cluster_ip_rules: ClusterIpRules,
    /// The Services, whose addresses are outside the network's subnets. Traffic to an undeclared
    /// port, to a ClusterIP that the host holds, or to a service that does not fit in the BPF maps
    /// is passed to the host.
    pub services: ServiceTable,
    /// The details of each service that has any, keyed by its name.
    #[serde(default)]
    pub details: SharedMap<String, ServiceDetails>,
}

impl OrchestratorServices {
    /// Whether `address` is a load balancer address or an `externalIP`, and thus not a ClusterIP.
    pub fn is_external_address(&self, address: NetworkAddress) -> bool {
        let part = self.services.at(address).next();
        let details = part.and_then(|it| self.details.get(&it.name));
        details.is_some_and(|it| it.external_addresses.contains(&address.1))
    }

    /// Returns the name of the Service that has a port of an external address.
    pub fn external_service(&self, address: IpAddr, protocol: u8, port: u16) -> Option<&str> {
        let mut parts = self.services.at((self.cluster_ip_rules.vni, address));
        let found = parts.find(|part| {
            let Some(details) = self.details.get(&part.name) else {
                return false;
            };
            let own = part.ports.iter().map(|it| (it.protocol.number(), it.port));
            let delegated = details.delegated_ports.iter();
            let delegated = delegated.filter(|it| it.address == address);
            let mut ports = own.chain(delegated.map(|it| (it.protocol.number(), it.port)));
            details.external_addresses.contains(&address)
                && ports.any(|it| (it.0, it.1.get()) == (protocol, port))
        });
        found.map(|it| it.name.as_str())
    }

    /// Returns a NodePort and the name of its Service.
    pub fn node_port(&self, protocol: u8, port: u16) -> Option<(NodePort, &str)> {
        self.details.iter().find_map(|(name, details)| {
            let mut ports = details.node_ports.iter();
            let found = ports.find(|it| (it.protocol.number(), it.port.get()) == (protocol, port));
            found.map(|it| (*it, name.as_str()))
        })
    }
}

/// Extra rules for the gateway of a Kubernetes pod network, behind which other software such as
/// kube-proxy also performs NAT.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIpRules {
    pub vni: Vni,
    /// The Service CIDRs. Traffic to these subnets that was not translated to a backend must not
    /// leave the host as egress traffic.
    pub service_subnets: BTreeSet<IpNet>,
    /// An estimate of the Service CIDRs, used if they are not known. The estimate can be too wide,
    /// so it does not restrict the host's own traffic.
    #[serde(default)]
    pub estimated_service_subnets: BTreeSet<IpNet>,
    /// The subnets of containers in another network on this host, such as the pods of a previous
    /// CNI plugin. Their traffic to endpoints is translated to the host's address (SNAT).
    pub former_subnets: BTreeSet<IpNet>,
    #[serde(default, skip_serializing_if = "RoutedRanges::is_empty")]
    pub routed: RoutedRanges,
}

/// The ranges outside the cluster that have a route to the network through a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutedRanges {
    /// The clients that may open connections to the addresses of endpoints.
    pub clients: BTreeSet<IpNet>,
    /// The destinations that see an endpoint's own address.
    pub unmasqueraded: BTreeSet<IpNet>,
}

impl RoutedRanges {
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.unmasqueraded.is_empty()
    }
}

/// A service of a network in which this node has endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredService {
    pub vni: Vni,
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// The service's ports. If empty, every port is forwarded to the same port on the backends.
    pub ports: Vec<ServicePort>,
    /// The session affinity timeout: a client keeps its backend for this many seconds after its
    /// last connection. 0 disables affinity.
    #[serde(default)]
    pub affinity_seconds: u32,
    /// The IPv4 and IPv6 addresses of the backends that receive new connections.
    pub backends: Vec<IpAddr>,
    #[serde(default)]
    pub readiness: BackendReadiness,
    /// The ports that external clients can reach through the routing mesh. Each is also in `ports`,
    /// unless `ports` is empty.
    #[serde(default)]
    pub published: Vec<ServicePort>,
}

/// The state of a service's backends, beyond the list of those that receive new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendReadiness {
    /// The backends that receive no new connections, but keep their UDP flows.
    pub draining: Vec<IpAddr>,
    /// The remaining backends, which keep only their established TCP connections.
    pub not_ready: Vec<IpAddr>,
    /// Whether [`DesiredService::backends`] is a last resort, because no backend is healthy and
    /// listens. Draining backends that still serve do not count as a last resort.
    pub none_ready: bool,
    /// The port of each active and draining backend, or empty if they all listen on the targets in
    /// [`DesiredService::ports`]. It replaces the target of every single port, but not of a range.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub target_ports: BTreeMap<IpAddr, NonZeroU16>,
}

impl DesiredService {
    pub fn id(&self) -> ServiceId {
        (self.vni, self.name.as_str().into())
    }

    /// Returns the addresses of all backends, whether or not they are ready.
    pub fn all_backends(&self) -> impl Iterator<Item = IpAddr> {
        let BackendReadiness {
            draining,
            not_ready,
            ..
        } = &self.readiness;
        self.backends
            .iter()
            .chain(draining)
            .chain(not_ready)
            .copied()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub vni: Vni,
    pub mac: MacAddr,
    /// The addresses at which endpoints reach their own host. They are the same on every host.
    /// An ingress-only gateway has none.
    pub addresses: Vec<IpAddr>,
    /// Whether the gateway forwards egress traffic to destinations outside the overlay.
    pub egress: bool,
    #[serde(default)]
    pub host_forwarding: HostForwarding,
    /// The published ports, each with the address of the endpoint or service to which it is
    /// forwarded.
    pub ports: Vec<(PublishedPort, IpAddr)>,
    /// The host's sockets that keep their traffic, although an endpoint publishes their port.
    #[serde(default)]
    pub kept_sockets: BTreeSet<HostSocket>,
    /// The subnets granted to endpoints in any network, whether or not those endpoints currently
    /// exist. The gateway does not forward traffic to these subnets.
    pub granted: BTreeSet<IpNet>,
    #[serde(default)]
    pub ingress: Ingress,
    #[serde(default)]
    pub lans: Lans,
    /// Whether the host has opted in to the network's names. Its queries to port 53 of
    /// [`HOST_RESOLVER`]'s address are then redirected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resolves_names: bool,
    /// The result of [`Routing::has_routes`]. The compiler sets it for the gateway table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_routes: bool,
}

/// The traffic that a host forwards through its gateway on its own account.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostForwarding {
    /// The gateway exists only for containers.
    #[default]
    Closed,
    /// The connections whose destination the host's own rules translate (DNAT).
    Translated,
    /// The translated connections, and those from the host's bridges, which get the host's address.
    Bridges,
}

/// The socket of the host's resolver. The agent does not bind port 53, because a DNS server of the host
/// could then not bind it on all addresses. Only root can bind this port while the agent is stopped.
pub const HOST_RESOLVER: std::net::SocketAddrV4 =
    std::net::SocketAddrV4::new(std::net::Ipv4Addr::new(127, 0, 0, 11), 653);

/// The subnets that hosts own in a gateway's network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lans {
    /// The subnets for which this host is the router.
    pub own: BTreeSet<IpNet>,
    /// The subnets that this host routes to other hosts, each with that host's address.
    pub remote: BTreeMap<IpNet, IpAddr>,
}

/// The part of a gateway that belongs to the routing mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ingress {
    /// Whether the gateway is [ingress-only](super::desired::LocalEndpoint::is_ingress_only).
    pub is_exclusive: bool,
    /// The destinations in [`Gateway::ports`] that are services.
    pub service_addresses: BTreeSet<IpAddr>,
    /// The host's sockets that use a published port of a service. They keep their traffic.
    pub host_sockets: BTreeSet<HostSocket>,
}

/// A subnet for which an existing endpoint acts as the router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedSubnet {
    pub vni: Vni,
    pub subnet: IpNet,
    pub mac: MacAddr,
    /// The owning endpoint's address, which is the next hop for the subnet.
    pub via: IpAddr,
}

/// A node's statement that one of its endpoints has a floating address on its interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingClaim {
    pub vni: Vni,
    pub address: IpAddr,
    pub node: NodeId,
    pub mac: MacAddr,
    /// A counter that orders the claims to one address. A later claim has a higher term.
    pub term: u64,
}

/// Returns the first claim to each address. `claims` must be sorted like [`Routing::floating`].
pub fn floating_holders(claims: &[FloatingClaim]) -> impl Iterator<Item = &FloatingClaim> {
    let by_address = claims.chunk_by(|a, b| (a.vni, a.address) == (b.vni, b.address));
    by_address.map(|claims| &claims[0])
}

impl Routing {
    pub fn chained_plugins(&self, endpoint: &LocalEndpoint) -> ChainedPlugins {
        if self.chained.is_empty() {
            return ChainedPlugins::default();
        }
        let device = host_device_name(endpoint.vni, endpoint.mac);
        self.chained.get(&device).copied().unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Iterates over the subnets that are on an endpoint's link in addition to its own.
    pub fn other_subnets(&self, endpoint: &LocalEndpoint) -> impl Iterator<Item = IpNet> {
        let all = self.grown_subnets.iter();
        let all = all.filter_map(move |&(vni, it)| (vni == endpoint.vni).then_some(it));
        all.filter(move |subnet| endpoint.needs_route_to(*subnet))
    }

    /// Iterates over an endpoint's own subnets, and then over [`Self::other_subnets`].
    pub fn link_subnets(&self, endpoint: &LocalEndpoint) -> impl Iterator<Item = IpNet> {
        endpoint.subnets().chain(self.other_subnets(endpoint))
    }

    /// Iterates over the table of the overlay's own services and that of the ClusterIP services.
    pub fn service_tables(&self) -> impl Iterator<Item = &ServiceTable> {
        std::iter::once(&self.services).chain(self.orchestrated.iter().map(|it| &it.services))
    }

    pub fn is_service_address(&self, address: NetworkAddress) -> bool {
        let mut tables = self.service_tables();
        tables.any(|table| table.at(address).next().is_some())
    }

    /// Whether a service lists `address` as a backend, whether or not the backend is ready.
    pub fn is_backend(&self, address: NetworkAddress) -> bool {
        let mut tables = self.service_tables();
        tables.any(|table| table.fronting(address).next().is_some())
    }

    /// Returns the addresses for which [`Self::is_service_address`] or [`Self::is_backend`] may
    /// differ in `new`.
    pub fn changed_service_addresses(&self, new: &Self) -> BTreeSet<NetworkAddress> {
        let empty = ServiceTable::default();
        let [old_ips, new_ips] =
            [self, new].map(|it| it.orchestrated.as_ref().map_or(&empty, |it| &it.services));
        let own = self.services.changed_addresses(&new.services);
        own.chain(old_ips.changed_addresses(new_ips)).collect()
    }

    pub fn gateway(&self, vni: Vni) -> Option<&Gateway> {
        self.gateways.iter().find(|gateway| gateway.vni == vni)
    }

    /// Whether this host uses or serves a route through `gateway`.
    pub fn has_routes(&self, gateway: &Gateway) -> bool {
        let (routers, vni) = (&self.routers, gateway.vni);
        !gateway.ingress.is_exclusive
            && (routers.steered_in(vni).next().is_some() || routers.served_in(vni).next().is_some())
    }

    /// Returns the LANs of other hosts that this host routes or [answers](Routers::answered).
    pub fn remote_lans(&self) -> BTreeSet<IpNet> {
        let answered = self.routers.answered.iter().map(|it| it.subnet);
        answered.chain(self.lan_subnets.keys().copied()).collect()
    }

    pub fn publishes_ports(&self) -> bool {
        self.gateways.iter().any(|it| !it.ports.is_empty())
    }

    /// Returns the IP families in which the host must forward packets for its gateways.
    pub fn forwarded_families(&self) -> BTreeSet<Family> {
        let gateways = self.gateways.iter();
        gateways
            .filter(|it| it.forwards() || self.has_routes(it))
            .flat_map(Gateway::network_addresses)
            .map(Family::from_address)
            .collect()
    }

    /// Returns the IP families in which this host has a gateway.
    pub fn gateway_families(&self) -> BTreeSet<Family> {
        let addresses = self.gateways.iter().flat_map(Gateway::network_addresses);
        addresses.map(Family::from_address).collect()
    }

    /// Returns the subnets to which `gateway` connects the host.
    pub fn connected_subnets(&self, gateway: &Gateway) -> impl Iterator<Item = IpNet> {
        let subnets = self.cluster_subnets.iter().copied();
        subnets.filter(|subnet| gateway.addresses.iter().any(|it| subnet.contains(it)))
    }
}

impl Gateway {
    /// Returns at least one address from each subnet that the gateway carries traffic for.
    pub fn network_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().chain(self.routed_services())
    }

    /// Returns the `cluster_subnets` that contain one of the [`Self::network_addresses`].
    pub fn subnets(&self, cluster_subnets: &BTreeSet<IpNet>) -> BTreeSet<IpNet> {
        let is_own = |subnet: &IpNet| self.network_addresses().any(|it| subnet.contains(&it));
        cluster_subnets.iter().copied().filter(is_own).collect()
    }

    /// Returns the service addresses that need a host route of their own, because an ingress-only
    /// gateway has no route to the network's subnets.
    pub fn routed_services(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.ingress.service_addresses.iter().copied();
        addresses.filter(|_| self.ingress.is_exclusive)
    }

    /// Whether the gateway carries forwarded traffic (egress, routes, published ports or a LAN's) in
    /// addition to the host's own traffic.
    pub fn forwards(&self) -> bool {
        self.egress || self.has_routes || !self.ports.is_empty() || !self.lans.own.is_empty()
    }

    pub fn forwards_bridges(&self) -> bool {
        self.host_forwarding == HostForwarding::Bridges
    }

    /// Whether the kernel may forward the packets from this gateway. `all` are the host's gateways.
    pub fn has_forwarding_enabled(&self, all: &[Self]) -> bool {
        // The endpoints behind any gateway can connect to the services that the host publishes.
        self.forwards()
            || self.host_forwarding != HostForwarding::Closed
            || all
                .iter()
                .any(|it| !it.ingress.service_addresses.is_empty())
    }
}
