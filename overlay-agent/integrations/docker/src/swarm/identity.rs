//! Finds the cluster network that belongs to a network of Docker Swarm.
//!
//! The cluster network stores the Swarm network's ID in a label. A swarm reuses names and subnets, so
//! neither identifies a network. Networks from releases before 0.6 lack that label. Each host binds
//! such a network to the first matching Swarm network that it sees, and records the ID locally.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_api::{ApiError, Code, network_options::NetworkOptions};
use overlay_cluster::network::{
    edit::ENCRYPTED_LATER_LABEL, networks::ClusterNetwork, origin::is_orchestrated,
};
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::nets_overlap;

use crate::{agent::Networks, options, protocol::DockerId, translate::subnets_of};

/// The labels with the IDs of the Swarm network and of its swarm.
pub const NETWORK_ID_LABEL: &str = overlay_cluster::network::origin::ORCHESTRATOR_ID_LABEL;
pub const SWARM_ID_LABEL: &str = "overlay.swarm-cluster";

/// The cluster's networks, with this host's records of Docker IDs.
#[derive(Debug, Default)]
pub struct KnownNetworks {
    pub networks: Networks,
    pub recorded: Vec<(DockerId, Vni)>,
}

impl KnownNetworks {
    /// Returns the ID of the Swarm network to which `network` belongs. Earlier releases also kept
    /// the IDs of removed networks with the same subnet, so there can be several.
    pub fn owners<'a>(&'a self, network: &'a ClusterNetwork) -> impl Iterator<Item = &'a str> {
        let labelled = network.labels.get(NETWORK_ID_LABEL);
        let recorded = self.recorded.iter();
        let recorded = recorded
            .filter(move |(id, vni)| labelled.is_none() && id.is_swarm() && *vni == network.vni)
            .map(|(id, _)| id.as_str());
        let is_owned = is_orchestrated(network) && !is_unnamed(network);
        labelled
            .into_iter()
            .chain(recorded)
            .filter(move |_| is_owned)
    }

    pub fn by_id(&self, id: &str) -> Option<&ClusterNetwork> {
        let mut all = self.networks.values();
        all.find(|network| self.owners(network).any(|owner| owner == id))
    }

    /// Returns the network of an earlier release that has these settings and no known owner.
    pub fn unowned(&self, subnets: &BTreeSet<IpNet>, encrypted: bool) -> Option<&ClusterNetwork> {
        self.networks.values().find(|network| {
            is_orchestrated(network)
                && !is_unnamed(network)
                && self.owners(network).next().is_none()
                && (network.encrypted == encrypted
                    || network.labels.get(ENCRYPTED_LATER_LABEL).is_some())
                && subnets_of(network) == *subnets
        })
    }

    /// Returns a network that overlaps one of `subnets`, with the error that describes the conflict.
    pub fn overlapping(&self, subnets: &BTreeSet<IpNet>) -> Option<(&ClusterNetwork, ApiError)> {
        self.networks.values().find_map(|network| {
            let used = Vec::from_iter(network.prefixes());
            let overlaps = |it: &&IpNet| used.iter().any(|used| nets_overlap(used, it));
            let subnet = subnets.iter().find(overlaps)?;
            let error = ApiError::new(
                Code::Conflict,
                format!("subnet {subnet} overlaps cluster network {}", network.name),
                "remove the Swarm network and create it again, with another subnet if you \
                 specified one",
            );
            Some((network, error))
        })
    }
}

/// Parses the driver options of a Swarm network.
pub fn parse_options<'a>(
    given: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<NetworkOptions, ApiError> {
    let mut options = options::parse(given)?;
    if options.gateway.replace(false) == Some(true) {
        return Err(ApiError::new(
            Code::BadRequest,
            "Docker Swarm assigns all addresses in its networks and leaves none for gateways",
            "omit `--opt gateway`",
        ));
    }
    Ok(options)
}
