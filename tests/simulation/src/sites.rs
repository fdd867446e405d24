//! Places the hosts in sites behind NAT routers. Without sites, every host reaches every other at
//! its listed address, and route probes are not simulated.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::identity::Role;
use overlay_ebpf::{abi::PeerIndex, packet::relay::RelayHeader};
use overlay_node::RouteInput;
use overlay_paths::traversal::{OutgoingProbe, internet::Arrival, message::is_route_probe};

use crate::{
    conditions::ms,
    simulation::{Event, Simulation},
};

/// The source port of the probes that need a temporary port.
const TEMPORARY_PORT: u16 = 40_000;

impl Simulation {
    pub(crate) fn send_probe(&mut self, from: usize, probe: OutgoingProbe) {
        let port = match probe.from_temporary_port {
            true => TEMPORARY_PORT,
            false => self.hosts[from].address.port(),
        };
        self.send_through_routers((from, port), probe.to, probe.hop_limit, probe.bytes);
    }

    pub(crate) fn send_through_routers(
        &mut self,
        from: (usize, u16),
        to: SocketAddr,
        hop_limit: Option<u8>,
        bytes: Vec<u8>,
    ) {
        let now = self.now;
        if self.has_bound_address(from.0)
            && let Some(arrival) =
                (self.internet.as_mut()).and_then(|it| it.send(from, to, hop_limit, now))
            && !self.chance(self.conditions.loss)
        {
            let delay = self.conditions.sample_delay(&mut self.rng);
            self.schedule(delay, Event::Arrival(arrival, bytes));
        }
    }

    pub(crate) fn handle_arrival(&mut self, arrival: Arrival, bytes: &[u8]) {
        let is_bound = self.has_bound_address(arrival.host);
        if let Some((header, payload)) = bytes.split_first_chunk()
            && let Some(header) = RelayHeader::parse(header).filter(|it| !it.is_delivery())
        {
            if let Some((to, header)) = self.forward(arrival, header) {
                let bytes = [&header.to_bytes(), payload].concat();
                self.send_through_routers((arrival.host, arrival.port), to, None, bytes);
            }
            return;
        }
        let avoids_uplink = self.avoids_uplink(arrival.host, arrival.from.ip());
        let host = &mut self.hosts[arrival.host];
        if is_bound
            && [host.address.port(), TEMPORARY_PORT].contains(&arrival.port)
            && let Some(machine) = &mut host.machine
        {
            let (now, rng) = (self.now, &mut self.rng);
            let probe = RouteInput::Probe {
                from: arrival.from,
                avoids_uplink,
                bytes,
            };
            match is_route_probe(bytes) {
                true => machine.update_routes(probe, now, rng),
                false => machine.handle_datagram(arrival.from, bytes, now, rng),
            }
            self.process_actions(arrival.host);
        }
    }

    /// Whether a host with a public NIC reaches `to` through its private network.
    pub fn avoids_uplink(&self, number: usize, to: IpAddr) -> bool {
        let mut hosts = self.internet.iter().flat_map(|it| it.hosts.values());
        self.hosts[number].uplink.is_some() && hosts.any(|it| it.1 == to)
    }

    /// Models the BPF program of a relay. Returns the destination and the header of the delivery.
    fn forward(&self, arrival: Arrival, header: RelayHeader) -> Option<(SocketAddr, RelayHeader)> {
        let (own, links) = self.hosts[arrival.host].underlay.as_ref()?;
        let link = |index| {
            links
                .get(&PeerIndex::new(index).ok()?)
                .filter(|it| it.forwards)
        };
        link(header.sender()).filter(|it| it.address == arrival.from)?;
        let delivery = RelayHeader::deliver(header.sender(), own.index.get());
        Some((link(header.other())?.address, delivery))
    }

    /// Returns whether the relay of host `from` leads to host `to`, or `None` if it uses no relay.
    pub fn relayed_route_works(&self, from: usize, to: usize) -> Option<bool> {
        let routes = self.hosts[from]
            .machine
            .as_ref()?
            .reachability()
            .relayed_routes();
        let route = routes.get(&self.hosts[to].id)?;
        let header = RelayHeader::forward(route.ends.0.get(), route.ends.1.get());
        let source = (from, self.hosts[from].address.port());
        let arrival = self
            .internet
            .clone()?
            .send(source, route.address, None, self.now);
        Some(arrival.is_some_and(|arrival| {
            let forwarded = self.forward(arrival, header);
            forwarded.is_some_and(|(address, _)| self.arrives(arrival.host, to, address))
        }))
    }

    pub(crate) fn start_lookup(&mut self, number: usize, name: String) {
        self.schedule(ms(50), Event::LookedUp(number, name));
    }

    /// A host whose site is offline reaches no DNS server.
    pub(crate) fn finish_lookup(&mut self, number: usize, name: &str) {
        if let (Some(internet), Some(machine)) = (&self.internet, &mut self.hosts[number].machine) {
            let is_online = internet.routers[&internet.hosts[&number].0].is_online;
            let mut found = internet.resolve(name);
            found.retain(|_| is_online);
            let found = &found;
            machine.update_routes(RouteInput::Lookup { name, found }, self.now, &mut self.rng);
            self.process_actions(number);
        }
    }

    /// Whether a datagram to `address` gets from the control port of `from` to that of `to`.
    fn arrives(&self, from: usize, to: usize, address: SocketAddr) -> bool {
        let ports = [from, to].map(|it| self.hosts[it].address.port());
        let mut internet = self.internet.clone().unwrap_or_default();
        let arrival = internet.send((from, ports[0]), address, None, self.now);
        self.has_bound_address(to) && arrival.is_some_and(|it| (it.host, it.port) == (to, ports[1]))
    }

    /// Whether the route that host `from` has selected leads to host `to`.
    pub fn route_works(&self, from: usize, to: usize) -> bool {
        let machine = self.hosts[from].machine.as_ref();
        let route = machine.and_then(|it| it.reachability().peer_route(&self.hosts[to].id));
        let address = route.and_then(|it| it.address);
        self.has_bound_address(from) && address.is_some_and(|it| self.arrives(from, to, it))
    }

    /// Whether host `from` can open a control connection to host `to` through the routers.
    pub(crate) fn connects_through_routers(&self, from: usize, to: usize) -> bool {
        let id = self.hosts[to].id;
        let machine = self.hosts[from].machine.as_ref();
        let known = machine.and_then(|it| it.view().peers.get(&id));
        let listed = known.map_or(self.hosts[to].address, |it| it.contact.control);
        let member = self.cluster().member_list().present_member(&id);
        let is_manager = member.is_ok_and(|it| it.role == Role::Manager);
        let tcp = self.hosts[from]
            .disk
            .routes
            .tcp_addresses(&id, listed, is_manager);
        from == to
            || (is_manager && tcp.into_iter().any(|it| self.arrives(from, to, it)))
            || self.route_works(from, to)
            || self.relayed_route_works(from, to) == Some(true)
    }
}
