//! The lab's underlay: a switch or router in its own network namespace, or a direct link between
//! two nodes. The router is also the WAN between sites.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use super::{
    Netns, Site, WIRE,
    addressing::{Family, routed_vtep, switched_vtep},
    command, in_test_vm,
    spec::{NodeSpec, SiteHost, Spec, Topology},
    wire::Capture,
};

const BRIDGE: &str = "br0";
/// The second bridge, to which [`Underlay::partition`] moves the partitioned nodes.
const PARTITION_BRIDGE: &str = "br1";

/// The network namespace that connects the nodes. Node 1 is attached to its device `port1`, and so
/// on.
#[derive(Debug)]
pub struct Underlay {
    pub netns: Netns,
    topology: Topology,
    mtu: u32,
    /// The nodes that are attached directly.
    nodes: Vec<u32>,
    /// The stock nodes that have an IPv6 VTEP. Their kernel repeats nonces (`esp6_xmit` in
    /// net/ipv6/esp6_offload.c).
    stock_ipv6_nodes: Vec<u32>,
    sites: Vec<Site>,
    /// The nodes that are in a site, by index.
    site_hosts: BTreeMap<u32, SiteHost>,
}

impl Underlay {
    pub(super) fn new(prefix: &str, spec: &Spec) -> Result<Self> {
        let netns = Netns::new(&format!("{prefix}-wire"))?;
        disable_dad(&netns)?;
        // Each node gets a small table of TCP sockets, because it is created from this namespace.
        // Every read of `/proc/net/tcp` would otherwise walk the large table of the whole machine.
        netns.set_sysctl("net/ipv4/tcp_child_ehash_entries", "8192")?;
        match spec.topology {
            Topology::Switch => create_bridge(&netns, BRIDGE, spec.mtu)?,
            Topology::Router => {
                netns.set_sysctl("net/ipv4/ip_forward", "1")?;
                netns.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
            }
            Topology::Cable => {}
        }
        if !spec.sites.is_empty() {
            ensure!(
                spec.topology == Topology::Router,
                "sites need a routed underlay"
            );
            // The Internet discards packets for private addresses without an ICMP error.
            netns.ip("route add blackhole default")?;
        }
        let sites = (1..)
            .zip(&spec.sites)
            .map(|(number, site)| Site::new(prefix, number, *site, &netns, spec.mtu))
            .collect::<Result<_>>()?;
        Ok(Self {
            netns,
            topology: spec.topology,
            mtu: spec.mtu,
            nodes: Vec::new(),
            stock_ipv6_nodes: (1..)
                .zip(&spec.nodes)
                .filter_map(|(index, node)| (node.stock && node.ipv6).then_some(index))
                .collect(),
            sites,
            site_hosts: BTreeMap::new(),
        })
    }

    /// Creates a node's network namespace and connects it to the underlay.
    pub(super) fn attach(
        &mut self,
        prefix: &str,
        index: u32,
        node: &NodeSpec,
        spec: &Spec,
    ) -> Result<Netns> {
        let name = format!("{prefix}-n{index}");
        let netns = self.netns.enter(|| Netns::new(&name))??;
        disable_dad(&netns)?;
        if self.topology == Topology::Cable {
            return self.attach_to_cable(netns, index, node, spec);
        }
        if let Some(position) = node.site {
            ensure!(
                !node.ipv6,
                "node {index} has IPv6, but sites have only IPv4"
            );
            self.site(position.site)?.attach(&netns, position.host)?;
            add_transmit_queue(&netns, WIRE)?;
            self.site_hosts.insert(index, position);
            return Ok(netns);
        }
        let port = port_name(index);
        let options = link_options(spec);
        let ends = [(&self.netns, port.as_str()), (&netns, WIRE)];
        if node.virtio {
            move_virtio_nics(ends)?;
        } else {
            // Create the other end of the veth pair directly in the node's namespace, where its
            // name is not yet taken.
            self.netns.ip(&format!(
                "link add {port} {options} type veth peer name {WIRE} {options} netns {}",
                netns.name()
            ))?;
            add_transmit_queue(&netns, WIRE)?;
        }
        for (netns, device) in ends {
            emulate_nic_offloads(netns, device, spec.offloads)?;
        }
        match self.topology {
            Topology::Switch => {
                self.netns
                    .set_sysctl(&format!("net/ipv6/conf/{port}/disable_ipv6"), "1")?;
                self.netns
                    .ip(&format!("link set {port} master {BRIDGE} up"))?;
                netns.set_up(WIRE)?;
                for family in node.families() {
                    let (ip, length) = switched_vtep(family, u8::try_from(index)?);
                    netns.ip(&format!("addr add {ip}/{length} dev {WIRE} {}", nodad(ip)))?;
                }
            }
            Topology::Router => {
                let mut on_router = vec![format!("link set {port} up")];
                let mut on_node = vec![format!("link set {WIRE} up")];
                for family in node.families() {
                    let (ip, gateway, length) = routed_vtep(family, u8::try_from(index)?);
                    let flags = nodad(ip);
                    on_router.push(format!("addr add {gateway}/{length} dev {port} {flags}"));
                    on_node.push(format!("addr add {ip}/{length} dev {WIRE} {flags}"));
                    on_node.push(format!("route add default via {gateway}"));
                }
                self.netns.batch("ip", &on_router.join("\n"))?;
                netns.batch("ip", &on_node.join("\n"))?;
            }
            Topology::Cable => {}
        }
        self.nodes.push(index);
        Ok(netns)
    }

    /// Connects a node to the direct link. Node 1 creates the veth pair, whose other end stays in
    /// the underlay namespace until node 2 takes it.
    fn attach_to_cable(
        &mut self,
        netns: Netns,
        index: u32,
        node: &NodeSpec,
        spec: &Spec,
    ) -> Result<Netns> {
        ensure!(index <= 2, "a cable has two ends");
        let loose = port_name(2);
        if index == 1 {
            let options = link_options(spec);
            self.netns.ip(&format!(
                "link add {loose} {options} type veth peer name {WIRE} {options} netns {}",
                netns.name()
            ))?;
        } else {
            self.netns.ip(&format!(
                "link set {loose} netns {} name {WIRE}",
                netns.name()
            ))?;
        }
        emulate_nic_offloads(&netns, WIRE, spec.offloads)?;
        netns.set_up(WIRE)?;
        for family in node.families() {
            let (ip, length) = switched_vtep(family, u8::try_from(index)?);
            netns.ip(&format!("addr add {ip}/{length} dev {WIRE} {}", nodad(ip)))?;
        }
        Ok(netns)
    }

    /// Returns the VTEP address of node `index` in the given family. In a site, this is the node's
    /// private address.
    pub fn vtep(&self, index: u32, family: Family) -> Result<IpAddr> {
        if let Some(SiteHost { site, host }) = self.site_hosts.get(&index) {
            return Ok(self.site(*site)?.private_address(*host).into());
        }
        let index = u8::try_from(index)?;
        Ok(match self.topology {
            Topology::Switch | Topology::Cable => switched_vtep(family, index).0,
            Topology::Router => routed_vtep(family, index).0,
        })
    }

    /// Returns the address at which node `from` sees node `to`. This is the public address of `to`
    /// if `to` is in another site.
    pub fn address_seen_by(&self, from: u32, to: u32, family: Family) -> Result<IpAddr> {
        match self.site_hosts.get(&to) {
            Some(SiteHost { site, host }) if !self.share_site(from, to) => {
                Ok(self.site(*site)?.public_address(*host).into())
            }
            _ => self.vtep(to, family),
        }
    }

    /// Returns whether both nodes are in the same site.
    pub fn share_site(&self, one: u32, other: u32) -> bool {
        let site = |node| self.site_hosts.get(&node).map(|position| position.site);
        site(one).is_some() && site(one) == site(other)
    }

    /// Returns a site. Sites are numbered from 1.
    pub fn site(&self, number: u8) -> Result<&Site> {
        let mut sites = self.sites.iter();
        sites
            .find(|site| site.number == number)
            .with_context(|| format!("the lab has no site {number}"))
    }

    pub fn sites(&self) -> &[Site] {
        &self.sites
    }

    /// Returns the names of the devices to which the nodes and the sites are attached.
    pub fn ports(&self) -> Vec<String> {
        let nodes = self.nodes.iter().map(|&index| port_name(index));
        nodes.chain(self.sites.iter().map(Site::wan_port)).collect()
    }

    /// Delays each packet that crosses the underlay by half of `round_trip`, and drops
    /// `loss_percent` of the packets in each direction.
    pub fn impair(&self, round_trip: Duration, loss_percent: u8) -> Result<()> {
        let delay = round_trip.as_millis() / 2;
        for port in self.ports() {
            let netem = format!("netem delay {delay}ms loss {loss_percent}% limit 10000");
            self.netns
                .run("tc", &format!("qdisc replace dev {port} root {netem}"))?;
        }
        Ok(())
    }

    /// Gives the switch or router an address for a server in its namespace. On a switch, the address
    /// must be in the nodes' subnet.
    pub fn add_switch_address(&self, address: Ipv4Addr) -> Result<()> {
        if self.topology == Topology::Router {
            let arguments = format!("addr replace {address}/32 dev lo");
            return self.netns.ip(&arguments).map(drop);
        }
        // Without a MAC address of its own, a bridge changes its address when it loses a port.
        self.netns
            .ip(&format!("link set {BRIDGE} address 02:00:00:00:00:01"))?;
        self.netns
            .ip(&format!("addr add {address}/24 dev {BRIDGE}"))
            .map(drop)
    }

    /// Starts capturing the frames that the nodes send. Each frame is captured once. Frames from a
    /// site are captured after NAT, and frames that stay within a site are not captured.
    ///
    /// Stopping the capture fails if a nonce repeats.
    pub fn capture(&self) -> Result<Capture> {
        let capture = Capture::start(&self.netns, &self.ports(), super::wire::Direction::Received)?;
        Ok(capture.checking_nonces_except(&self.stock_ipv6_nodes))
    }

    /// Partitions a switched underlay, so that `nodes` can reach only each other until
    /// [`Self::heal`].
    pub fn partition(&self, nodes: &[u32]) -> Result<()> {
        ensure!(
            self.topology == Topology::Switch,
            "only a switched underlay can be partitioned"
        );
        create_bridge(&self.netns, PARTITION_BRIDGE, self.mtu)?;
        for node in nodes {
            self.netns.ip(&format!(
                "link set {} master {PARTITION_BRIDGE}",
                port_name(*node)
            ))?;
        }
        Ok(())
    }

    /// Reconnects the nodes that [`Self::partition`] separated.
    pub fn heal(&self) -> Result<()> {
        for node in &self.nodes {
            self.netns
                .ip(&format!("link set {} master {BRIDGE}", port_name(*node)))?;
        }
        self.netns
            .ip(&format!("link del {PARTITION_BRIDGE}"))
            .map(drop)
    }

    /// Sets the MTU of the switch or router port to which node `index` is connected.
    pub fn set_mtu(&self, index: u32, mtu: u32) -> Result<()> {
        self.netns
            .ip(&format!("link set {} mtu {mtu}", port_name(index)))
            .map(drop)
    }
}

/// Moves the guest's two virtio NICs into the given namespaces and renames them.
fn move_virtio_nics(ends: [(&Netns, &str); 2]) -> Result<()> {
    ensure!(in_test_vm()?, "the NICs of this machine are not for tests");
    // Reload the driver, so that NICs that an earlier lab renamed become `eth0` and `eth1` again.
    command::run_args("modprobe", "--remove virtio_net")?;
    command::run_args("modprobe", "virtio_net")?;
    for (nic, (netns, name)) in ["eth0", "eth1"].into_iter().zip(ends) {
        command::run_args(
            "ip",
            &format!("link set {nic} netns {} name {name}", netns.name()),
        )?;
    }
    Ok(())
}

/// Creates a Linux bridge without STP, multicast snooping or IPv6, and brings it up.
pub(super) fn create_bridge(netns: &Netns, name: &str, mtu: u32) -> Result<()> {
    netns.ip(&format!(
        "link add {name} mtu {mtu} type bridge stp_state 0 mcast_snooping 0"
    ))?;
    netns.set_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
    netns.set_up(name)
}

/// Makes a veth device behave like a NIC. Unless `offloads` is set, the device sends segmented
/// frames with computed checksums.
pub fn emulate_nic_offloads(netns: &Netns, device: &str, offloads: bool) -> Result<()> {
    let transmit = if offloads {
        ""
    } else {
        "tx off tso off gso off"
    };
    // Real NICs use GRO. On veth, GRO also creates the queue that native XDP redirects into.
    netns
        .run("ethtool", &format!("-K {device} {transmit} gro on"))
        .map(drop)
}

/// Gives a device a transmit queue in which every packet waits briefly and none is dropped. Use
/// `tc qdisc replace` to install another queue.
///
/// The kernel encrypts GSO packets after the queue, so some of its faults need waiting packets. A
/// veth has no queue, and a plain FIFO on it stays empty. Outside the test guests, a kernel without
/// netem keeps the device as it is.
pub fn add_transmit_queue(netns: &Netns, device: &str) -> Result<()> {
    let qdisc = format!("qdisc replace dev {device} root netem delay 200us limit 100000");
    match netns.run("tc", &qdisc) {
        Err(error) if !in_test_vm()? && format!("{error:#}").contains("kind is unknown") => Ok(()),
        result => result.map(drop),
    }
}

/// Disables IPv6 duplicate address detection. A router sends no neighbour solicitations while its
/// link-local address is tentative (`ndisc_send_ns` in net/ipv6/ndisc.c), which would block traffic
/// for seconds.
fn disable_dad(netns: &Netns) -> Result<()> {
    for conf in ["all", "default"] {
        netns.set_sysctl(&format!("net/ipv6/conf/{conf}/accept_dad"), "0")?;
    }
    Ok(())
}

/// Returns the options of `ip link add` for both ends of a node's link.
fn link_options(spec: &Spec) -> String {
    let queues = spec.link_queues;
    let queues = queues.map(|count| format!(" numtxqueues {count} numrxqueues {count}"));
    format!("mtu {}{}", spec.mtu, queues.unwrap_or_default())
}

fn port_name(index: u32) -> String {
    format!("port{index}")
}

fn nodad(ip: IpAddr) -> &'static str {
    if ip.is_ipv6() { "nodad" } else { "" }
}
