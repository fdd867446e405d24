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

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_primitives::diagnostic::Message;
    use rand::{SeedableRng as _, rngs::StdRng};

    use crate::{
        attributes::tests::{NOW, machine},
        kubernetes::health::{Health, HealthState},
    };

    #[test]
    fn longest_health_report_is_published() {
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        let cause = Message::from("c".repeat(2000)).with_remedy("r".repeat(2000));
        let health = Health::faulty(HealthState::Unavailable, &cause);
        member.publish_node_row(&health, NOW, rng).unwrap();
        assert_eq!(member.node_row(member.view.node), Some(health));
    }
}
