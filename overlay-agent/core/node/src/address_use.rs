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

use super::NodeMachine;

/// A snapshot of the addresses that one node knows to be in use.
#[derive(Debug, Clone)]
pub struct AddressUse {
    version: ViewVersion,
    local: Vec<(Vni, IpAddr)>,
    remote: OwnerLists<EndpointRecord>,
    /// The nodes whose endpoints may have an address that is not leased at `version`.
    uncertain: BTreeSet<NodeId>,
}

impl NodeMachine {
    pub fn address_use(&self) -> AddressUse {
        let local = self.endpoints.iter();
        let local = local.flat_map(|it| it.addresses.iter().map(|(ip, _)| (it.vni, *ip)));
        AddressUse {
            version: self.view.version,
            local: local.collect(),
            remote: self.accepted.lists().clone(),
            uncertain: &self.unleased_owners | self.validation.owners(),
        }
    }
}

impl AddressUse {
    /// Returns the used addresses in `network` that may have no lease in `log`.
    pub fn possibly_unleased(&self, log: &ClusterState, network: Vni) -> BTreeSet<IpAddr> {
        self.addresses(network, log.lease_changes_since(self.version))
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
