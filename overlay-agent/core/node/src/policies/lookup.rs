//! Finds local and remote endpoints together with their identities.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use overlay_cluster::{id::NodeId, rows::RowSubject};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    gateway::is_gateway_of, identity_row::Assembly, owner_table::LookupKey, row::EndpointAttributes,
};
use overlay_gossip::record::{EndpointRecord, RecordBody};
use overlay_policy::{Identity, link_scope::link_local_owner};
use overlay_primitives::address::port::PublishedPort;

use super::{
    PolicyTracker,
    identities::{gossiped_identity, remote_endpoint},
};
use crate::{
    floating::FloatingAddresses,
    local_endpoints::{
        OwnEndpoints,
        attributes::{PORTS_GROUP, attributes_from_row},
        identity::local_identity,
    },
    remote_endpoints::RemoteEndpoints,
    shared::SharedState,
};

/// A local or remote endpoint, as policies see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyEndpoint {
    pub vni: Vni,
    pub mac: MacAddr,
    /// Empty for a remote endpoint whose record has not arrived since the agent started.
    pub name: String,
    pub node: NodeId,
    pub addresses: Vec<IpAddr>,
    pub is_gateway: bool,
    /// `None` for a gateway, and if the identity is unknown.
    pub identity: Option<Arc<Identity>>,
}

/// Read-only access to the local and remote endpoints.
#[derive(Clone, Copy)]
pub struct EndpointLookup<'a> {
    pub(crate) shared: &'a SharedState,
    pub(crate) local: &'a OwnEndpoints,
    pub(crate) remote: &'a RemoteEndpoints,
    pub(crate) policies: &'a PolicyTracker,
    pub(crate) floating: &'a FloatingAddresses,
}

impl<'a> EndpointLookup<'a> {
    /// Returns the networks in which this node has endpoints.
    pub fn hosted_networks(self) -> BTreeSet<Vni> {
        self.local.hosted_networks(&self.shared.view)
    }

    /// Returns the identity of a local or remote endpoint, even if no policy exists.
    pub fn identity(self, vni: Vni, mac: MacAddr) -> Option<Arc<Identity>> {
        if self.policies.identities.covers(vni) {
            return self.policies.set.identities.get(&(vni, mac)).cloned();
        }
        if let Some(endpoint) = self.local_endpoint_by_mac(vni, mac) {
            return local_identity(endpoint).map(Arc::new);
        }
        let (owner, record) = remote_endpoint(self.remote, (vni, mac))?;
        match gossiped_identity(self.shared, owner, record) {
            Assembly::Complete(identity) => Some(Arc::new(identity)),
            Assembly::Incomplete | Assembly::Missing => None,
        }
    }

    /// Returns the endpoint that has `address`, as its own, floating or link-local address.
    pub fn endpoint_by_address(self, vni: Vni, address: IpAddr) -> Option<PolicyEndpoint> {
        let holder = || {
            let mut claims = self.floating_claims().into_iter();
            Some(
                claims
                    .find(|it| it.vni == vni && it.address == address)?
                    .mac,
            )
        };
        let mac = link_local_owner(address).or_else(|| self.mac_of(vni, address));
        self.policy_endpoint(vni, mac.or_else(holder)?)
    }

    /// Returns the endpoints that have `name` as their name or as an alias, sorted by MAC address.
    /// Letter case is ignored, as in DNS.
    pub fn endpoints_by_name(self, vni: Vni, name: &str) -> Vec<PolicyEndpoint> {
        let is_match = |network: Vni, it: &str| network == vni && it.eq_ignore_ascii_case(name);
        let key = LookupKey::Name(vni, name);
        let mut macs = BTreeSet::new();
        let local = self.local.endpoints.iter();
        macs.extend(
            local
                .filter(|it| is_match(it.vni, &it.name))
                .map(|it| it.mac),
        );
        let remote = self
            .remote
            .accepted
            .candidates(key)
            .flat_map(|(_, all)| all);
        macs.extend(
            remote
                .filter(|it| is_match(it.vni, &it.name))
                .map(|it| it.mac),
        );
        let remote_aliases = self.remote.aliases.candidates(key).flat_map(|(_, all)| all);
        let aliases = self.local.aliases.iter().chain(remote_aliases);
        let aliases = aliases.filter(|it| is_match(it.vni, &it.name));
        macs.extend(aliases.filter_map(|it| self.mac_of(vni, *it.addresses.first()?)));
        let endpoints = macs.into_iter().map(|mac| self.policy_endpoint(vni, mac));
        endpoints.flatten().collect()
    }

    fn local_endpoint_by_mac(self, vni: Vni, mac: MacAddr) -> Option<&'a LocalEndpoint> {
        self.local
            .endpoints
            .iter()
            .find(|it| (it.vni, it.mac) == (vni, mac))
    }

    /// Returns the MAC address of the endpoint that has `address` as its own.
    fn mac_of(self, vni: Vni, address: IpAddr) -> Option<MacAddr> {
        let mut local = self.local.endpoints.iter().filter(|it| it.vni == vni);
        let local = local.find(|it| it.addresses.iter().any(|(own, _)| *own == address));
        let remote = || Some(self.remote.accepted.by_address(vni, address)?.1.mac);
        local.map(|it| it.mac).or_else(remote)
    }

    fn policy_endpoint(self, vni: Vni, mac: MacAddr) -> Option<PolicyEndpoint> {
        let identity = self.identity(vni, mac);
        if let Some(local) = self.local_endpoint_by_mac(vni, mac) {
            return Some(PolicyEndpoint {
                vni,
                mac,
                name: local.name.clone(),
                node: self.shared.view.node,
                addresses: local
                    .addresses
                    .iter()
                    .map(|(address, _)| *address)
                    .collect(),
                is_gateway: local.is_gateway(),
                identity,
            });
        }
        let (node, record) = remote_endpoint(self.remote, (vni, mac))?;
        Some(PolicyEndpoint {
            vni,
            mac,
            name: record.name.to_string(),
            node,
            addresses: record.ips.to_vec(),
            is_gateway: is_gateway_of(&self.shared.view, &node, mac),
            identity,
        })
    }

    /// Iterates over the ports that the endpoints of another node publish.
    pub fn published_ports_of(
        self,
        owner: NodeId,
    ) -> impl Iterator<Item = (&'a EndpointRecord, PublishedPort)> {
        let endpoints = self.remote.accepted.items_of(&owner).iter();
        endpoints.flat_map(move |it| {
            let ports = self
                .shared
                .read_groups(owner, (it.vni, it.mac), &[PORTS_GROUP])
                .ports;
            ports.into_iter().map(move |port| (it, port))
        })
    }

    /// Returns the gossiped labels and aliases of the endpoints of all nodes. If `network` is
    /// given, the result is limited to that network.
    pub fn endpoint_attributes(
        self,
        network: Option<Vni>,
    ) -> BTreeMap<(NodeId, Vni, MacAddr), EndpointAttributes> {
        let mut all: BTreeMap<_, EndpointAttributes> = BTreeMap::new();
        for (owner, body) in self.shared.gossip.store().live_records() {
            if let RecordBody::Row(row) = body
                && let RowSubject::Endpoint { vni, .. } = row.key.of
                && network.is_none_or(|network| network == vni)
                && let Some((vni, mac, attributes)) = attributes_from_row(&row)
            {
                let known = all.entry((owner, vni, mac)).or_default();
                *known = std::mem::take(known).merge(attributes);
            }
        }
        all
    }
}
