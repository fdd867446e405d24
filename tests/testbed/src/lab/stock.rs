//! A lab node that uses only standard kernel features: a bridge, a VXLAN device and transport-mode
//! IPsec.
//!
//! The configuration resembles Docker's overlay driver. The VXLAN device replies to ARP requests
//! and neighbour solicitations from permanent neighbour entries, and does not learn addresses.

use std::{
    fmt::Write as _,
    io,
    net::{Ipv6Addr, UdpSocket},
};

use anyhow::{Context as _, Result, ensure};

use super::{
    Family, Keyring, Lab, Netns, SaKey,
    addressing::{format_mac, prefix_length},
    command,
    keyring::{push_hex, zeroizing_text},
    set_option,
};

const PORT: u16 = 4789;
/// Bytes reserved for the outer headers in the MTU of a [`StockNode`]'s endpoints, assuming IPv6
/// and ESP.
const OVERHEAD: u32 = 110;

/// A network namespace with a VTEP address, and a bridge and a VXLAN device per network.
#[derive(Debug)]
pub struct StockNode {
    /// The node's index in the cluster, starting at 1.
    pub index: u32,
    pub netns: Netns,
    /// The IPsec key slot that the node uses to transmit.
    slot: u8,
    /// For each peer: the local VTEP, the peer's VTEP and the peer's index.
    pairs: Vec<(String, String, u32)>,
    encrypted: bool,
    /// The port for ESP in UDP (RFC 3948), and the socket that makes the kernel decapsulate it.
    esp_in_udp: Option<(u16, UdpSocket)>,
}

impl StockNode {
    pub(super) fn new(lab: &Lab, index: u32, netns: Netns) -> Result<Self> {
        let spec = &lab.spec;
        let families = |index: u32| spec.nodes[index as usize - 1].families();
        let mut pairs = Vec::new();
        for other in (1..).take(spec.nodes.len()).filter(|&other| other != index) {
            if let Some(family) = families(index).find(|f| families(other).any(|o| o == *f)) {
                let vtep = |index| lab.underlay.vtep(index, family);
                pairs.push((vtep(index)?.to_string(), vtep(other)?.to_string(), other));
            }
        }
        let encrypted = spec.networks.iter().any(|network| network.encrypted);
        ensure!(
            spec.networks
                .iter()
                .all(|network| network.encrypted == encrypted),
            "a stock node encrypts all VXLAN to a peer or none: its policies cannot match a VNI"
        );
        let esp_in_udp = match lab.spec.settings.get("esp_in_udp_port") {
            Some(port) => {
                let port = port.as_u64().and_then(|port| port.try_into().ok());
                let port = port.context("esp_in_udp_port is a port")?;
                Some((port, esp_in_udp_socket(&netns, port)?))
            }
            None => None,
        };
        let node = Self {
            index,
            netns,
            slot: 1,
            pairs,
            encrypted,
            esp_in_udp,
        };
        for number in 0..spec.networks.len() {
            node.create_network(lab, number)?;
        }
        if encrypted {
            node.apply_sas(&lab.keyring, 1, "add")?;
            node.apply_policies(None, 1)?;
        }
        Ok(node)
    }

    /// Creates the bridge and the VXLAN device of a network, and connects its containers.
    fn create_network(&self, lab: &Lab, number: usize) -> Result<()> {
        let network = &lab.spec.networks[number];
        let (bridge, vxlan) = (format!("br{number}"), format!("vx{number}"));
        let families: Vec<Family> = lab.spec.nodes[self.index as usize - 1].families().collect();
        ensure!(families.len() == 1, "a stock node has one VTEP");
        let local = lab.underlay.vtep(self.index, families[0])?;
        let mtu = network.mtu.unwrap_or(lab.spec.mtu - OVERHEAD);
        let checksums = if local.is_ipv6() {
            "noudpcsum udp6zerocsumtx udp6zerocsumrx"
        } else {
            "noudpcsum"
        };
        let netns = &self.netns;
        for device in [&bridge, &vxlan] {
            if device == &bridge {
                netns.ip(&format!(
                    "link add {bridge} type bridge stp_state 0 mcast_snooping 0"
                ))?;
            } else {
                netns.ip(&format!(
                    "link add {vxlan} mtu {mtu} type vxlan id {} local {local} dstport {PORT} \
                     nolearning proxy {checksums}",
                    network.vni
                ))?;
                netns.ip(&format!("link set {vxlan} master {bridge}"))?;
            }
            netns.set_sysctl(&format!("net/ipv6/conf/{device}/disable_ipv6"), "1")?;
            netns.set_up(device)?;
        }
        // The VXLAN device only proxies neighbour solicitations while IPv6 is enabled on it.
        netns.set_sysctl(&format!("net/ipv6/conf/{vxlan}/disable_ipv6"), "0")?;
        for (position, (name, container)) in lab.all_containers().enumerate() {
            let Ok(attachment) = container.attachment(&network.name) else {
                continue;
            };
            let mac = format_mac(attachment.mac);
            if container.node != self.index {
                let Some((_, vtep, _)) = self.pairs.iter().find(|p| p.2 == container.node) else {
                    continue;
                };
                command::run_args(
                    "bridge",
                    &format!(
                        "-n {} fdb add {mac} dev {vxlan} dst {vtep} self permanent",
                        netns.name()
                    ),
                )?;
                for ip in &attachment.addresses {
                    netns.ip(&format!(
                        "neigh replace {ip} lladdr {mac} dev {vxlan} nud permanent"
                    ))?;
                }
                continue;
            }
            let port = format!("c{number}-{position}");
            let interface = &attachment.interface;
            let inside = &container.netns;
            netns.ip(&format!(
                "link add {port} mtu {mtu} type veth peer name {interface} mtu {mtu} address {mac} \
                 netns {}",
                inside.name()
            ))?;
            netns.set_sysctl(&format!("net/ipv6/conf/{port}/disable_ipv6"), "1")?;
            netns.ip(&format!("link set {port} master {bridge} up"))?;
            inside.set_up(interface)?;
            for &ip in &attachment.addresses {
                let nodad = if ip.is_ipv6() { "nodad" } else { "" };
                inside
                    .ip(&format!(
                        "addr add {ip}/{} dev {interface} {nodad}",
                        prefix_length(ip)
                    ))
                    .with_context(|| format!("address of {name}"))?;
            }
        }
        Ok(())
    }

    /// Makes the node send unencrypted even on encrypted networks, for tests that its peers reject
    /// such traffic.
    pub fn disable_encryption(&self) -> Result<()> {
        self.netns.ip("xfrm policy flush").map(drop)
    }

    /// Installs the SAs of an additional slot.
    pub(super) fn stage(&mut self, keys: &Keyring, slot: u8) -> Result<()> {
        if self.encrypted {
            self.apply_sas(keys, slot, "add")?;
        }
        Ok(())
    }

    /// Switches the node to transmitting with the IPsec keys in `slot`.
    pub(super) fn activate(&mut self, slot: u8) -> Result<()> {
        if self.encrypted {
            self.apply_policies(Some(self.slot), slot)?;
            self.slot = slot;
        }
        Ok(())
    }

    /// Removes the SAs of a slot.
    pub(super) fn retire(&mut self, keys: &Keyring, slot: u8) -> Result<()> {
        if self.encrypted {
            self.apply_sas(keys, slot, "del")?;
        }
        Ok(())
    }

    /// Adds or deletes the SAs of a slot. The keys are passed on standard input, because other
    /// processes can read command-line arguments.
    fn apply_sas(&self, keys: &Keyring, slot: u8, verb: &str) -> Result<()> {
        let mut text = zeroizing_text(65536);
        for (key, material) in keys.iter().filter(|(key, _)| key.slot == slot) {
            for (own, other, peer) in &self.pairs {
                let (source, destination) = if (key.sender, key.receiver) == (self.index, *peer) {
                    (own, other)
                } else if (key.sender, key.receiver) == (*peer, self.index) {
                    (other, own)
                } else {
                    continue;
                };
                write!(
                    text.0,
                    "xfrm state {verb} src {source} dst {destination} proto esp spi {:#x}",
                    key.spi()
                )?;
                if verb == "add" {
                    text.0.push_str(
                        " reqid 7 mode transport flag esn replay-window 1024 \
                         aead rfc4106(gcm(aes)) 0x",
                    );
                    push_hex(&mut text.0, material);
                    text.0.push_str(" 128");
                    if let Some((port, _)) = &self.esp_in_udp {
                        write!(text.0, " encap espinudp {port} {port} 0.0.0.0")?;
                    }
                }
                text.0.push('\n');
            }
        }
        command::capture_with_input(self.netns.command("ip").args(["-batch", "-"]), &text.0)
            .with_context(|| format!("SAs of stock node {}", self.index))
            .map(drop)
    }

    /// Installs XFRM policies that encrypt outgoing VXLAN to every peer with lane 0 of `slot`, and
    /// that require encryption of incoming VXLAN.
    fn apply_policies(&self, previous_slot: Option<u8>, slot: u8) -> Result<()> {
        for (own, other, peer) in &self.pairs {
            let selector = format!("src {own} dst {other} proto udp dport {PORT}");
            let spi = SaKey {
                sender: self.index,
                receiver: *peer,
                slot,
                lane: 0,
            }
            .spi();
            let verb = if previous_slot.is_none() {
                "add"
            } else {
                "update"
            };
            self.netns.ip(&format!(
                "xfrm policy {verb} {selector} dir out tmpl src {own} dst {other} proto esp \
                 spi {spi:#x} reqid 7 mode transport"
            ))?;
            if previous_slot.is_none() {
                self.netns.ip(&format!(
                    "xfrm policy add src {other} dst {own} proto udp dport {PORT} dir in tmpl \
                     src {other} dst {own} proto esp reqid 7 mode transport"
                ))?;
            }
        }
        Ok(())
    }
}

/// Opens a dual-stack socket that makes the kernel decapsulate ESP in UDP on `port`, until the
/// socket is dropped.
fn esp_in_udp_socket(netns: &Netns, port: u16) -> Result<UdpSocket> {
    /// The socket option for UDP encapsulation, from include/uapi/linux/udp.h.
    const UDP_ENCAP: libc::c_int = 100;
    const UDP_ENCAP_ESPINUDP: libc::c_int = 2;
    netns
        .enter(|| {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
            set_option(&socket, libc::SOL_UDP, UDP_ENCAP, UDP_ENCAP_ESPINUDP)?;
            Ok::<_, io::Error>(socket)
        })?
        .with_context(|| format!("receive ESP in UDP in {}", netns.name()))
}
