//! Restores the state that the previous agent process left behind.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_cluster::id::NodeId;
use overlay_dataplane::{
    desired::LocalEndpoint,
    routing::{
        ClosedIngress, FloatingClaim, OrchestratorServices, OwnedSubnet, routers::SteeredRoute,
    },
    validate::ValidationError,
};
use overlay_gossip::{engine::PublishError, record::EndpointRecord};
use overlay_policy::PolicySet;
use overlay_primitives::time::Instant;
use overlay_service::{
    backends::RestoredBackends,
    readiness::{EndpointKey, EndpointReadiness},
};

use super::NodeMachine;

/// The state that stays in effect until its source has delivered the current one.
#[derive(Debug, Default)]
pub struct RestoredState {
    pub policies: PolicySet,
    /// The service backends in the kernel. They stay as long as the restored remote endpoints.
    pub backends: RestoredBackends,
    /// The orchestrator may be unreachable at startup.
    pub orchestrated: Option<OrchestratorServices>,
    pub closed_ingress: Option<ClosedIngress>,
    /// The subnets that this host reaches without a router. With them, the first data plane omits the
    /// owned subnets that this node refuses.
    pub direct_subnets: Vec<IpNet>,
    /// The address of the uplink to which the host has failed over. It is the VTEP for the peers
    /// across NAT.
    pub uplink: Option<IpAddr>,
    pub floating: Vec<FloatingClaim>,
    /// The owned subnets and the routes, each with the router that was in use.
    pub owned: Vec<OwnedSubnet>,
    pub steered: Vec<SteeredRoute>,
    /// The readiness that was published for the local endpoints.
    pub readiness: Vec<(EndpointKey, EndpointReadiness)>,
}

impl NodeMachine {
    /// Takes over and publishes the local endpoints of the previous agent process. Invalid
    /// endpoints are skipped and returned. Must be called before [`Self::announce`].
    pub fn adopt_endpoints(
        &mut self,
        endpoints: Vec<LocalEndpoint>,
        now: Instant,
    ) -> Result<Vec<(LocalEndpoint, ValidationError)>, PublishError> {
        let invalid = self.local.adopt(&mut self.shared, endpoints, now)?;
        self.remote.request_validation(&self.shared.view);
        Ok(invalid)
    }

    /// Restores the remote endpoints that the previous agent process accepted. They stay in effect
    /// until gossip delivers their owners' records, so that an agent restart removes nothing from
    /// the kernel. Must be called before [`Self::announce`].
    ///
    /// The endpoints are treated as already accepted, because the stored view may be a second older
    /// and lack their leases.
    pub fn restore_remote_endpoints(
        &mut self,
        mut endpoints: Vec<(NodeId, EndpointRecord)>,
        now: Instant,
    ) {
        // The BPF maps do not distinguish a floating address from its holder's own addresses.
        for (_, endpoint) in &mut endpoints {
            let is_own = |ip: &_| self.floating.claims.attributes(endpoint.vni, *ip).is_none();
            endpoint.ips = endpoint.ips.iter().copied().filter(is_own).collect();
        }
        self.remote.restore(&self.shared.view, endpoints, now);
    }

    /// Restores the rest of the previous agent process's state. Must be called after
    /// [`Self::adopt_endpoints`] and before [`Self::announce`].
    pub fn restore(&mut self, state: RestoredState, now: Instant) {
        self.policies.restore(state.policies);
        self.services.backends.restore(state.backends);
        self.services.orchestrated = state.orchestrated;
        self.host_ports.closed_ingress = state.closed_ingress;
        self.planner.subnets.filter.direct = state.direct_subnets;
        self.routes.uplink = state.uplink;
        (self.routers).restore(&self.shared.view, &state.owned, &state.steered);
        self.floating.restore(&mut self.shared, state.floating, now);
        self.local
            .restore_readiness(&mut self.shared, state.readiness, now);
        self.outdated.plan = true;
    }

    /// Drops the restored endpoints, backends, identities and floating claims when their time is up,
    /// except those of the members that are down.
    pub(super) fn expire_restored(&mut self, now: Instant) {
        let Some(kept) = self.remote.expire_restored(&self.shared, now) else {
            return;
        };
        let claimants = Vec::from_iter(self.floating.restored_claimants());
        (self.services.backends)
            .retain_restored(|vni, address| kept.by_address(vni, address).is_some());
        (self.floating.claims.restored).retain(|it| kept.get(&it.node, (it.vni, it.mac)).is_some());
        self.outdated.plan |= self.policies.identities.retain_restored(kept);
        self.remote.validation.request(claimants);
    }
}
