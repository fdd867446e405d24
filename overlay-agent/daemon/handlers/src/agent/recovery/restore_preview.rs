//! Finds the running containers that a restore would disconnect.

use overlay_api::{
    ApiError,
    cluster::{DisconnectedEndpoint, RestorePreview, RestoreRequest},
};
use overlay_cluster::{
    id::NodeId, network::networks::ClusterNetwork, replicated::state::ClusterState,
};
use overlay_gossip::record::EndpointRecord;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};

use super::{backup::decrypt_backup, etcd_restore};
use crate::agent::{
    cluster::{lookup::visible_networks, store},
    node::lifecycle::NodeLifecycle,
};

impl NodeLifecycle {
    pub(crate) async fn preview_restore(
        &self,
        request: RestoreRequest,
    ) -> Result<RestorePreview, ApiError> {
        let own = self.files().load();
        let own = own.map_err(|error| errors::internal(&error))?;
        let state = match store::checked_location(request.store.clone())? {
            Some(location) => {
                let view = own.as_ref().map(|it| &it.view);
                (etcd_restore::read_state(&location, &request, view).await?).0
            }
            None => decrypt_backup(&request, own.as_ref())?,
        };
        let mut preview = RestorePreview::default();
        match (state.cluster(), self.current.runtime()) {
            (Some(restored), Ok(runtime)) => compare(&runtime, restored, &mut preview),
            (Some(restored), Err(_)) => {
                let members = restored.peers().values();
                preview.unknown_nodes = members.map(|it| it.name.clone()).collect();
            }
            (None, _) => {}
        }
        preview.unknown_nodes.sort();
        Ok(preview)
    }
}

fn compare(runtime: &NodeRuntime, restored: &ClusterState, preview: &mut RestorePreview) {
    let (view, networks) = (runtime.view(), visible_networks(runtime));
    for (node, peer) in view.peers.iter() {
        let (is_complete, endpoints) = runtime.read(|machine| {
            let endpoints = machine.lookup().known_endpoints_of(*node);
            (machine.lookup().knows_all_endpoints_of(*node), endpoints)
        });
        if !is_complete {
            preview.unknown_nodes.push(peer.name.clone());
        }
        for endpoint in endpoints {
            let network = networks.get(&endpoint.vni);
            let Some(reason) = disconnection_reason(restored, node, &endpoint, network) else {
                continue;
            };
            let mut entry = DisconnectedEndpoint::default();
            entry.name = match endpoint.ips.first() {
                Some(address) if endpoint.name.is_empty() => address.to_string(),
                _ => endpoint.name.to_string(),
            };
            entry.network =
                network.map_or_else(|| endpoint.vni.to_string(), |it| it.name.to_string());
            entry.node = peer.name.to_string();
            entry.reason = reason.into();
            preview.disconnected.push(entry);
        }
    }
    (preview.disconnected).sort_by_cached_key(|it| (it.node.clone(), it.name.clone()));
}

/// Returns why `restored` has no place for an endpoint of `node`. `current` is the endpoint's
/// network, if this host knows it.
fn disconnection_reason(
    restored: &ClusterState,
    node: &NodeId,
    endpoint: &EndpointRecord,
    current: Option<&ClusterNetwork>,
) -> Option<&'static str> {
    let Ok(member) = restored.member_list().present_member(node) else {
        return Some("its node is not in the restored state");
    };
    // A VNI can be reused for a later network.
    let is_same = |old: &&ClusterNetwork| current.is_none_or(|it| it.subnets == old.subnets);
    let Some(network) = restored.networks().get(endpoint.vni).ok().filter(is_same) else {
        return Some("its network is not in the restored state");
    };
    if (endpoint.ips.iter()).any(|it| network.subnet_of(*it).is_none()) {
        return Some("its subnet is not in the restored state");
    }
    if network.may_host(&member.labels).is_err() {
        return Some("the restored labels of its node do not satisfy the network's constraints");
    }
    // An endpoint keeps an address that is leased to no node.
    let mut others = restored
        .blocks()
        .by_holder()
        .iter()
        .filter(|it| it.0 != node);
    let is_taken = others.any(|(_, leases)| {
        let mut blocks = leases.get(&endpoint.vni).into_iter().flatten();
        blocks.any(|block| endpoint.ips.iter().any(|ip| block.contains(ip)))
    });
    is_taken.then_some("its address belongs to another node in the restored state")
}
