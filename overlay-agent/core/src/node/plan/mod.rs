//! Derives this node's desired data plane from its view of the cluster. All functions here are
//! pure.
//!
//! - [`pairs`] finds the nodes that share a network with this node.
//! - [`epochs`] builds the key rotation's view of the cluster state.
//! - `routing` derives the gateways, published ports and owned subnets.
//! - [`data_plane`] builds the complete [`DataPlane`], which the reconciler applies to the kernel.
//!
//! Remote endpoints have already been validated by [`claims`](crate::endpoint::claims).

pub mod epochs;
pub mod pairs;
pub(super) mod routing;
pub mod testing;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_ebpf::abi::{PeerIndex, Vni};

use crate::{
    cluster::{
        id::NodeId,
        log::settings::{ClusterSettings, MtuPolicy},
        member::Vteps,
    },
    dataplane::{
        desired::{
            self, DataPlane, DataPlaneSettings, LocalEndpoint, MapSizes, Peer, RemoteEndpoint,
            SecurityAssociation, XdpMode,
        },
        path::PathKind,
    },
    endpoint::{claims::AcceptedEndpoints, gateway::has_network},
    key::rotation::{self, PeerSas},
    network::networks::ClusterNetwork,
    replicated::view::{ClusterView, ViewPeer},
    shared_map::{SharedMap, SharedSet},
};

/// Settings of the data plane that each host chooses for itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSettings {
    pub xdp: XdpMode,
    /// One in this many dropped packets is reported to the `events` BPF map. 0 disables the
    /// reports.
    pub event_sample: u32,
    pub map_sizes: MapSizes,
    /// Whether new endpoints get veth pairs even if the kernel supports netkit.
    pub veth_only: bool,
}

impl Default for HostSettings {
    fn default() -> Self {
        let DataPlaneSettings {
            xdp,
            event_sample,
            map_sizes,
            ..
        } = DataPlaneSettings::default();
        Self {
            xdp,
            event_sample,
            map_sizes,
            veth_only: false,
        }
    }
}

/// Why no data plane can be derived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The node is missing from the member list of its own view.
    #[error(
        "node {0} is not in the cluster state that it received from a manager: the node left or \
         was removed"
    )]
    NotAMember(NodeId),
}

/// The nodes that share a network with this node, and their endpoints in those networks.
///
/// This is cached separately from the rest of the plan, because it is the most expensive part to
/// compute and key rotation does not affect it.
#[derive(Debug, Clone, Default)]
pub struct PeerTopology {
    /// For each peer, its VTEP and the networks that it shares with this node. The VTEP is `None`
    /// if the two nodes have no IP family in common.
    peers: BTreeMap<NodeId, (Option<IpAddr>, BTreeSet<Vni>)>,
    endpoints: SharedSet<RemoteEndpoint>,
}

impl PeerTopology {
    /// Computes the topology for the node that owns `view` and has the endpoints `local`. The
    /// result is empty if that node is not a member.
    pub fn new(view: &ClusterView, local: &[LocalEndpoint], remote: &AcceptedEndpoints) -> Self {
        let Some(node) = view.peers.get(&view.node) else {
            return Self::default();
        };
        let hosted = hosted_networks(view, local);
        let peers: BTreeMap<_, _> = pairs::shared_networks(&hosted, remote)
            .into_iter()
            .filter_map(|(id, networks)| {
                let peer = view.peers.get(&id)?;
                let vtep = common_vtep(&node.contact.vteps, &peer.contact.vteps);
                Some((id, (vtep, networks)))
            })
            .collect();
        let has_vtep = |owner| matches!(peers.get(owner), Some((Some(_), _)));
        let endpoints = remote
            .endpoints()
            .filter(|(owner, endpoint)| hosted.contains(&endpoint.vni) && has_vtep(owner))
            .filter_map(|(owner, endpoint)| {
                Some(RemoteEndpoint {
                    vni: endpoint.vni,
                    peer: view.peers.get(owner)?.index,
                    mac: endpoint.mac,
                    addresses: endpoint.ips.clone(),
                })
            })
            .collect();
        Self { peers, endpoints }
    }

    /// Returns the kinds of network (plain or encrypted) that `node` shares with this node.
    pub fn shared_path_kinds(&self, node: &NodeId, view: &ClusterView) -> BTreeSet<PathKind> {
        let shared = self.peers.get(node).into_iter();
        let networks = shared.flat_map(|(_, networks)| networks);
        let networks = networks.filter_map(|vni| view.networks.get(vni));
        networks
            .map(|network| PathKind::from_encrypted(network.encrypted))
            .collect()
    }
}

/// The networks of the view in which this node has an endpoint.
fn hosted_networks(view: &ClusterView, local: &[LocalEndpoint]) -> BTreeSet<Vni> {
    let local = local.iter().filter(|endpoint| has_network(view, endpoint));
    local.map(|endpoint| endpoint.vni).collect()
}

/// Builds the desired data plane of the node that owns `view`.
///
/// - `local` holds the node's endpoints. Endpoints in networks that are not in the view are
///   omitted, which blocks their traffic.
/// - `topology` must have been computed from the same view and endpoints.
/// - `sas` holds the SAs that the key rotation requires. Encrypted traffic to a peer without an
///   entry is blocked. The SAs of a peer that shares no encrypted network are omitted.
pub fn data_plane(
    view: &ClusterView,
    host: &HostSettings,
    local: &[LocalEndpoint],
    topology: &PeerTopology,
    sas: &SharedMap<PeerIndex, PeerSas>,
) -> Result<DataPlane, PlanError> {
    let node = view
        .peers
        .get(&view.node)
        .ok_or(PlanError::NotAMember(view.node))?;
    let local: Vec<_> = local
        .iter()
        .filter(|endpoint| has_network(view, endpoint))
        .cloned()
        .collect();
    let hosted = hosted_networks(view, &local);
    let peers = topology
        .peers
        .iter()
        .filter_map(|(id, (vtep, networks))| {
            let peer = view.peers.get(id)?;
            let sas = match pairs::any_encrypted(networks, &view.networks) {
                true => sas.get(&peer.index),
                false => None,
            };
            let peer = desired_peer(peer, (*vtep)?, networks.clone(), sas);
            Some((peer.index, peer))
        })
        .collect();
    Ok(DataPlane {
        node: self::local_node(node),
        settings: data_plane_settings(&view.settings, host),
        networks: hosted
            .iter()
            .filter_map(|vni| {
                Some((
                    *vni,
                    desired_network(view.networks.get(vni)?, &view.settings),
                ))
            })
            .collect(),
        peers,
        routing: routing::desired_routing(view, &local, &topology.endpoints),
        local_endpoints: local,
        remote_endpoints: topology.endpoints.clone(),
        // The agent fills in the probe settings, because it owns the probe namespace.
        probes: BTreeMap::new(),
        path_mtus: BTreeMap::new(),
    })
}

/// Converts this node's entry in the view to the data plane's representation.
pub fn local_node(node: &ViewPeer) -> desired::LocalNode {
    desired::LocalNode {
        index: node.index,
        name: node.name.to_string(),
        vteps: node.contact.vteps.iter().collect(),
    }
}

/// The peer's VTEP in an address family that both nodes have. IPv4 is preferred, because ESP over
/// IPv4 keeps GSO.
fn common_vtep(local: &Vteps, remote: &Vteps) -> Option<IpAddr> {
    let v4 = local.v4.and(remote.v4).map(IpAddr::from);
    v4.or(local.v6.and(remote.v6).map(IpAddr::from))
}

fn desired_peer(
    peer: &ViewPeer,
    vtep: IpAddr,
    networks: BTreeSet<Vni>,
    sas: Option<&PeerSas>,
) -> Peer {
    Peer {
        index: peer.index,
        name: peer.name.to_string(),
        vtep,
        networks,
        transmit: sas.and_then(|sas| sas.transmit),
        sas: sas
            .map(|sas| sas.sas.iter().map(desired_sa).collect())
            .unwrap_or_default(),
    }
}

fn desired_sa(sa: &rotation::Sa) -> SecurityAssociation {
    SecurityAssociation {
        direction: sa.direction,
        epoch: sa.epoch,
        slot: sa.slot,
        lane: sa.lane,
        sender_generation: sa.sender_generation.0,
        receiver_generation: sa.receiver_generation.0,
        keying: sa.keying.clone(),
    }
}

fn desired_network(
    network: &ClusterNetwork,
    settings: &ClusterSettings,
) -> desired::DesiredNetwork {
    desired::DesiredNetwork {
        name: network.name.to_string(),
        vni: network.vni,
        encrypted: network.encrypted,
        replicate: network.replicate,
        mtu: network.mtu,
        mtu_at_most: match settings.mtu {
            MtuPolicy::Derived => None,
            MtuPolicy::AtMost(mtu) => Some(mtu),
        },
    }
}

/// Combines the settings of the cluster with those of the host.
pub fn data_plane_settings(cluster: &ClusterSettings, host: &HostSettings) -> DataPlaneSettings {
    DataPlaneSettings {
        port: cluster.port,
        esp_in_udp_port: cluster.esp_in_udp_port,
        mark: cluster.mark.layout(),
        hard_byte_limit: cluster.hard_byte_limit,
        xdp: host.xdp,
        event_sample: host.event_sample,
        map_sizes: host.map_sizes,
        ..DataPlaneSettings::default()
    }
}

#[cfg(test)]
mod tests;
