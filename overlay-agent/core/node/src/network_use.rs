//! Determines which endpoints the cluster has, and for which nodes this node cannot know that.
//!
//! An operation that destroys endpoints must not treat missing gossip records as an absence of
//! endpoints, because containers keep running without their agent.

use overlay_cluster::id::NodeId;
use overlay_endpoint::gateway::is_gateway_of;
use overlay_gossip::record::{EndpointRecord, RecordBody, RecordKey};

use super::NodeMachine;

impl NodeMachine {
    /// Whether [`Self::known_endpoints_of`] is complete. A node that is down may be cut off, and
    /// may have attached endpoints since its last record.
    pub fn knows_all_endpoints_of(&self, owner: NodeId) -> bool {
        owner == self.view.node
            || (self.gossip.membership().is_up(owner) && self.has_records_of(owner))
    }

    /// Returns the endpoints that `owner` has announced or had before this agent started, without
    /// its gateways. Unlike the accepted endpoints, they include the networks outside this node's view.
    pub fn known_endpoints_of(&self, owner: NodeId) -> Vec<EndpointRecord> {
        let is_endpoint = |key: &RecordKey| matches!(key, RecordKey::Endpoint { .. });
        let announced = self.gossip.store().bodies_of(owner, is_endpoint);
        let announced = announced.filter_map(|body| match body {
            RecordBody::Endpoint(endpoint) => Some(endpoint),
            _ => None,
        });
        let endpoints = self.restored_endpoints(owner).cloned().chain(announced);
        let endpoints = endpoints.filter(|it| !is_gateway_of(&self.view, &owner, it.mac));
        endpoints.collect()
    }
}
