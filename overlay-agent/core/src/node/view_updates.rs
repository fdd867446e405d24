//! Applies changes of the cluster view to gossip, the endpoints and the services.

use rand::CryptoRng;

use super::{Member, plan, roster};
use crate::{
    replicated::view::{Update, UpdateError},
    time::Instant,
};

impl Member {
    /// Takes the changes of the view that a manager returned.
    pub fn update_view(
        &mut self,
        update: Update,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), UpdateError> {
        let of_members = update.tells_of_members();
        let of_leases = update.tells_of_leases();
        let of_rows = update.tells_of_rows();
        self.view.take(update)?;
        if of_members {
            self.follow_members(now);
        } else if of_leases {
            self.endpoints.sync_with_view(&self.view, now);
            self.judge_soon(now);
        }
        if of_rows && self.services.follow(&self.view) {
            self.judge_at_once();
        }
        self.sync_epochs();
        self.pairs_changed = true;
        self.settle(now, rng);
        Ok(())
    }

    /// Closes all networks of this node, because the managers report that it is not a member any
    /// more.
    pub fn removed(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.view.peers.remove(&self.view.node).is_some() {
            self.follow(now, rng);
        }
    }

    /// Updates everything that depends on the view.
    pub(super) fn follow(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.follow_members(now);
        self.sync_epochs();
        self.settle(now, rng);
    }

    /// Updates what depends on the nodes, networks and leases of the view.
    pub(super) fn follow_members(&mut self, now: Instant) {
        let actions = self.gossip.set_member_list(now, roster(&self.view));
        self.handle_gossip_actions(actions, now);
        self.endpoints.sync_with_view(&self.view, now);
        if let Some(own) = self.view.peers.get(&self.view.node) {
            self.own = plan::node(own);
        }
        // An error is ignored: a node that was removed is in no roster, so the others would refuse
        // its record too.
        let _unpublished = self.publish_node(now);
        self.sync_attribute_format(now);
        self.judge_at_once();
    }
}
