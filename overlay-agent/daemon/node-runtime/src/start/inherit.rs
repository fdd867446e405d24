//! Builds the node's state machine from the state that the previous agent process left.

use std::net::SocketAddr;

use ipnet::IpNet;
use overlay_cluster::{
    id::{EpochName, Generation, NodeId},
    member::Contact,
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_endpoint::owned::grant_node;
use overlay_gossip::{envelope::BootNonce, record::EndpointRecord};
use overlay_key_rotation::AdoptedSa;
use overlay_node::{NodeMachine, NodeMachineConfig, NodeMachineError, RestoredState};
use overlay_paths::traversal::StoredRoutes;
use overlay_reconciler::{InheritedState, probe_netns::ProbeNetns};
use overlay_service::backends::RestoredBackends;
use overlay_storage::{endpoints, gateways, membership::MembershipFiles};
use overlay_transport::random::KernelRng;
use rand::Rng as _;

use super::NodeSetup;
use crate::{
    clock::MonotonicClock,
    error::StartError,
    restored::{
        restore_backends, restore_readiness, restore_remote_endpoints, restore_service_cidrs,
    },
};

/// The state that must be read before the reconciler takes over the kernel.
pub(super) struct StoredState {
    pub contact: Contact,
    private_address: Option<SocketAddr>,
    newest_epoch: Option<EpochName>,
    generation: Generation,
    local_endpoints: Vec<LocalEndpoint>,
    remote_endpoints: Vec<(NodeId, EndpointRecord)>,
    backends: RestoredBackends,
    direct_subnets: Vec<IpNet>,
}

impl StoredState {
    /// Also counts this start, and passes the stored path MTUs to `probes`.
    pub async fn read(setup: &NodeSetup, probes: &ProbeNetns) -> Result<Self, StartError> {
        let (view, directories) = (&setup.stored.view, &setup.directories);
        let own = view.peers.get(&view.node);
        let own = own.ok_or(NodeMachineError::NotAMember(view.node))?;
        let membership = MembershipFiles::new(&directories.state);
        let private_address = membership.private_address(own.contact.control)?;
        let newest_epoch = membership.newest_epoch()?;
        probes.set_measured_mtus(membership.path_mtus());
        let generation = membership.next_generation()?;
        let mut local_endpoints = endpoints::read(&directories.run)?;
        (setup.upgrade_endpoints)(&mut local_endpoints, &directories.state);
        let mut direct_subnets = Vec::new();
        if view.rows.keys().any(|it| grant_node(it).is_some()) {
            // The periodic scan reports a failure.
            direct_subnets = overlay_kernel::routing::direct_subnets::list()
                .await
                .unwrap_or_default();
        }
        Ok(Self {
            contact: own.contact.clone(),
            private_address,
            newest_epoch,
            generation,
            local_endpoints,
            remote_endpoints: restore_remote_endpoints(directories, view),
            backends: restore_backends(&directories.pins),
            direct_subnets,
        })
    }

    /// Returns a state machine that has announced this node. `inherited` is the state of the kernel.
    pub fn into_machine(
        self,
        setup: &NodeSetup,
        inherited: InheritedState,
        routes: &StoredRoutes,
        clock: &MonotonicClock,
    ) -> Result<NodeMachine, StartError> {
        let directories = &setup.directories;
        let membership = MembershipFiles::new(&directories.state);
        let mut generation = self.generation;
        // The stored generation is behind the kernel's SAs if the state directory was restored, or if
        // the previous agent exited while it raised the generation.
        let sas = inherited.sas.values().flat_map(|(sas, _)| sas);
        let used = sas.map(AdoptedSa::local_generation).max();
        if let Some(used) = used.filter(|used| *used >= generation) {
            membership.save_generation(used)?;
            generation = membership.next_generation()?;
        }
        let mut rng = KernelRng::default();
        let (mut boot, mut seed) = ([0; 16], [0; 32]);
        rng.fill_bytes(&mut boot);
        rng.fill_bytes(&mut seed);
        let config = NodeMachineConfig {
            key: setup.stored.key.signing_key().clone(),
            generation,
            boot: BootNonce::from_bytes(boot),
            seed,
            newest_epoch: self.newest_epoch,
            host: setup.host.clone(),
            rotation: setup.rotation,
        };
        let mut machine = NodeMachine::new(config, setup.stored.view.clone(), clock.now())?;
        machine.restore_routes(routes, self.private_address, clock.now());
        for (peer, (sas, transmit)) in inherited.sas {
            machine.adopt_sas(peer, &sas, transmit);
        }
        machine.restore_remote_endpoints(self.remote_endpoints, clock.now());
        for (endpoint, fault) in machine.adopt_endpoints(self.local_endpoints, clock.now())? {
            tracing::error!(target: "overlay_agent::daemon::node", endpoint = %endpoint.name, %fault, "discarded an endpoint that could not be restored after the agent restarted");
        }
        machine
            .addresses()
            .adopt_reservations(membership.reservations()?, clock.now());
        let restored = RestoredState {
            policies: inherited.policies,
            backends: self.backends,
            orchestrated: (inherited.orchestrated).or_else(|| restore_service_cidrs(directories)),
            closed_ingress: gateways::read_table(&directories.run).and_then(|it| it.closed_ingress),
            direct_subnets: self.direct_subnets,
            uplink: setup.uplink,
            floating: inherited.floating,
            owned: inherited.owned,
            steered: inherited.steered,
            readiness: restore_readiness(&directories.run),
        };
        machine.restore(restored, clock.now());
        if machine.ports().publishes_ports() {
            // The periodic check reports a failure.
            machine.restore_host_sockets(overlay_syscalls::host_sockets::list().ok().as_deref());
        }
        machine.announce(clock.now(), &mut rng)?;
        Ok(machine)
    }
}
