//! Applies changes of the cluster view to gossip, the endpoints and the services.

use std::collections::BTreeSet;

use overlay_cluster::{
    encryption::SeenEncryption,
    network::floating::FloatingAttributes,
    network_change::NetworkChange,
    replicated::view::{ViewUpdate, ViewUpdateError},
    rows::RowValue as _,
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;
use crate::plan::HostSettings;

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
        let networks = members_changed.then(|| self.shared.view.networks.clone());
        let (leases, rows) = (
            self.shared.view.leases.clone(),
            self.shared.view.rows.clone(),
        );
        self.shared.view.accept(update)?;
        self.keys.reapply_relayed_epochs(&mut self.shared.view);
        self.remote
            .on_leases_changed(&self.shared.view, &leases, now);
        // An update also brings back the members that only a relayed statement had removed.
        if members_changed || !self.members.ptr_eq(&self.shared.view.peers) {
            self.sync_members(now);
        } else if !leases.ptr_eq(&self.shared.view.leases) {
            self.local.endpoints.sync_with_view(&self.shared.view, now);
        }
        let networks_changed = networks.is_some_and(|it| it != self.shared.view.networks);
        if networks_changed {
            self.remote.request_validation(&self.shared.view);
        }
        if rows_changed && self.services.backends.sync_with_view(&self.shared.view) {
            self.local
                .endpoints
                .set_service_index(self.services.backends.index());
            self.remote.on_services_changed();
            self.local.readiness.on_services_changed();
            self.services.is_outdated = true;
        }
        if rows_changed {
            self.routes.sync_relays(&self.shared, now);
        }
        let kinds =
            BTreeSet::from_iter((rows.diff(&self.shared.view.rows)).map(|it| it.key.kind.clone()));
        if networks_changed
            || kinds.contains(NetworkChange::KIND)
            || kinds.contains(SeenEncryption::KIND)
        {
            self.changes.sync_with_view(&self.shared.view);
            self.outdated.topology = true;
        }
        if kinds.contains(FloatingAttributes::KIND)
            && self.floating.claims.sync_with_rows(&self.shared.view.rows)
        {
            self.remote.request_validation(&self.shared.view);
        }
        self.keys.sync_epochs(&mut self.shared);
        self.outdated.pairs = true;
        self.recompute(now, rng);
        Ok(())
    }

    /// Closes all networks on this node. Call this when the managers report that the node has been
    /// removed from the cluster.
    pub fn handle_removal(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self
            .shared
            .view
            .peers
            .remove(&self.shared.view.node)
            .is_some()
        {
            self.sync_with_view(now, rng);
        }
    }

    /// Updates everything that depends on the view.
    pub(super) fn sync_with_view(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.sync_members(now);
        self.keys.sync_epochs(&mut self.shared);
        self.outdated.pairs = true;
        self.recompute(now, rng);
    }

    /// Updates the state that depends on the view's members, networks and leases.
    pub(crate) fn sync_members(&mut self, now: Instant) {
        let old = std::mem::replace(&mut self.members, self.shared.view.peers.clone());
        let changed = old.diff(&self.members).map(|it| *it.key);
        self.remote.validation.request(changed);
        if !old.ptr_eq(&self.members) {
            self.shared.update_heartbeat_support(&old);
        }
        let actions = self
            .shared
            .gossip
            .set_member_list(now, self.shared.view.peers.clone());
        self.handle_gossip_actions(actions, now);
        if self.shared.gossip.is_caught_up() {
            self.remote.set_has_synced(&self.shared, now);
        }
        self.local.endpoints.sync_with_view(&self.shared.view, now);
        self.routes.sync_members(&self.shared, &self.host, now);
        // Ignore a failure: a removed node is not in the member list, so other nodes would reject
        // its record anyway.
        let _unpublished = self.shared.publish_node(now);
        self.routes.publish_addresses(&mut self.shared, now);
        self.shared.publish_site(now);
    }

    /// Replaces this host's data plane settings and recomputes the data plane.
    pub fn set_host_settings(
        &mut self,
        host: HostSettings,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.host = host;
        self.routes.sync_members(&self.shared, &self.host, now);
        self.outdated.plan = true;
        self.recompute(now, rng);
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_cluster::{names::Labels, replicated::view::ViewUpdate};
    use rand::{SeedableRng as _, rngs::StdRng};

    use crate::testing::{NOW, machine};
    use overlay_service::site::SiteRow;

    #[test]
    fn published_site_follows_the_label() {
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        for (label, published) in [("east", Some("east")), ("west", Some("west")), ("", None)] {
            let mut view = view();
            view.version.revision = member.shared.view.version.revision + 1;
            view.labels = Labels::new([("site".into(), label.into())].into()).unwrap();
            let update = ViewUpdate::Full(Box::new(view));
            member.update_view(update, NOW, rng).unwrap();
            let row = member.node_row::<SiteRow>(member.shared.view.node);
            assert_eq!(row.map(|it| it.name).as_deref(), published);
        }
    }
}
