//! Finds the addresses that the leader must not lease, because an endpoint uses them without a
//! lease.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{
    id::NodeId,
    replicated::{state::ClusterState, view::ViewVersion},
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::owner_table::OwnerLists;
use overlay_gossip::record::EndpointRecord;

use crate::policies::lookup::EndpointLookup;

/// A snapshot of the addresses that one node knows to be in use.
#[derive(Debug, Clone)]
pub struct AddressUse {
    version: ViewVersion,
    node: NodeId,
    absent: BTreeSet<NodeId>,
    local: Vec<(Vni, IpAddr)>,
    remote: OwnerLists<EndpointRecord>,
    /// The nodes whose endpoints may have an address that is not leased at `version`.
    uncertain: BTreeSet<NodeId>,
}

impl EndpointLookup<'_> {
    pub fn address_use(self) -> AddressUse {
        let local = self.local.endpoints.iter();
        let local = local.flat_map(|it| it.addresses.iter().map(|(ip, _)| (it.vni, *ip)));
        let absences = &self.remote.absences;
        AddressUse {
            version: self.shared.view.version,
            node: self.shared.view.node,
            absent: absences
                .suspects()
                .filter(|it| absences.is_absent(it))
                .collect(),
            local: local.collect(),
            remote: self.remote.accepted.lists().clone(),
            uncertain: &self.remote.unleased_owners | self.remote.validation.owners(),
        }
    }

    /// Returns the addresses of all local and remote endpoints in a network.
    pub fn used_addresses(self, network: Vni) -> BTreeSet<IpAddr> {
        self.address_use().addresses(network, None)
    }

    /// Whether a local or remote endpoint in a network has one of `addresses`.
    pub fn uses_any(self, network: Vni, addresses: &[IpAddr]) -> bool {
        let own = self.local.endpoints.iter().filter(|it| it.vni == network);
        let mut own = own.flat_map(|endpoint| &endpoint.addresses);
        let is_remote =
            |address: &IpAddr| self.remote.accepted.by_address(network, *address).is_some();
        own.any(|(address, _)| addresses.contains(address)) || addresses.iter().any(is_remote)
    }
}

impl AddressUse {
    /// Returns the used addresses in `network` that may have no lease in `log`.
    pub fn possibly_unleased(&self, log: &ClusterState, network: Vni) -> BTreeSet<IpAddr> {
        self.addresses(network, log.lease_changes_since(self.version))
    }

    /// Returns the nodes from which `claimant` may take the lease of `address`: the absent nodes, if
    /// an accepted endpoint of `claimant` has the address.
    pub fn absent_nodes_for(
        &self,
        claimant: NodeId,
        vni: Vni,
        address: IpAddr,
    ) -> BTreeSet<NodeId> {
        let mut remote = self
            .remote
            .get(&claimant)
            .into_iter()
            .flat_map(|it| it.iter());
        let is_used = match claimant == self.node {
            true => self.local.contains(&(vni, address)),
            false => remote.any(|it| it.vni == vni && it.ips.contains(&address)),
        };
        self.absent.iter().copied().filter(|_| is_used).collect()
    }

    /// `changed` holds the nodes whose leases have changed since the snapshot, or is `None` if they
    /// are unknown.
    pub(super) fn addresses(
        &self,
        vni: Vni,
        changed: Option<BTreeSet<NodeId>>,
    ) -> BTreeSet<IpAddr> {
        let changed = changed.unwrap_or_else(|| self.remote.keys().copied().collect());
        let owners = changed.union(&self.uncertain);
        let endpoints = owners
            .filter_map(|it| self.remote.get(it))
            .flat_map(|it| it.iter());
        let remote = endpoints.filter(|it| it.vni == vni).flat_map(|it| &it.ips);
        let local = self.local.iter().filter(|it| it.0 == vni).map(|it| &it.1);
        local.chain(remote).copied().collect()
    }
}
