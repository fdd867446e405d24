//! Containers come and go, and hosts get, keep, return and give up addresses for them. Every wait of the agent's
//! `node/leases.rs` is an event here.

use std::{net::IpAddr, time::Duration};

use overlay_core::{
    cluster::{id::NodeId, names::Labels},
    control::prepare::{PreparedCommand, prepare},
    dataplane::desired::NetnsRef,
    endpoint::attach::{
        EndpointError, EndpointRequest,
        leases::PROPAGATION_DELAY,
        reservation::{RequestedAddress, ReservationRequest},
    },
    network::blocks::AddressReleaseRequest,
    node::{
        NodeAttachError,
        address_search::{AddressSearch, SearchStep},
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
    },
    time::Instant,
};
use overlay_ebpf::abi::Vni;

use crate::{
    managers::Unheard,
    weather::{ms, seconds},
    world::{BLUE, Event, Proposal, Then, World},
};

/// How long the search for one address may go on.
const SEARCH: Duration = seconds(25);
/// How long another node may take to give up an address.
const ASK: Duration = seconds(8);
const LOOK: Duration = seconds(5);

/// What an address is for.
#[derive(Debug, Clone)]
enum Purpose {
    Container(EndpointRequest),
    Reservation(ReservationRequest),
}

/// A host's search for an address.
#[derive(Debug)]
pub struct Search {
    host: usize,
    generation: u64,
    purpose: Purpose,
    search: AddressSearch,
    since: Instant,
}

/// A host's attempt to give an address up to another one.
#[derive(Debug)]
pub struct Surrender {
    host: usize,
    generation: u64,
    request: AddressReleaseRequest,
    since: Instant,
    search: Box<Search>,
}

/// A request for a container in the first network.
pub fn container(name: impl Into<String>) -> EndpointRequest {
    let name = name.into();
    EndpointRequest {
        network: BLUE.into(),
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

impl World {
    /// Starts a container. It has an address once the events say so; what fails is in [`World::failed`].
    pub fn attach(&mut self, host: usize, request: EndpointRequest) {
        self.seek(host, Purpose::Container(request));
    }

    /// Keeps an address of the first network on a host.
    pub fn reserve(&mut self, host: usize, address: Option<IpAddr>, owner: &str) {
        let address = address.map_or(RequestedAddress::Any(None), RequestedAddress::Specific);
        self.seek(
            host,
            Purpose::Reservation(ReservationRequest {
                network: BLUE.into(),
                address,
                owner: owner.into(),
            }),
        );
    }

    fn seek(&mut self, host: usize, purpose: Purpose) {
        let search = Box::new(Search {
            host,
            generation: self.hosts[host].generation,
            purpose,
            search: AddressSearch::default(),
            since: self.now,
        });
        self.search(search);
    }

    /// Starts a container on each host that has none, and waits until all have addresses.
    pub fn attach_everywhere(&mut self) {
        for host in 0..self.hosts.len() {
            self.attach(host, container(format!("web-{host}")));
        }
        let all = |world: &mut Self| world.hosts.iter().all(|host| !host.containers.is_empty());
        let attached = self.run_until(seconds(120), ms(100), all);
        assert!(attached, "all have a container: {:?}", self.failed);
    }

    pub(crate) fn search(&mut self, mut search: Box<Search>) {
        let (now, number) = (self.now, search.host);
        let host = &mut self.hosts[number];
        if host.generation != search.generation {
            return self.fail(&search, "the agent has started anew");
        }
        let Some(member) = &mut host.member else {
            return self.fail(&search, "the agent is down");
        };
        let rested = search.search.reuse_quarantined;
        let attempt = match &search.purpose {
            Purpose::Container(request) => {
                let attached = member.attach(request.clone(), rested, now, &mut self.rng);
                attached.map(|endpoint| {
                    host.containers.insert((endpoint.vni, endpoint.name));
                })
            }
            Purpose::Reservation(request) => match member.reserve(request.clone(), rested, now) {
                Ok(_) => {
                    let kept = member.endpoints().reservations().cloned();
                    host.disk.reservations = kept.collect();
                    Ok(())
                }
                Err(error) => Err(error.into()),
            },
        };
        let command = match attempt {
            Ok(()) => {
                self.hold_addresses(number);
                return self.act(number);
            }
            Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { command, .. })) => *command,
            Err(error) => return self.fail(&search, &error.to_string()),
        };
        if now.since(search.since) > SEARCH {
            return self.fail(&search, "no address in time");
        }
        search.generation = host.generation;
        self.propose(number, command, Then::Search(search));
    }

    fn fail(&mut self, search: &Search, why: &str) {
        let name = match &search.purpose {
            Purpose::Container(request) => request.name.clone(),
            Purpose::Reservation(request) => request.owner.clone(),
        };
        self.failed.push((search.host, name, why.to_owned()));
    }

    pub(crate) fn decided(&mut self, proposal: Proposal, outcome: Result<CommandOutcome, Unheard>) {
        let Proposal {
            from,
            command,
            then,
        } = proposal;
        self.pull(from, Duration::ZERO);
        match then {
            Then::Lease => {}
            Then::Search(search) => self.go_on(search, &command, outcome),
            Then::Surrender(surrender) => match outcome {
                Ok(_) if matches!(command, Command::ReturnBlock { .. }) => {
                    self.answer(*surrender, true);
                }
                Ok(_) => self.push(ms(50), Event::Surrender(surrender)),
                Err(_) => self.answer(*surrender, false),
            },
        }
    }

    fn go_on(
        &mut self,
        mut search: Box<Search>,
        command: &Command,
        outcome: Result<CommandOutcome, Unheard>,
    ) {
        let refusal = match outcome {
            Ok(_) => return self.push(ms(20), Event::Search(search)),
            Err(Unheard::Undecided) => return self.push(seconds(1), Event::Search(search)),
            Err(Unheard::Refused(refusal)) => *refusal,
        };
        let LogCommandError::Block(refusal) = refusal else {
            return self.fail(&search, &refusal.to_string());
        };
        let Some(member) = &self.hosts[search.host].member else {
            return self.fail(&search, "the agent is down");
        };
        match search.search.on_lease_rejected(member, command, &refusal) {
            SearchStep::Retry => self.search(search),
            SearchStep::WaitForView => self.push(ms(250), Event::Search(search)),
            SearchStep::QueryNode { node, request, .. } => match self.number_of(&node) {
                Some(to) => {
                    let delay = self.weather.carry(300, &mut self.rng);
                    self.push(
                        delay,
                        Event::Ask {
                            search,
                            to,
                            request,
                        },
                    );
                }
                None => self.fail(&search, "a node that is unknown has the address"),
            },
            SearchStep::Exhausted => self.fail(&search, &refusal.to_string()),
        }
    }

    pub(crate) fn asked(&mut self, search: Box<Search>, to: usize, request: AddressReleaseRequest) {
        let host = &self.hosts[to];
        let surrender = Surrender {
            host: to,
            generation: host.generation,
            request,
            since: self.now,
            search,
        };
        match host.member.is_some() && self.reach(surrender.search.host, to) {
            true => self.surrender(Box::new(surrender)),
            false => self.answer(surrender, false),
        }
    }

    pub(crate) fn surrender(&mut self, surrender: Box<Surrender>) {
        let (now, number) = (self.now, surrender.host);
        let host = &mut self.hosts[number];
        let has_let_go = host.applied >= host.wanted;
        let same = host.generation == surrender.generation;
        let Some(member) = host.member.as_mut().filter(|_| same) else {
            return self.answer(*surrender, false);
        };
        let command = match has_let_go {
            true => member.yield_address(&surrender.request, true, now),
            false => None,
        };
        match command {
            Some(command) => self.propose(number, command, Then::Surrender(surrender)),
            None if now.since(surrender.since) < ASK
                && member.can_yield_address(&surrender.request, true, now + PROPAGATION_DELAY) =>
            {
                self.push(ms(250), Event::Surrender(surrender));
            }
            None => self.answer(*surrender, false),
        }
    }

    fn answer(&mut self, surrender: Surrender, given: bool) {
        let by = self.hosts[surrender.host].id;
        let delay = self.weather.carry(300, &mut self.rng);
        let search = surrender.search;
        self.push(delay, Event::Given { search, by, given });
    }

    pub(crate) fn given(&mut self, mut search: Box<Search>, by: NodeId, given: bool) {
        search.search.on_response(by, given);
        self.search(search);
    }

    pub(crate) fn look_at_leases(&mut self, number: usize, generation: u64) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let has_let_go = host.applied >= host.wanted;
        let Some(member) = host
            .member
            .as_mut()
            .filter(|_| host.generation == generation)
        else {
            return;
        };
        let due = has_let_go.then(|| member.next_lease_command(now)).flatten();
        // Several changes follow each other closely.
        let next = if due.is_some() { ms(200) } else { LOOK };
        if let Some(command) = due {
            self.propose(number, command, Then::Lease);
        }
        self.push(next, Event::Look(number, generation));
    }

    /// A host leaves the cluster in order: its containers end, and its agent with them.
    pub fn leave(&mut self, number: usize) {
        let now = self.now;
        let host = &mut self.hosts[number];
        let node = host.id;
        if let Some(member) = &mut host.member {
            member.leave(now);
        }
        self.act(number);
        let clock = self.clock();
        let prepared = prepare(self.cluster(), Command::Leave { node }, &Default::default());
        let Ok(PreparedCommand::Write(commands)) = prepared else {
            panic!("host {number} may leave at {clock}");
        };
        // The kernel lets go before others get the addresses: who has heard of the leave takes nothing from it.
        self.lose_power(number);
        commands.into_iter().for_each(|command| {
            self.decide(command);
        });
    }

    /// Ends all reservations of a host.
    pub fn release_all(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.disk.reservations.clear();
        if let Some(member) = &mut host.member {
            let kept: Vec<_> = member.endpoints().reservations().cloned().collect();
            for kept in kept {
                let ended = member.unreserve(BLUE, kept.address);
                ended.expect("it was kept");
            }
        }
    }

    /// The addresses of a network that containers have, and their hosts.
    pub fn addresses(&self, vni: Vni) -> impl Iterator<Item = (usize, IpAddr)> {
        let of = self.holders.iter().filter(move |((of, _), _)| *of == vni);
        of.map(|((_, address), host)| (*host, *address))
    }

    /// A container ends without a word, and its network namespace with it.
    pub fn end_container(&mut self, number: usize, vni: Vni, name: &str) {
        let host = &mut self.hosts[number];
        host.containers.remove(&(vni, name.to_owned()));
        if host.member.is_some() {
            self.push(seconds(3), Event::Ended(number, vni, name.to_owned()));
        }
    }

    pub(crate) fn ended(&mut self, number: usize, vni: Vni, name: &str) {
        let now = self.now;
        let host = &mut self.hosts[number];
        if host.containers.contains(&(vni, name.to_owned())) {
            return;
        }
        let Some(member) = &mut host.member else {
            return;
        };
        let network = member.view().networks.get(&vni);
        if let Some(network) = network.map(|network| network.name.to_string()) {
            // It may have been detached already.
            let _gone = member.detach(&network, name, now, &mut self.rng);
        }
        self.act(number);
    }

    /// Notes whose containers have which addresses: those of the kernel, and those that an agent has given.
    ///
    /// # Panics
    ///
    /// If an address is given that another host still uses.
    pub(crate) fn hold_addresses(&mut self, number: usize) {
        let host = &self.hosts[number];
        let given = host
            .member
            .iter()
            .flat_map(|member| member.endpoints().iter());
        let given = given.flat_map(|endpoint| {
            let addresses = endpoint.addresses.iter();
            addresses.map(move |(ip, _)| (endpoint.vni, *ip))
        });
        let has: std::collections::BTreeSet<_> = host.kernel.local().chain(given).collect();
        self.holders
            .retain(|address, holder| *holder != number || has.contains(address));
        for address in has {
            let holder = *self.holders.entry(address).or_insert(number);
            if holder != number && self.is_shut_out(number) {
                continue;
            }
            assert!(
                holder == number || self.is_shut_out(holder),
                "{}: {address:?} is given on host {number}, and host {holder} still has it",
                self.now
            );
            self.holders.insert(address, number);
        }
    }

    /// Whether a host that was put out knows no epoch that is in use: nobody takes anything from it.
    fn is_shut_out(&self, number: usize) -> bool {
        let host = &self.hosts[number];
        let epochs = self.cluster().epochs();
        let present = self
            .cluster()
            .member_list()
            .present_member(&host.id)
            .is_ok();
        let view = match &host.member {
            Some(member) => Some(member.view()),
            None => host.disk.view.as_ref(),
        };
        let known = view.map_or(0, |view| view.epochs.current.number);
        !present && known < epochs.oldest()
    }
}
