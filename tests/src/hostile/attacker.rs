//! An attacker host on the lab's underlay, which is not a cluster node and can send arbitrary
//! frames to any node.

use std::net::IpAddr;

use anyhow::{Context as _, Result};

use super::craft::{self, Fragment};
use crate::{
    lab::{Lab, Netns, RawSocket, WIRE, format_mac},
    testrun::frames,
};

const SOURCE_PORT: u16 = 0xc0de;

/// A network namespace on the lab's switch, with a raw socket for sending crafted frames.
#[derive(Debug)]
pub struct Attacker {
    pub netns: Netns,
    pub wire: RawSocket,
    mac: [u8; 6],
}

impl Attacker {
    /// Connects an attacker to the lab's switch.
    pub fn connect(lab: &Lab) -> Result<Self> {
        Self::connect_numbered(lab, 1)
    }

    /// Connects an additional attacker to the lab's switch. Each attacker needs a distinct
    /// `number`.
    pub fn connect_numbered(lab: &Lab, number: u8) -> Result<Self> {
        let switch = &lab.underlay.netns;
        let port = format!("attacker{number}");
        // Bit 1 of the first byte marks the MAC address as locally administered.
        let mac = [0x02, 0xad, 0, 0, 0, number];
        // Use the lab's name prefix, so that a later lab removes the namespace if this test is
        // killed.
        let netns = Netns::new(&switch.name().replace("-wire", &format!("-evil{number}")))?;
        switch.ip(&format!(
            "link add {port} mtu {} type veth peer name {WIRE} netns {}",
            lab.spec.mtu,
            netns.name()
        ))?;
        switch.set_sysctl(&format!("net/ipv6/conf/{port}/disable_ipv6"), "1")?;
        switch.ip(&format!("link set {port} master br0 up"))?;
        netns.run("ethtool", &format!("-K {WIRE} tx off tso off gso off"))?;
        netns.ip(&format!("link set {WIRE} address {} up", format_mac(mac)))?;
        let wire = RawSocket::open(&netns, WIRE)?;
        Ok(Self { netns, wire, mac })
    }

    /// Sends an IP packet to the MAC address `to`.
    pub fn send(
        &self,
        to: [u8; 6],
        source: IpAddr,
        destination: IpAddr,
        protocol: u8,
        fragment: Fragment,
        payload: &[u8],
    ) -> Result<()> {
        let packet = craft::ip_packet(source, destination, protocol, fragment, payload);
        let frame = frames::ethernet(to, self.mac, craft::ether_type(source), &packet);
        self.wire.send(&frame)
    }

    /// Sends a VXLAN packet with an arbitrary outer source address.
    pub fn send_vxlan(
        &self,
        to: [u8; 6],
        source: IpAddr,
        destination: IpAddr,
        vxlan: &[u8],
    ) -> Result<()> {
        let datagram = frames::udp(SOURCE_PORT, craft::VXLAN_PORT, vxlan);
        self.send(
            to,
            source,
            destination,
            frames::UDP,
            Fragment::Whole,
            &datagram,
        )
    }

    /// Replays a captured frame to its original destination. The source MAC is replaced with the
    /// attacker's, because the switch would otherwise learn the real sender's MAC on the wrong
    /// port.
    pub fn replay(&self, frame: &[u8]) -> Result<()> {
        let mut frame = frame.to_vec();
        frame
            .get_mut(6..12)
            .context("a frame has a source")?
            .copy_from_slice(&self.mac);
        self.wire.send(&frame)
    }
}

/// Returns the MAC address of `device` in `netns`.
pub fn device_mac(netns: &Netns, device: &str) -> Result<[u8; 6]> {
    let output = netns.ip(&format!("-o link show dev {device}"))?;
    let mut words = output.split_whitespace();
    words
        .find(|word| *word == "link/ether")
        .and_then(|_| words.next())
        .and_then(|text| {
            let bytes: Vec<u8> = text
                .split(':')
                .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
                .collect();
            bytes.try_into().ok()
        })
        .with_context(|| format!("no MAC in `{output}`"))
}
