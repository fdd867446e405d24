//! A model of sites behind NAT routers, for tests. No router supports hairpinning.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use overlay_primitives::time::Instant;

/// The smallest hop limit with which a datagram passes the router of the sender's site.
const HOPS_TO_LEAVE: u8 = 2;
/// The smallest hop limit with which a datagram reaches the router of the receiver's site.
const HOPS_TO_ARRIVE: u8 = 4;
/// A router forgets a connection that has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Each host has its own public address, at which it accepts everything.
    OneToOne,
    /// A host keeps its port if that is free, and uses one port for all destinations.
    Preserving,
    /// Like `Preserving`, but the router accepts WAN input. An unsolicited datagram therefore
    /// occupies its port.
    Accepting,
    /// A new port for each destination.
    Symmetric,
}

/// A connection that a router tracks.
#[derive(Debug, Clone, Copy)]
struct Flow {
    /// The host and its port, or `None` for a connection to the router itself.
    inside: Option<(usize, u16)>,
    port: u16,
    remote: SocketAddr,
    used_at: Instant,
}

#[derive(Debug, Clone)]
pub struct Router {
    pub nat: Nat,
    pub is_online: bool,
    /// The number of times that the site's public addresses have changed.
    moves: u8,
    flows: Vec<Flow>,
    next_port: u16,
}

impl Router {
    pub const fn new(nat: Nat) -> Self {
        Self {
            nat,
            is_online: true,
            moves: 0,
            flows: Vec::new(),
            next_port: 20_000,
        }
    }

    pub fn forget_connections(&mut self) {
        self.flows.clear();
    }

    pub fn change_address(&mut self) {
        self.moves += 1;
        self.forget_connections();
    }

    /// Returns the public port of an outgoing datagram.
    fn map(&mut self, inside: (usize, u16), remote: SocketAddr, now: Instant) -> u16 {
        self.flows.retain(|it| now.since(it.used_at) < IDLE_TIMEOUT);
        let is_own = |it: &Flow| it.inside == Some(inside);
        if let Some(flow) = (self.flows.iter_mut()).find(|it| is_own(it) && it.remote == remote) {
            flow.used_at = now;
            return flow.port;
        }
        let earlier = self.flows.iter().find(|it| is_own(it));
        let mut port = earlier.map_or(inside.1, |it| it.port);
        let is_taken = self.flows.iter().any(|it| {
            it.port == port
                && it
                    .inside
                    .map_or(it.remote == remote, |other| other != inside)
        });
        if is_taken || self.nat == Nat::Symmetric {
            self.next_port += 1;
            port = self.next_port;
        }
        self.flows.push(Flow {
            inside: Some(inside),
            port,
            remote,
            used_at: now,
        });
        port
    }

    /// Returns the host and the port that receive an incoming datagram.
    fn admit(&mut self, port: u16, remote: SocketAddr, now: Instant) -> Option<(usize, u16)> {
        self.flows.retain(|it| now.since(it.used_at) < IDLE_TIMEOUT);
        if let Some(flow) =
            (self.flows.iter_mut()).find(|it| (it.port, it.remote) == (port, remote))
        {
            flow.used_at = now;
            return flow.inside;
        }
        if self.nat == Nat::Accepting {
            self.flows.push(Flow {
                inside: None,
                port,
                remote,
                used_at: now,
            });
        }
        None
    }
}

/// A datagram that has reached a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    pub host: usize,
    pub port: u16,
    pub from: SocketAddr,
}

#[derive(Debug, Clone, Default)]
pub struct Internet {
    pub routers: BTreeMap<u8, Router>,
    /// The site and the private address of each host.
    pub hosts: BTreeMap<usize, (u8, IpAddr)>,
    /// The pairs of sites that a VPN connects. Each pair starts with the lower site number.
    pub vpns: BTreeSet<(u8, u8)>,
    /// The hosts' IPv6 addresses, which all sites reach without NAT.
    pub ipv6: BTreeMap<usize, IpAddr>,
}

impl Internet {
    /// Returns the DNS name that follows the public address of `host`.
    pub fn name_of(host: usize) -> String {
        format!("host-{host}.test")
    }

    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        let named = self.hosts.keys().filter(|it| Self::name_of(**it) == name);
        named.map(|host| self.public_ip(*host)).collect()
    }

    pub fn public_ip(&self, host: usize) -> IpAddr {
        let site = self.hosts[&host].0;
        let router = &self.routers[&site];
        match router.nat {
            Nat::OneToOne => [198, 18, router.moves, host as u8].into(),
            _ => [198, 19, router.moves, site].into(),
        }
    }

    /// Gives `host` another private address. Its connections through the router end.
    pub fn set_private_address(&mut self, host: usize, address: IpAddr) {
        let site = self.hosts[&host].0;
        self.hosts.insert(host, (site, address));
        if let Some(router) = self.routers.get_mut(&site) {
            (router.flows).retain(|flow| flow.inside.is_none_or(|(of, _)| of != host));
        }
    }

    /// Whether two sites reach each other's private addresses.
    pub fn are_joined(&self, one: u8, other: u8) -> bool {
        let is_online = |site| self.routers[&site].is_online;
        let has_vpn = self.vpns.contains(&(one.min(other), one.max(other)));
        one == other || (has_vpn && is_online(one) && is_online(other))
    }

    /// Sends a datagram from a port of `host`.
    pub fn send(
        &mut self,
        (host, port): (usize, u16),
        to: SocketAddr,
        hop_limit: Option<u8>,
        now: Instant,
    ) -> Option<Arrival> {
        let (site, private) = self.hosts[&host];
        let arrival = |host: &usize, from: IpAddr| Arrival {
            host: *host,
            port: to.port(),
            from: (from, port).into(),
        };
        if let Some((other, _)) = self.ipv6.iter().find(|(_, ip)| **ip == to.ip()) {
            return Some(arrival(other, *self.ipv6.get(&host)?));
        }
        let hosts = self.hosts.iter();
        let holders = hosts.filter(|(_, it)| it.1 == to.ip() && self.are_joined(site, it.0));
        // If a site behind a VPN uses the same address, the host in the sender's site gets the datagram.
        if let Some((other, _)) = holders.min_by_key(|(_, it)| it.0 != site) {
            return Some(arrival(other, private));
        }
        let hop_limit = hop_limit.unwrap_or(64);
        let mut from = SocketAddr::new(self.public_ip(host), port);
        let router = self.routers.get_mut(&site)?;
        if !router.is_online || hop_limit < HOPS_TO_LEAVE || to.is_ipv6() {
            return None;
        }
        if router.nat != Nat::OneToOne {
            from.set_port(router.map((host, port), to, now));
        }
        let mut hosts = self.hosts.iter();
        let (&other, (far, _)) =
            hosts.find(|(other, it)| it.0 != site && self.public_ip(**other) == to.ip())?;
        let router = self.routers.get_mut(far)?;
        if !router.is_online || hop_limit < HOPS_TO_ARRIVE {
            return None;
        }
        let (host, port) = match router.nat {
            Nat::OneToOne => (other, to.port()),
            _ => router.admit(to.port(), from, now)?,
        };
        (hop_limit > HOPS_TO_ARRIVE).then_some(Arrival { host, port, from })
    }
}
