//! Applies changes of the cluster view to gossip, the endpoints and the services.

use overlay_cluster::{
    network::floating::FloatingAttributes,
    replicated::view::{ViewUpdate, ViewUpdateError},
    rows::RowValue as _,
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;

impl NodeMachine {
    /// Applies a view update that a manager has returned.
    pub fn update_view(
        &mut self,
        update: ViewUpdate,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), ViewUpdateError> {
        let members_changed = update.affects_members_or_networks();
        let rows_changed = update.affects_rows();
        let networks = members_changed.then(|| self.view.networks.clone());
        let (leases, rows) = (self.view.leases.clone(), self.view.rows.clone());
        self.view.accept(update)?;
        self.reapply_relayed_epochs();
        self.on_leases_changed(&leases, now);
        // An update also brings back the members that only a relayed statement had removed.
        if members_changed || !self.members.ptr_eq(&self.view.peers) {
            self.sync_members(now);
        } else if !leases.ptr_eq(&self.view.leases) {
            self.endpoints.sync_with_view(&self.view, now);
        }
        if networks.is_some_and(|networks| networks != self.view.networks) {
            self.request_validation();
        }
        if rows_changed && self.services.sync_with_view(&self.view) {
            self.endpoints.set_service_index(self.services.index());
            self.readiness.on_services_changed();
            self.backends_changed = true;
        }
        let floating_changed =
            (rows.diff(&self.view.rows)).any(|it| it.key.kind == FloatingAttributes::KIND);
        if floating_changed && self.floating.sync_with_rows(&self.view.rows) {
            self.request_validation();
        }
        self.sync_epochs();
        self.pairs_changed = true;
        self.recompute(now, rng);
        Ok(())
    }

    /// Closes all networks on this node. Call this when the managers report that the node has been
    /// removed from the cluster.
    pub fn handle_removal(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.view.peers.remove(&self.view.node).is_some() {
            self.sync_with_view(now, rng);
        }
    }

    /// Updates everything that depends on the view.
    pub(super) fn sync_with_view(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.sync_members(now);
        self.sync_epochs();
        self.pairs_changed = true;
        self.recompute(now, rng);
    }

    /// Updates the state that depends on the view's members, networks and leases.
    pub(super) fn sync_members(&mut self, now: Instant) {
        let old = std::mem::replace(&mut self.members, self.view.peers.clone());
        let changed = old.diff(&self.members).map(|it| *it.key);
        self.validation.request(changed);
        let actions = self.gossip.set_member_list(now, self.view.peers.clone());
        self.handle_gossip_actions(actions, now);
        if self.gossip.is_caught_up() {
            self.set_has_synced(now);
        }
        self.endpoints.sync_with_view(&self.view, now);
        self.sync_traversal_members(now);
        // Ignore a failure: a removed node is not in the member list, so other nodes would reject
        // its record anyway.
        let _unpublished = self.publish_node(now);
        self.publish_addresses(now);
        self.publish_site(now);
    }
}
