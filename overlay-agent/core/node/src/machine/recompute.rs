//! Runs the timers, and recomputes the desired data plane when one of its inputs has changed.

use std::mem::take;

use overlay_dataplane::{desired::DataPlane, routing::OrchestratorServices};
use overlay_endpoint::floating::claims;
use overlay_gossip::engine::GossipAction;
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;
use crate::{
    NodeAction, network_use::announce_attached_host, plan,
    remote_endpoints::pending_validation::Changes, routers::GroupInputs,
};

/// The number of services whose deferred backends one validation releases. It keeps the steps of a
/// pass, and with them the peak memory, small.
const RELEASED_SERVICES: usize = 128;

impl NodeMachine {
    /// Runs all timers that have expired at `now`.
    pub fn advance(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.shared.gossip.next_timeout() <= now {
            let actions = self.shared.gossip.handle_timeout(now);
            self.handle_gossip_actions(actions, now);
        }
        (self.routes.traversal).advance(now, |node| self.shared.up_nodes.contains(node));
        if let Some(peer) = self.routes.poll_records(&self.shared, now) {
            let mut actions = vec![GossipAction::RequestSync { peer }];
            if self.routes.traversal.members().managers().contains(&peer) {
                actions.extend(self.shared.gossip.request_live_members(now, peer));
            }
            self.handle_gossip_actions(actions, now);
        }
        self.keys.rotation.handle_timeout(now);
        self.expire_restored(now);
        self.outdated.plan |= self.routers.has_expired(now);
        self.local
            .retry_unpublished_identities(&mut self.shared, now);
        self.recompute(now, rng);
    }

    /// Returns the time at which [`Self::advance`] must be called, unless another input arrives
    /// first.
    pub fn deadline(&self) -> Instant {
        [
            self.keys.rotation.deadline(),
            self.routes.traversal.deadline(),
            self.remote.deadline(),
            self.local.unpublished.deadline(),
        ]
        .into_iter()
        .flatten()
        .fold(self.shared.gossip.next_timeout(), Instant::min)
    }

    /// Recomputes the derived state whose inputs have changed, and queues a new data plane if
    /// necessary.
    pub(crate) fn recompute(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if let Some(changes) = self.remote.validation.take_due(now) {
            self.validate_remote_endpoints(changes, now);
            self.outdated.topology = true;
        }
        let Self {
            shared,
            routes,
            keys,
            local,
            remote,
            services,
            topology,
            outdated,
            actions,
            ..
        } = self;
        (remote.spare_addresses).update(&shared.view, &remote.accepted);
        // The agent rebuilds its DNS names after each data plane.
        outdated.plan |= remote.update_synced(shared, routes.traversal.members().managers());
        let rejections = remote.rejections.take_due(now).into_iter();
        actions.extend(rejections.map(NodeAction::ReportRejected));
        if routes.traversal.changes().take_routes() {
            routes.update_topology(topology);
            outdated.topology = true;
        }
        for peer in routes.apply_changes(shared, actions, now) {
            keys.rotation.handle_recovered_path(peer, now);
        }
        if take(&mut outdated.topology) {
            let peers = topology.peers().clone();
            topology.update(&shared.view, local.endpoints.iter(), &remote.accepted);
            outdated.pairs |= !peers.ptr_eq(topology.peers());
            keys.unpair_rerouted_peers(shared, topology, &peers, now, rng);
            routes.sync_active_peers(topology, now);
            outdated.plan = true;
            services.is_outdated = true;
        }
        if services.is_outdated {
            services.select_outdated(shared, local, remote, &self.attaching);
            // The agent reports and stores a change after the next attempt to apply the data plane.
            outdated.plan |= local.sync_readiness(shared, &mut services.backends, now, rng);
            let hosted = local.hosted_networks(&shared.view);
            // The agent also follows the services of other networks, and does so after each data plane.
            outdated.plan |= services.backends.update_desired(&shared.view, &hosted);
        }
        if take(&mut outdated.pairs) {
            keys.sync_peers(shared, topology, now, rng);
            outdated.plan = true;
        }
        outdated.plan |= keys.handle_rotation_actions(shared, actions, now);
        // Update the peers even without a new data plane, so that they keep no installed key.
        self.planner.set_peers(topology, keys.sas.desired());
        if take(&mut outdated.plan) {
            announce_attached_host(&mut self.shared, &self.local.endpoints, now);
            // A removed node gets an empty data plane. The key rotation has already raised an alarm
            // about the removal.
            let data_plane = self.data_plane();
            let mut data_plane = data_plane.unwrap_or_else(|| {
                plan::closed_data_plane(&self.shared.view, &self.routes.local_node, &self.host)
            });
            self.add_routers(&mut data_plane, now);
            self.actions
                .retain(|action| !matches!(action, NodeAction::Apply { .. }));
            let attempt = self.keys.sas.start_attempt();
            self.changes.on_attempt(attempt);
            self.actions.push(NodeAction::Apply {
                attempt,
                data_plane: Box::new(data_plane),
            });
        }
    }

    /// Validates the endpoints that `changes` affect, and updates everything that is derived from
    /// their records.
    fn validate_remote_endpoints(&mut self, mut changes: Changes, now: Instant) {
        let Self {
            shared,
            remote,
            attaching,
            services,
            floating,
            ..
        } = self;
        remote.update_superseded(shared, &mut changes);
        // Gossip reports no change for the tombstone that withdraws a restored claim.
        changes.owners.extend(floating.restored_claimants());
        let scopes = remote.scopes_of(shared, attaching, changes);
        (services.backends).defer_additions(remote.validation.is_bulk_sync(now));
        let mut claimed = Vec::new();
        let local = &self.local.endpoints;
        remote.validate(shared, local, &scopes, now, |remote, owner, scope, rows| {
            attaching.read(shared, owner, rows);
            claimed.extend(rows.iter().filter_map(|row| claims::from_row(owner, row)));
            services.select_remote(remote, attaching, owner, scope, rows);
        });
        let backends = &mut services.backends;
        backends.defer_additions(false);
        if remote.validation.end_deferral(now) {
            backends.expire_deferred();
        }
        backends.release_expired(RELEASED_SERVICES);
        floating.validate(shared, remote, &scopes.into_keys().collect(), claimed);
        (remote.validation).set_deferred_backends(backends.has_deferred(), now);
    }

    /// Adds the LANs and routes with their routers. A removed node keeps dropping the traffic that its
    /// host sent through a route.
    fn add_routers(&mut self, data_plane: &mut DataPlane, now: Instant) {
        let subnets = &self.planner.subnets;
        let inputs = GroupInputs {
            shared: &self.shared,
            subnets,
            local: &self.local.endpoints,
            policies: &self.policies.set,
            pod_network: self.pod_network(),
        };
        let changes = self.routers.update(inputs, data_plane, now);
        (self.actions).extend(changes.into_iter().map(NodeAction::ReportRouter));
        plan::lans::assign(&mut data_plane.routing, subnets, &self.shared.view);
        // The next agent process needs the namespaces before it reaches the orchestrator.
        if (data_plane.networks.keys()).any(|vni| subnets.selects_namespaces(*vni)) {
            data_plane.policies.namespaces = self.policies.set.namespaces.clone();
        }
    }

    /// Returns the desired data plane, or `None` if this node has been removed.
    fn data_plane(&mut self) -> Option<DataPlane> {
        let (pod_network, view) = (self.pod_network(), &self.shared.view);
        let endpoints = &self.local.endpoints;
        let policies = (self.policies).update(&self.shared, endpoints, &self.remote, pod_network);
        let (node, local) = (&self.routes.local_node, endpoints.to_vec());
        let planned = self
            .planner
            .data_plane(view, node, &self.host, local, &self.topology);
        let mut data_plane = planned.ok()?;
        self.changes.adjust(view, &mut data_plane);
        data_plane
            .node
            .vteps
            .extend(self.routes.data_plane_uplink());
        data_plane.spans_sites = data_plane.spans_sites || self.routes.traversal.spans_sites();
        data_plane.policies = policies;
        let routing = &mut data_plane.routing;
        routing.lan_subnets =
            plan::lans::routed_lans(&self.planner.subnets, endpoints, self.reachability());
        routing.services = self.services.backends.desired().clone();
        self.ports().add_kept_sockets(&mut routing.gateways);
        self.ports().add_service_ports(&mut routing.gateways);
        for gateway in &mut routing.gateways {
            let options = self.local.endpoints.host_options(gateway.vni);
            if let Some(options) = options.filter(|_| !gateway.ingress.is_exclusive) {
                gateway.host_forwarding = options.forwarding();
            }
            gateway.resolves_names = options.is_some_and(|it| it.dns);
        }
        routing.closed_ingress = self.host_ports.closed_ingress.clone();
        routing.floating = self.floating.hosted(view, &self.local);
        let is_hosted = |it: &OrchestratorServices| {
            self.lookup()
                .hosted_networks()
                .contains(&it.cluster_ip_rules.vni)
        };
        routing.orchestrated = self.services.orchestrated.clone().filter(is_hosted);
        Some(data_plane)
    }
}
