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

pub(super) fn to_row(endpoint: EndpointKey) -> NodeRow {
    NodeRow {
        key: row_key(endpoint),
        fields: RowFields::from_value(&Attaching {}),
    }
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
}

impl NodeMachine {
    /// Reads the endpoints that another node is attaching. `rows` must be all rows of that node.
    ///
    /// The row of a previous agent is ignored, because gossip keeps it for up to a minute.
    pub(super) fn read_attaching(&mut self, owner: NodeId, rows: &[NodeRow]) {
        let store = self.gossip.store();
        let is_current = |row: &NodeRow| {
            let signed = store.get_signed(owner, &RecordKey::Row(row.key.hash()));
            let running = store.node_record(owner).map(|it| it.0.generation);
            signed.map(|it| it.record().version.generation) >= running
        };
        let rows = rows.iter().filter(|it| it.key.kind == Attaching::KIND);
        let endpoints = rows.filter_map(|row| match row.key.of {
            RowSubject::Endpoint { vni, mac } if is_current(row) => Some((vni, mac)),
            _ => None,
        });
        let endpoints = Some(BTreeSet::from_iter(endpoints)).filter(|it| !it.is_empty());
        self.attaching.0.set(owner, endpoints);
    }

    /// Hides a new local endpoint from clients until [`Self::finish_attaching`]. Call this directly
    /// after [`Self::attach`], so that gossip sends the row together with the endpoint.
    pub fn start_attaching(&mut self, endpoint: EndpointKey, now: Instant) {
        let own = self.attaching.0.get_or_default(self.view.node);
        own.insert(endpoint);
        // Ignore a failure: the peers then use the endpoint as soon as they know it.
        if let Ok(actions) = self.gossip.publish(now, RecordBody::Row(to_row(endpoint))) {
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
