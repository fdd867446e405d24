//! Determines which endpoints the cluster has, and for which nodes this node cannot know that.
//!
//! An operation that destroys endpoints must not treat missing gossip records as an absence of
//! endpoints, because containers keep running without their agent.

use overlay_cluster::id::NodeId;
use overlay_endpoint::gateway::is_gateway_of;
use overlay_gossip::record::EndpointRecord;

use crate::policies::lookup::EndpointLookup;

impl EndpointLookup<'_> {
    /// Whether [`Self::known_endpoints_of`] is complete. A node that is down may be cut off, and
    /// may have attached endpoints since its last record.
    pub fn knows_all_endpoints_of(self, owner: NodeId) -> bool {
        owner == self.shared.view.node
            || (self.shared.gossip.membership().is_up(owner)
                && self.remote.has_records_of(self.shared, owner))
    }

    /// Returns the endpoints that `owner` has announced or had before this agent started, without
    /// its gateways. Unlike the accepted endpoints, they include the networks outside this node's view.
    pub fn known_endpoints_of(self, owner: NodeId) -> Vec<EndpointRecord> {
        let announced = self.shared.endpoints_of(owner);
        let endpoints = self
            .remote
            .restored_endpoints(self.shared, owner)
            .cloned()
            .chain(announced);
        let endpoints = endpoints.filter(|it| !is_gateway_of(&self.shared.view, &owner, it.mac));
        endpoints.collect()
    }
}
