//! Resolves the names and addresses that a user specifies to the ends of a connection.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use overlay_api::{
    ApiError, Code,
    policy::{AddressIdentity, ExplainProtocol, ExplainQuery, Explanation},
    service::Service,
};
use overlay_cluster::{
    id::NodeId,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::view::ClusterView,
};
use overlay_dataplane::cluster_ips::DelegationReason;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::gateway::is_gateway_of;
use overlay_node::PolicyEndpoint;
use overlay_policy::{
    identity::DEFAULT_NAMESPACE,
    link_scope::{link_local_address, link_local_owner},
};
use overlay_primitives::text::visible::escape_line;
use overlay_protocols::policy_report::{
    explain::{
        KubeProxy, MAX_PARTIES, NetworkParties, Party, PartyKind, delegated_port, explain,
        protocol_number, target_port,
    },
    split_name,
};
use overlay_runtime::{ConnectionCounts, NodeRuntime, api_errors as errors};
use overlay_service::selection::BackendReason;

/// Resolves names and addresses in the networks that this node may host.
pub(in crate::agent) struct PartyResolver<'a> {
    runtime: &'a NodeRuntime,
    view: Arc<ClusterView>,
    /// The node that advertises each address.
    nodes: HashMap<IpAddr, NodeId>,
}

/// How a connection reaches its destinations.
enum Route {
    Direct,
    /// kube-proxy chooses among the destinations.
    KubeProxy,
    /// A process on the source's node takes the place of these backends and their port.
    LocalProcess(Vec<Party>, u16),
}

/// The meanings of one end of a query.
struct Candidates {
    services: Vec<Service>,
    /// The endpoints and addresses in each network that has any.
    endpoints: HashMap<Vni, Vec<Party>>,
}

impl Candidates {
    /// Whether the end is a node or an external address, which belongs to no network.
    fn is_outside(&self) -> bool {
        self.services.is_empty() && self.endpoints.is_empty()
    }

    fn service(&self, vni: Vni) -> Option<&Service> {
        self.services.iter().find(|it| it.vni == vni)
    }

    fn exists_in(&self, vni: Vni) -> bool {
        self.is_outside() || self.endpoints.contains_key(&vni) || self.service(vni).is_some()
    }
}

impl<'a> PartyResolver<'a> {
    pub fn new(runtime: &'a NodeRuntime) -> Self {
        let view = runtime.view();
        let peers = view.peers.iter();
        let nodes = peers.flat_map(|(id, peer)| peer.contact.vteps.iter().map(move |it| (it, *id)));
        let nodes = nodes.collect();
        Self {
            runtime,
            view,
            nodes,
        }
    }

    pub fn identify(&self, vni: Vni, address: IpAddr) -> AddressIdentity {
        let party = self.party_at(vni, address);
        AddressIdentity {
            is_node: party.kind == PartyKind::Node,
            identity: party.identity().cloned(),
            node: party.node,
        }
    }

    /// Returns the services that have the name or address `text`, and the other owners of `text` in
    /// each network.
    pub fn find_owners(&self, text: &str) -> (Vec<Service>, Vec<(Vni, Party)>) {
        let Ok(Candidates {
            services,
            endpoints,
        }) = self.find(text)
        else {
            return Default::default();
        };
        let networks = BTreeMap::from_iter(endpoints).into_iter();
        let parties = networks.flat_map(|(vni, all)| all.into_iter().map(move |it| (vni, it)));
        (services, parties.collect())
    }

    /// Explains the connection in network `only`, or in every network that both ends share.
    pub fn explain(
        &self,
        query: &ExplainQuery,
        only: Option<Vni>,
    ) -> Result<Explanation, ApiError> {
        if (query.port == 0) != (query.protocol == ExplainProtocol::Icmp) {
            let message = "ICMP has no port, and the other protocols need one";
            return Err(ApiError::new(Code::BadRequest, message, ""));
        }
        if only.is_some_and(|vni| !self.view.networks.contains_key(&vni)) {
            let message = "this node may not host the network, so it does not know the endpoints";
            let remedy = "run the command on a node that meets the network's constraints";
            return Err(ApiError::new(Code::NotFound, message, remedy));
        }
        let (from, mut to) = (self.find(&query.source)?, self.find(&query.destination)?);
        if !from.is_outside()
            && let Ok(address) = query.destination.parse::<IpAddr>()
        {
            let service = self.external_service(address, query.protocol, query.port)?;
            to.services.extend(service);
        }
        if from.is_outside() && to.is_outside() {
            let message = "neither end is in an overlay network, so no policy applies";
            let remedy = "specify an endpoint or a service as one of the ends";
            return Err(ApiError::new(Code::BadRequest, message, remedy));
        }
        let (mut networks, mut notes) = (Vec::new(), Vec::new());
        for network in self.view.networks.values() {
            let vni = network.vni;
            if only.is_some_and(|it| it != vni) || !from.exists_in(vni) || !to.exists_in(vni) {
                continue;
            }
            let mut sources = match (from.endpoints.get(&vni), from.service(vni)) {
                (Some(endpoints), _) => endpoints.clone(),
                (None, Some(service)) => self.backends(service, None, &mut notes),
                (None, None) => self.outsider(&query.source, vni, Some(network)),
            };
            let (mut destinations, port, route) = self.destinations(&to, query, vni, &mut notes);
            let is_link_local = |it: &String| it.parse().ok().and_then(link_local_owner).is_some();
            if is_link_local(&query.source) || is_link_local(&query.destination) {
                for party in sources.iter_mut().chain(&mut destinations) {
                    self.use_link_local_address(network, party);
                }
            }
            if !sources.is_empty() && !destinations.is_empty() {
                networks.push(NetworkParties {
                    vni,
                    network: network.name.to_string(),
                    kube_proxy: matches!(route, Route::KubeProxy)
                        .then(|| self.kube_proxy(vni, &sources)),
                    replaced_backends: match route {
                        Route::LocalProcess(backends, port) => Some((backends, port)),
                        Route::Direct | Route::KubeProxy => None,
                    },
                    replicates: network.replicate,
                    subnets: network.subnets.values().map(|it| it.net()).collect(),
                    node_addresses: self.node_addresses(vni, &sources),
                    sources,
                    destinations,
                    port,
                });
            }
        }
        if networks.is_empty() && notes.is_empty() {
            notes.push(match &query.network {
                Some(network) => format!("the two ends are not both in network {network}"),
                None => "the two ends share no network".to_owned(),
            });
        }
        let set = self.runtime.read(|machine| machine.policy_set().clone());
        let mut explanation = explain(&set, query.protocol, &networks);
        explanation.notes.append(&mut notes);
        Ok(explanation)
    }

    /// Returns the destinations, their port, and the way to them. A service
    /// takes precedence over the endpoints with the same name, as it does in DNS.
    fn destinations(
        &self,
        to: &Candidates,
        query: &ExplainQuery,
        vni: Vni,
        notes: &mut Vec<String>,
    ) -> (Vec<Party>, u16, Route) {
        let (port, address) = (query.port, query.destination.parse::<IpAddr>().ok());
        let endpoints = to.endpoints.get(&vni).cloned();
        let Some(service) = to.service(vni) else {
            let outsider = || self.outsider(&query.destination, vni, None);
            return (endpoints.unwrap_or_else(outsider), port, Route::Direct);
        };
        let (name, network) = (&service.name, &service.network);
        let Some(target) = target_port(service, query.protocol, port) else {
            notes.push(format!(
                "service {name} in network {network} does not forward this port or protocol"
            ));
            let named = endpoints.filter(|_| address.is_none());
            return (named.unwrap_or_default(), port, Route::Direct);
        };
        let delegated = delegated_port(service, address, query.protocol, port);
        if let Some(local) = delegated.filter(|it| it.reason == DelegationReason::LocalAddress) {
            notes.push(format!(
                "a process on this node serves {}, and other nodes are assumed to do the same",
                local.address
            ));
            let own_node = Party {
                name: None,
                node: None,
                addresses: vec![local.address],
                kind: PartyKind::Node,
            };
            let backends = self.backends(service, address, notes);
            return (vec![own_node], port, Route::LocalProcess(backends, target));
        }
        notes.push(format!(
            "service {name} in network {network} forwards port {port} to port {target} of its \
             backends"
        ));
        let Some(delegated) = delegated else {
            return (
                self.backends(service, address, notes),
                target,
                Route::Direct,
            );
        };
        notes.push(format!(
            "this node leaves port {port} to {}, so an endpoint's egress rules must allow every \
             backend, and the backend sees the gateway address of that endpoint's node as the source",
            delegated.reason
        ));
        let mut usable = service.clone();
        (usable.backends).retain(|it| it.reason != Some(BackendReason::Unhealthy));
        (
            self.backends(&usable, address, notes),
            target,
            Route::KubeProxy,
        )
    }

    /// Replaces the addresses of an endpoint with its link-local address.
    fn use_link_local_address(&self, network: &ClusterNetwork, party: &mut Party) {
        let first = party.addresses.first().copied();
        let found = |it| {
            self.runtime
                .read(|machine| machine.endpoint_by_address(network.vni, it))
        };
        if let Some(endpoint) = first.and_then(found) {
            party.addresses = vec![link_local_address(endpoint.mac)];
        }
    }

    /// Returns [`NetworkParties::node_addresses`].
    fn node_addresses(&self, vni: Vni, sources: &[Party]) -> BTreeMap<String, Vec<IpAddr>> {
        let mut addresses = self.kube_proxy(vni, sources).0;
        for (name, addresses) in &mut addresses {
            let vteps = self
                .node_named(name)
                .map(|it| &self.view.peers[&it].contact.vteps);
            addresses.extend(vteps.and_then(|it| it.iter().next()));
        }
        addresses
    }

    fn kube_proxy(&self, vni: Vni, sources: &[Party]) -> KubeProxy {
        let gateways = sources.iter().take(MAX_PARTIES).filter_map(|source| {
            let name = source.node.clone()?;
            let addresses = self.gateway_addresses(self.node_named(&name)?, vni);
            Some((name, addresses))
        });
        KubeProxy(gateways.collect())
    }

    /// Returns the Kubernetes Service that has a port of a load balancer address or an `externalIP`.
    pub fn external_service(
        &self,
        address: IpAddr,
        protocol: ExplainProtocol,
        port: u16,
    ) -> Result<Option<Service>, ApiError> {
        let owner = self.runtime.read(|machine| {
            let state = machine.kubernetes_state()?;
            let name = state.external_service(address, protocol_number(protocol), port);
            name.map(str::to_owned)
        });
        let Some(owner) = owner else {
            return Ok(None);
        };
        let counts = ConnectionCounts::default();
        let found = self.runtime.cluster_ip_services(&counts, |it| it == owner);
        Ok(found.map_err(|error| errors::internal(&error))?.pop())
    }

    /// Removes the external addresses of a Kubernetes Service. Its name stands for its ClusterIPs,
    /// and an external address stands for it only together with a port.
    fn keep_cluster_ips(&self, service: &mut Service) {
        let vni = service.vni;
        let is_external = |address: IpAddr| {
            self.runtime.read(|machine| {
                let state = machine.kubernetes_state();
                state.is_some_and(|it| it.is_external_address((vni, address)))
            })
        };
        service.addresses.retain(|it| !is_external(*it));
        if let Some(kubernetes) = &mut service.kubernetes {
            (kubernetes.delegated_ports).retain(|it| !is_external(it.address));
        }
    }

    /// Looks up an end in all networks. Fails for a name that nothing has.
    fn find(&self, text: &str) -> Result<Candidates, ApiError> {
        let address = text.parse::<IpAddr>().ok();
        let mut endpoints = HashMap::new();
        for network in self.view.networks.values() {
            let found = match address {
                Some(it) if contains(network, it) => vec![self.party_at(network.vni, it)],
                Some(it) if link_local_owner(it).is_some() => {
                    let party = Some(self.party_at(network.vni, it));
                    Vec::from_iter(party.filter(|it| it.kind != PartyKind::Address))
                }
                Some(_) => Vec::new(),
                None => self.named_endpoints(network.vni, text),
            };
            if !found.is_empty() {
                endpoints.insert(network.vni, found);
            }
        }
        let counts = ConnectionCounts::default();
        let mut services: Vec<Service> = self.runtime.services(&counts, |it| match address {
            Some(address) => it.attributes.addresses.contains(&address),
            None => it.name.eq_ignore_ascii_case(text),
        });
        let cluster_ips = self
            .runtime
            .cluster_ip_services(&counts, |name| match address {
                // A ClusterIP is outside the subnets of all networks.
                Some(_) => endpoints.is_empty(),
                None => split_name(name) == split_name(text),
            });
        let mut cluster_ips = cluster_ips.map_err(|error| errors::internal(&error))?;
        let has_address =
            |service: &Service| address.is_none_or(|it| service.addresses.contains(&it));
        for service in cluster_ips.iter_mut().filter(|it| has_address(it)) {
            self.keep_cluster_ips(service);
        }
        services.extend(cluster_ips.into_iter().filter(has_address));
        let found = Candidates {
            services,
            endpoints,
        };
        if found.is_outside() && address.is_none() && self.node_named(text).is_none() {
            return Err(ApiError::new(
                Code::NotFound,
                format!(
                    "no endpoint, service or node is named {}",
                    escape_line(text)
                ),
                "run `overlay endpoint ls --all` to list the endpoints, or specify an IP address",
            ));
        }
        Ok(found)
    }

    /// Returns the endpoints with the name or alias `[NAMESPACE/]NAME`. A name without a namespace
    /// matches in all namespaces.
    fn named_endpoints(&self, vni: Vni, text: &str) -> Vec<Party> {
        let (namespace, name) = split_name(text);
        let name = name.to_ascii_lowercase();
        let mut found = self.runtime.read(|it| it.endpoints_by_name(vni, &name));
        if text.contains('/') {
            found.retain(|it| {
                it.identity
                    .as_ref()
                    .is_none_or(|it| it.namespace == namespace)
            });
        }
        found.sort_by(|a, b| (&a.name, &a.addresses).cmp(&(&b.name, &b.addresses)));
        found.into_iter().map(|it| self.to_party(it)).collect()
    }

    /// Returns the backends, with their addresses in the IP family of `address` if that is given.
    fn backends(
        &self,
        service: &Service,
        address: Option<IpAddr>,
        notes: &mut Vec<String>,
    ) -> Vec<Party> {
        let mut parties = Vec::new();
        for backend in &service.backends {
            let mut addresses = backend.addresses.clone();
            addresses.retain(|own| address.is_none_or(|it| it.is_ipv4() == own.is_ipv4()));
            if let Some(&first) = addresses.first() {
                let party = self.party_at(service.vni, first);
                parties.push(Party { addresses, ..party });
            }
        }
        if parties.is_empty() {
            let (name, network) = (&service.name, &service.network);
            notes.push(format!(
                "service {name} in network {network} has no backend"
            ));
        }
        parties
    }

    /// Resolves a node's name or an external address. A node that sends into the network
    /// `sending_into` uses the addresses of its gateway there.
    fn outsider(&self, text: &str, vni: Vni, sending_into: Option<&ClusterNetwork>) -> Vec<Party> {
        if let Ok(address) = text.parse() {
            return vec![self.party_at(vni, address)];
        }
        let Some(node) = self.node_named(text) else {
            return Vec::new();
        };
        let mut addresses = self.gateway_addresses(node, vni);
        addresses.retain(|it| sending_into.is_some_and(|network| contains(network, *it)));
        if addresses.is_empty() {
            addresses.extend(self.view.peers[&node].contact.vteps.iter());
        }
        vec![self.node_party(node, addresses)]
    }

    fn gateway_addresses(&self, node: NodeId, vni: Vni) -> Vec<IpAddr> {
        self.runtime.read(|machine| {
            if node == self.view.node {
                let gateway = machine.endpoints().gateway(vni).into_iter();
                return gateway
                    .flat_map(|it| &it.addresses)
                    .map(|it| it.0)
                    .collect();
            }
            let mut remote = machine.accepted_endpoints().endpoints_of(&node).iter();
            let gateway =
                remote.find(|it| it.vni == vni && is_gateway_of(&self.view, &node, it.mac));
            gateway.map_or_else(Vec::new, |it| it.ips.to_vec())
        })
    }

    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        let mut peers = self.view.peers.iter();
        let found = peers.find(|(_, it)| it.name.as_str().eq_ignore_ascii_case(name));
        found.map(|(id, _)| *id)
    }

    pub fn party_at(&self, vni: Vni, address: IpAddr) -> Party {
        let addresses = vec![address];
        let endpoint = self.runtime.read(|it| it.endpoint_by_address(vni, address));
        match (endpoint, self.nodes.get(&address)) {
            (Some(endpoint), _) => Party {
                addresses,
                ..self.to_party(endpoint)
            },
            (None, Some(node)) => self.node_party(*node, addresses),
            (None, None) => Party {
                name: None,
                node: None,
                addresses,
                kind: match self.is_shared_gateway(vni, address) {
                    true => PartyKind::Node,
                    false => PartyKind::Address,
                },
            },
        }
    }

    /// Whether `address` leads to the sender's own node, whichever node that is.
    fn is_shared_gateway(&self, vni: Vni, address: IpAddr) -> bool {
        self.view.networks.get(&vni).is_some_and(|network| {
            network.subnets.values().any(|it| it.gateway() == address)
                && ConnectivityOptions::from_labels(&network.labels).gateway
        })
    }

    fn node_party(&self, node: NodeId, addresses: Vec<IpAddr>) -> Party {
        let name = self.view.peers.get(&node).map(|it| it.name.to_string());
        Party {
            name: name.clone(),
            node: name,
            addresses,
            kind: PartyKind::Node,
        }
    }

    fn to_party(&self, endpoint: PolicyEndpoint) -> Party {
        if endpoint.is_gateway {
            return self.node_party(endpoint.node, endpoint.addresses);
        }
        let peer = self.view.peers.get(&endpoint.node);
        let is_outdated = endpoint.node != self.view.node
            && peer.is_some_and(|it| !it.contact.software.is_compatible());
        let name = match endpoint.identity.as_deref() {
            Some(it) if it.namespace != DEFAULT_NAMESPACE => {
                format!("{}/{}", it.namespace, endpoint.name)
            }
            _ => endpoint.name,
        };
        Party {
            name: Some(name).filter(|it| !it.is_empty()),
            node: peer.map(|it| it.name.to_string()),
            addresses: endpoint.addresses,
            kind: match is_outdated {
                true => PartyKind::OutdatedEndpoint,
                false => PartyKind::Endpoint(endpoint.identity),
            },
        }
    }
}

pub fn contains(network: &ClusterNetwork, address: IpAddr) -> bool {
    let mut subnets = network.subnets.values();
    subnets.any(|it| it.net().contains(&address))
}
