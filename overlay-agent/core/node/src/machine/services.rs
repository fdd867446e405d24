//! The inputs that change services, published ports, floating addresses and policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_dataplane::routing::{ClosedIngress, OrchestratorServices};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::floating::claims::Assignment;
use overlay_paths::probe::PathId;
use overlay_primitives::{address::host_socket::HostSocket, time::Instant};
use overlay_service::{local_readiness::Observation, readiness::RuntimeHealth};
use rand::CryptoRng;

use super::NodeMachine;
use crate::policies::OrchestratorPolicies;

impl NodeMachine {
    /// Records the results of checks, and publishes any change in readiness.
    pub fn record_observations(
        &mut self,
        observations: Vec<Observation>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for observation in observations {
            self.local.readiness.record(observation, now);
        }
        self.services.is_outdated |= self.local.readiness.has_changes();
        self.recompute(now, rng);
    }

    /// Records the health that a container runtime reports for the endpoints with the given
    /// networks and addresses.
    pub fn set_runtime_health(
        &mut self,
        reported: &BTreeMap<(Vni, IpAddr), RuntimeHealth>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.local.set_runtime_health(reported);
        self.services.is_outdated |= self.local.readiness.has_changes();
        self.recompute(now, rng);
    }

    /// Claims the allowed addresses that the [candidates](crate::EndpointLookup::floating_candidates) have on their
    /// interfaces, and withdraws all other claims. Renews the claims in `announced`.
    pub fn set_floating_assignments(
        &mut self,
        assigned: &BTreeSet<Assignment>,
        announced: &BTreeSet<Assignment>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.outdated.plan |= self
            .floating
            .assign(&mut self.shared, assigned, announced, now);
        self.recompute(now, rng);
    }

    pub fn set_orchestrator_services(
        &mut self,
        state: OrchestratorServices,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.services.orchestrated = Some(state);
        self.outdated.plan = true;
        self.recompute(now, rng);
    }

    /// Sets the paths that fail their health checks. Backends on those paths receive no new
    /// connections, and routers on those paths lose their traffic to a standby.
    pub fn set_unreachable_paths(
        &mut self,
        paths: BTreeSet<PathId>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.outdated.plan |= self.routers.set_unreachable(&paths);
        self.outdated.plan |= self.floating.set_unreachable(&self.shared.view, &paths);
        self.services.is_outdated |= self
            .services
            .backends
            .set_unreachable(&self.shared.view, paths);
        self.recompute(now, rng);
    }

    /// Opens the published ports around `sockets`, which must list all sockets of the host. `None`
    /// closes the ports.
    pub fn set_host_sockets(
        &mut self,
        sockets: Option<&[HostSocket]>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.restore_host_sockets(sockets);
        self.recompute(now, rng);
    }

    /// Like [`Self::set_host_sockets`], but for use before [`Self::announce`]. The first data plane
    /// after an agent restart then keeps the ports open.
    pub fn restore_host_sockets(&mut self, sockets: Option<&[HostSocket]>) {
        let (view, endpoints) = (&self.shared.view, &self.local.endpoints);
        self.outdated.plan |=
            self.host_ports
                .set_sockets(view, endpoints, &self.services.backends, sockets);
    }

    pub fn set_closed_ingress(
        &mut self,
        closed: Option<ClosedIngress>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if self.host_ports.closed_ingress != closed {
            self.host_ports.closed_ingress = closed;
            self.outdated.plan = true;
            self.recompute(now, rng);
        }
    }

    /// Replaces the policies and namespaces of the orchestrator, including restored ones.
    pub fn set_orchestrator_policies(
        &mut self,
        new: OrchestratorPolicies,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.outdated.plan |= self.policies.set_orchestrated(new);
        self.recompute(now, rng);
    }
}
