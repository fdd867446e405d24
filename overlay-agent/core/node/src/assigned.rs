//! Decides when this node uses an [assigned](overlay_endpoint::assigned) address without a lease, and
//! which nodes it checks for absence.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    assigned::{has_assigned_addresses, lease_holder, network_of_assigned},
    attach::EndpointRequest,
    claims::RejectionReason,
    gateway::is_gateway_of,
};
use overlay_primitives::time::Instant;

use crate::policies::lookup::EndpointLookup;

/// The assigned addresses that have several users, or a user without the lease.
struct Disputes {
    /// The nodes that compete for an address.
    rivals: BTreeSet<NodeId>,
    /// The addresses of accepted endpoints that are not leased to the endpoint's node.
    unleased: Vec<(Vni, IpAddr)>,
}

impl Disputes {
    fn involve(&self, view: &ClusterView, node: NodeId) -> bool {
        let is_holder = |&(vni, address): &(Vni, IpAddr)| view.is_leased_to(&node, vni, address);
        self.rivals.contains(&node) || self.unleased.iter().any(is_holder)
    }
}

impl EndpointLookup<'_> {
    /// Whether a gateway, or an endpoint of a node that is up, has an address of `request`. The
    /// other nodes would ignore a new endpoint without a lease at that address.
    pub(crate) fn is_address_defended(self, request: &EndpointRequest) -> bool {
        let view = &self.shared.view;
        network_of_assigned(view, request).is_some_and(|vni| {
            let addresses = request.addresses.iter();
            let mut users = addresses.filter_map(|it| self.remote.accepted.by_address(vni, *it));
            users.any(|(node, it)| self.is_up(*node) || is_gateway_of(view, node, it.mac))
        })
    }

    /// Returns the assigned addresses of local endpoints that are leased to another node, each with
    /// that node.
    pub fn addresses_to_take_over(self) -> Vec<(Vni, IpAddr, NodeId)> {
        let view = &self.shared.view;
        let with_holder = |(vni, address)| Some((vni, address, lease_holder(view, vni, address)?));
        self.unleased_assigned().filter_map(with_holder).collect()
    }

    /// Returns the nodes to which this node must connect now in order to learn whether they are
    /// absent. The list is empty while every address has its lease and no rival.
    pub fn absence_suspects(self, now: Instant) -> Vec<(NodeId, SocketAddr)> {
        let (view, absences) = (&self.shared.view, &self.remote.absences);
        let disputes = self.disputes();
        let mut suspects = disputes.rivals.clone();
        // The leader moves the lease of an absent node, even if no endpoint of that node is known.
        if self.shared.is_manager(&view.node) {
            let holder_of = |&(vni, address): &(Vni, IpAddr)| lease_holder(view, vni, address);
            suspects.extend(disputes.unleased.iter().filter_map(holder_of));
        }
        suspects.retain(|it| *it != view.node && !self.is_up(*it));
        suspects.extend(absences.suspects());
        // A node without a dispute gets a last connection, whose result ends the suspicion.
        suspects.retain(|it| {
            !absences.is_backing_off(it, now) || self.is_up(*it) || !disputes.involve(view, *it)
        });
        let with_address = |node| Some((node, self.shared.control_address(&node)?));
        suspects.into_iter().filter_map(with_address).collect()
    }

    /// Whether the absence of `node` can decide who gets an address or a lease.
    pub(crate) fn is_absence_relevant(self, node: NodeId) -> bool {
        self.remote.absences.is_unverified(&node)
            || self.disputes().involve(&self.shared.view, node)
    }

    fn disputes(self) -> Disputes {
        let view = &self.shared.view;
        let mut rivals = BTreeSet::new();
        for rejected in self.remote.rejections.all() {
            match rejected.reason {
                RejectionReason::AddressUsed(_, winner) => rivals.extend([rejected.owner, winner]),
                // The owner would win the address back if this node forgot its absence.
                RejectionReason::Replaced(_) => rivals.extend([rejected.owner]),
                _ => {}
            }
        }
        let mut unleased = Vec::from_iter(self.unleased_assigned());
        for owner in &self.remote.unleased_owners {
            let endpoints = self.remote.accepted.endpoints_of(owner).iter();
            for endpoint in endpoints.filter(|it| has_assigned_addresses(view, it.vni)) {
                let addresses = endpoint.ips.iter().map(|it| (endpoint.vni, *it));
                unleased.extend(addresses.filter(|(vni, it)| !view.is_leased_to(owner, *vni, *it)));
            }
        }
        Disputes { rivals, unleased }
    }

    /// Iterates over the assigned addresses of local containers that are not leased to this node.
    fn unleased_assigned(self) -> impl Iterator<Item = (Vni, IpAddr)> {
        let view = &self.shared.view;
        let endpoints = self.local.endpoints.iter();
        endpoints
            .filter(move |it| !it.is_gateway() && has_assigned_addresses(view, it.vni))
            .flat_map(|it| it.addresses.iter().map(|(address, _)| (it.vni, *address)))
            .filter(move |(vni, address)| !view.is_leased_to(&view.node, *vni, *address))
    }

    fn is_up(self, node: NodeId) -> bool {
        self.shared.gossip.membership().is_up(node)
    }
}
