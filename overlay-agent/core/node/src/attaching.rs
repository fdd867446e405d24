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

use crate::shared::SharedState;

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

    pub fn start(&mut self, shared: &mut SharedState, endpoint: EndpointKey, now: Instant) {
        let own = self.0.get_or_default(shared.view.node);
        own.insert(endpoint);
        // Ignore a failure: the peers then use the endpoint as soon as they know it.
        let _unpublished = shared.publish(RecordBody::Row(to_row(endpoint)), now);
    }

    pub fn finish(&mut self, shared: &mut SharedState, endpoint: EndpointKey, now: Instant) {
        let own = self.0.get_or_default(shared.view.node);
        own.remove(&endpoint);
        let key = RecordKey::Row(row_key(endpoint).hash());
        // A tombstone needs no room, so this fails only if the node has been removed.
        let _removed = shared.withdraw(key, now);
    }

    /// Reads the endpoints that another node is attaching. `rows` must be all rows of that node.
    ///
    /// The row of a previous agent is ignored, because gossip keeps it for up to a minute.
    pub(super) fn read(&mut self, shared: &SharedState, owner: NodeId, rows: &[NodeRow]) {
        let store = shared.gossip.store();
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
        self.0.set(owner, endpoints);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, endpoint, shared};

    #[test]
    fn row_of_an_attach_exists_until_the_attach_ends() {
        let (mut shared, mut own) = (shared(), AttachingEndpoints::default());
        let (node, key) = (shared.view.node, (endpoint().vni, endpoint().mac));
        let is_seen_by_peers = |shared: &SharedState| {
            let mut peer = AttachingEndpoints::default();
            peer.read(shared, node, &shared.rows_of(node));
            peer.contains(&node, key)
        };
        own.start(&mut shared, key, NOW);
        assert!(own.contains(&node, key) && is_seen_by_peers(&shared));
        own.finish(&mut shared, key, NOW);
        assert!(!own.contains(&node, key) && !is_seen_by_peers(&shared));
    }
}
