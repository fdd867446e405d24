//! Marks the endpoints that the kernel of their node does not have yet.
//!
//! A node publishes a new endpoint before its kernel has it, so that the peers install the return
//! path and the SAs at the same time. Until the attach is complete, a row keeps the endpoint out of
//! DNS and out of the peers' service backends. Release 0.5 ignores the row.

use std::collections::BTreeSet;

use overlay_cluster::{
    id::NodeId,
    rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject, RowValue},
};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_primitives::{shared_map::SharedMap, time::Instant};
use overlay_service::readiness::EndpointKey;
use serde::{Deserialize, Serialize};

use super::NodeMachine;

/// The row that exists while its endpoint is being attached.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Attaching {}

impl RowValue for Attaching {
    const KIND: &'static str = "attaching";
}

impl NodeRowValue for Attaching {}

pub(super) fn row_key((vni, mac): EndpointKey) -> RowKey {
    RowKey::new::<Attaching>(RowSubject::Endpoint { vni, mac }, "")
}

/// The endpoints that each node is attaching, including this node.
#[derive(Debug, Clone, Default)]
pub(super) struct AttachingEndpoints(SharedMap<NodeId, BTreeSet<EndpointKey>>);

impl AttachingEndpoints {
    pub(super) fn contains(&self, owner: &NodeId, endpoint: EndpointKey) -> bool {
        self.0.get(owner).is_some_and(|it| it.contains(&endpoint))
    }

    pub(super) fn of(&self, owner: &NodeId) -> impl Iterator<Item = EndpointKey> {
        self.0.get(owner).into_iter().flatten().copied()
    }

    /// Replaces the endpoints of another node. `rows` must be all rows of that node.
    pub(super) fn read(&mut self, owner: NodeId, rows: &[NodeRow]) {
        let endpoints = rows.iter().filter_map(|row| match row.key.of {
            RowSubject::Endpoint { vni, mac } if row.key.kind == Attaching::KIND => {
                Some((vni, mac))
            }
            _ => None,
        });
        let endpoints = BTreeSet::from_iter(endpoints);
        self.0
            .set(owner, Some(endpoints).filter(|it| !it.is_empty()));
    }
}

impl NodeMachine {
    /// Hides a new local endpoint from clients until [`Self::finish_attaching`]. Call this directly
    /// after [`Self::attach`], so that gossip sends the row together with the endpoint.
    pub fn start_attaching(&mut self, endpoint: EndpointKey, now: Instant) {
        let own = self.attaching.0.get_or_default(self.view.node);
        own.insert(endpoint);
        let row = NodeRow {
            key: row_key(endpoint),
            fields: RowFields::from_value(&Attaching {}),
        };
        // Ignore a failure: the peers then use the endpoint as soon as they know it.
        if let Ok(actions) = self.gossip.publish(now, RecordBody::Row(row)) {
            self.handle_gossip_actions(actions, now);
        }
    }

    /// Ends [`Self::start_attaching`], once the kernel has the endpoint or it was detached.
    pub fn finish_attaching(&mut self, endpoint: EndpointKey, now: Instant) {
        let own = self.attaching.0.get_or_default(self.view.node);
        own.remove(&endpoint);
        let key = RecordKey::Row(row_key(endpoint).hash());
        // A tombstone needs no room, so this fails only if the node has been removed.
        if let Ok(actions) = self.gossip.withdraw(now, key) {
            self.handle_gossip_actions(actions, now);
        }
    }
}
