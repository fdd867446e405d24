//! Simulates how hosts lease, reserve, return and hand over addresses as containers start and stop.
//!
//! Each point at which the real agent waits during address allocation is a simulation event.

use std::{net::IpAddr, time::Duration};

use overlay_cluster::{
    id::NodeId,
    names::Labels,
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
    },
};
use overlay_control::prepare::{PreparedCommand, prepare};
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::{
    EndpointError, EndpointRequest,
    leases::PROPAGATION_DELAY,
    reservation::{RequestedAddress, ReservationRequest},
};
use overlay_node::{
    NodeAttachError,
    address_search::{AddressSearch, SearchStep},
};
use overlay_primitives::time::Instant;

use crate::{
    conditions::{ms, seconds},
    managers::ProposalError,
    simulation::{Continuation, DEFAULT_NETWORK, Event, Proposal, Simulation},
};

/// Time limit for a host to obtain a free IP address for one request.
const SEARCH_TIMEOUT: Duration = seconds(25);
/// Time limit for another node to hand over an address.
const HANDOVER_TIMEOUT: Duration = seconds(8);
const LEASE_POLL_INTERVAL: Duration = seconds(5);

/// The request that an address is being allocated for.
#[derive(Debug, Clone)]
enum Purpose {
    Container(Box<EndpointRequest>),
    Reservation(ReservationRequest),
}

/// An address allocation that is in progress on a host.
#[derive(Debug)]
pub struct PendingAllocation {
    host: usize,
    generation: u64,
    purpose: Purpose,
    search: AddressSearch,
    started: Instant,
}

/// A handover of an address from one host to another that is in progress.
#[derive(Debug)]
pub struct PendingHandover {
    host: usize,
    generation: u64,
    request: AddressReleaseRequest,
    started: Instant,
    search: Box<PendingAllocation>,
}

/// Returns a request to attach a container to [`DEFAULT_NETWORK`].
pub fn container_request(name: impl Into<String>) -> EndpointRequest {
    let name = name.into();
    EndpointRequest {
        network: DEFAULT_NETWORK.into(),
        netns: NetnsRef::Name(name.clone()),
        name,
        interface: "eth0".into(),
        mac: None,
        addresses: Vec::new(),
        all_addresses: false,
        routes: Vec::new(),
        labels: Labels::default(),
        managed: false,
        exposed: Default::default(),
    }
}

impl Simulation {
    /// Starts a container. Its address is allocated asynchronously while the simulation runs. A
    /// failure is recorded in [`Simulation::failed_allocations`].
    pub fn attach(&mut self, host: usize, request: EndpointRequest) {
        self.start_search(host, Purpose::Container(Box::new(request)));
    }

    /// Reserves an address of [`DEFAULT_NETWORK`] on a host. If `address` is `None`, any free
    /// address is used.
    pub fn reserve(&mut self, host: usize, address: Option<IpAddr>, owner: &str) {
        let address = address.map_or(RequestedAddress::Any(None), RequestedAddress::Specific);
        self.start_search(
            host,
            Purpose::Reservation(ReservationRequest {
                network: DEFAULT_NETWORK.into(),
                address,
                owner: owner.into(),
            }),
        );
    }

    fn start_search(&mut self, host: usize, purpose: Purpose) {
        let search = Box::new(PendingAllocation {
            host,
            generation: self.hosts[host].generation,
            purpose,
            search: AddressSearch::default(),
            started: self.now,
        });
        self.continue_search(search);
    }

    /// Starts one container on every host, and runs the simulation until every host has a container
    /// with an address.
    pub fn attach_everywhere(&mut self) {
        for host in 0..self.hosts.len() {
            self.attach(host, container_request(format!("web-{host}")));
        }
        let all = |sim: &mut Self| sim.hosts.iter().all(|host| !host.containers.is_empty());
        let attached = self.run_until(seconds(120), ms(100), all);
        assert!(
            attached,
            "not every host has a container: {:?}",
            self.failed_allocations
        );
    }

    pub(crate) fn continue_search(&mut self, mut search: Box<PendingAllocation>) {
        let (now, number) = (self.now, search.host);
        let host = &mut self.hosts[number];
        if host.generation != search.generation {
            return self.fail_search(&search, "the agent has restarted");
        }
        let Some(machine) = &mut host.machine else {
            return self.fail_search(&search, "the agent is down");
        };
        let reuse_quarantined = search.search.reuse_quarantined;
        let attempt = match &search.purpose {
            Purpose::Container(request) => {
                let attached =
                    machine.attach((**request).clone(), reuse_quarantined, now, &mut self.rng);
                attached.map(|endpoint| {
                    host.containers.insert((endpoint.vni, endpoint.name));
                })
            }
            Purpose::Reservation(request) => {
                match machine
                    .addresses()
                    .reserve(request.clone(), reuse_quarantined, now)
                {
                    Ok(_) => {
                        let reserved = machine.endpoints().reservations().cloned();
                        host.disk.reservations = reserved.collect();
                        Ok(())
                    }
                    Err(error) => Err(error.into()),
                }
            }
        };
        let command = match attempt {
            Ok(()) => {
                self.update_address_holders(number);
                return self.process_actions(number);
            }
            Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { command, .. })) => *command,
            Err(error) => return self.fail_search(&search, &error.to_string()),
        };
        if now.since(search.started) > SEARCH_TIMEOUT {
            return self.fail_search(&search, "the address search timed out");
        }
        search.generation = host.generation;
        self.propose(number, command, Continuation::Search(search));
    }

    fn fail_search(&mut self, search: &PendingAllocation, reason: &str) {
        let name = match &search.purpose {
            Purpose::Container(request) => request.name.clone(),
            Purpose::Reservation(request) => request.owner.clone(),
        };
        self.failed_allocations
            .push((search.host, name, reason.to_owned()));
    }

    pub(crate) fn handle_proposal_result(
        &mut self,
        proposal: Proposal,
        outcome: Result<CommandOutcome, ProposalError>,
    ) {
        let Proposal {
            from,
            command,
            continuation,
        } = proposal;
        self.schedule_pull(from, Duration::ZERO);
        match continuation {
            Continuation::Lease => {}
            Continuation::Search(search) => self.handle_lease_result(search, &command, outcome),
            Continuation::Handover(handover) => match outcome {
                Ok(_) if matches!(command, Command::ReturnBlock { .. }) => {
                    self.send_handover_response(*handover, true);
                }
                Ok(_) => self.schedule(ms(50), Event::Handover(handover)),
                Err(_) => self.send_handover_response(*handover, false),
            },
        }
    }

    fn handle_lease_result(
        &mut self,
        mut search: Box<PendingAllocation>,
        command: &Command,
        outcome: Result<CommandOutcome, ProposalError>,
    ) {
        let error = match outcome {
            Ok(_) => return self.schedule(ms(20), Event::Search(search)),
            Err(ProposalError::Undecided) => {
                return self.schedule(seconds(1), Event::Search(search));
            }
            Err(ProposalError::Rejected(error)) => *error,
        };
        let LogCommandError::Block(error) = error else {
            return self.fail_search(&search, &error.to_string());
        };
        let Some(machine) = &self.hosts[search.host].machine else {
            return self.fail_search(&search, "the agent is down");
        };
        match search.search.on_lease_rejected(machine, command, &error) {
            SearchStep::Retry => self.continue_search(search),
            SearchStep::WaitForView => self.schedule(ms(250), Event::Search(search)),
            SearchStep::QueryNode { node, request, .. } => match self.host_by_id(&node) {
                Some(to) => {
                    let delay = self.conditions.sample_tcp_delay(300, &mut self.rng);
                    self.schedule(
                        delay,
                        Event::AddressRequested {
                            search,
                            to,
                            request,
                        },
                    );
                }
                None => self.fail_search(&search, "an unknown node holds the address"),
            },
            SearchStep::Exhausted => self.fail_search(&search, &error.to_string()),
        }
    }

    pub(crate) fn handle_address_request(
        &mut self,
        search: Box<PendingAllocation>,
        to: usize,
        request: AddressReleaseRequest,
    ) {
        let host = &self.hosts[to];
        let handover = PendingHandover {
            host: to,
            generation: host.generation,
            request,
            started: self.now,
            search,
        };
        match host.machine.is_some() && self.can_reach(handover.search.host, to) {
            true => self.continue_handover(Box::new(handover)),
            false => self.send_handover_response(handover, false),
        }
    }

    pub(crate) fn continue_handover(&mut self, handover: Box<PendingHandover>) {
        let (now, number) = (self.now, handover.host);
        let host = &mut self.hosts[number];
        let is_kernel_current = host.applied_attempt >= host.desired_attempt;
        let same = host.generation == handover.generation;
        let Some(machine) = host.machine.as_mut().filter(|_| same) else {
            return self.send_handover_response(*handover, false);
        };
        let command = match is_kernel_current {
            true => machine
                .addresses()
                .yield_address(&handover.request, true, now),
            false => None,
        };
        match command {
            Some(command) => self.propose(number, command, Continuation::Handover(handover)),
            None if now.since(handover.started) < HANDOVER_TIMEOUT
                && machine.endpoints().can_yield_address(
                    &handover.request,
                    true,
                    now + PROPAGATION_DELAY,
                ) =>
            {
                self.schedule(ms(250), Event::Handover(handover));
            }
            None => self.send_handover_response(*handover, false),
        }
    }

    fn send_handover_response(&mut self, handover: PendingHandover, given: bool) {
        let by = self.hosts[handover.host].id;
        let delay = self.conditions.sample_tcp_delay(300, &mut self.rng);
        let search = handover.search;
        self.schedule(delay, Event::HandoverResponse { search, by, given });
    }

    pub(crate) fn handle_handover_response(
        &mut self,
        mut search: Box<PendingAllocation>,
        by: NodeId,
        given: bool,
    ) {
        search.search.on_response(by, given);
        self.continue_search(search);
    }

    pub(crate) fn poll_leases(&mut self, number: usize, generation: u64) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let is_kernel_current = host.applied_attempt >= host.desired_attempt;
        let Some(machine) = host
            .machine
            .as_mut()
            .filter(|_| host.generation == generation)
        else {
            return;
        };
        let due = is_kernel_current
            .then(|| machine.addresses().next_lease_command(now))
            .flatten();
        // Poll again soon after a lease change, because changes often come in a series.
        let next = if due.is_some() {
            ms(200)
        } else {
            LEASE_POLL_INTERVAL
        };
        if let Some(command) = due {
            self.propose(number, command, Continuation::Lease);
        }
        self.schedule(next, Event::PollLeases(number, generation));
    }

    /// Makes a host leave the cluster gracefully, which stops its containers and its agent.
    pub fn leave(&mut self, number: usize) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let node = host.id;
        if let Some(machine) = &mut host.machine {
            machine.leave(now);
        }
        self.process_actions(number);
        let clock = self.clock();
        let prepared = prepare(self.cluster(), Command::Leave { node }, &Default::default());
        let Ok(PreparedCommand::Write(commands)) = prepared else {
            panic!("host {number} cannot leave at {clock}");
        };
        // Clear the kernel state before the commit frees the host's addresses for other hosts. Real
        // peers drop the host's traffic once they learn that it has left.
        self.lose_power(number);
        commands.into_iter().for_each(|command| {
            self.commit(command);
        });
    }

    pub fn release_reservations(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.disk.reservations.clear();
        if let Some(machine) = &mut host.machine {
            let reserved: Vec<_> = machine.endpoints().reservations().cloned().collect();
            for reserved in reserved {
                let released = machine
                    .addresses()
                    .unreserve(DEFAULT_NETWORK, reserved.address);
                released.expect("the address was reserved");
            }
        }
    }

    /// Returns the container addresses that are in use in network `vni`, each with its host.
    pub fn addresses(&self, vni: Vni) -> impl Iterator<Item = (usize, IpAddr)> {
        let of = self
            .address_holders
            .iter()
            .filter(move |((of, _), _)| *of == vni);
        of.map(|((_, address), host)| (*host, *address))
    }

    /// Stops a container and deletes its network namespace without detaching it. A running agent
    /// notices the exit after three seconds.
    pub fn stop_container(&mut self, number: usize, vni: Vni, name: &str) {
        let host = &mut self.hosts[number];
        host.containers.remove(&(vni, name.to_owned()));
        if host.containers.is_empty() {
            for other in (0..self.hosts.len()).filter(|other| *other != number) {
                self.hosts[other].vacated_peers.insert(number);
            }
        }
        if self.hosts[number].machine.is_some() {
            self.schedule(
                seconds(3),
                Event::ContainerExited(number, vni, name.to_owned()),
            );
        }
    }

    pub(crate) fn handle_container_exit(&mut self, number: usize, vni: Vni, name: &str) {
        let now = self.now;
        let host = &mut self.hosts[number];
        if host.containers.contains(&(vni, name.to_owned())) {
            return;
        }
        let Some(machine) = &mut host.machine else {
            return;
        };
        let network = machine.view().networks.get(&vni);
        if let Some(network) = network.map(|network| network.name.to_string()) {
            // The endpoint may have been detached already.
            let _ignored = machine.detach(&network, name, now, &mut self.rng);
        }
        self.process_actions(number);
    }

    /// Records the addresses that a host uses: those installed in its kernel and those that its
    /// agent has assigned.
    ///
    /// # Panics
    ///
    /// Panics if the host uses an address that another host still uses.
    pub(crate) fn update_address_holders(&mut self, number: usize) {
        let host = &self.hosts[number];
        let given = host
            .machine
            .iter()
            .flat_map(|machine| machine.endpoints().iter());
        let given = given.flat_map(|endpoint| {
            let addresses = endpoint.addresses.iter();
            addresses.map(move |(ip, _)| (endpoint.vni, *ip))
        });
        let in_use: std::collections::BTreeSet<_> =
            host.kernel.local_addresses().chain(given).collect();
        self.address_holders
            .retain(|address, holder| *holder != number || in_use.contains(address));
        for address in in_use {
            let holder = *self.address_holders.entry(address).or_insert(number);
            if holder != number && self.is_locked_out(number) {
                continue;
            }
            assert!(
                holder == number || self.is_locked_out(holder),
                "{}: {address:?} is assigned on host {number} while host {holder} still uses it",
                self.now
            );
            self.address_holders.insert(address, number);
        }
    }

    /// Returns whether a host was removed from the cluster and has only the keys of expired epochs,
    /// so that no other host accepts its traffic.
    fn is_locked_out(&self, number: usize) -> bool {
        let host = &self.hosts[number];
        let epochs = self.cluster().epochs();
        let present = self
            .cluster()
            .member_list()
            .present_member(&host.id)
            .is_ok();
        let view = match &host.machine {
            Some(machine) => Some(machine.view()),
            None => host.disk.view.as_ref(),
        };
        let known = view.map_or(0, |view| view.epochs.current.number);
        !present && known < epochs.oldest()
    }
}
