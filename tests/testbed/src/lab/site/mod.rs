//! A site: a private IPv4 network that reaches the lab's WAN through NAT.
//!
//! | Network | Addresses |
//! |---|---|
//! | The site's LAN | `192.168.SUBNET.HOST`, with the router at host 254 |
//! | The link to a carrier's router | `100.64.0.0/24` (RFC 6598) |
//! | The link to the WAN | `198.18.(100+SITE).0/24` |
//! | The link between a transit router and the WAN | `198.19.(100+SITE).0/24` |
//!
//! No router supports hairpin NAT, so the nodes of a site cannot reach its public addresses.

mod conntrack;
mod router;

use std::{
    net::Ipv4Addr,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Result, ensure};

use self::router::{ROUTER_HOST, Router, with_host};
use super::{
    CONTROL_PORT, Netns, WIRE,
    wire::{Capture, Direction},
};

/// The way in which a site's router translates addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Each node has its own public address, as in a cloud. All inbound traffic passes.
    OneToOne,
    /// All nodes share one address. A flow keeps its source port if that port is free.
    PortPreserving,
    /// All nodes share one address. Each flow gets a random source port.
    Symmetric,
    /// A port-preserving router is behind a carrier's symmetric router.
    Carrier,
}

/// The description of a site.
#[derive(Debug, Clone, Copy)]
pub struct SiteSpec {
    pub nat: Nat,
    /// The third byte of the private subnet. `None` selects the number of the site.
    pub subnet: Option<u8>,
    /// Whether a router without NAT adds a hop between the site and the WAN.
    pub has_transit_router: bool,
}

impl SiteSpec {
    pub fn new(nat: Nat) -> Self {
        Self {
            nat,
            subnet: None,
            has_transit_router: false,
        }
    }

    pub fn behind_transit_router(mut self) -> Self {
        self.has_transit_router = true;
        self
    }

    pub fn subnet(mut self, subnet: u8) -> Self {
        self.subnet = Some(subnet);
        self
    }
}

/// The routers and the LAN of a site.
#[derive(Debug)]
pub struct Site {
    /// The number of the site, starting at 1.
    pub number: u8,
    nat: Nat,
    router: Router,
    carrier: Option<Router>,
    transit: Option<Netns>,
    /// The public address that the nodes share, unless the site has 1:1 NAT.
    shared_address: AtomicU32,
}

impl Site {
    /// Creates the site's routers, and attaches the outermost one to `wan`.
    pub(super) fn new(
        prefix: &str,
        number: u8,
        spec: SiteSpec,
        wan: &Netns,
        mtu: u32,
    ) -> Result<Self> {
        let name = format!("{prefix}-site{number}");
        let lan = Ipv4Addr::new(192, 168, spec.subnet.unwrap_or(number), 0);
        let router = Router::new(&name, lan, mtu)?;
        let carrier = match spec.nat {
            Nat::Carrier => {
                let link = Ipv4Addr::new(100, 64, 0, 0);
                let carrier = Router::new(&format!("{name}-carrier"), link, mtu)?;
                carrier.attach_router(&router)?;
                carrier.masquerade("fully-random")?;
                Some(carrier)
            }
            _ => None,
        };
        match spec.nat {
            Nat::OneToOne => {}
            Nat::PortPreserving | Nat::Carrier => router.masquerade("")?,
            Nat::Symmetric => router.masquerade("fully-random")?,
        }
        let public = Ipv4Addr::new(198, 18, 100 + number, 1);
        let mut site = Self {
            number,
            nat: spec.nat,
            router,
            carrier,
            transit: None,
            shared_address: AtomicU32::new(public.to_bits()),
        };
        let port = site.wan_port();
        if spec.has_transit_router {
            let name = format!("{name}-transit");
            site.transit = Some(router::create_transit(&name, (wan, &port), public, mtu)?);
        }
        let upstream = site.transit.as_ref().unwrap_or(wan);
        site.outermost_router().attach_to(upstream, &port, public)?;
        let gateway = with_host(public, ROUTER_HOST);
        upstream.ip(&format!("addr add {gateway}/24 dev {port}"))?;
        Ok(site)
    }

    /// Connects the namespace of a node or of another machine to the LAN.
    pub fn attach(&self, node: &Netns, host: u8) -> Result<()> {
        ensure!(
            (10..100).contains(&host),
            "host {host} of site {} is not between 10 and 99",
            self.number
        );
        self.router.attach_host(node, WIRE, host)?;
        if self.nat == Nat::OneToOne {
            self.router
                .map_address(self.public_address(host), self.private_address(host))?;
        }
        Ok(())
    }

    /// Plugs or unplugs the cable of `host`.
    pub fn set_connected(&self, host: u8, is_connected: bool) -> Result<()> {
        let (port, state) = (
            router::lan_port(host),
            if is_connected { "up" } else { "down" },
        );
        let netns = &self.router.netns;
        netns.ip(&format!("link set {port} {state}")).map(drop)
    }

    /// Returns the name of the WAN's device to which the site is attached.
    pub(super) fn wan_port(&self) -> String {
        format!("site{}", self.number)
    }

    fn outermost_router(&self) -> &Router {
        self.carrier.as_ref().unwrap_or(&self.router)
    }

    pub fn private_address(&self, host: u8) -> Ipv4Addr {
        self.router.lan_address(host)
    }

    fn wan_address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.shared_address.load(Ordering::Relaxed))
    }

    /// Returns the source address that the packets of `host` have on the WAN.
    pub fn public_address(&self, host: u8) -> Ipv4Addr {
        let shared = self.wan_address();
        match self.nat {
            Nat::OneToOne => with_host(shared, host),
            _ => shared,
        }
    }

    /// Forwards UDP from `public_port` to the control port of `host`.
    pub fn forward_udp_port(&self, public_port: u16, host: u8) -> Result<()> {
        let private = self.private_address(host);
        self.router.add_rule(&format!(
            "inbound udp dport {public_port} dnat to {private}:{CONTROL_PORT}"
        ))
    }

    /// Forwards TCP to the same `port` of `host`.
    pub fn forward_tcp_port(&self, port: u16, host: u8) -> Result<()> {
        self.forward_tcp_port_to(port, host, port)
    }

    /// Forwards TCP from `public_port` to `port` of `host`.
    pub fn forward_tcp_port_to(&self, public_port: u16, host: u8, port: u16) -> Result<()> {
        let private = self.private_address(host);
        self.router.add_rule(&format!(
            "inbound tcp dport {public_port} dnat to {private}:{port}"
        ))
    }

    /// Forwards the control port to `host`, for both TCP and UDP.
    pub fn forward_control_port(&self, host: u8) -> Result<()> {
        self.forward_tcp_port(CONTROL_PORT, host)?;
        self.forward_udp_port(CONTROL_PORT, host)
    }

    /// Makes the router accept packets for its own address. An unsolicited packet then creates a
    /// conntrack entry, and a node's later flow to the sender gets another source port.
    pub fn accept_wan_input(&self) -> Result<()> {
        self.outermost_router().add_rule("input accept")
    }

    /// Gives each new flow a random source port, as [`Nat::Symmetric`] does.
    pub fn randomize_ports(&self) -> Result<()> {
        self.outermost_router()
            .insert_rule("outbound masquerade fully-random")
    }

    /// Routes the private subnets of this site and `other` to each other, as a VPN between their
    /// routers does. The packets cross `wan` without a tunnel, so that its captures include them.
    /// Both routers must be attached directly to `wan`.
    pub fn start_vpn(&self, other: &Self, wan: &Netns) -> Result<()> {
        for (near, far) in [(self, other), (other, self)] {
            near.router.trust_lan_of(&far.router)?;
            let (subnet, router) = (near.router.subnet(), near.wan_address());
            wan.ip(&format!("route add {subnet} via {router}"))?;
        }
        Ok(())
    }

    /// Ends the VPN of [`Self::start_vpn`]. The nodes get no ICMP error and see no route change.
    pub fn end_vpn(&self, other: &Self, wan: &Netns) -> Result<()> {
        for site in [self, other] {
            wan.ip(&format!("route del {}", site.router.subnet()))?;
        }
        Ok(())
    }

    /// Deletes all NAT mappings, as a restart of the router does.
    pub fn forget_mappings(&self) -> Result<()> {
        conntrack::flush(&self.outermost_router().netns)
    }

    /// Replaces the shared public address, as a provider does when it renews a lease.
    pub fn change_public_address(&self) -> Result<()> {
        let old = Ipv4Addr::from_bits(self.shared_address.fetch_add(1, Ordering::Relaxed));
        let router = self.outermost_router();
        router.set_wan_address(self.wan_address())?;
        // The WAN's neighbour entry outlives the old address, so a forwarded port would stay open there.
        router.insert_rule(&format!("inbound ip daddr {old} drop"))?;
        self.forget_mappings()
    }

    /// Sets the time after which an idle UDP mapping expires.
    pub fn set_udp_timeout(&self, timeout: Duration) -> Result<()> {
        for name in ["udp_timeout", "udp_timeout_stream"] {
            self.outermost_router().netns.set_sysctl(
                &format!("net/netfilter/nf_conntrack_{name}"),
                &timeout.as_secs().to_string(),
            )?;
        }
        Ok(())
    }

    /// Starts or ends an outage of the uplink. During the outage, no packet refreshes a mapping.
    pub fn set_offline(&self, offline: bool) -> Result<()> {
        self.outermost_router().set_offline(offline)
    }

    /// Returns the connection tracking table of the outermost router, with one flow per line.
    pub fn mappings(&self) -> Result<String> {
        conntrack::list(&self.outermost_router().netns)
    }

    /// Starts capturing the frames that `host` sends and receives on the LAN.
    pub fn capture_host(&self, host: u8) -> Result<Capture> {
        let port = router::lan_port(host);
        Capture::start(&self.router.netns, &[port], Direction::Both).map(Capture::checking_nonces)
    }

    /// Returns the connection tracking tables of the site's routers, for failure messages.
    pub fn diagnostics(&self) -> String {
        let routers = std::iter::once(&self.router).chain(&self.carrier);
        routers
            .map(|Router { netns, .. }| {
                let table = conntrack::list(netns).unwrap_or_else(|error| format!("{error:#}\n"));
                format!(
                    "--- conntrack of {} ({:?}):\n{table}",
                    netns.name(),
                    self.nat
                )
            })
            .collect()
    }
}
