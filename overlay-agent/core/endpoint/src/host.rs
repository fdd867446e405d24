//! The options with which a host is a member of a network. They configure the host's
//! [gateway](crate::gateway).

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    names::Labels,
    replicated::state::ClusterState,
    rows::{
        ManagerRowValue, NodeRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use overlay_dataplane::{
    desired::{Exposure, LocalEndpoint},
    routing::HostForwarding,
};
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use crate::{attach::EndpointRequest, owned::SubnetGrant};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostOptions {
    /// `None` selects `host-NODE`.
    pub name: Option<String>,
    /// The requested addresses. The host keeps or gets an address in each other IP family.
    pub addresses: Vec<IpAddr>,
    pub labels: Labels,
    /// The subnets for which the host is the router.
    pub owns: Vec<IpNet>,
    /// Whether the machines in those subnets see a sender's overlay address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_snat: bool,
    /// The host's position among the routers of its subnets, lowest first. The leader reads it only from a
    /// [`HostAssignment`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router_rank: Option<u32>,
    /// The ranges that must contain another host's LAN for this host to route it. `None` accepts all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_routes: Option<Vec<IpNet>>,
    /// The [routes](crate::route) that the host's own connections use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<String>,
    pub enforce_policies: bool,
    /// Whether the guests on the host's bridges reach the network under the host's address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forward_bridges: bool,
    /// Whether the host resolves the network's names.
    pub dns: bool,
    /// Whether those names also resolve without a domain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dns_search: bool,
    /// Whether the options come from a [`HostAssignment`].
    pub is_assigned: bool,
}

impl HostOptions {
    pub fn accepts_route(&self, lan: IpNet) -> bool {
        let ranges = self.accept_routes.as_ref();
        ranges.is_none_or(|ranges| ranges.iter().any(|it| it.contains(&lan)))
    }

    /// Applies the options to the request for a gateway without options.
    pub fn apply(&self, mut request: EndpointRequest) -> EndpointRequest {
        let is_requested = |it: &IpAddr| {
            self.addresses
                .iter()
                .any(|own| own.is_ipv4() == it.is_ipv4())
        };
        request.addresses.retain(|it| !is_requested(it));
        request.addresses.extend(&self.addresses);
        EndpointRequest {
            name: self.name.clone().unwrap_or(request.name),
            labels: self.labels.clone(),
            exposed: Exposure {
                owns: self.owns.clone(),
                without_snat: self.no_snat,
                filters_host: self.enforce_policies,
                ..Exposure::default()
            },
            ..request
        }
    }

    pub const fn forwarding(&self) -> HostForwarding {
        match self.forward_bridges {
            true => HostForwarding::Bridges,
            false => HostForwarding::Translated,
        }
    }

    /// Whether `gateway` has these options, apart from its name and addresses.
    pub fn are_applied(&self, gateway: &LocalEndpoint) -> bool {
        gateway.labels == self.labels
            && gateway.exposed.owns == self.owns
            && gateway.exposed.without_snat == self.no_snat
            && gateway.exposed.filters_host == self.enforce_policies
    }
}

/// The gossip row in which a node lists the networks to which a command has attached its host with
/// options. Such a host prevents the removal of the network, as a container does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AttachedHost {
    pub networks: BTreeSet<Vni>,
}

impl RowValue for AttachedHost {
    const KIND: &'static str = "attached host";
}

impl NodeRowValue for AttachedHost {}

/// The row in which the managers make a node's host a member of a network. The row's name is the
/// network's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostAssignment {
    pub network: String,
    pub options: HostOptions,
}

impl RowValue for HostAssignment {
    const KIND: &'static str = "host endpoint";
}

impl ManagerRowValue for HostAssignment {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl HostAssignment {
    /// The first release that follows this row.
    pub const MIN_RELEASE: (u32, u32) = (0, 7);

    pub fn of_node(rows: &Rows, node: NodeId) -> impl Iterator<Item = Self> {
        let own = log::for_subject(rows, RowSubject::Node(node));
        let own = own.filter(|(key, _)| key.kind == Self::KIND);
        own.map(|(_, row)| row.fields.read())
    }

    /// Returns the assignment of `node` to the network `vni` in `rows`.
    pub fn in_network(log: &ClusterState, rows: &Rows, node: NodeId, vni: Vni) -> Option<Self> {
        let network = log.networks().get(vni).ok()?;
        Self::of_node(rows, node).find(|it| it.network == network.name.as_str())
    }

    /// Whether the managers have assigned the subnet of `grant` to the host of `node`.
    pub fn lists_grant(log: &ClusterState, rows: &Rows, node: NodeId, grant: &SubnetGrant) -> bool {
        Self::in_network(log, rows, node, grant.network)
            .is_some_and(|it| it.options.owns.contains(&grant.subnet))
    }

    pub fn to_row_write(&self, rows: &Rows, node: NodeId) -> RowWrite {
        RowWrite::set(rows, RowSubject::Node(node), &self.network, self)
    }

    pub fn removal(rows: &Rows, node: NodeId, network: &str) -> RowWrite {
        let key = RowKey::new::<Self>(RowSubject::Node(node), network);
        let version = rows.get(&key).map_or(0, |row| row.version);
        RowWrite {
            expected_versions: [(key.clone(), version)].into(),
            rows: [(key, None)].into(),
        }
    }
}
