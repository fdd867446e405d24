//! Runs the timers, and recomputes the desired data plane when one of its inputs has changed.

use std::collections::BTreeMap;

use overlay_dataplane::{desired::DataPlane, routing::OrchestratorServices};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::{
    NodeAction, NodeMachine,
    plan::{self, HostSettings},
};

impl NodeMachine {
    /// Replaces this host's data plane settings and recomputes the data plane.
    pub fn set_host_settings(
        &mut self,
        host: HostSettings,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.host = host;
        self.sync_traversal_members(now);
        self.plan_changed = true;
        self.recompute(now, rng);
    }

    /// Runs all timers that have expired at `now`.
    pub fn advance(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.gossip.next_timeout() <= now {
            let actions = self.gossip.handle_timeout(now);
            self.handle_gossip_actions(actions, now);
        }
        (self.traversal).advance(now, |node| self.up_nodes.contains(node));
        self.poll_records(now);
        self.rotation.handle_timeout(now);
        self.expire_restored(now);
        self.advance_policies(now);
        self.recompute(now, rng);
    }

    /// Returns the time at which [`Self::advance`] must be called, unless another input arrives
    /// first.
    pub fn deadline(&self) -> Instant {
        let gossip = self.gossip.next_timeout();
        let restored = self.restored.deadline();
        let rejections = self.rejections.deadline();
        [
            self.rotation.deadline(),
            self.traversal.deadline(),
            self.validation.deadline(),
            self.policies.deadline(),
            restored,
            rejections,
        ]
        .into_iter()
        .flatten()
        .fold(gossip, Instant::min)
    }

    /// Recomputes the derived state whose inputs have changed, and queues a new data plane if
    /// necessary.
    pub(super) fn recompute(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if let Some(changes) = self.validation.take_due(now) {
            self.validate_remote_endpoints(changes, now);
            self.topology_changed = true;
        }
        self.spare_addresses.update(&self.view, &self.accepted);
        self.update_synced();
        let rejections = self.rejections.take_due(now).into_iter();
        self.actions
            .extend(rejections.map(NodeAction::ReportRejected));
        self.apply_route_changes(now);
        if std::mem::take(&mut self.topology_changed) {
            let peers = self.topology.peers().clone();
            self.topology
                .update(&self.view, self.endpoints.iter(), &self.accepted);
            self.pairs_changed |= !peers.ptr_eq(self.topology.peers());
            self.unpair_rerouted_peers(&peers, now, rng);
            self.sync_active_peers(now);
            self.plan_changed = true;
            self.backends_changed = true;
        }
        if std::mem::take(&mut self.backends_changed) {
            self.sync_backends(now, rng);
        }
        if std::mem::take(&mut self.pairs_changed) {
            self.sync_rotation_peers(now, rng);
            self.plan_changed = true;
        }
        self.handle_rotation_actions(now);
        // Update the peers even without a new data plane, so that they keep no installed key.
        self.planner.set_peers(&self.topology, self.sas.desired());
        if std::mem::take(&mut self.plan_changed) {
            let policies = self.update_policies();
            let (view, local) = (&self.view, self.endpoints.to_vec());
            let data_plane =
                self.planner
                    .data_plane(view, &self.local_node, &self.host, local, &self.topology);
            let data_plane = data_plane.map(|mut data_plane| {
                data_plane.node.vteps.extend(self.uplink);
                data_plane.spans_sites = data_plane.spans_sites || self.spans_sites();
                data_plane.policies = policies;
                data_plane.routing.services = self.services.desired().clone();
                self.add_kept_sockets(&mut data_plane.routing.gateways);
                self.add_service_ports(&mut data_plane.routing.gateways);
                data_plane.routing.floating = self.hosted_floating_claims();
                let is_hosted = |it: &OrchestratorServices| {
                    self.hosted_networks().contains(&it.cluster_ip_rules.vni)
                };
                data_plane.routing.orchestrated = self.orchestrated.clone().filter(is_hosted);
                data_plane
            });
            // A removed node gets an empty data plane. The key rotation has already raised an alarm
            // about the removal.
            let data_plane = data_plane.unwrap_or_else(|_removed| self.closed_data_plane());
            self.actions
                .retain(|action| !matches!(action, NodeAction::Apply { .. }));
            self.actions.push(NodeAction::Apply {
                attempt: self.sas.start_attempt(),
                data_plane: Box::new(data_plane),
            });
        }
    }

    /// The data plane of a node that is not a member: every network is closed.
    fn closed_data_plane(&self) -> DataPlane {
        DataPlane {
            node: self.local_node.clone(),
            settings: plan::data_plane_settings(&self.view.settings, &self.host),
            networks: BTreeMap::new(),
            peers: Default::default(),
            local_endpoints: Vec::new(),
            remote_endpoints: Default::default(),
            probes: BTreeMap::new(),
            path_mtus: BTreeMap::new(),
            spans_sites: false,
            policies: Default::default(),
            // Processes on the host may keep sending to container addresses, so the `unreachable`
            // routes stay until the node leaves the cluster.
            routing: overlay_dataplane::routing::Routing {
                gateway_subnets: plan::subnets::gateway_subnets(&self.view),
                ..Default::default()
            },
        }
    }
}
