//! Builds each kind of underlay between the two nodes of a running lab, and removes it again.

use std::{net::IpAddr, os::fd::OwnedFd};

use anyhow::Result;
use overlay_tests::{
    hostile::device_mac,
    lab::{Lab, Netns, WIRE, add_transmit_queue, command, tunnel},
};

/// The device that holds a node's VTEP address in place of [`WIRE`].
pub const UPLINK: &str = "uplink0";
const TUNNEL_MTU: u32 = 1420;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// A queueing discipline behind a rate limit, which creates a backlog.
    Qdisc(&'static str),
    /// A switch that adds a tag with VLAN ID 0 to every frame.
    PriorityTag(Tag),
    Vlan(Tag),
    Bridge,
    Bond,
    Tun,
    WireGuard,
    Ppp,
}

/// Where the receiving driver leaves a VLAN tag. The position depends on `rx-vlan-offload`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    InMetadata,
    InFrame,
}

impl Kind {
    pub fn is_tunnel(self) -> bool {
        matches!(self, Self::Tun | Self::WireGuard | Self::Ppp)
    }

    pub fn has_uplink(self) -> bool {
        !matches!(self, Self::Qdisc(_) | Self::PriorityTag(_))
    }

    /// Loads the kind's driver if only some test kernels have it.
    pub fn load_driver(self) -> Result<()> {
        let module = match self {
            Self::Bond => "bonding max_bonds=0",
            Self::WireGuard => "wireguard",
            Self::Ppp => "pppoe",
            _ => return Ok(()),
        };
        command::run_args("modprobe", module).map(drop)
    }

    /// Builds the underlay. The returned descriptors must stay open while it is in use.
    pub fn build(self, lab: &Lab) -> Result<Vec<OwnedFd>> {
        let (hosts, switch) = (hosts(lab), &lab.underlay.netns);
        let on_both =
            |tool: &str, lines: String| hosts.iter().try_for_each(|host| host.batch(tool, &lines));
        let mut descriptors = Vec::new();
        if self.has_uplink() {
            on_both("ip", format!("addr flush dev {WIRE} scope global"))?;
        }
        if let Self::PriorityTag(tag) | Self::Vlan(tag) = self {
            let offload = if tag == Tag::InFrame { "off" } else { "on" };
            for port in lab.underlay.ports() {
                switch.run("ethtool", &format!("-K {port} txvlan {offload}"))?;
            }
        }
        match self {
            Self::Qdisc(qdisc) => on_both(
                "tc",
                format!(
                    "qdisc replace dev {WIRE} root handle 1: tbf rate 20mbit burst 8kb limit 4mb
                 qdisc replace dev {WIRE} parent 1:1 {qdisc}"
                ),
            )?,
            Self::PriorityTag(_) => {
                for (from, to) in [(1, 2), (2, 1)] {
                    switch.ip(&format!("link add tag{to} link port{to} up type vlan id 0"))?;
                    let redirect = format!(
                        "qdisc add dev port{from} clsact
                         filter add dev port{from} ingress matchall \
                         action mirred egress redirect dev tag{to}"
                    );
                    switch.batch("tc", &redirect)?;
                }
            }
            Self::Vlan(_) => on_both(
                "ip",
                format!("link add {UPLINK} link {WIRE} type vlan id 7"),
            )?,
            Self::Bridge => on_both(
                "ip",
                format!(
                    "link add {UPLINK} type bridge mcast_snooping 0
                 link set {WIRE} master {UPLINK}"
                ),
            )?,
            Self::Bond => on_both(
                "ip",
                format!(
                    "link add {UPLINK} type bond mode active-backup
                 link set {WIRE} down
                 link set {WIRE} master {UPLINK}"
                ),
            )?,
            Self::Tun => tunnel::connect_tun(hosts, UPLINK)?,
            Self::WireGuard => {
                let endpoints = [1, 2].map(|host| IpAddr::from([198, 51, 100, host]));
                for (host, endpoint) in hosts.iter().zip(endpoints) {
                    host.ip(&format!("addr add {endpoint}/24 dev {WIRE}"))?;
                }
                let allowed = vteps(lab).map(|vtep| vtep.to_string());
                tunnel::connect_wireguard(hosts, UPLINK, endpoints, allowed)?;
            }
            Self::Ppp => {
                for (side, other) in [(0, 1), (1, 0)] {
                    let peer = device_mac(hosts[other], WIRE)?;
                    descriptors.extend(tunnel::open_pppoe(hosts[side], UPLINK, peer)?);
                }
            }
        }
        if self.is_tunnel() {
            for host in hosts {
                host.ip(&format!("link set {UPLINK} mtu {TUNNEL_MTU}"))?;
                add_transmit_queue(host, UPLINK)?;
            }
        }
        if self.has_uplink() {
            assign_vteps(lab, UPLINK)?;
        }
        Ok(descriptors)
    }

    /// Restores the lab's ordinary underlay.
    pub fn remove(self, lab: &Lab) -> Result<()> {
        let switch = &lab.underlay.netns;
        for (index, host) in (1..).zip(hosts(lab)) {
            match self {
                Self::Qdisc(_) => {
                    host.run("tc", &format!("qdisc del dev {WIRE} root"))?;
                    add_transmit_queue(host, WIRE)?;
                }
                Self::PriorityTag(_) => {
                    switch.run("tc", &format!("qdisc del dev port{index} clsact"))?;
                    switch.ip(&format!("link del tag{index}"))?;
                }
                _ => drop(host.ip(&format!("link del {UPLINK}"))?),
            }
        }
        match self.has_uplink() {
            true => assign_vteps(lab, WIRE),
            false => Ok(()),
        }
    }
}

pub fn hosts(lab: &Lab) -> [&Netns; 2] {
    [0, 1].map(|side| &lab.nodes[side].netns)
}

pub fn vteps(lab: &Lab) -> [IpAddr; 2] {
    [0, 1].map(|side| lab.nodes[side].desired.vteps[0])
}

fn assign_vteps(lab: &Lab, device: &str) -> Result<()> {
    for (host, vtep) in hosts(lab).into_iter().zip(vteps(lab)) {
        let prefix = if vtep.is_ipv4() { "24" } else { "64 nodad" };
        let lines = format!("link set {device} up\naddr add {vtep}/{prefix} dev {device}");
        host.batch("ip", &lines)?;
    }
    Ok(())
}
