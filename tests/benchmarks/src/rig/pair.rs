//! Two linked hosts and two containers without any overlay configuration. The benchmark setups
//! other than this project's are built on them.

use anyhow::Result;

use overlay_tests::lab::{Netns, WIRE, emulate_nic_offloads};

/// The hosts' addresses on the link, in a /24.
pub(super) const HOST_IPS: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
pub(super) const CONTAINER_IPS: [&str; 2] = ["10.64.1.1", "10.64.2.1"];
const CONTAINER_MACS: [&str; 2] = ["02:42:0a:40:01:01", "02:42:0a:40:02:01"];

/// The network namespaces of one competitor.
#[derive(Debug)]
pub(super) struct HostPair {
    // Declared first, so that the containers are dropped before the namespaces of their veth peers.
    pub(super) containers: [Netns; 2],
    /// The namespace that Docker creates for an overlay network on each host. The other competitors
    /// leave these empty.
    pub(super) sandboxes: [Netns; 2],
    pub(super) hosts: [Netns; 2],
    /// MTU of the link between the hosts, in bytes.
    pub(super) wire_mtu: u32,
}

impl HostPair {
    pub(super) fn new(prefix: &str, name: &str, wire_mtu: u32) -> Result<Self> {
        let both = |kind: &str| -> Result<[Netns; 2]> {
            Ok([
                Netns::new(&format!("{prefix}-{name}{kind}1"))?,
                Netns::new(&format!("{prefix}-{name}{kind}2"))?,
            ])
        };
        let pair = Self {
            containers: both("c")?,
            sandboxes: both("s")?,
            hosts: both("h")?,
            wire_mtu,
        };
        let [first, second] = &pair.hosts;
        first.ip(&format!(
            "link add {WIRE} mtu {wire_mtu} type veth peer name {WIRE} mtu {wire_mtu} netns {}",
            second.name()
        ))?;
        for (host, address) in pair.hosts.iter().zip(HOST_IPS) {
            emulate_nic_offloads(host, WIRE, false)?;
            host.ip(&format!("addr add {address}/24 dev {WIRE}"))?;
            host.ip(&format!("link set {WIRE} up"))?;
        }
        Ok(pair)
    }

    /// Creates a bridge in `netns`, and connects the existing VXLAN device `vx0` and the container
    /// of `side` (0 or 1) to it.
    pub(super) fn add_bridge(
        &self,
        netns: &Netns,
        side: usize,
        mtu: u32,
        remote: &str,
    ) -> Result<()> {
        let other = 1 - side;
        let (address, mac) = (CONTAINER_IPS[other], CONTAINER_MACS[other]);
        netns.ip("link add br0 type bridge stp_state 0 mcast_snooping 0")?;
        for device in ["br0", "vx0"] {
            netns.set_sysctl(&format!("net/ipv6/conf/{device}/disable_ipv6"), "1")?;
        }
        // If `br_netfilter` is loaded, as it is with Docker, bridged packets traverse the host's
        // firewall. Disable that for all competitors, so that each gets its best case.
        for table in ["iptables", "ip6tables", "arptables"] {
            let _not_loaded = netns.set_sysctl(&format!("net/bridge/bridge-nf-call-{table}"), "0");
        }
        netns.ip("link set vx0 master br0")?;
        netns.ip("link set br0 up")?;
        netns.ip("link set vx0 up")?;
        overlay_tests::lab::command::run_args(
            "bridge",
            &format!(
                "-n {} fdb add {mac} dev vx0 dst {remote} self permanent",
                netns.name()
            ),
        )?;
        netns.ip(&format!(
            "neigh replace {address} lladdr {mac} dev vx0 nud permanent"
        ))?;
        self.attach_container(netns, side, mtu, &format!("{}/16", CONTAINER_IPS[side]))?;
        netns.ip("link set c0 master br0")?;
        Ok(())
    }

    /// Creates the container's `eth0` as a veth pair whose peer is `c0` in `netns`.
    pub(super) fn attach_container(
        &self,
        netns: &Netns,
        side: usize,
        mtu: u32,
        address: &str,
    ) -> Result<()> {
        let (container, mac) = (&self.containers[side], CONTAINER_MACS[side]);
        netns.ip(&format!(
            "link add c0 mtu {mtu} type veth peer name eth0 mtu {mtu} address {mac} netns {}",
            container.name()
        ))?;
        netns.set_sysctl("net/ipv6/conf/c0/disable_ipv6", "1")?;
        container.set_sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")?;
        netns.ip("link set c0 up")?;
        container.ip("link set eth0 up")?;
        container.ip(&format!("addr add {address} dev eth0"))?;
        Ok(())
    }
}
