//! This node's copy of the state that the cluster shares: the view of the Raft log, and gossip.

use std::net::SocketAddr;

use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::view::{ClusterView, ViewPeer},
    rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject},
};
use overlay_gossip::{
    engine::{Gossip, GossipAction, PublishError},
    envelope::BootNonce,
    record::{EndpointRecord, NodeRecord, RecordBody, RecordKey},
};
use overlay_primitives::{
    shared_map::{SharedMap, SharedSet},
    time::Instant,
};
use overlay_service::site::{SiteRow, site_of};

/// The member list of a view. Gossip reads the members' keys from it.
pub(crate) type Members = SharedMap<NodeId, ViewPeer>;

/// The input of every other part of the state machine. The parts also publish through it.
pub(crate) struct SharedState {
    pub view: ClusterView,
    pub gossip: Gossip<Members>,
    /// The other nodes that gossip reports as up.
    pub up_nodes: SharedSet<NodeId>,
}

impl SharedState {
    /// Lets heartbeats replace most probes, if the releases of all members watch heartbeats. `old` is
    /// the member list at the previous call.
    pub fn update_heartbeat_support(&mut self, old: &Members) {
        const FIRST_RELEASE: (u32, u32) = (0, 7);
        let watches = |it: &ViewPeer| it.contact.software.release() >= Some(FIRST_RELEASE);
        let all_watch = match self.gossip.membership().relies_on_heartbeats() {
            true => (old.diff(&self.view.peers)).all(|it| it.new.is_none_or(watches)),
            false => self.view.peers.values().all(watches),
        };
        self.gossip.rely_on_heartbeats(all_watch);
    }

    /// Returns this node's entry in the member list, or `None` if the node has been removed.
    pub fn own(&self) -> Option<&ViewPeer> {
        self.view.peers.get(&self.view.node)
    }

    pub fn is_manager(&self, node: &NodeId) -> bool {
        let member = self.view.peers.get(node);
        member.is_some_and(|it| it.role == Role::Manager)
    }

    pub fn publish(&mut self, body: RecordBody, now: Instant) -> Result<(), PublishError> {
        self.gossip.publish(now, body).map(discard_own_changes)
    }

    pub fn withdraw(&mut self, key: RecordKey, now: Instant) -> Result<(), PublishError> {
        self.gossip.withdraw(now, key).map(discard_own_changes)
    }

    /// Publishes the parts of a value that can need several rows, and withdraws the further parts of
    /// its earlier version. `key_of` returns the key of a part.
    pub fn replace_rows(
        &mut self,
        rows: Vec<NodeRow>,
        key_of: impl Fn(usize) -> RowKey,
        now: Instant,
    ) -> Result<(), PublishError> {
        let count = rows.len();
        for row in rows {
            self.publish(RecordBody::Row(row), now)?;
        }
        for part in count.. {
            let key = RecordKey::Row(key_of(part).hash());
            if self.gossip.store().get(self.view.node, &key).is_none() {
                break;
            }
            self.withdraw(key, now)?;
        }
        Ok(())
    }

    /// Publishes a row about this node.
    pub fn publish_node_row<T: NodeRowValue>(
        &mut self,
        value: &T,
        now: Instant,
    ) -> Result<(), PublishError> {
        let row = NodeRow {
            key: RowKey::new::<T>(RowSubject::Node(self.view.node), ""),
            fields: RowFields::from_value(value),
        };
        self.publish(RecordBody::Row(row), now)
    }

    pub fn row(&self, owner: NodeId, key: &RowKey) -> Option<NodeRow> {
        match self
            .gossip
            .store()
            .get(owner, &RecordKey::Row(key.hash()))?
        {
            RecordBody::Row(row) => Some(row),
            _ => None,
        }
    }

    /// Iterates over the endpoints that `owner` has announced, including the invalid ones.
    pub fn endpoints_of(&self, owner: NodeId) -> impl Iterator<Item = EndpointRecord> {
        let is_endpoint = |key: &RecordKey| matches!(key, RecordKey::Endpoint { .. });
        let bodies = self.gossip.store().bodies_of(owner, is_endpoint);
        bodies.filter_map(into_endpoint)
    }

    pub fn publish_node(&mut self, now: Instant) -> Result<(), PublishError> {
        let Some(own) = self.view.peers.get(&self.view.node) else {
            return Ok(());
        };
        let body = RecordBody::Node(NodeRecord {
            vteps: own.contact.vteps.iter().collect(),
            control: own.contact.control,
            software: own.contact.software.to_string(),
            // A placeholder: the gossip engine fills in the real boot nonce.
            boot: BootNonce::from_bytes([0; 16]),
        });
        self.publish(body, now)
    }

    pub fn control_address(&self, node: &NodeId) -> Option<SocketAddr> {
        Some(self.view.peers.get(node)?.contact.control)
    }

    /// Publishes or withdraws this node's site, according to the labels in the view.
    pub fn publish_site(&mut self, now: Instant) {
        let key = SiteRow::key(self.view.node);
        // After a failure, the next change of the members repeats the attempt.
        let _unpublished = match site_of(&self.view.labels) {
            Some(name) => {
                let fields = RowFields::from_value(&SiteRow { name: name.into() });
                let row = RecordBody::Row(NodeRow { key, fields });
                self.publish(row, now)
            }
            None => self.withdraw(RecordKey::Row(key.hash()), now),
        };
    }

    /// Returns the rows of `owner`. Their values are not parsed, which is the expensive part.
    pub fn rows_of(&self, owner: NodeId) -> Vec<NodeRow> {
        let is_row = |key: &RecordKey| matches!(key, RecordKey::Row(_));
        let bodies = self.gossip.store().bodies_of(owner, is_row);
        let rows = bodies.filter_map(|body| match body {
            RecordBody::Row(row) => Some(row),
            _ => None,
        });
        rows.collect()
    }

    /// Returns the row that `node` has published about itself. Rows that other members publish
    /// about `node` are ignored.
    pub fn node_row<T: NodeRowValue>(&self, node: NodeId) -> Option<T> {
        let key = RowKey::new::<T>(RowSubject::Node(node), "");
        self.row(node, &key)?.read()
    }
}

/// A write only reports which of this node's records have changed, and its caller already knows that.
fn discard_own_changes(actions: Vec<GossipAction>) {
    let is_change = |it: &GossipAction| matches!(it, GossipAction::RecordChanged { .. });
    debug_assert!(actions.iter().all(is_change), "{actions:?}");
}

pub(crate) fn into_endpoint(body: RecordBody) -> Option<EndpointRecord> {
    match body {
        RecordBody::Endpoint(endpoint) => Some(endpoint),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, shared};

    #[test]
    fn shorter_value_withdraws_the_further_rows_of_its_predecessor() {
        let mut shared = shared();
        let node = shared.view.node;
        let key_of =
            |part: usize| RowKey::new::<SiteRow>(RowSubject::Node(node), &part.to_string());
        let row = |part| NodeRow {
            key: key_of(part),
            fields: RowFields::from_value(&SiteRow {
                name: "east".into(),
            }),
        };
        for count in [3, 1, 2, 0] {
            shared
                .replace_rows((0..count).map(row).collect(), key_of, NOW)
                .unwrap();
            let stored = (0..4).filter(|part| shared.row(node, &key_of(*part)).is_some());
            assert_eq!(Vec::from_iter(stored), Vec::from_iter(0..count));
        }
    }
}
