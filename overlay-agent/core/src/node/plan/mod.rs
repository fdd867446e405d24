//! The desired data plane of this node, derived from its view of the cluster. The functions here
//! have no effects: the same inputs give the same data plane.
//!
//! - [`claims`](crate::endpoint::claims): which endpoints of other nodes are accepted
//! - [`pairs`]: which nodes share a network with this one, and whether it is encrypted
//! - [`epochs`]: the view of the log that the rotation needs
//! - [`data_plane`]: the complete [`DataPlane`], which the reconciler applies to the kernel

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
        copy_on_write::CopyOnWrite,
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
};

/// Settings of the data plane that each host chooses for itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSettings {
    pub xdp: XdpMode,
    /// One drop in this many is reported to `events`; 0 reports none.
    pub event_sample: u32,
    pub map_sizes: MapSizes,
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
        }
    }
}

/// Why no data plane can be derived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The view lacks the node that it was made for.
    #[error(
        "node {0} is not in the cluster state that it received from a manager: the node left or \
         was removed"
    )]
    NotAMember(NodeId),
}

/// The nodes that share a network with this one, and their endpoints in those networks. It is kept
/// apart from the rest of the plan, because it takes the longest to compute and a rotation does not
/// change it.
#[derive(Debug, Clone, Default)]
pub struct PeerTopology {
    /// The VTEP of each node, if it has an address family in common with this one, and the networks
    /// that both share.
    peers: BTreeMap<NodeId, (Option<IpAddr>, BTreeSet<Vni>)>,
    endpoints: CopyOnWrite<Vec<RemoteEndpoint>>,
}

impl PeerTopology {
    /// Finds the nodes for the owner of `view`, whose endpoints are `local`. The result is empty if
    /// the view lacks its owner.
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
        let mut endpoints: Vec<_> = remote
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
        // The endpoints are most of an agent's memory in a large cluster.
        endpoints.shrink_to_fit();
        Self {
            peers,
            endpoints: endpoints.into(),
        }
    }

    /// The kinds of networks that the node shares with this one.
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

/// The desired data plane of the node that owns `view`.
///
/// `local` holds the node's endpoints; those in networks that the view lacks are left out, which
/// closes them. `reached` must be made from the same view and endpoints. `sas` holds the SAs that
/// the rotation wants; encrypted networks to a peer without an entry are closed. SAs of a peer that
/// shares no encrypted network with the node are left out.
pub fn data_plane(
    view: &ClusterView,
    host: &HostSettings,
    local: &[LocalEndpoint],
    topology: &PeerTopology,
    sas: &BTreeMap<PeerIndex, PeerSas>,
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
        // Their namespace is the agent's.
        probes: BTreeMap::new(),
        path_mtus: BTreeMap::new(),
    })
}

/// This node in the form that the data plane needs.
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
