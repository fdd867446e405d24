//! Finds the names of a denied connection's ends, and of the policies that isolate its local end.

use std::{cell::OnceCell, collections::BTreeMap, net::IpAddr, sync::Arc};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_policy::{
    Identity, PolicyDirection, PolicyMode, PolicySet,
    evaluate::{Connection, Decision, End, PeerContext, Ruling},
    identity::{DEFAULT_NAMESPACE, is_hashed},
};

use super::{
    Denial, DenialCause, DeniedEnd, DeniedTarget, TieredRule,
    batch::{DenialKey, DeniedPair},
    names::AddressNames,
};
use crate::NodeMachine;

/// The labels that name an endpoint's application, in order of preference.
const WORKLOAD_LABELS: [&str; 4] = [
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
    "com.docker.compose.service",
];
/// The workload of an address that belongs to no known endpoint, node or service.
const UNKNOWN_WORKLOAD: &str = "(unknown)";

/// The object to which an address belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    Endpoint {
        name: String,
        mac: MacAddr,
    },
    /// The address is that of a node's gateway or of the node itself.
    Node(NodeId),
    Service(String),
}

/// A copy of the node's state that is needed to name denials. It is used without the node's lock.
#[derive(Debug, Clone)]
pub struct DenialResolver {
    pub view: Arc<ClusterView>,
    pub policies: PolicySet,
    /// The Kubernetes pod network, whose endpoints are always named with their namespace.
    pub pod_network: Option<Vni>,
    /// The names of the local endpoints other than gateways.
    pub local: BTreeMap<(Vni, MacAddr), String>,
    /// The results of [`Self::look_up`].
    pub owners: BTreeMap<(Vni, IpAddr), Owner>,
    /// The DNS names of the addresses to which local endpoints connect.
    pub names: BTreeMap<(Vni, MacAddr, IpAddr), AddressNames>,
    /// The addresses of all nodes. They are indexed only if an address has no other owner.
    nodes: OnceCell<BTreeMap<IpAddr, NodeId>>,
}

impl DenialResolver {
    /// Returns a resolver that knows no endpoints.
    pub fn new(view: Arc<ClusterView>, policies: PolicySet) -> Self {
        Self {
            view,
            policies,
            pod_network: None,
            local: BTreeMap::new(),
            owners: BTreeMap::new(),
            names: BTreeMap::new(),
            nodes: OnceCell::new(),
        }
    }

    /// Copies the policies and the names of the local endpoints.
    pub fn from_machine(machine: &NodeMachine, view: Arc<ClusterView>) -> Self {
        let local = machine.endpoints().iter().filter(|it| it.has_policies());
        Self {
            pod_network: machine
                .services()
                .orchestrated()
                .map(|it| it.cluster_ip_rules.vni),
            local: local
                .map(|it| ((it.vni, it.mac), it.name.clone()))
                .collect(),
            ..Self::new(view, machine.policies().set().clone())
        }
    }

    /// Records the endpoints, gateways and ClusterIP services that have these addresses.
    pub fn look_up(&mut self, machine: &NodeMachine, addresses: &[(Vni, IpAddr)]) {
        for &(vni, address) in addresses {
            let owner = match machine.lookup().endpoint_by_address(vni, address) {
                Some(it) if it.is_gateway && it.identity.is_none() => Some(Owner::Node(it.node)),
                Some(it) => Some(Owner::Endpoint {
                    name: it.name,
                    mac: it.mac,
                }),
                None => machine.services().orchestrated().and_then(|state| {
                    let service = state.services.at((vni, address)).next()?;
                    // A node and several Services can share an external address.
                    let is_cluster_ip = !state.is_external_address((vni, address));
                    is_cluster_ip.then(|| Owner::Service(service.name.clone()))
                }),
            };
            self.owners.extend(owner.map(|it| ((vni, address), it)));
        }
    }

    pub fn owner(&self, vni: Vni, address: IpAddr) -> Option<Owner> {
        let node = || {
            self.node_addresses()
                .get(&address)
                .copied()
                .map(Owner::Node)
        };
        self.owners.get(&(vni, address)).cloned().or_else(node)
    }

    fn node_addresses(&self) -> &BTreeMap<IpAddr, NodeId> {
        self.nodes.get_or_init(|| {
            let mut nodes = BTreeMap::new();
            for (id, peer) in &self.view.peers {
                let addresses = peer.contact.vteps.iter().chain([peer.contact.control.ip()]);
                nodes.extend(addresses.map(|address| (address, *id)));
            }
            nodes
        })
    }

    pub fn identity(&self, vni: Vni, mac: MacAddr) -> Option<&Identity> {
        self.policies.identities.get(&(vni, mac)).map(Arc::as_ref)
    }

    /// Returns the mode of a local endpoint.
    pub fn mode(&self, vni: Vni, mac: MacAddr) -> PolicyMode {
        let namespace = self.identity(vni, mac).map(|it| it.namespace.as_str());
        self.policies.modes.of(vni, namespace)
    }

    /// Whether the policies isolate a local endpoint in this direction.
    pub fn is_isolated(&self, vni: Vni, mac: MacAddr, direction: PolicyDirection) -> bool {
        (self.policies).isolates(vni, self.identity(vni, mac), direction)
    }

    /// Returns the reason why a local endpoint is isolated in this direction.
    pub fn cause(&self, vni: Vni, mac: MacAddr, direction: PolicyDirection) -> DenialCause {
        if !self.local.contains_key(&(vni, mac)) || !self.is_isolated(vni, mac, direction) {
            return DenialCause::Outdated;
        }
        let identity = self.identity(vni, mac);
        let Some(identity) = identity.filter(|it| self.policies.can_select(vni, it)) else {
            return DenialCause::UnknownIdentity;
        };
        let selecting = self.policies.selecting(vni, identity);
        let isolating = selecting.filter(|(_, it)| it.rules(direction).is_some());
        let mut names: Vec<String> = isolating.map(|(id, _)| id.to_string()).collect();
        // Policies for different networks or from different sources can have the same name.
        names.dedup();
        DenialCause::Policies(names)
    }

    /// Applies the rules in `set` to a pair's connection. `names` are those of the remote address.
    pub fn rule_on(
        &self,
        set: &PolicySet,
        pair: &DeniedPair,
        (protocol, port): (u8, u16),
        names: &[String],
    ) -> Ruling {
        let vni = pair.vni;
        let peer = match self.owners.get(&(vni, pair.remote)) {
            Some(Owner::Endpoint { mac, .. }) => Some(self.identity(vni, *mac)),
            _ => None,
        };
        let own = End {
            address: pair.local,
            identity: self.identity(vni, pair.mac),
        };
        let other = End {
            address: pair.remote,
            identity: peer.flatten(),
        };
        let (source, destination) = match pair.direction {
            PolicyDirection::Ingress => (other, own),
            PolicyDirection::Egress => (own, other),
        };
        let network = self.view.networks.get(&vni);
        let context = PeerContext {
            subnets: &Vec::from_iter(network.iter().flat_map(|it| it.prefixes())),
            replicates: network.is_some_and(|it| it.replicate),
            is_pending: peer == Some(None),
            names,
        };
        let connection = Connection {
            vni,
            source,
            destination,
            protocol,
            port,
        };
        set.rule_on(context, &connection, pair.direction)
    }

    /// Narrows the policies that affect an endpoint to those that deny one connection. Without
    /// ClusterNetworkPolicies, the two are the same.
    fn refine(&self, (pair, target): &DenialKey, cause: DenialCause) -> DenialCause {
        let (DenialCause::Policies(_), DeniedTarget::Port { protocol, port }, Some(_)) =
            (&cause, *target, self.policies.cluster_wide().next())
        else {
            return cause;
        };
        // A name can only allow, so no name has matched a denied connection.
        match self
            .rule_on(&self.policies, pair, (protocol, port), &[])
            .decision
        {
            Decision::Rejected { policy: id, rule } => {
                let policy = &self.policies.policies[&id];
                let rules = policy.rules(pair.direction).unwrap_or_default();
                DenialCause::Rule(TieredRule {
                    policy: id.to_string(),
                    tier: policy
                        .cluster
                        .as_ref()
                        .map(|it| it.tier)
                        .unwrap_or_default(),
                    number: rule + 1,
                    name: rules[rule].name.to_string(),
                })
            }
            Decision::Denied { isolating } => {
                let mut names = Vec::from_iter(isolating.iter().map(ToString::to_string));
                names.dedup();
                DenialCause::Policies(names)
            }
            Decision::NotIsolated | Decision::Allowed { .. } => cause,
        }
    }

    /// Names a denial, given its [cause](Self::cause). Returns `None` if its network no longer exists.
    pub fn resolve(&self, (pair, target): DenialKey, cause: DenialCause) -> Option<Denial> {
        let (vni, mac) = (pair.vni, pair.mac);
        let network = self.view.networks.get(&vni)?.name.to_string();
        // The local address may be link-local, multicast, or in a subnet that the endpoint routes.
        let name = self.local.get(&(vni, mac)).cloned();
        let local = self.end(
            vni,
            pair.local,
            name.map(|name| Owner::Endpoint { name, mac }),
        );
        let mut remote = self.end(vni, pair.remote, self.owner(vni, pair.remote));
        if remote.name.is_none()
            && let Some(known) = self.names.get(&(vni, mac, pair.remote))
        {
            remote.name = Some(known.latest.clone());
            remote.has_dns_name = true;
        }
        let (source, destination) = match pair.direction {
            PolicyDirection::Ingress => (remote, local),
            PolicyDirection::Egress => (local, remote),
        };
        Some(Denial {
            vni,
            network,
            source,
            destination,
            target,
            direction: pair.direction,
            mode: pair.mode(),
            cause: self.refine(&(pair, target), cause),
        })
    }

    fn end(&self, vni: Vni, address: IpAddr, owner: Option<Owner>) -> DeniedEnd {
        let (name, endpoint, workload) = match owner {
            Some(Owner::Endpoint { name, mac }) if !name.is_empty() => {
                let identity = self.identity(vni, mac);
                let namespace = identity.map(|it| it.namespace.as_str());
                let qualify = |name: &str| match namespace {
                    Some(it) if it != DEFAULT_NAMESPACE || self.pod_network == Some(vni) => {
                        format!("{it}/{name}")
                    }
                    _ => name.to_owned(),
                };
                let workload = identity.and_then(application).map(qualify);
                (Some(qualify(&name)), Some(name), workload)
            }
            Some(Owner::Node(node)) => {
                let name = self.view.peers.get(&node).map(|it| it.name.to_string());
                (name, None, None)
            }
            Some(Owner::Service(name)) => (Some(name), None, None),
            Some(Owner::Endpoint { .. }) | None => (None, None, None),
        };
        let workload = workload.or_else(|| name.clone());
        DeniedEnd {
            address,
            name,
            endpoint,
            workload: workload.unwrap_or_else(|| UNKNOWN_WORKLOAD.to_owned()),
            has_dns_name: false,
        }
    }
}

fn application(identity: &Identity) -> Option<&str> {
    let mut values = WORKLOAD_LABELS
        .iter()
        .filter_map(|it| identity.labels.get(it));
    values.find(|it| !it.is_empty() && !is_hashed(it))
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, id, vni};
    use overlay_policy::identity::NAMESPACE_LABEL;

    use super::{
        super::{
            batch::decode_key,
            testing::{self, DB_MAC, WEB, WEB_MAC, map_key},
        },
        *,
    };

    fn denial_from(resolver: &DenialResolver, remote: IpAddr) -> Option<Denial> {
        let (mut pair, target) = decode_key(&map_key(5432)).unwrap();
        pair.remote = remote;
        resolver.resolve((pair, target), DenialCause::Outdated)
    }

    #[test]
    fn remote_end_is_named_as_endpoint_gateway_node_service_or_address() {
        let mut resolver = testing::resolver();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        resolver.owners.extend([
            ((vni(BLUE), address("10.0.3.1")), Owner::Node(id(3))),
            (
                (vni(BLUE), address("10.96.0.1")),
                Owner::Service("api".into()),
            ),
        ]);
        for (remote, name, workload) in [
            ("10.0.2.2", "web", "frontend"),
            ("10.0.3.1", "node-3", "node-3"),
            ("192.0.2.4", "node-4", "node-4"),
            ("10.96.0.1", "api", "api"),
            ("198.51.100.7", "198.51.100.7", UNKNOWN_WORKLOAD),
        ] {
            let denial = denial_from(&resolver, address(remote)).unwrap();
            assert_eq!(denial.source.to_string(), name);
            assert_eq!(denial.source.workload, workload);
            assert_eq!(denial.destination.to_string(), "db");
        }
    }

    #[test]
    fn pods_and_endpoints_outside_the_default_namespace_are_named_with_their_namespace() {
        let mut resolver = testing::resolver();
        let identity = Arc::new(Identity::from_labels([(NAMESPACE_LABEL, "shop")]));
        (resolver.policies.identities).insert((vni(BLUE), WEB_MAC), identity);
        let source = denial_from(&resolver, WEB).unwrap().source;
        assert_eq!(source.to_string(), "shop/web");
        assert_eq!(source.workload, "shop/web");
        assert_eq!(source.endpoint.as_deref(), Some("web"));
        resolver.pod_network = Some(vni(BLUE));
        let destination = denial_from(&resolver, WEB).unwrap().destination;
        assert_eq!(destination.to_string(), "default/db");
    }

    #[test]
    fn cause_distinguishes_policies_unknown_labels_and_removed_objects() {
        let mut resolver = testing::resolver();
        let ingress = |it: &DenialResolver| it.cause(vni(BLUE), DB_MAC, PolicyDirection::Ingress);
        let policies = DenialCause::Policies(vec!["default/db".into()]);
        assert_eq!(ingress(&resolver), policies);
        let egress = resolver.cause(vni(BLUE), DB_MAC, PolicyDirection::Egress);
        assert_eq!(egress, DenialCause::Outdated);
        resolver.policies.identities.clear();
        assert_eq!(ingress(&resolver), DenialCause::UnknownIdentity);
        assert!(!resolver.is_isolated(vni(BLUE), DB_MAC, PolicyDirection::Egress));
        resolver.local.clear();
        assert_eq!(ingress(&resolver), DenialCause::Outdated);
    }

    #[test]
    fn denial_in_a_removed_network_is_not_named() {
        let mut resolver = testing::resolver();
        Arc::make_mut(&mut resolver.view)
            .networks
            .remove(&vni(BLUE));
        assert_eq!(denial_from(&resolver, WEB), None);
    }
}
