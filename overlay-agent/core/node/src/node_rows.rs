//! Publishes and reads the gossip rows in which a node describes itself.

use overlay_cluster::{
    id::NodeId,
    rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject},
};
use overlay_gossip::{
    engine::PublishError,
    record::{RecordBody, RecordKey},
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;

impl NodeMachine {
    /// Publishes a row about this node.
    pub fn publish_node_row<T: NodeRowValue>(
        &mut self,
        value: &T,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        let row = NodeRow {
            key: RowKey::new::<T>(RowSubject::Node(self.view.node), ""),
            fields: RowFields::from_value(value),
        };
        let actions = self.gossip.publish(now, RecordBody::Row(row))?;
        self.handle_gossip_actions(actions, now);
        self.recompute(now, rng);
        Ok(())
    }

    /// Returns the row that `node` has published about itself. Rows that other members publish
    /// about `node` are ignored.
    pub fn node_row<T: NodeRowValue>(&self, node: NodeId) -> Option<T> {
        let key = RowKey::new::<T>(RowSubject::Node(node), "");
        match self.gossip.store().get(node, &RecordKey::Row(key.hash()))? {
            RecordBody::Row(row) => row.read(),
            _ => None,
        }
    }
}
