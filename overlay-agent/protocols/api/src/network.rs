//! API types for creating, inspecting, updating and pruning networks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    log::settings::SubnetPool,
    names::{Labels, NetworkName, NodeName},
    network::{
        floating::floating_addresses,
        networks::{ClusterNetwork, NetworkRequest},
        origin::ENGINE_ADDRESSES_LABEL,
        rules::Rule,
    },
    replicated::state::ClusterState,
    rows::{RowSubject, log::for_subject},
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    address::subnet::{self as cluster_subnet, SubnetRequest},
    text::subnet,
};
use serde::{Deserialize, Serialize};

use super::{Time, endpoint::Endpoint};

/// Request body of `POST /v1/networks`. The response is a [`Network`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkCreate {
    pub name: NetworkName,
    /// The VNI to use. If `None`, the cluster allocates one.
    #[serde(default)]
    pub vni: Option<Vni>,
    #[serde(default)]
    pub encrypted: bool,
    /// Whether any API user may attach endpoints. If `false`, only orchestrators may.
    #[serde(default = "yes")]
    pub attachable: bool,
    /// Whether broadcast and multicast frames are sent to every node that has an endpoint in the
    /// network (head-end replication).
    #[serde(default)]
    pub replicate: bool,
    /// Maximum size of an inner IP packet in bytes. If `None`, it is derived from the underlay's
    /// MTU.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// The network's subnets, at most one per IP family. If empty, one is allocated from the
    /// cluster's pools.
    #[serde(default)]
    pub subnets: Vec<SubnetSpec>,
    #[serde(default, deserialize_with = "Rule::deserialize_new")]
    pub rules: Vec<Rule>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels: Labels,
}

const fn yes() -> bool {
    true
}

/// A requested subnet. Omitted fields get defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubnetSpec {
    #[serde(deserialize_with = "subnet::deserialize")]
    pub subnet: IpNet,
    /// The gateway address. Defaults to the subnet's first host address.
    #[serde(default)]
    pub gateway: Option<IpAddr>,
    /// The range from which endpoint addresses are allocated. Defaults to the whole subnet.
    #[serde(default, deserialize_with = "subnet::deserialize_option")]
    pub ip_range: Option<IpNet>,
    /// Prefix length of the address blocks that nodes lease.
    #[serde(default)]
    pub block_prefix: Option<u8>,
}

impl From<IpNet> for SubnetSpec {
    fn from(subnet: IpNet) -> Self {
        Self {
            subnet,
            gateway: None,
            ip_range: None,
            block_prefix: None,
        }
    }
}

impl From<SubnetSpec> for SubnetRequest {
    fn from(spec: SubnetSpec) -> Self {
        Self {
            net: spec.subnet,
            gateway: spec.gateway,
            range: spec.ip_range,
            block_prefix: spec.block_prefix,
        }
    }
}

impl From<NetworkCreate> for NetworkRequest {
    fn from(create: NetworkCreate) -> Self {
        Self {
            name: create.name,
            vni: create.vni,
            encrypted: create.encrypted,
            attachable: create.attachable,
            replicate: create.replicate,
            mtu: create.mtu,
            subnets: create.subnets.into_iter().map(Into::into).collect(),
            rules: create.rules,
            labels: create.labels,
        }
    }
}

/// A network, as listed by `GET /v1/networks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub name: NetworkName,
    pub vni: Vni,
    pub encrypted: bool,
    pub attachable: bool,
    pub replicate: bool,
    /// The configured MTU. `None` if it is derived from the underlay's MTU.
    #[serde(default)]
    pub mtu: Option<u32>,
    pub subnets: Vec<Subnet>,
    pub rules: Vec<Rule>,
    pub labels: Labels,
    pub created: Time,
}

/// A subnet of an existing network, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    pub subnet: IpNet,
    pub gateway: IpAddr,
    pub ip_range: IpNet,
    pub block_prefix: u8,
}

impl From<&cluster_subnet::Subnet> for Subnet {
    fn from(subnet: &cluster_subnet::Subnet) -> Self {
        Self {
            subnet: subnet.net(),
            gateway: subnet.gateway(),
            ip_range: subnet.range(),
            block_prefix: subnet.block_prefix(),
        }
    }
}

impl From<&ClusterNetwork> for Network {
    fn from(network: &ClusterNetwork) -> Self {
        Self {
            name: network.name.clone(),
            vni: network.vni,
            encrypted: network.encrypted,
            attachable: network.attachable,
            replicate: network.replicate,
            mtu: network.mtu,
            subnets: network.outer_subnets().iter().map(Subnet::from).collect(),
            rules: network.rules.clone(),
            labels: overlay_cluster::network::growth::without_subnet_labels(&network.labels),
            created: network.created.into(),
        }
    }
}

/// Response to `GET /v1/networks/{network}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDetail {
    #[serde(flatten)]
    pub network: Network,
    /// Free-form description set by an operator. Empty if none is set.
    #[serde(default)]
    pub description: String,
    /// The network's endpoints that this node knows about.
    pub endpoints: Vec<Endpoint>,
    /// The address blocks that each node has leased in the network.
    pub blocks: Vec<Blocks>,
}

/// Request body of `PATCH /v1/networks/{network}`. Omitted fields are unchanged. The response is a
/// [`NetworkDetail`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkUpdate {
    /// New description: one line of at most 512 bytes. An empty string removes the description.
    #[serde(default)]
    pub description: Option<String>,
}

/// The address blocks that one node has leased in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    /// Name of the node that holds the leases.
    pub node: String,
    pub blocks: Vec<IpNet>,
}

/// Response to `GET /v1/allocations`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Allocations {
    /// The destination and a description of each route of this host.
    pub routes: Vec<(IpNet, String)>,
    /// The subnets of Docker Swarm's networks, which only automatic allocation avoids.
    pub swarm_subnets: Vec<IpNet>,
    pub subnet_pools: Vec<SubnetPool>,
    /// The underlay addresses of the nodes.
    pub node_addresses: BTreeMap<IpAddr, NodeName>,
    /// The VNIs of removed networks that stay reserved until a key epoch is retired.
    pub closing_vnis: Vec<Vni>,
    /// The UDP ports of the tunnels.
    pub tunnel_ports: Vec<u16>,
    pub control_ports: BTreeSet<u16>,
    /// The number of records in the cluster state, such as services and policies.
    pub rows: usize,
    /// The allocations in each network, by the network's name.
    pub networks: BTreeMap<String, NetworkAllocations>,
}

impl Allocations {
    /// Returns the allocations in `log`, without this host's routes and the swarm's subnets.
    /// `endpoints` has the number of endpoints in each network.
    pub fn from_state(log: &ClusterState, endpoints: &BTreeMap<Vni, u32>) -> Self {
        let mut blocks = BTreeMap::<Vni, Vec<IpNet>>::new();
        let mut holders = BTreeMap::<Vni, BTreeSet<NodeId>>::new();
        for (vni, node, block) in log.blocks().held() {
            blocks.entry(vni).or_default().push(block);
            holders.entry(vni).or_default().insert(node);
        }
        let networks = log.networks().iter().map(|network| {
            let vni = network.vni;
            let floating = floating_addresses(log.rows(), vni);
            let allocations = NetworkAllocations {
                endpoints: endpoints.get(&vni).copied().unwrap_or(0),
                blocks: blocks.remove(&vni).unwrap_or_default(),
                holders: holders.remove(&vni).unwrap_or_default(),
                rows: for_subject(log.rows(), RowSubject::Network(vni)).count(),
                vni_closes: log.blocks().count(vni) > 0,
                floating_addresses: floating.map(|(address, _)| address).collect(),
                docker_allocates: network.labels.get(ENGINE_ADDRESSES_LABEL).is_some(),
            };
            (network.name.to_string(), allocations)
        });
        let settings = log.settings();
        let tunnel_ports = [Some(settings.port), settings.esp_in_udp_port];
        let mut allocations = Self {
            subnet_pools: settings.subnet_pools.clone(),
            closing_vnis: log.networks().closing().collect(),
            tunnel_ports: tunnel_ports.into_iter().flatten().collect(),
            rows: log.rows().len(),
            networks: networks.collect(),
            ..Self::default()
        };
        for (_, member) in log.member_list().iter().filter(|(_, it)| it.is_present()) {
            let contact = &member.contact;
            let addresses = contact.addresses().map(|it| (it, member.name.clone()));
            allocations.node_addresses.extend(addresses);
            allocations.control_ports.insert(contact.control.port());
        }
        allocations
    }
}

/// The part of [`Allocations`] for one network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkAllocations {
    /// The number of endpoints. A host's gateway counts only if the host is attached with options.
    pub endpoints: u32,
    /// The address blocks that nodes have leased.
    pub blocks: Vec<IpNet>,
    /// The nodes that hold the blocks. Their labels must keep satisfying the network's constraints.
    pub holders: BTreeSet<NodeId>,
    /// The number of records that would be removed with the network.
    pub rows: usize,
    /// Whether the VNI would stay reserved after the network's removal.
    pub vni_closes: bool,
    pub floating_addresses: Vec<IpAddr>,
    /// Whether a Docker daemon allocates the addresses outside the network's IP range.
    pub docker_allocates: bool,
}

/// Request body of `PUT /v1/egress-default`, and the response to that call and to `GET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EgressDefault {
    /// Whether Docker containers have egress in the encrypted networks that are not internal and
    /// lack the option `egress`.
    pub enabled: bool,
}

impl EgressDefault {
    pub const fn new(enabled: bool) -> Self {
        Self { enabled }
    }
}

/// Request body of `POST /v1/prune/networks`, which removes networks that have no endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PruneRequest {
    /// Remove only networks that are at least this many seconds old.
    #[serde(default)]
    pub older_than_seconds: Option<u64>,
    /// Remove only networks that have all of these labels.
    #[serde(default)]
    pub labels: Labels,
}

/// Response to `POST /v1/prune/networks`: the networks that were removed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Pruned {
    pub networks: Vec<NetworkName>,
}
