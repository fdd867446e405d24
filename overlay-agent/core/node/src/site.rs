//! Publishes this node's site through gossip, and reads the sites of other nodes.

use overlay_cluster::{
    id::NodeId,
    rows::{NodeRow, RowFields},
};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_primitives::time::Instant;
use overlay_service::site::{RemoteSite, SiteRow, site_of};

use super::NodeMachine;

impl NodeMachine {
    /// Publishes or withdraws this node's site, according to the labels in the view.
    pub(super) fn publish_site(&mut self, now: Instant) {
        let key = SiteRow::key(self.view.node);
        let result = match site_of(&self.view.labels) {
            Some(name) => {
                let fields = RowFields::from_value(&SiteRow { name: name.into() });
                let row = RecordBody::Row(NodeRow { key, fields });
                self.gossip.publish(now, row)
            }
            None => self.gossip.withdraw(now, RecordKey::Row(key.hash())),
        };
        // After a failure, the next change of the members repeats the attempt.
        if let Ok(actions) = result {
            self.handle_gossip_actions(actions, now);
        }
    }

    /// Passes the site of the remote node `owner`, whose rows are `rows`, to the backend selection.
    pub(super) fn read_site_of(&mut self, owner: NodeId, rows: &[NodeRow]) {
        let awaits_first_sync = self.restored.is_starting() && !self.has_synced;
        let site = match awaits_first_sync || self.restored_owners.contains(&owner) {
            true => Some(RemoteSite::Pending),
            false => RemoteSite::from_rows(owner, rows),
        };
        self.services.set_site(owner, site);
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_cluster::{names::Labels, replicated::view::ViewUpdate};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, machine};

    #[test]
    fn published_site_follows_the_label() {
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        for (label, published) in [("east", Some("east")), ("west", Some("west")), ("", None)] {
            let mut view = view();
            view.version.revision = member.view.version.revision + 1;
            view.labels = Labels::new([("site".into(), label.into())].into()).unwrap();
            let update = ViewUpdate::Full(Box::new(view));
            member.update_view(update, NOW, rng).unwrap();
            let row = member.node_row::<SiteRow>(member.view.node);
            assert_eq!(row.map(|it| it.name).as_deref(), published);
        }
    }
}
