//! Determines which endpoints the cluster has, and for which nodes this node cannot know that.
//!
//! An operation that destroys endpoints must not treat missing gossip records as an absence of
//! endpoints, because containers keep running without their agent.

use overlay_cluster::id::NodeId;
use overlay_endpoint::{
    attach::LocalEndpoints,
    gateway::is_gateway_of,
    host::{AttachedHost, HostAssignment, HostOptions},
};
use overlay_gossip::record::EndpointRecord;
use overlay_primitives::time::Instant;

use crate::{policies::lookup::EndpointLookup, shared::SharedState};

/// Publishes the networks to which a command has attached this host with options.
pub(crate) fn announce_attached_host(
    shared: &mut SharedState,
    local: &LocalEndpoints,
    now: Instant,
) {
    let reservations = local.reservations();
    let attached =
        reservations.filter(|it| !it.host.is_assigned && it.host != HostOptions::default());
    let row = AttachedHost {
        networks: attached.map(|it| it.vni).collect(),
    };
    let published = shared.node_row::<AttachedHost>(shared.view.node);
    if published.unwrap_or_default() != row {
        // The next change of the plan repeats this call.
        let _unpublished = shared.publish_node_row(&row, now);
    }
}

impl EndpointLookup<'_> {
    /// Whether [`Self::known_endpoints_of`] is complete. A node that is down may be cut off, and
    /// may have attached endpoints since its last record.
    pub fn knows_all_endpoints_of(self, owner: NodeId) -> bool {
        owner == self.shared.view.node
            || (self.shared.gossip.membership().is_up(owner)
                && self.remote.has_records_of(self.shared, owner))
    }

    /// Whether `endpoint` is a container or a host with options. Any other gateway is removed together
    /// with its network.
    pub fn keeps_network(self, owner: NodeId, endpoint: &EndpointRecord) -> bool {
        let view = &self.shared.view;
        if !is_gateway_of(view, &owner, endpoint.mac) {
            return true;
        }
        let network = view.networks.get(&endpoint.vni).map(|it| it.name.as_str());
        let attached = self.shared.node_row::<AttachedHost>(owner);
        attached.is_some_and(|it| it.networks.contains(&endpoint.vni))
            || HostAssignment::of_node(&view.rows, owner).any(|it| Some(&*it.network) == network)
    }

    /// Returns the endpoints that `owner` has announced or had before this agent started, if they
    /// [keep their network](Self::keeps_network). Unlike the accepted endpoints, they include the
    /// networks outside this node's view.
    pub fn known_endpoints_of(self, owner: NodeId) -> Vec<EndpointRecord> {
        let endpoints = self.all_endpoints_of(owner);
        let endpoints = endpoints.filter(|it| self.keeps_network(owner, it));
        endpoints.collect()
    }

    /// Like [`Self::known_endpoints_of`], but includes every gateway.
    pub(crate) fn all_endpoints_of(self, owner: NodeId) -> impl Iterator<Item = EndpointRecord> {
        let restored = self.remote.restored_endpoints(self.shared, owner);
        restored.cloned().chain(self.shared.endpoints_of(owner))
    }
}
