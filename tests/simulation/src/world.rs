//! Hosts, the network between them, their kernels, the managers, and time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashSet, VecDeque},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ed25519_dalek::SigningKey;
use overlay_core::{
    address::subnet::SubnetRequest,
    cluster::{
        gossip::{engine::SyncSession, envelope::BootNonce},
        id::{ClusterId, EpochName, NodeId},
        identity::authority::{Authority, Validity},
        log::{
            settings::ClusterSettings,
            tokens::{Token, TokenSecret, Tokens},
        },
        names::{Labels, NetworkName},
    },
    key::{
        epochs::{NewEpoch, RotationPolicy},
        rotation::{Acknowledgement, Alarm, RotationDigest, RotationSettings, SlotKey, schedule},
        schedule::EpochSecrets,
    },
    network::{blocks::AddressReleaseRequest, networks::NetworkRequest},
    node::{NodeAction, NodeMachine, NodeMachineConfig, plan::HostSettings},
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        state::ClusterState,
        view::ViewUpdate,
    },
    time::{Instant, Timestamp},
};
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    host::{Host, Traffic},
    kernel::KeyName,
    leases::{Search, Surrender},
    log::TICK,
    managers::{Managers, Unheard},
    weather::{Weather, seconds},
};

const START: Timestamp = Timestamp::from_secs(1_800_000_000);
/// IPv4 and UDP before each datagram.
const UDP: u64 = 28;
/// The time between two looks of an agent at its leases.
const LOOK: Duration = seconds(5);

#[derive(Debug)]
pub(crate) enum Event {
    Wake(usize),
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Question {
        exchange: Box<Exchange>,
        bytes: Vec<u8>,
    },
    Answer {
        exchange: Box<Exchange>,
        /// `None`: the peer was not reached, or refused.
        bytes: Option<Vec<u8>>,
    },
    /// An agent looks at the log.
    Pull(usize),
    Secrets(usize, EpochName),
    Acknowledge {
        from: usize,
        to: usize,
        message: Box<Acknowledgement>,
    },
    Report {
        from: usize,
        digest: Box<RotationDigest>,
    },
    /// The kernel of a host has what this start of the agent wanted.
    Applied(usize, u64),
    /// A proposal reaches the managers.
    Propose(Box<Proposal>),
    /// Their answer comes back.
    Decided(Box<Proposal>, Result<CommandOutcome, Unheard>),
    Search(Box<Search>),
    /// Another node is asked for an address.
    Ask {
        search: Box<Search>,
        to: usize,
        request: AddressReleaseRequest,
    },
    Surrender(Box<Surrender>),
    /// It has answered.
    Given {
        search: Box<Search>,
        by: NodeId,
        given: bool,
    },
    /// An agent looks at its leases.
    Look(usize, u64),
    /// An agent notices that a container has ended.
    Ended(usize, Vni, String),
    /// The managers look at what is due.
    Tick,
    /// A manager hears what was decided.
    CatchUp(usize),
}

#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) asking: usize,
    /// Of the asking agent when it began: a restart ends it.
    pub(crate) generation: u64,
    pub(crate) answering: usize,
    pub(crate) sync: SyncSession,
}

/// A command on its way to the managers, and what its answer is for.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub from: usize,
    pub command: Command,
    pub then: Then,
}

#[derive(Debug)]
pub(crate) enum Then {
    Search(Box<Search>),
    Surrender(Box<Surrender>),
    /// A change of the leases that was due.
    Lease,
}

struct Queued(Instant, u64, Event);

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// A packet that did not arrive although both agents were well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    pub at: Instant,
    pub from: usize,
    pub to: usize,
    pub why: &'static str,
}

/// Everything.
pub struct World {
    pub now: Instant,
    /// Hours that were skipped, because nothing happened in them.
    pub(crate) skipped: Duration,
    pub rng: StdRng,
    pub weather: Weather,
    pub hosts: Vec<Host>,
    pub managers: Managers,
    pub lost: Vec<Lost>,
    /// Losses while an agent was dead or cut off, or had just come back.
    pub excused: usize,
    pub alarms: Vec<(usize, Alarm)>,
    /// Endpoints of others that a node did not accept.
    pub rejected: Vec<(usize, String)>,
    /// Containers that got no address, and why.
    pub failed: Vec<(usize, String, String)>,
    /// The steps of rotations, with the time of the log.
    pub steps: Vec<(Timestamp, schedule::RotationStep)>,
    /// The host whose containers have an address.
    pub(crate) holders: BTreeMap<(Vni, IpAddr), usize>,
    pub(crate) settings: RotationSettings,
    pub(crate) by_id: BTreeMap<NodeId, usize>,
    pub(crate) by_index: BTreeMap<PeerIndex, usize>,
    queue: BinaryHeap<Reverse<Queued>>,
    pub(crate) queued: u64,
    pub(crate) sent_keys: HashSet<KeyName>,
    pub(crate) recorded: VecDeque<(SocketAddr, SocketAddr, Vec<u8>)>,
}

/// The network that every world begins with.
pub const BLUE: &str = "blue";

/// An attachable network.
pub fn network(name: &str, subnet: &str, encrypted: bool) -> NetworkRequest {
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

impl World {
    /// A cluster of so many hosts, the first of them managers, with the network [`BLUE`] and no containers. No agent runs
    /// yet.
    pub fn new(
        seed: u64,
        hosts: usize,
        managers: usize,
        weather: Weather,
        subnet: &str,
        encrypted: bool,
    ) -> Self {
        overlay_core::cluster::gossip::record::enable_verification_cache();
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
            authority: Authority::generate(cluster, &Validity::default(), START, &mut rng)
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
        let mut world = Self {
            now,
            skipped: Duration::ZERO,
            weather,
            managers: Managers::found(first.id, START, genesis),
            hosts: vec![first],
            lost: Vec::new(),
            excused: 0,
            alarms: Vec::new(),
            rejected: Vec::new(),
            failed: Vec::new(),
            steps: Vec::new(),
            holders: BTreeMap::new(),
            settings: RotationSettings {
                lanes: 2,
                max_peers_for_double_lanes: 0,
                ..RotationSettings::default()
            },
            by_id: BTreeMap::new(),
            by_index: BTreeMap::new(),
            queue: BinaryHeap::new(),
            queued: 0,
            sent_keys: HashSet::new(),
            recorded: VecDeque::new(),
            rng,
        };
        world.by_id.insert(world.hosts[0].id, 0);
        world.joined(0, PeerIndex::new(1).expect("an index"));
        for number in 1..hosts {
            world.join(number < managers);
        }
        world.decide(Command::CreateNetwork(network(BLUE, subnet, encrypted)));
        world.push(TICK, Event::Tick);
        world
    }

    /// The clock of all hosts.
    pub fn clock(&self) -> Timestamp {
        START.saturating_add(self.now.since_start() + self.skipped)
    }

    /// Lets hours pass in which nothing happens but what the log's clock brings.
    pub fn skip(&mut self, time: Duration) {
        self.skipped += time;
    }

    pub fn cluster(&self) -> &ClusterState {
        self.managers.cluster()
    }

    /// The network that the world began with.
    pub fn first_network(&self) -> Vni {
        let mut networks = self.cluster().networks().iter();
        networks.next().expect("it was made").vni
    }

    /// Adds a host to the cluster; its agent does not run yet.
    pub fn join(&mut self, manager: bool) -> usize {
        let number = self.hosts.len();
        let key = SigningKey::from_bytes(&self.rng.random());
        let host = Host::new(key, number, self.now);
        self.by_id.insert(host.id, number);
        self.hosts.push(host);
        self.join_again(number, manager);
        number
    }

    /// Lets a host that has left join again.
    pub fn join_again(&mut self, number: usize, manager: bool) {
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
        let CommandOutcome::Joined { index, .. } = self.decide(command) else {
            panic!("host {number} has not joined");
        };
        self.joined(number, index);
    }

    fn joined(&mut self, number: usize, index: PeerIndex) {
        self.hosts[number].index = Some(index);
        self.hosts[number].disk.view = None;
        self.by_index.insert(index, number);
    }

    /// The view that a node gets when it joins.
    fn give_view(&mut self, number: usize) {
        let update = self.cluster().view_update(&self.hosts[number].id, None);
        let Ok(ViewUpdate::Full(view)) = update else {
            panic!("host {number} has no view");
        };
        self.hosts[number].disk.view = Some(*view);
    }

    pub(crate) fn push(&mut self, after: Duration, event: Event) {
        self.queued += 1;
        self.queue
            .push(Reverse(Queued(self.now + after, self.queued, event)));
    }

    pub fn chance(&mut self, share: f64) -> bool {
        share > 0.0 && self.rng.random_bool(share)
    }

    /// Starts the agent of a host. It takes over what its kernel and disk have.
    pub fn start(&mut self, number: usize) {
        let now = self.now;
        if self.hosts[number].disk.view.is_none() {
            self.give_view(number);
        }
        self.managers.restart(&self.hosts[number].id);
        let host = &mut self.hosts[number];
        host.generation += 1;
        let settings = NodeMachineConfig {
            key: host.key.clone(),
            generation: host.generation(),
            boot: BootNonce::from_bytes(self.rng.random()),
            seed: self.rng.random(),
            newest_epoch: host.disk.newest,
            host: HostSettings::default(),
            rotation: self.settings,
        };
        let view = host.disk.view.clone().expect("it has joined");
        let mut member = NodeMachine::new(settings, view, now).expect("a member");
        for (peer, sas, transmit) in host.kernel.adopted() {
            member.adopt_sas(peer, &sas, transmit);
        }
        let endpoints = host.disk.endpoints.clone();
        let senseless = member
            .adopt_endpoints(endpoints.clone(), now)
            .expect("they fit");
        assert_eq!(senseless, []);
        member.adopt_reservations(host.disk.reservations.clone(), now);
        member.restore_remote_endpoints(host.remembered(), now);
        member
            .announce(now, &mut self.rng)
            .expect("an honest record");
        host.member = Some(member);
        host.well_since = now;
        host.wake = None;
        host.next = None;
        host.applying = None;
        (host.wanted, host.applied) = (0, 0);
        host.pulling = false;
        host.secrets.clear();
        host.dies_after = None;
        let generation = host.generation;
        let running = host.containers.clone();
        for endpoint in endpoints {
            if !running.contains(&(endpoint.vni, endpoint.name.clone())) {
                self.push(
                    seconds(3),
                    Event::Ended(number, endpoint.vni, endpoint.name),
                );
            }
        }
        self.push(LOOK, Event::Look(number, generation));
        self.pull(number, Duration::ZERO);
        self.act(number);
    }

    pub fn start_all(&mut self) {
        for number in 0..self.hosts.len() {
            self.start(number);
        }
    }

    /// The agent dies; kernel and containers go on.
    pub fn kill(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        if let Some(member) = host.member.take() {
            host.disk.view = Some(member.view().clone());
            host.disk.newest = Some(member.view().epochs.current).max(host.disk.newest);
            host.disk.endpoints = member.endpoints().to_vec();
        }
        host.well_since = self.now;
        host.dies_after = None;
    }

    /// The host loses power: kernel and containers are gone, and the agent is down until it is started.
    pub fn lose_power(&mut self, number: usize) {
        self.kill(number);
        let host = &mut self.hosts[number];
        host.kernel = Default::default();
        host.disk.endpoints = Vec::new();
        host.containers.clear();
        self.holders.retain(|_, holder| *holder != number);
    }

    pub fn set_side(&mut self, number: usize, side: u8) {
        self.hosts[number].side = side;
        self.hosts[number].well_since = self.now;
        self.pull(number, Duration::ZERO);
    }

    /// The SAs of a slot vanish from a kernel, and the agent notices.
    pub fn lose_sa(&mut self, number: usize, peer: PeerIndex, slot: SlotKey) {
        let host = &mut self.hosts[number];
        // Traffic in it is lost until it is replaced.
        host.well_since = self.now;
        host.kernel.lose(peer, slot, self.now);
        self.tell_kernel(number);
        self.act(number);
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse(queued)) = self.queue.peek()
            && queued.0 <= end
        {
            let Some(Reverse(Queued(at, _, event))) = self.queue.pop() else {
                break;
            };
            self.now = at;
            self.happen(event);
        }
        self.now = end;
    }

    /// Runs until `holds`, asked every `step`, or for so long; whether it held.
    pub fn run_until(
        &mut self,
        limit: Duration,
        step: Duration,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let end = self.now + limit;
        while !holds(self) {
            if self.now >= end {
                return false;
            }
            self.run(step);
        }
        true
    }

    /// The hosts whose agents run.
    pub fn up(&self) -> impl Iterator<Item = usize> {
        let up = |(number, host): (usize, &Host)| host.member.is_some().then_some(number);
        self.hosts.iter().enumerate().filter_map(up)
    }

    pub(crate) fn number_of(&self, node: &NodeId) -> Option<usize> {
        self.by_id.get(node).copied()
    }

    fn number_at(&self, address: SocketAddr) -> Option<usize> {
        let IpAddr::V4(ip) = address.ip() else {
            return None;
        };
        let [_, a, b, c] = ip.octets();
        let number = u32::from_be_bytes([0, a.checked_sub(16)?, b, c]).checked_sub(1)?;
        usize::try_from(number)
            .ok()
            .filter(|number| *number < self.hosts.len())
    }

    pub(crate) fn reach(&self, one: usize, other: usize) -> bool {
        self.hosts[one].side == self.hosts[other].side
    }

    pub fn traffic(&self) -> Traffic {
        let mut sum = Traffic::default();
        self.hosts.iter().for_each(|host| sum += host.traffic);
        sum
    }

    fn happen(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Wake(number) => {
                let host = &mut self.hosts[number];
                if host.wake == Some(now) {
                    host.wake = None;
                    if let Some(member) = &mut host.member {
                        member.advance(now, &mut self.rng);
                    }
                    self.act(number);
                }
            }
            Event::Datagram { from, to, bytes } => {
                let (Some(sender), Some(number)) = (self.number_at(from), self.number_at(to))
                else {
                    return;
                };
                if self.reach(sender, number)
                    && let Some(member) = &mut self.hosts[number].member
                {
                    member.handle_datagram(from, &bytes, now, &mut self.rng);
                    self.act(number);
                }
            }
            Event::Question { exchange, bytes } => self.answer_sync(exchange, &bytes),
            Event::Answer { exchange, bytes } => self.continue_sync(*exchange, bytes),
            Event::Pull(number) => self.see_log(number),
            Event::Secrets(number, name) => self.see_secrets(number, name),
            Event::Acknowledge { from, to, message } => {
                let signer = self.hosts[from].id;
                if self.reach(from, to)
                    && let Some(member) = &mut self.hosts[to].member
                {
                    // One that has not heard of the pair yet refuses, and is told again.
                    let _told = member.handle_acknowledgement(signer, &message, now, &mut self.rng);
                    self.act(to);
                }
            }
            Event::Report { from, digest } => {
                let leads = self
                    .managers
                    .leader
                    .and_then(|leader| self.number_of(&leader));
                if let (Some(leader), Some(index)) = (leads, self.hosts[from].index)
                    && self.reach(from, leader)
                {
                    self.managers.report(index, *digest);
                }
            }
            Event::Applied(number, generation) => self.applied(number, generation),
            Event::Propose(proposal) => {
                let outcome = self.propose_now(&proposal);
                let delay = self.weather.carry(300, &mut self.rng);
                self.push(delay, Event::Decided(proposal, outcome));
            }
            Event::Decided(proposal, outcome) => self.decided(*proposal, outcome),
            Event::Search(search) => self.search(search),
            Event::Ask {
                search,
                to,
                request,
            } => self.asked(search, to, request),
            Event::Surrender(surrender) => self.surrender(surrender),
            Event::Given { search, by, given } => self.given(search, by, given),
            Event::Look(number, generation) => self.look_at_leases(number, generation),
            Event::Ended(number, vni, name) => self.ended(number, vni, &name),
            Event::Tick => self.tick(),
            Event::CatchUp(number) => {
                let host = &self.hosts[number];
                if host.member.is_some() && host.side == 0 {
                    self.managers.catch_up(&host.id);
                }
            }
        }
    }

    /// Carries out what an agent wants, and lets it sleep until something is due.
    pub fn act(&mut self, number: usize) {
        loop {
            let Some(member) = &mut self.hosts[number].member else {
                return;
            };
            let actions = member.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.hosts[number].actions += 1;
                self.carry_out(number, action);
                if self.dies(number) {
                    return self.kill(number);
                }
            }
        }
        let host = &mut self.hosts[number];
        if let Some(member) = &host.member {
            // A moment later at the least, so that time passes.
            let next = member.deadline().max(self.now + Duration::from_micros(100));
            if host.wake.is_none_or(|wake| next < wake) {
                host.wake = Some(next);
                self.push(next.since(self.now), Event::Wake(number));
            }
        }
    }

    pub(crate) fn dies(&self, number: usize) -> bool {
        let host = &self.hosts[number];
        host.dies_after.is_some_and(|last| host.actions >= last)
    }

    fn carry_out(&mut self, number: usize, action: NodeAction) {
        match action {
            NodeAction::Send { to, bytes } => {
                assert!(bytes.len() <= 1232, "a datagram of {} bytes", bytes.len());
                let host = &mut self.hosts[number];
                host.traffic.datagrams += 1;
                host.traffic.datagram_bytes += bytes.len() as u64 + UDP;
                let from = host.address;
                self.transmit(from, to, bytes);
            }
            NodeAction::Sync { peer, .. } => self.begin_sync(number, peer),
            NodeAction::PullView => self.pull(number, Duration::ZERO),
            NodeAction::PullSecrets(name) => {
                if self.hosts[number].secrets.insert(name) {
                    let delay = self.weather.carry(300, &mut self.rng) * 2;
                    self.push(delay, Event::Secrets(number, name));
                }
            }
            NodeAction::Acknowledge {
                address, message, ..
            } => {
                let bytes = message.to_bytes().len() as u64;
                let traffic = &mut self.hosts[number].traffic;
                traffic.acknowledgements += 1;
                traffic.acknowledgement_bytes += bytes;
                let Some(to) = self.number_at(address) else {
                    return;
                };
                let copies = 1 + usize::from(self.chance(self.weather.duplicated));
                for _ in 0..copies {
                    if !self.chance(self.weather.loss) {
                        let delay = self.weather.delay(&mut self.rng);
                        let message = Box::new(message.clone());
                        let from = number;
                        self.push(delay, Event::Acknowledge { from, to, message });
                    }
                }
            }
            NodeAction::ReportDigest(digest) => {
                let traffic = &mut self.hosts[number].traffic;
                traffic.digests += 1;
                traffic.digest_bytes += digest.to_bytes().len() as u64;
                let delay = self.weather.carry(300, &mut self.rng);
                let digest = Box::new(digest);
                self.push(
                    delay,
                    Event::Report {
                        from: number,
                        digest,
                    },
                );
            }
            NodeAction::SaveGeneration(generation) => {
                let host = &mut self.hosts[number];
                host.generation = host.generation.max(generation.0);
            }
            NodeAction::Apply {
                attempt,
                data_plane,
            } => {
                let host = &mut self.hosts[number];
                host.wanted = attempt;
                host.next = Some((attempt, data_plane));
                self.apply_next(number);
            }
            NodeAction::Alarm(alarm) => self.alarms.push((number, alarm)),
            NodeAction::ReportRejected(rejected) => {
                self.rejected.push((number, rejected.to_string()))
            }
        }
    }
}
