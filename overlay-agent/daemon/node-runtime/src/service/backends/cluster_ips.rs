//! Describes Kubernetes Services in the API's terms.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use overlay_api::service::{KubernetesService, Service, ServiceBackend};
use overlay_cluster::id::NodeId;
use overlay_dataplane::{
    cluster_ips::BackendCondition, routing::OrchestratorServices, step::mapped_ip,
};
use overlay_ebpf::abi::{ServiceKey, Vni};
use overlay_kernel::bpf::{BpfError, PinnedBpf};
use overlay_node::NodeMachine;
use overlay_primitives::{address::service_port::ServicePort, diagnostic::ProblemCode};
use overlay_service::{
    backends::BackendState,
    cluster_ip_listing::{self, ListedService},
    row::{Affinity, Preference},
    selection::BackendReason,
};

use super::{BackendMonitor, ConnectionCounts};

/// The names of the node and of the endpoint that have an address. A node's own address has no
/// endpoint name.
type Owners = HashMap<IpAddr, (String, String)>;

impl BackendMonitor {
    /// Describes the Kubernetes Services whose `NAMESPACE/NAME` matches `filter`.
    pub fn cluster_ip_services(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&str) -> bool,
    ) -> Result<Vec<Service>, BpfError> {
        let Some(state) = self.orchestrator_services() else {
            return Ok(Vec::new());
        };
        let (view, outcome) = (self.machine.view(), self.machine.outcome());
        let vni = state.cluster_ip_rules.vni;
        let Some(network) = view.networks.get(&vni) else {
            return Ok(Vec::new());
        };
        let is_full =
            (outcome.problems.iter()).any(|it| it.code == ProblemCode::SERVICE_PORTS_FULL);
        let installed = is_full.then(|| self.installed_ports()).transpose()?;
        let fits = |address: IpAddr, port: &ServicePort| {
            let key = ServiceKey {
                address: mapped_ip(address),
                vni: vni.get(),
                port: port.port.get(),
                protocol: port.protocol.number().into(),
            };
            installed.as_ref().is_none_or(|all| all.contains(&key))
        };
        let listed = cluster_ip_listing::list(&state, &outcome.local_addresses, fits);
        let listed = Vec::from_iter(listed.filter(|it| filter(it.name)));
        let backends = listed.iter().flat_map(|it| it.backends.keys().copied());
        let backends: HashSet<_> = backends.collect();
        let owners = self
            .machine
            .read(|machine| find_owners(machine, vni, &backends));
        let describe = |service: ListedService<'_>| {
            let (namespace, name) = service.name.split_once('/').unwrap_or_default();
            Service {
                backends: describe_backends(&service, vni, &owners, counts),
                name: service.name.to_owned(),
                network: network.name.to_string(),
                vni,
                addresses: service.addresses,
                ports: service.ports.into_iter().collect(),
                selector: Default::default(),
                affinity: match service.has_affinity {
                    true => Affinity::Client,
                    false => Affinity::None,
                },
                prefer: match service.prefers_zone {
                    true => Preference::Site,
                    false => Preference::Any,
                },
                published: Vec::new(),
                publish_on: Default::default(),
                health: Default::default(),
                kubernetes: Some(KubernetesService {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    delegated_ports: service.delegated_ports,
                }),
            }
        };
        Ok(listed.into_iter().map(describe).collect())
    }

    pub(super) fn orchestrator_services(&self) -> Option<OrchestratorServices> {
        self.machine
            .read(|machine| machine.services().orchestrated().cloned())
    }

    fn installed_ports(&self) -> Result<BTreeSet<ServiceKey>, BpfError> {
        let pinned = PinnedBpf::open(&self.pins)?;
        match pinned
            .as_ref()
            .and_then(|it| it.maps().service_maps.as_ref())
        {
            Some(maps) => Ok(maps.services.read()?.into_keys().collect()),
            None => Ok(BTreeSet::new()),
        }
    }
}

fn find_owners(machine: &NodeMachine, vni: Vni, addresses: &HashSet<IpAddr>) -> Owners {
    let view = machine.view();
    let mut owners = Owners::new();
    let mut add = |address: IpAddr, node: NodeId, endpoint: &str| {
        if addresses.contains(&address)
            && let Some(peer) = view.peers.get(&node)
        {
            owners.insert(address, (peer.name.to_string(), endpoint.to_owned()));
        }
    };
    for (node, peer) in &view.peers {
        for address in peer.contact.vteps.iter() {
            add(address, *node, "");
        }
    }
    let remote = machine.remote().accepted().endpoints();
    for (node, endpoint) in remote.filter(|(_, it)| it.vni == vni) {
        for address in &endpoint.ips {
            add(*address, *node, &endpoint.name);
        }
    }
    for endpoint in machine.endpoints().iter().filter(|it| it.vni == vni) {
        for (address, _) in &endpoint.addresses {
            add(*address, view.node, &endpoint.name);
        }
    }
    owners
}

/// Merges the IPv4 and IPv6 address of each pod into one backend. A backend that is not an endpoint
/// is named after its address.
fn describe_backends(
    service: &ListedService<'_>,
    vni: Vni,
    owners: &Owners,
    counts: &ConnectionCounts,
) -> Vec<ServiceBackend> {
    let mut by_owner: BTreeMap<(String, String), (Vec<IpAddr>, BackendCondition)> = BTreeMap::new();
    for (&address, &condition) in &service.backends {
        let (node, mut endpoint) = owners.get(&address).cloned().unwrap_or_default();
        if endpoint.is_empty() {
            endpoint = address.to_string();
        }
        let merged = by_owner.entry((node, endpoint));
        merged.or_insert((Vec::new(), condition)).0.push(address);
    }
    let mut backends = Vec::new();
    for ((node, endpoint), (addresses, condition)) in by_owner {
        let (reason, message) = explain(condition);
        backends.push(ServiceBackend {
            connections: counts.for_backend(vni, &service.addresses, &addresses),
            endpoint,
            node,
            addresses,
            state: reason.map_or(BackendState::Ready, BackendReason::state),
            reason,
            message: message.map(str::to_owned),
        });
    }
    backends
}

const fn explain(condition: BackendCondition) -> (Option<BackendReason>, Option<&'static str>) {
    match condition {
        BackendCondition::Ready => (None, None),
        BackendCondition::Excluded => (
            None,
            Some("the traffic policy or the topology hints exclude the pod on this node"),
        ),
        BackendCondition::Terminating => {
            (Some(BackendReason::Drained), Some("the pod is terminating"))
        }
        BackendCondition::NotReady => (
            Some(BackendReason::Unhealthy),
            Some("Kubernetes reports that the pod is not ready"),
        ),
    }
}
