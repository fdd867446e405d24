//! Addresses that an orchestrator assigns. An endpoint can use such an address before the managers
//! have leased it to the endpoint's node, so that a task starts while the managers are down.
//!
//! Without a lease, several nodes can announce one address. `contest` chooses among them, and
//! [`absence`] determines which of them have stopped running.

pub mod absence;
pub(crate) mod contest;

use std::net::IpAddr;

use overlay_cluster::{
    id::NodeId,
    network::{floating::floating_by_address, origin::is_orchestrated, rules::RuleSubject},
    replicated::view::ClusterView,
};
use overlay_ebpf::abi::Vni;
use overlay_service::index::ServiceIndex;

use self::absence::Absences;
use crate::attach::EndpointRequest;

/// The first release that accepts an endpoint without a lease.
const MIN_RELEASE: (u32, u32) = (0, 7);

/// The inputs of a validation that concern only assigned addresses.
#[derive(Debug, Clone, Copy)]
pub struct AssignedContext<'a> {
    /// The index of the services in the view.
    pub services: &'a ServiceIndex,
    pub absences: &'a Absences,
}

impl AssignedContext<'_> {
    /// Whether the managers have given `address` to a service or a floating address.
    pub(crate) fn is_virtual(self, view: &ClusterView, vni: Vni, address: IpAddr) -> bool {
        self.services.at((vni, address)).next().is_some()
            || floating_by_address(&view.rows, vni, address).is_some()
    }
}

/// Whether an orchestrator assigns the addresses of network `vni`.
pub fn has_assigned_addresses(view: &ClusterView, vni: Vni) -> bool {
    view.networks.get(&vni).is_some_and(is_orchestrated)
}

/// Whether `node` may use addresses of network `vni` that are not leased to it.
///
/// A view lacks the labels of other nodes. If the network has constraints on node labels, only a
/// lease in that network proves that the managers admit `node`.
pub fn may_skip_lease(view: &ClusterView, node: &NodeId, vni: Vni) -> bool {
    let is_admitted = || {
        let blocks = view.leases.get(node).and_then(|it| it.get(&vni));
        blocks.is_some_and(|it| !it.is_empty())
    };
    view.networks.get(&vni).is_some_and(|network| {
        let mut rules = network.rules.iter();
        is_orchestrated(network)
            && (rules.all(|it| it.subject() != RuleSubject::Node) || is_admitted())
    })
}

/// Whether every member accepts an assigned address without a lease, and can move that lease as the
/// leader. The cost grows with the number of nodes.
pub fn all_members_accept_unleased(view: &ClusterView) -> bool {
    let mut members = view.peers.values();
    members.all(|it| it.contact.software.release() >= Some(MIN_RELEASE))
}

/// Returns the VNI of the request's network if this node may attach the endpoint without a lease.
/// The request must come from an orchestrator, and must carry all its addresses.
pub fn network_of_assigned(view: &ClusterView, request: &EndpointRequest) -> Option<Vni> {
    let mut networks = view.networks.values();
    let network = networks.find(|it| it.name.as_str() == request.network)?;
    let is_complete = request.all_addresses || request.addresses.len() == network.subnets.len();
    let is_assigned = request.managed && is_complete;
    (is_assigned && may_skip_lease(view, &view.node, network.vni)).then_some(network.vni)
}

/// Returns the node to which `address` is leased. The cost grows with the number of nodes.
pub fn lease_holder(view: &ClusterView, vni: Vni, address: IpAddr) -> Option<NodeId> {
    let mut holders = view.leases.keys().copied();
    holders.find(|holder| view.is_leased_to(holder, vni, address))
}
