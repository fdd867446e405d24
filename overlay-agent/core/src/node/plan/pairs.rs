//! Determines which nodes share a network with this node.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::Vni;

use crate::{
    cluster::id::NodeId, endpoint::claims::AcceptedEndpoints, network::networks::ClusterNetwork,
};

/// Returns, for each other node, the networks in which both it and this node have an endpoint.
/// `hosted` holds the networks of this node's endpoints.
pub fn shared_networks(
    hosted: &BTreeSet<Vni>,
    remote: &AcceptedEndpoints,
) -> BTreeMap<NodeId, BTreeSet<Vni>> {
    let mut shared: BTreeMap<NodeId, BTreeSet<Vni>> = BTreeMap::new();
    for (owner, endpoint) in remote.endpoints() {
        if hosted.contains(&endpoint.vni) {
            shared.entry(*owner).or_default().insert(endpoint.vni);
        }
    }
    shared
}

/// Whether any of `networks` is encrypted. To fail closed, a network that is not in `known` counts
/// as encrypted.
pub fn any_encrypted(networks: &BTreeSet<Vni>, known: &BTreeMap<Vni, ClusterNetwork>) -> bool {
    networks
        .iter()
        .any(|vni| known.get(vni).is_none_or(|network| network.encrypted))
}
