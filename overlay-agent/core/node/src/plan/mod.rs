//! Derives this node's desired data plane from its view of the cluster. Each table that grows with
//! the cluster is updated only where its inputs have changed.
//!
//! - [`topology`] finds the nodes that share a network with this node.
//! - [`epochs`] builds the key rotation's view of the cluster state.
//! - `routing` derives the gateways, published ports and owned subnets.
//! - [`Planner`] builds the complete [`DataPlane`], which the reconciler applies to the kernel.
//!
//! Remote endpoints have already been validated by [`claims`](overlay_endpoint::claims).

pub mod epochs;
mod lan_blocks;
pub(crate) mod lans;
mod peers;
mod routing;
pub(super) mod subnets;
pub mod topology;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use overlay_cluster::{
    encryption::EncryptionStage,
    id::NodeId,
    key::DEFAULT_MAX_AGE,
    log::settings::{ClusterSettings, MtuPolicy},
    network::{connectivity::LINK_MTU_LABEL, networks::ClusterNetwork},
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_dataplane::desired::{
    self, DataPlane, DataPlaneSettings, LocalEndpoint, LoopbackMode, MapSettings, XdpMode,
};
use overlay_ebpf::{
    abi::PeerIndex,
    packet::mtu::{Encapsulation, Family, inner_mtu},
};
use overlay_endpoint::gateway::has_network;
use overlay_key_rotation::PeerSas;
use overlay_paths::traversal::{HostPort, TransportPolicy};
use overlay_primitives::shared_map::SharedMap;

pub use self::topology::PeerTopology;
use self::{peers::DesiredPeers, subnets::RoutedSubnets};

/// Settings of the data plane that each host chooses for itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSettings {
    pub xdp: XdpMode,
    pub loopback_flowtable: LoopbackMode,
    /// One in this many dropped packets is reported to the `events` BPF map. 0 disables the
    /// reports.
    pub event_sample: u32,
    pub map_sizes: MapSettings,
    /// Whether new endpoints get veth pairs even if the kernel supports netkit.
    pub veth_only: bool,
    pub transport: TransportPolicy,
    /// The age at which the kernel expires an SA. It must not change while the node runs.
    pub max_key_age: Duration,
    /// The addresses at which NAT forwards UDP to this host's control port. Port 0 stands for the
    /// control port.
    pub public_addresses: Vec<HostPort>,
}

impl Default for HostSettings {
    fn default() -> Self {
        let DataPlaneSettings {
            xdp,
            loopback_flowtable,
            event_sample,
            map_sizes,
            ..
        } = DataPlaneSettings::default();
        Self {
            xdp,
            loopback_flowtable,
            event_sample,
            map_sizes,
            veth_only: false,
            transport: TransportPolicy::Auto,
            max_key_age: DEFAULT_MAX_AGE,
            public_addresses: Vec::new(),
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

/// Builds successive data planes, which share their unchanged parts.
#[derive(Debug, Default)]
pub struct Planner {
    peers: DesiredPeers,
    pub(super) subnets: RoutedSubnets,
}

impl Planner {
    /// Updates the peers of the next data plane.
    ///
    /// `sas` holds the SAs that the key rotation requires. Encrypted traffic to a peer without an
    /// entry is blocked. The SAs of a peer that shares no encrypted network are omitted.
    pub fn set_peers(&mut self, topology: &PeerTopology, sas: &SharedMap<PeerIndex, PeerSas>) {
        self.peers.update(topology, sas);
    }

    /// Builds the desired data plane of the node that owns `view`.
    ///
    /// - `local` holds the node's endpoints. Endpoints in networks that are not in the view are
    ///   omitted, which blocks their traffic.
    /// - `topology` must have been computed from the same view and endpoints, and passed to
    ///   [`Self::set_peers`].
    pub fn data_plane(
        &mut self,
        view: &ClusterView,
        node: &desired::LocalNode,
        host: &HostSettings,
        mut local: Vec<LocalEndpoint>,
        topology: &PeerTopology,
    ) -> Result<DataPlane, PlanError> {
        if !view.peers.contains_key(&view.node) {
            return Err(PlanError::NotAMember(view.node));
        }
        self.subnets.update(view);
        local.retain(|endpoint| has_network(view, endpoint));
        let hosted: BTreeSet<_> = local.iter().map(|endpoint| endpoint.vni).collect();
        let networks = hosted.into_iter();
        Ok(DataPlane {
            node: node.clone(),
            settings: data_plane_settings(&view.settings, host),
            networks: networks
                .map(|vni| {
                    let (network, stage) =
                        (view.as_running(&view.networks[&vni]), view.encryption(vni));
                    (vni, desired_network(&network, stage, &view.settings))
                })
                .collect(),
            peers: self.peers.peers.clone(),
            relay_links: topology.relay_links().clone(),
            routing: routing::desired_routing(view, &self.subnets, &local, topology.endpoints()),
            local_endpoints: local,
            remote_endpoints: topology.endpoints().clone(),
            // The agent fills in the probe settings, because it owns the probe namespace.
            probes: BTreeMap::new(),
            path_mtus: BTreeMap::new(),
            // The node also sets this field if the route search has found several sites.
            spans_sites: topology.uses_udp(),
            policies: Default::default(),
        })
    }
}

/// Converts this node's entry in the view to the data plane's representation.
pub fn local_node(node: &ViewPeer) -> desired::LocalNode {
    desired::LocalNode {
        index: node.index,
        name: node.name.to_string(),
        vteps: node.contact.vteps.iter().collect(),
        udp_port: Some(node.contact.control.port()),
    }
}

/// Like [`local_node`]. `private` is the host's address if the member list has a different one.
pub fn local_node_at(node: &ViewPeer, private: Option<SocketAddr>) -> desired::LocalNode {
    desired::LocalNode {
        vteps: node.contact.running_at(private).vteps.iter().collect(),
        ..local_node(node)
    }
}

pub(crate) fn desired_network(
    network: &ClusterNetwork,
    stage: EncryptionStage,
    settings: &ClusterSettings,
) -> desired::DesiredNetwork {
    desired::DesiredNetwork {
        name: network.name.to_string(),
        vni: network.vni,
        encrypted: stage.sends_esp(),
        mixed: stage.is_mixed(),
        replicate: network.replicate,
        mtu: network.mtu,
        mtu_at_most: derived_mtu_limit(network, stage.sends_esp(), settings),
        subnets: network.prefixes().collect(),
        proposed: None,
    }
}

/// Returns the limit for the derived MTU. A network with a manual MTU has a limit only if that MTU
/// may describe the underlay.
fn derived_mtu_limit(
    network: &ClusterNetwork,
    encrypted: bool,
    settings: &ClusterSettings,
) -> Option<u32> {
    let of_cluster = match settings.mtu {
        MtuPolicy::Derived => None,
        MtuPolicy::AtMost(mtu) => Some(mtu),
    };
    let Some(manual) = network.mtu else {
        return of_cluster;
    };
    network.labels.get(LINK_MTU_LABEL)?;
    let carrier = Encapsulation::new(encrypted, settings.esp_in_udp_port.unwrap_or(0));
    // The derived MTU itself accounts for the longer header of an IPv6 path.
    let limit = inner_mtu(manual, Family::V4, carrier)?;
    Some(of_cluster.map_or(limit, |it| it.min(limit)))
}

/// Combines the settings of the cluster with those of the host.
pub fn data_plane_settings(cluster: &ClusterSettings, host: &HostSettings) -> DataPlaneSettings {
    DataPlaneSettings {
        port: cluster.port,
        esp_in_udp_port: cluster.esp_in_udp_port,
        mark: cluster.mark.layout(),
        hard_byte_limit: cluster.hard_byte_limit,
        hard_age_limit: Some(host.max_key_age.as_secs()),
        xdp: host.xdp,
        loopback_flowtable: host.loopback_flowtable,
        event_sample: host.event_sample,
        map_sizes: host.map_sizes,
        ..DataPlaneSettings::default()
    }
}

/// Returns the data plane of a node that is not a member: every network is closed.
pub(crate) fn closed_data_plane(
    view: &ClusterView,
    node: &desired::LocalNode,
    host: &HostSettings,
) -> DataPlane {
    DataPlane {
        node: node.clone(),
        settings: data_plane_settings(&view.settings, host),
        networks: BTreeMap::new(),
        peers: Default::default(),
        local_endpoints: Vec::new(),
        remote_endpoints: Default::default(),
        probes: BTreeMap::new(),
        path_mtus: BTreeMap::new(),
        spans_sites: false,
        relay_links: Default::default(),
        policies: Default::default(),
        // Processes on the host may keep sending to container addresses, so the `unreachable`
        // routes stay until the node leaves the cluster.
        routing: overlay_dataplane::routing::Routing {
            gateway_subnets: subnets::gateway_subnets(view),
            routers: overlay_dataplane::routing::routers::Routers {
                is_node_removed: true,
                ..Default::default()
            },
            ..Default::default()
        },
    }
}

#[cfg(test)]
mod tests;
