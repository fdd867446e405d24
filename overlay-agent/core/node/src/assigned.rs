//! Decides when this node uses an [assigned](overlay_endpoint::assigned) address without a lease, and
//! which nodes it checks for absence.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    assigned::{has_assigned_addresses, lease_holder, network_of_assigned},
    attach::EndpointRequest,
    claims::RejectionReason,
    gateway::is_gateway_of,
};

use crate::policies::lookup::EndpointLookup;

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

    /// Returns the nodes to which this node must connect in order to learn whether they are absent.
    /// The list is empty while every address has its lease and no rival.
    pub fn absence_suspects(self) -> Vec<(NodeId, SocketAddr)> {
        let view = &self.shared.view;
        let mut suspects = BTreeSet::new();
        for rejected in self.remote.rejections.all() {
            if let RejectionReason::AddressUsed(_, winner) = rejected.reason {
                suspects.extend([rejected.owner, winner]);
            }
        }
        // The leader moves the lease of an absent node, even if no endpoint of that node is known.
        if self.shared.is_manager(&view.node)
            && (!self.remote.unleased_owners.is_empty()
                || self.unleased_assigned().next().is_some())
        {
            let holders = view.leases.iter().filter(|(_, leases)| {
                let mut networks = leases.keys();
                networks.any(|vni| has_assigned_addresses(view, *vni))
            });
            suspects.extend(holders.map(|(node, _)| *node));
        }
        suspects.retain(|it| *it != view.node && !self.is_up(*it));
        suspects.extend(self.remote.absences.suspects());
        let with_address = |node| Some((node, self.shared.control_address(&node)?));
        suspects.into_iter().filter_map(with_address).collect()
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
