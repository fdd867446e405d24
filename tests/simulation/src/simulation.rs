//! The event loop of the simulation, which connects the hosts, their kernels, the network and the
//! managers in virtual time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashSet, VecDeque},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{ClusterId, EpochName, NodeId},
    identity::authority::{Authority, Validity},
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenSecret, Tokens},
    },
    names::{Labels, NetworkName},
    network::{blocks::AddressReleaseRequest, networks::NetworkRequest},
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        state::ClusterState,
        view::ViewUpdate,
    },
};
use overlay_ebpf::{
    abi::{PeerIndex, Vni},
    packet::relay::{self, RelayHeader},
};
use overlay_gossip::{engine::SyncSession, envelope::BootNonce};
use overlay_key_rotation::{
    Acknowledgement, Alarm, RotationDigest, RotationSettings, SlotKey, schedule,
};
use overlay_node::{NodeAction, NodeMachine, NodeMachineConfig};
use overlay_paths::traversal::internet::{Arrival, Internet};
use overlay_primitives::{
    address::subnet::SubnetRequest,
    time::{Instant, Timestamp},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    conditions::{NetworkConditions, seconds},
    host::{Host, Traffic},
    kernel::KeyId,
    leases::{PendingAllocation, PendingHandover},
    log::TICK_INTERVAL,
    managers::{Managers, ProposalError},
    network_changes::NetworkChanges,
    relocation::{ADDRESS_POLL_INTERVAL, HostHistory},
};

const START_TIME: Timestamp = Timestamp::from_secs(1_800_000_000);
/// Size of the IPv4 and UDP headers of a datagram, in bytes.
pub(crate) const UDP_IPV4_OVERHEAD: u64 = 28;
/// Interval at which an agent checks whether its leases need to change.
const LEASE_POLL_INTERVAL: Duration = seconds(5);

#[derive(Debug)]
pub(crate) enum Event {
    Wake(usize),
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    /// A datagram has crossed the routers.
    Arrival(Arrival, Vec<u8>),
    /// The lookup of a DNS name ends on a host.
    LookedUp(usize, String),
    SyncRequest {
        exchange: Box<SyncExchange>,
        bytes: Vec<u8>,
    },
    SyncResponse {
        exchange: Box<SyncExchange>,
        /// The response, or `None` if the peer was unreachable or rejected the request.
        bytes: Option<Vec<u8>>,
    },
    /// An agent pulls the cluster view from a manager.
    PullView(usize),
    PullSecrets(usize, EpochName),
    Acknowledge {
        from: usize,
        to: usize,
        message: Box<Acknowledgement>,
    },
    Report {
        from: usize,
        digest: Box<RotationDigest>,
    },
    /// A host's kernel has finished applying a data plane. The fields are the host number and the
    /// agent's generation.
    Applied(usize, u64),
    /// A proposal arrives at the managers.
    Propose(Box<Proposal>),
    /// The managers' response to a proposal arrives at the proposing host.
    Decided(Box<Proposal>, Result<CommandOutcome, ProposalError>),
    Search(Box<PendingAllocation>),
    /// A request to hand over an address arrives at the node that holds the address.
    AddressRequested {
        search: Box<PendingAllocation>,
        to: usize,
        request: AddressReleaseRequest,
    },
    Handover(Box<PendingHandover>),
    /// The response to an address handover request arrives at the requesting node.
    HandoverResponse {
        search: Box<PendingAllocation>,
        by: NodeId,
        given: bool,
    },
    /// An agent checks whether its leases need to change.
    PollLeases(usize, u64),
    /// An agent checks whether its host's address has changed.
    PollAddress(usize, u64),
    /// An agent notices that a container has exited.
    ContainerExited(usize, Vni, String),
    /// The managers' periodic timer fires.
    Tick,
    /// A manager applies the newly committed log entries.
    CatchUp(usize),
}

#[derive(Debug)]
pub(crate) struct SyncExchange {
    pub(crate) initiator: usize,
    /// The start count of the initiating agent when the anti-entropy exchange began. A restart of
    /// that agent cancels the exchange.
    pub(crate) generation: u64,
    pub(crate) responder: usize,
    pub(crate) sync: SyncSession,
}

/// A command that a host has proposed to the managers, and the operation to resume with the
/// response.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub from: usize,
    pub command: Command,
    pub continuation: Continuation,
}

#[derive(Debug)]
pub(crate) enum Continuation {
    Search(Box<PendingAllocation>),
    Handover(Box<PendingHandover>),
    /// A routine change of a lease or an address, which needs no follow-up.
    Lease,
}

struct QueuedEvent(Instant, u64, Event);

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for QueuedEvent {}

impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for QueuedEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// A packet that was lost although both hosts were healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostPacket {
    pub at: Instant,
    pub from: usize,
    pub to: usize,
    pub reason: &'static str,
}

/// A simulated cluster: the hosts, the managers, the event queue, and the faults observed so far.
pub struct Simulation {
    pub now: Instant,
    /// Total time that [`Self::skip_time`] has added to the wall clock.
    pub(crate) skipped: Duration,
    pub rng: StdRng,
    pub conditions: NetworkConditions,
    pub hosts: Vec<Host>,
    /// The sites and their routers, if the cluster has any.
    pub internet: Option<Internet>,
    pub managers: Managers,
    pub changes: NetworkChanges,
    pub lost: Vec<LostPacket>,
    /// Number of packet losses while an agent was down, partitioned or still recovering. These
    /// losses are tolerated.
    pub expected_losses: usize,
    /// Number of key slots that hosts removed with a peer whose running containers they did not
    /// know yet. These removals do not count as losses.
    pub late_teardowns: usize,
    pub alarms: Vec<(usize, Alarm)>,
    /// Remote endpoints that a node rejected, as pairs of host number and reason.
    pub rejected: Vec<(usize, String)>,
    /// Failed address allocations, as host number, container name and reason.
    pub failed_allocations: Vec<(usize, String, String)>,
    /// The rotation steps that were committed, each with its wall-clock time.
    pub rotation_steps: Vec<(Timestamp, schedule::RotationStep)>,
    /// Maps each container address that is in use to its host number.
    pub(crate) address_holders: BTreeMap<(Vni, IpAddr), usize>,
    pub(crate) settings: RotationSettings,
    pub(crate) by_id: BTreeMap<NodeId, usize>,
    pub(crate) by_index: BTreeMap<PeerIndex, usize>,
    queue: BinaryHeap<Reverse<QueuedEvent>>,
    pub(crate) event_sequence: u64,
    pub(crate) sent_keys: HashSet<KeyId>,
    pub(crate) replay_buffer: VecDeque<(SocketAddr, SocketAddr, Vec<u8>)>,
}

/// Name of the network that every simulation starts with.
pub const DEFAULT_NETWORK: &str = "blue";

/// Returns a request to create an attachable network with one subnet.
pub fn network_request(name: &str, subnet: &str, encrypted: bool) -> NetworkRequest {
    NetworkRequest {
        name: NetworkName::new(name).expect("a name"),
        vni: None,
        encrypted,
        attachable: true,
        replicate: false,
        mtu: None,
        subnets: vec![SubnetRequest {
            net: subnet.parse().expect("a subnet"),
            gateway: None,
            range: None,
            block_prefix: None,
        }],
        rules: Vec::new(),
        labels: Labels::default(),
    }
}

impl Simulation {
    /// Creates a cluster of `hosts` hosts with the network [`DEFAULT_NETWORK`] and no containers.
    /// The first `managers` hosts are managers. No agent is running yet.
    pub fn new(
        seed: u64,
        hosts: usize,
        managers: usize,
        conditions: NetworkConditions,
        subnet: &str,
        encrypted: bool,
    ) -> Self {
        overlay_gossip::record::enable_verification_cache();
        let mut rng = StdRng::seed_from_u64(seed);
        let now = Instant::default();
        let first = Host::new(SigningKey::from_bytes(&rng.random()), 0, now);
        let cluster = ClusterId::from_bytes(rng.random());
        let secrets = EpochSecrets::random(&mut rng);
        let token = |rng: &mut StdRng| Token {
            secret: TokenSecret::random(rng),
            expires: None,
        };
        let genesis = Genesis {
            cluster,
            authority: Authority::generate(cluster, &Validity::default(), START_TIME, &mut rng)
                .expect("an authority"),
            manager: first.applicant(0),
            tokens: Tokens {
                worker: token(&mut rng),
                manager: token(&mut rng),
            },
            epoch: NewEpoch {
                name: secrets.name(0, 1),
                secrets,
            },
            policy: RotationPolicy {
                deadline: seconds(20),
                grace: seconds(10),
                ..RotationPolicy::default()
            },
            settings: ClusterSettings::default(),
        };
        let genesis = Command::Initialise(Box::new(genesis));
        let mut sim = Self {
            now,
            skipped: Duration::ZERO,
            conditions,
            managers: Managers::bootstrap(first.id, START_TIME, genesis),
            changes: NetworkChanges::default(),
            hosts: vec![first],
            internet: None,
            lost: Vec::new(),
            expected_losses: 0,
            late_teardowns: 0,
            alarms: Vec::new(),
            rejected: Vec::new(),
            failed_allocations: Vec::new(),
            rotation_steps: Vec::new(),
            address_holders: BTreeMap::new(),
            settings: RotationSettings {
                lanes: 2,
                max_peers_for_double_lanes: 0,
                ..RotationSettings::default()
            },
            by_id: BTreeMap::new(),
            by_index: BTreeMap::new(),
            queue: BinaryHeap::new(),
            event_sequence: 0,
            sent_keys: HashSet::new(),
            replay_buffer: VecDeque::new(),
            rng,
        };
        sim.by_id.insert(sim.hosts[0].id, 0);
        sim.record_join(0, PeerIndex::new(1).expect("an index"));
        for number in 1..hosts {
            sim.join(number < managers);
        }
        sim.commit(Command::CreateNetwork(network_request(
            DEFAULT_NETWORK,
            subnet,
            encrypted,
        )));
        sim.schedule(TICK_INTERVAL, Event::Tick);
        sim
    }

    /// Returns the wall-clock time, which is the same on all hosts.
    pub fn clock(&self) -> Timestamp {
        START_TIME.saturating_add(self.now.since_start() + self.skipped)
    }

    /// Advances the wall clock without advancing monotonic time. Only deadlines in the cluster
    /// state, such as the rotation interval, are affected.
    pub fn skip_time(&mut self, time: Duration) {
        self.skipped += time;
    }

    pub fn cluster(&self) -> &ClusterState {
        self.managers.cluster()
    }

    /// Returns the VNI of [`DEFAULT_NETWORK`].
    pub fn first_network(&self) -> Vni {
        let mut networks = self.cluster().networks().iter();
        networks.next().expect("the network exists").vni
    }

    /// Adds a host to the cluster and returns its number. Its agent is not started.
    pub fn join(&mut self, manager: bool) -> usize {
        let number = self.hosts.len();
        let key = SigningKey::from_bytes(&self.rng.random());
        let host = Host::new(key, number, self.now);
        self.by_id.insert(host.id, number);
        self.hosts.push(host);
        self.rejoin(number, manager);
        number
    }

    /// Joins an existing host to the cluster, for example after it has left.
    pub fn rejoin(&mut self, number: usize, manager: bool) {
        let tokens = self.cluster().tokens();
        let token = if manager {
            &tokens.manager
        } else {
            &tokens.worker
        };
        let command = Command::Join {
            token: token.hash(self.cluster().id()),
            applicant: self.hosts[number].applicant(number),
        };
        let CommandOutcome::Joined { index, .. } = self.commit(command) else {
            panic!("host {number} has not joined");
        };
        self.record_join(number, index);
    }

    fn record_join(&mut self, number: usize, index: PeerIndex) {
        self.hosts[number].index = Some(index);
        self.hosts[number].disk.view = None;
        self.by_index.insert(index, number);
    }

    /// Stores on a host's disk the cluster view that a node receives when it joins.
    fn install_initial_view(&mut self, number: usize) {
        let update = self.cluster().view_update(&self.hosts[number].id, None);
        let Ok(ViewUpdate::Full(view)) = update else {
            panic!("host {number} has no view");
        };
        self.hosts[number].disk.view = Some(*view);
    }

    pub(crate) fn schedule(&mut self, after: Duration, event: Event) {
        self.event_sequence += 1;
        self.queue.push(Reverse(QueuedEvent(
            self.now + after,
            self.event_sequence,
            event,
        )));
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.random_bool(probability)
    }

    /// Starts the agent of a host. The agent takes over the state that a previous agent left in the
    /// host's kernel and on its disk.
    pub fn start(&mut self, number: usize) {
        let now = self.now;
        if self.hosts[number].disk.view.is_none() {
            self.install_initial_view(number);
        }
        self.managers.restart(&self.hosts[number].id);
        let host = &mut self.hosts[number];
        host.generation += 1;
        host.disk.generation += 1;
        let settings = NodeMachineConfig {
            key: host.key.clone(),
            generation: host.generation(),
            boot: BootNonce::from_bytes(self.rng.random()),
            seed: self.rng.random(),
            newest_epoch: host.disk.newest_epoch,
            host: host.settings.clone(),
            rotation: self.settings,
        };
        let view = host.disk.view.clone().expect("the host has joined");
        let mut machine = NodeMachine::new(settings, view, now).expect("a member");
        if self.internet.is_some() {
            host.address = machine.view().peers[&host.id].contact.control;
            host.history = HostHistory::default();
            machine.restore_routes(&host.disk.routes, host.private_address(), now);
        }
        for (peer, sas, transmit) in host.kernel.adoptable_sas() {
            machine.adopt_sas(peer, &sas, transmit);
        }
        let endpoints = host.disk.endpoints.clone();
        let invalid = machine
            .adopt_endpoints(endpoints.clone(), now)
            .expect("the stored endpoints are valid");
        assert_eq!(invalid, []);
        machine
            .addresses()
            .adopt_reservations(host.disk.reservations.clone(), now);
        machine.restore_remote_endpoints(host.restored_endpoints(), now);
        let plan = host.kernel.plan.iter();
        let steered = Vec::from_iter(plan.flat_map(|it| &it.routing.routers.steered).cloned());
        if host.uplink.is_some() || !steered.is_empty() {
            let state = overlay_node::RestoredState {
                uplink: host.uplink,
                steered,
                ..Default::default()
            };
            machine.restore(state, now);
        }
        machine
            .announce(now, &mut self.rng)
            .expect("the node's own record is valid");
        host.machine = Some(machine);
        host.healthy_since = now;
        host.next_wakeup = None;
        host.pending_plan = None;
        host.applying_plan = None;
        (host.desired_attempt, host.applied_attempt) = (0, 0);
        host.pulling = false;
        host.pending_secrets.clear();
        host.crash_after = None;
        let generation = host.generation;
        let running = host.containers.clone();
        for endpoint in endpoints {
            if !running.contains(&(endpoint.vni, endpoint.name.clone())) {
                self.schedule(
                    seconds(3),
                    Event::ContainerExited(number, endpoint.vni, endpoint.name),
                );
            }
        }
        self.schedule(LEASE_POLL_INTERVAL, Event::PollLeases(number, generation));
        if self.internet.is_some() {
            self.schedule(
                ADDRESS_POLL_INTERVAL,
                Event::PollAddress(number, generation),
            );
        }
        self.schedule_pull(number, Duration::ZERO);
        self.process_actions(number);
    }

    pub fn start_all(&mut self) {
        for number in 0..self.hosts.len() {
            self.start(number);
        }
    }

    /// Crashes the agent of a host. The kernel state and the containers are unaffected.
    pub fn kill(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.save_state();
        host.machine = None;
        host.healthy_since = self.now;
        host.crash_after = None;
    }

    /// Simulates a power loss, which clears the host's kernel state and containers. The agent stays
    /// down until [`Self::start`].
    pub fn lose_power(&mut self, number: usize) {
        self.kill(number);
        let host = &mut self.hosts[number];
        host.kernel = Default::default();
        host.disk.endpoints = Vec::new();
        host.containers.clear();
        self.address_holders.retain(|_, holder| *holder != number);
    }

    pub fn set_partition(&mut self, number: usize, partition: u8) {
        self.hosts[number].partition = partition;
        self.hosts[number].healthy_since = self.now;
        self.schedule_pull(number, Duration::ZERO);
    }

    /// Removes the SAs of a slot from a host's kernel, and lets the agent notice the loss.
    pub fn lose_sa(&mut self, number: usize, peer: PeerIndex, slot: SlotKey) {
        let host = &mut self.hosts[number];
        // Tolerate packet loss until the agent has replaced the lost SAs.
        host.healthy_since = self.now;
        host.kernel.flush_slot(peer, slot, self.now);
        self.report_kernel_state(number);
        self.process_actions(number);
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse(queued)) = self.queue.peek()
            && queued.0 <= end
        {
            let Some(Reverse(QueuedEvent(at, _, event))) = self.queue.pop() else {
                break;
            };
            self.now = at;
            self.handle_event(event);
        }
        self.now = end;
    }

    /// Runs until `condition` is true, checking it every `step`. Returns `false` if it is still
    /// false after `limit`.
    pub fn run_until(
        &mut self,
        limit: Duration,
        step: Duration,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let end = self.now + limit;
        while !condition(self) {
            if self.now >= end {
                return false;
            }
            self.run(step);
        }
        true
    }

    /// Returns the numbers of the hosts whose agents are running.
    pub fn running_hosts(&self) -> impl Iterator<Item = usize> {
        let up = |(number, host): (usize, &Host)| host.machine.is_some().then_some(number);
        self.hosts.iter().enumerate().filter_map(up)
    }

    pub(crate) fn host_by_id(&self, node: &NodeId) -> Option<usize> {
        self.by_id.get(node).copied()
    }

    fn host_by_address(&self, address: SocketAddr) -> Option<usize> {
        let IpAddr::V4(ip) = address.ip() else {
            return None;
        };
        let [_, a, b, c] = ip.octets();
        let number = u32::from_be_bytes([0, a.checked_sub(16)?, b, c]).checked_sub(1)?;
        usize::try_from(number)
            .ok()
            .filter(|number| *number < self.hosts.len())
    }

    pub(crate) fn can_reach(&self, one: usize, other: usize) -> bool {
        self.hosts[one].partition == self.hosts[other].partition
            && (self.internet.is_none() || self.connects_through_routers(one, other))
    }

    pub fn traffic(&self) -> Traffic {
        let mut sum = Traffic::default();
        self.hosts.iter().for_each(|host| sum += host.traffic);
        sum
    }

    fn handle_event(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Wake(number) => {
                let host = &mut self.hosts[number];
                if host.next_wakeup == Some(now) {
                    host.next_wakeup = None;
                    if let Some(machine) = &mut host.machine {
                        machine.advance(now, &mut self.rng);
                    }
                    self.process_actions(number);
                }
            }
            Event::Datagram { from, to, bytes } => {
                let (Some(sender), Some(number)) =
                    (self.host_by_address(from), self.host_by_address(to))
                else {
                    return;
                };
                if self.can_reach(sender, number)
                    && let Some(machine) = &mut self.hosts[number].machine
                {
                    machine.handle_datagram(from, &bytes, now, &mut self.rng);
                    self.process_actions(number);
                }
            }
            Event::Arrival(arrival, bytes) => self.handle_arrival(arrival, &bytes),
            Event::LookedUp(number, name) => self.finish_lookup(number, &name),
            Event::SyncRequest { exchange, bytes } => self.handle_sync_request(exchange, &bytes),
            Event::SyncResponse { exchange, bytes } => self.continue_sync(*exchange, bytes),
            Event::PullView(number) => self.pull_view(number),
            Event::PullSecrets(number, name) => self.pull_secrets(number, name),
            Event::Acknowledge { from, to, message } => {
                let signer = self.hosts[from].id;
                if self.can_reach(from, to)
                    && let Some(machine) = &mut self.hosts[to].machine
                {
                    // A node that has no key state for the sender yet rejects the acknowledgement,
                    // and the sender retries.
                    let _ignored =
                        machine.handle_acknowledgement(signer, &message, now, &mut self.rng);
                    self.process_actions(to);
                }
            }
            Event::Report { from, digest } => {
                let leader_host = self
                    .managers
                    .leader
                    .and_then(|leader| self.host_by_id(&leader));
                if let (Some(leader), Some(index)) = (leader_host, self.hosts[from].index)
                    && self.can_reach(from, leader)
                {
                    self.managers.record_digest(index, *digest);
                }
            }
            Event::Applied(number, generation) => self.finish_apply(number, generation),
            Event::Propose(proposal) => {
                let outcome = self.handle_proposal(&proposal);
                let delay = self.conditions.sample_tcp_delay(300, &mut self.rng);
                self.schedule(delay, Event::Decided(proposal, outcome));
            }
            Event::Decided(proposal, outcome) => self.handle_proposal_result(*proposal, outcome),
            Event::Search(search) => self.continue_search(search),
            Event::AddressRequested {
                search,
                to,
                request,
            } => self.handle_address_request(search, to, request),
            Event::Handover(handover) => self.continue_handover(handover),
            Event::HandoverResponse { search, by, given } => {
                self.handle_handover_response(search, by, given)
            }
            Event::PollLeases(number, generation) => self.poll_leases(number, generation),
            Event::PollAddress(number, generation) => self.poll_address(number, generation),
            Event::ContainerExited(number, vni, name) => {
                self.handle_container_exit(number, vni, &name)
            }
            Event::Tick => self.tick(),
            Event::CatchUp(number) => {
                let host = &self.hosts[number];
                if host.machine.is_some() && host.partition == 0 {
                    self.managers.catch_up(&host.id);
                }
            }
        }
    }

    /// Executes an agent's pending actions, and schedules a wakeup for its next deadline.
    pub fn process_actions(&mut self, number: usize) {
        loop {
            let Some(machine) = &mut self.hosts[number].machine else {
                return;
            };
            let actions = machine.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.hosts[number].actions += 1;
                self.execute_action(number, action);
                if self.should_crash(number) {
                    return self.kill(number);
                }
            }
        }
        let host = &mut self.hosts[number];
        if let Some(machine) = &host.machine {
            // Wake at least 100 µs from now, so that virtual time always advances.
            let next = machine
                .deadline()
                .max(self.now + Duration::from_micros(100));
            if host.next_wakeup.is_none_or(|wake| next < wake) {
                host.next_wakeup = Some(next);
                self.schedule(next.since(self.now), Event::Wake(number));
            }
        }
    }

    pub(crate) fn should_crash(&self, number: usize) -> bool {
        let host = &self.hosts[number];
        host.crash_after.is_some_and(|last| host.actions >= last)
    }

    fn execute_action(&mut self, number: usize, action: NodeAction) {
        match action {
            NodeAction::Send { to, bytes } => {
                let is_relayed = bytes.first_chunk().and_then(RelayHeader::parse).is_some();
                let limit = 1232 + usize::from(is_relayed) * relay::HEADER_LEN;
                assert!(bytes.len() <= limit, "a datagram of {} bytes", bytes.len());
                let host = &mut self.hosts[number];
                host.traffic.datagrams += 1;
                host.traffic.datagram_bytes += bytes.len() as u64 + UDP_IPV4_OVERHEAD;
                let from = host.address;
                match self.internet {
                    Some(_) => self.send_through_routers((number, from.port()), to, None, bytes),
                    None => self.transmit(from, to, bytes),
                }
            }
            NodeAction::Sync { peer, .. } => self.start_sync(number, peer),
            NodeAction::PullView => self.schedule_pull(number, Duration::ZERO),
            NodeAction::PullSecrets(name) => {
                if self.hosts[number].pending_secrets.insert(name) {
                    let delay = self.conditions.sample_tcp_delay(300, &mut self.rng) * 2;
                    self.schedule(delay, Event::PullSecrets(number, name));
                }
            }
            NodeAction::Acknowledge { peer, message, .. } => {
                let bytes = message.to_bytes().len() as u64;
                let traffic = &mut self.hosts[number].traffic;
                traffic.acknowledgements += 1;
                traffic.acknowledgement_bytes += bytes;
                let Some(to) = self.host_by_id(&peer) else {
                    return;
                };
                let copies = 1 + usize::from(self.chance(self.conditions.duplicated));
                for _ in 0..copies {
                    if !self.chance(self.conditions.loss) {
                        let delay = self.conditions.sample_delay(&mut self.rng);
                        let message = Box::new(message.clone());
                        let from = number;
                        self.schedule(delay, Event::Acknowledge { from, to, message });
                    }
                }
            }
            NodeAction::ReportDigest(digest) => {
                let traffic = &mut self.hosts[number].traffic;
                traffic.digests += 1;
                traffic.digest_bytes += digest.to_bytes().len() as u64;
                let delay = self.conditions.sample_tcp_delay(300, &mut self.rng);
                let digest = Box::new(digest);
                self.schedule(
                    delay,
                    Event::Report {
                        from: number,
                        digest,
                    },
                );
            }
            NodeAction::SendProbe(probe) => self.send_probe(number, probe),
            NodeAction::Routes(routes) => self.hosts[number].disk.routes = routes,
            // The simulated connections last for one request.
            NodeAction::Reconnect { .. } => {}
            NodeAction::LookUp { name, .. } => self.start_lookup(number, name),
            NodeAction::SaveGeneration(generation) => {
                let host = &mut self.hosts[number];
                host.disk.generation = host.disk.generation.max(generation.0);
            }
            NodeAction::Apply {
                attempt,
                data_plane,
            } => {
                let host = &mut self.hosts[number];
                host.desired_attempt = attempt;
                host.underlay = Some((data_plane.node.clone(), data_plane.relay_links.clone()));
                host.pending_plan = Some((attempt, data_plane));
                self.apply_next(number);
            }
            NodeAction::ReportRouter(_) => {}
            NodeAction::ReportResume(_) => self.adopt_generation(number),
            NodeAction::Alarm(alarm) => self.alarms.push((number, alarm)),
            NodeAction::ReportRejected(rejected) => {
                self.rejected.push((number, rejected.to_string()))
            }
        }
    }
}
