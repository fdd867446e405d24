//! A NAT router: a network namespace with a LAN bridge, a WAN device and nftables rules.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::lab::{Netns, command, emulate_nic_offloads, underlay::create_bridge};

/// The last byte of a router's address in each /24.
pub(super) const ROUTER_HOST: u8 = 254;
const LAN: &str = "lan0";
const WAN: &str = "wan0";

/// The rules of every router. The chains `inbound` and `outbound` receive the NAT rules.
///
/// The `input` chain drops all packets. An accepted packet would create a conntrack entry that
/// occupies its port, and `masquerade` would then choose another port for the node.
const RULESET: &str = r#"table ip router {
    chain outage { type filter hook prerouting priority -300; }
    chain inbound { }
    chain outbound { }
    chain prerouting { type nat hook prerouting priority -100; iifname "wan0" jump inbound; }
    chain postrouting { type nat hook postrouting priority 100; oifname "wan0" jump outbound; }
    chain input { type filter hook input priority 0; policy drop; }
    chain forward {
        type filter hook forward priority 0; policy drop;
        ct state invalid drop
        ct state established,related accept
        ct status dnat accept
        iifname "lan0" accept
    }
}
"#;

#[derive(Debug)]
pub(super) struct Router {
    pub(super) netns: Netns,
    /// The network address of the LAN, which is a /24.
    lan: Ipv4Addr,
    mtu: u32,
}

impl Router {
    /// Creates a router that has no uplink and no NAT rules.
    pub(super) fn new(name: &str, lan: Ipv4Addr, mtu: u32) -> Result<Self> {
        let netns = Netns::new(name)?;
        netns.set_sysctl("net/ipv4/ip_forward", "1")?;
        // Frames between two hosts of the LAN must bypass the router's firewall.
        let _not_loaded = netns.set_sysctl("net/bridge/bridge-nf-call-iptables", "0");
        create_bridge(&netns, LAN, mtu)?;
        // Without a MAC address of its own, a bridge changes its address when it gains a port.
        netns.ip(&format!("link set {LAN} address 02:00:00:00:00:fe"))?;
        let address = with_host(lan, ROUTER_HOST);
        netns.ip(&format!("addr add {address}/24 dev {LAN}"))?;
        command::capture_with_input(netns.command("nft").args(["-f", "-"]), RULESET)?;
        Ok(Self { netns, lan, mtu })
    }

    pub(super) fn lan_address(&self, host: u8) -> Ipv4Addr {
        with_host(self.lan, host)
    }

    /// Returns the LAN's subnet in CIDR notation.
    pub(super) fn subnet(&self) -> String {
        format!("{}/24", self.lan)
    }

    /// Links the router's WAN device, which gets `address`, to a new device `port` in `upstream`.
    pub(super) fn attach_to(&self, upstream: &Netns, port: &str, address: Ipv4Addr) -> Result<()> {
        link((upstream, port), (&self.netns, WAN), self.mtu)?;
        configure(&self.netns, WAN, address)
    }

    /// Connects `netns` to the LAN through its new device `device`.
    pub(super) fn attach_host(&self, netns: &Netns, device: &str, host: u8) -> Result<()> {
        let port = lan_port(host);
        link((&self.netns, &port), (netns, device), self.mtu)?;
        self.netns.ip(&format!("link set {port} master {LAN}"))?;
        configure(netns, device, self.lan_address(host))
    }

    /// Connects the WAN device of `inner` to this router's LAN.
    pub(super) fn attach_router(&self, inner: &Self) -> Result<()> {
        self.attach_host(&inner.netns, WAN, 1)
    }

    pub(super) fn set_wan_address(&self, address: Ipv4Addr) -> Result<()> {
        self.netns.ip(&format!("-4 addr flush dev {WAN}"))?;
        configure(&self.netns, WAN, address)
    }

    /// Translates all outbound flows to the WAN address. `flags` are those of nft's `masquerade`.
    pub(super) fn masquerade(&self, flags: &str) -> Result<()> {
        self.add_rule(&format!("outbound masquerade {flags}"))
    }

    /// Translates between `public` and `private` in both directions.
    pub(super) fn map_address(&self, public: Ipv4Addr, private: Ipv4Addr) -> Result<()> {
        self.netns.ip(&format!("addr add {public}/24 dev {WAN}"))?;
        self.add_rule(&format!("inbound ip daddr {public} dnat to {private}"))?;
        self.add_rule(&format!("outbound ip saddr {private} snat to {public}"))
    }

    /// Drops all packets before connection tracking sees them, or stops doing so.
    pub(super) fn set_offline(&self, offline: bool) -> Result<()> {
        if offline {
            return self.add_rule("outage drop");
        }
        self.netns
            .run("nft", "flush chain ip router outage")
            .map(drop)
    }

    /// Routes between the LAN and that of `other` without translation or filtering.
    pub(super) fn trust_lan_of(&self, other: &Self) -> Result<()> {
        let subnet = other.subnet();
        self.insert_rule(&format!("outbound ip daddr {subnet} accept"))?;
        self.insert_rule(&format!("forward ip saddr {subnet} accept"))
    }

    /// Like [`Self::add_rule`], but puts the rule first in its chain.
    pub(super) fn insert_rule(&self, rule: &str) -> Result<()> {
        self.netns
            .run("nft", &format!("insert rule ip router {rule}"))
            .map(drop)
    }

    /// Appends an nftables rule. The first word of `rule` is the name of the chain.
    pub(super) fn add_rule(&self, rule: &str) -> Result<()> {
        self.netns
            .run("nft", &format!("add rule ip router {rule}"))
            .map(drop)
    }
}

/// Creates a router without NAT or a firewall, and links it to a new device `port` in `wan`. The WAN
/// reaches the /24 of `public` through this router.
pub(super) fn create_transit(
    name: &str,
    (wan, port): (&Netns, &str),
    public: Ipv4Addr,
    mtu: u32,
) -> Result<Netns> {
    let transit = Netns::new(name)?;
    transit.set_sysctl("net/ipv4/ip_forward", "1")?;
    link((wan, port), (&transit, WAN), mtu)?;
    let address = Ipv4Addr::new(198, 19, public.octets()[2], 1);
    configure(&transit, WAN, address)?;
    let (gateway, subnet) = (with_host(address, ROUTER_HOST), with_host(public, 0));
    wan.ip(&format!("addr add {gateway}/24 dev {port}"))?;
    wan.ip(&format!("route add {subnet}/24 via {address}"))?;
    Ok(transit)
}

/// Returns the name of the bridge port to which `host` is attached.
pub(super) fn lan_port(host: u8) -> String {
    format!("host{host}")
}

/// Replaces the last byte of `address`.
pub(super) fn with_host(address: Ipv4Addr, host: u8) -> Ipv4Addr {
    let [a, b, c, _] = address.octets();
    Ipv4Addr::new(a, b, c, host)
}

/// Creates a veth pair between two namespaces, whose ends behave like NICs and are up.
fn link(near: (&Netns, &str), far: (&Netns, &str), mtu: u32) -> Result<()> {
    near.0.ip(&format!(
        "link add {} mtu {mtu} type veth peer name {} mtu {mtu} netns {}",
        near.1,
        far.1,
        far.0.name()
    ))?;
    for (netns, device) in [near, far] {
        emulate_nic_offloads(netns, device, false)?;
        netns.ip(&format!("link set {device} up"))?;
    }
    Ok(())
}

/// Assigns `address` to `device`, and adds a default route through the router of that subnet.
fn configure(netns: &Netns, device: &str, address: Ipv4Addr) -> Result<()> {
    netns.ip(&format!("addr add {address}/24 dev {device}"))?;
    let gateway = with_host(address, ROUTER_HOST);
    netns
        .ip(&format!("route replace default via {gateway}"))
        .map(drop)
}
