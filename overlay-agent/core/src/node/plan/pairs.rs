//! Which nodes share a network with this one.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::Vni;

use crate::{
    cluster::id::NodeId, endpoint::claims::AcceptedEndpoints, network::networks::ClusterNetwork,
};

/// Networks in which both this node and another node have endpoints, by the other node. A network
/// is listed for as long as the other node has an endpoint in it.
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

/// Whether one of the networks is encrypted. A network that the view lacks counts as encrypted.
pub fn any_encrypted(networks: &BTreeSet<Vni>, known: &BTreeMap<Vni, ClusterNetwork>) -> bool {
    networks
        .iter()
        .any(|vni| known.get(vni).is_none_or(|network| network.encrypted))
}
