//! The benchmark topology: two directly linked hosts with one container each.
//!
//! Every competitor gets its own identical hosts, containers and link, so that its hooks and rules
//! cannot slow down the others. The link is a veth pair that behaves like a NIC: it carries frames
//! of at most 1,514 bytes, with checksums computed.

pub mod balancer;
mod docker_bridge;
mod host;
mod iptables;
mod mesh;
mod overlay;
mod pair;
pub mod policies;
mod relay;
mod stock;
mod swarm;
mod wireguard;

use std::{net::IpAddr, time::Duration};

use anyhow::{Result, bail};
use overlay_kernel::bpf::CountedFlows;

use self::pair::HostPair;
pub use self::{
    host::{HostPath, HostRig},
    mesh::MeshRig,
    relay::RelayRig,
};
use super::{Cipher, Competitor, LoadPath, cipher::Sa};
use overlay_tests::lab::{Lab, Netns, WIRE, eventually, traffic::Ping, unique_prefix};

/// Default MTU of the link between the hosts, in bytes.
pub const WIRE_MTU: u32 = 1500;
const VNI: u32 = 4097;
const PORT: u16 = 4789;
/// The port that a host publishes, for TCP and UDP.
const PUBLISHED_PORT: u16 = 8000;
/// Bytes added by VXLAN encapsulation: the outer IPv4, UDP and VXLAN headers and the inner Ethernet
/// header.
const VXLAN_OVERHEAD: u32 = 50;
/// Bytes added by VXLAN encapsulation and ESP together.
const ENCRYPTED_OVERHEAD: u32 = 84;

/// The hosts and containers of one competitor, configured and ready for measurement.
#[derive(Debug)]
pub struct Rig {
    competitor: Competitor,
    setup: RigSetup,
}

#[derive(Debug)]
enum RigSetup {
    Lab(Box<Lab>),
    Pair(Box<HostPair>),
}

impl RigSetup {
    /// Builds and configures two hosts. `name` distinguishes their network namespaces from those of
    /// the other competitors.
    fn pair(
        name: &str,
        wire_mtu: u32,
        configure: impl FnOnce(&HostPair) -> Result<()>,
    ) -> Result<Self> {
        let pair = HostPair::new(&unique_prefix(), name, wire_mtu)?;
        configure(&pair)?;
        Ok(Self::Pair(Box::new(pair)))
    }
}

impl Rig {
    /// Builds the rig with a link MTU of `wire_mtu`. Its namespaces are removed when the rig is
    /// dropped.
    pub fn build(competitor: Competitor, cipher: Cipher, wire_mtu: u32) -> Result<Self> {
        let setup = match competitor {
            Competitor::Ours
            | Competitor::OursUdp
            | Competitor::OursUdpXdp
            | Competitor::OursQueues
            | Competitor::OursIpv6 => {
                RigSetup::Lab(Box::new(overlay::build(competitor, cipher, wire_mtu)?))
            }
            Competitor::Docker => RigSetup::pair("d", wire_mtu, |it| stock::docker(it, cipher))?,
            Competitor::Kernel => RigSetup::pair("k", wire_mtu, |it| stock::kernel(it, cipher))?,
            Competitor::KernelPlain => {
                RigSetup::pair("kp", wire_mtu, |it| stock::kernel(it, Cipher::Plain))?
            }
            Competitor::Flannel => RigSetup::pair("f", wire_mtu, stock::flannel)?,
            Competitor::WireguardVxlan => RigSetup::pair("wv", wire_mtu, wireguard::vxlan)?,
            Competitor::WireguardRouted => RigSetup::pair("wr", wire_mtu, wireguard::routed)?,
            Competitor::Raw => RigSetup::pair("r", wire_mtu, |_| Ok(()))?,
        };
        Ok(Self { competitor, setup })
    }

    pub fn competitor(&self) -> Competitor {
        self.competitor
    }

    /// Returns the client and the server for the loads: the two containers, or the two hosts for
    /// [`Competitor::Raw`].
    pub fn load_path(&self) -> Result<LoadPath<'_>> {
        Ok(match &self.setup {
            RigSetup::Lab(lab) => LoadPath {
                client: lab.netns("a")?,
                server: lab.netns("b")?,
                address: lab.ip("b", overlay::NETWORK)?,
                service: None,
            },
            RigSetup::Pair(pair) => {
                let [client, server] = if self.competitor == Competitor::Raw {
                    [&pair.hosts[0], &pair.hosts[1]]
                } else {
                    [&pair.containers[0], &pair.containers[1]]
                };
                let address: IpAddr = if self.competitor == Competitor::Raw {
                    pair::HOST_IPS[1].parse()?
                } else {
                    pair::CONTAINER_IPS[1].parse()?
                };
                LoadPath {
                    client,
                    server,
                    address,
                    service: None,
                }
            }
        })
    }

    /// Returns the client's and the server's host.
    pub fn hosts(&self) -> Result<[&Netns; 2]> {
        Ok(match &self.setup {
            RigSetup::Lab(lab) => [&lab.node(1)?.netns, &lab.node(2)?.netns],
            RigSetup::Pair(pair) => pair.hosts.each_ref(),
        })
    }

    /// Returns the addresses of the client's and the server's container.
    fn container_addresses(&self) -> Result<[IpAddr; 2]> {
        Ok(match &self.setup {
            RigSetup::Lab(lab) => [
                lab.ip("a", overlay::NETWORK)?,
                lab.ip("b", overlay::NETWORK)?,
            ],
            RigSetup::Pair(_) => [
                pair::CONTAINER_IPS[0].parse()?,
                pair::CONTAINER_IPS[1].parse()?,
            ],
        })
    }

    /// Installs overlay services in front of the server. [`balancer::measured_service`] returns the
    /// address to use.
    pub fn add_services(&self) -> Result<()> {
        match &self.setup {
            RigSetup::Lab(lab) => balancer::install_overlay(lab, &self.load_path()?),
            RigSetup::Pair(_) => bail!(
                "{} does not support this project's services",
                self.competitor.name()
            ),
        }
    }

    /// Gives both ends of the link a qdisc, as every NIC has. Without one, a kernel with asynchronous
    /// ciphers sends this project's ESP on a detour.
    pub fn add_qdiscs(&self) -> Result<()> {
        for host in self.hosts()? {
            host.run("tc", &format!("qdisc add dev {WIRE} root fq_codel"))?;
        }
        let RigSetup::Lab(lab) = &self.setup else {
            return Ok(());
        };
        lab.apply()?;
        (lab.nodes.iter())
            .try_for_each(|node| overlay_tests::hostile::maps::set_flow_lease(node, u64::MAX))
    }

    /// Sets `loopback_flowtable` on the client's host.
    pub fn set_loopback_flowtable(&mut self, mode: &str) -> Result<()> {
        let RigSetup::Lab(lab) = &mut self.setup else {
            bail!("{} has no such setting", self.competitor.name());
        };
        let settings = &mut lab.node_mut(1)?.desired.settings;
        settings.insert("loopback_flowtable".into(), mode.into());
        lab.node(1)?.apply(&lab.keyring).map(drop)
    }

    /// Runs `work` while flow monitoring is enabled on all hosts.
    pub fn with_flow_monitoring<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let RigSetup::Lab(lab) = &self.setup else {
            bail!(
                "{} does not support flow monitoring",
                self.competitor.name()
            );
        };
        let mut monitors = Vec::new();
        for node in &lab.nodes {
            monitors.extend(CountedFlows::open(node.pins())?);
        }
        for monitor in &mut monitors {
            monitor.enable_for(Duration::from_secs(3600))?;
        }
        let result = work();
        monitors.iter_mut().try_for_each(CountedFlows::disable)?;
        result
    }

    /// Waits until pings reach the server, and checks that packets of the full MTU do too.
    pub fn wait_for_connectivity(&self) -> Result<()> {
        let path = self.load_path()?;
        eventually(Duration::from_secs(20), || {
            Ping::new(path.client, path.address)
                .count(1)
                .expect_no_loss()
        })?;
        Ping::new(path.client, path.address)
            .packet_size(self.mtu()?)
            .count(3)
            .expect_no_loss()
            .map(drop)
    }

    /// Returns the MTU of the client's interface.
    pub fn mtu(&self) -> Result<u32> {
        let path = self.load_path()?;
        let device = if self.competitor == Competitor::Raw {
            WIRE
        } else {
            "eth0"
        };
        let mtu = path.client.ip(&format!("-o link show dev {device}"))?;
        let mut words = mtu.split_whitespace().skip_while(|word| *word != "mtu");
        Ok(words.nth(1).unwrap_or_default().parse()?)
    }
}

impl Competitor {
    /// Returns why the running kernel cannot run this competitor with `cipher`, or `None` if it
    /// can.
    pub fn unsupported_reason(self, cipher: Cipher) -> Result<Option<&'static str>> {
        let wireguard = matches!(self, Self::WireguardVxlan | Self::WireguardRouted);
        if !wireguard && (!cipher.is_encrypted() || self == Self::Raw) {
            return Ok(None);
        }
        let netns = Netns::new(&format!("{}-probe", unique_prefix()))?;
        if wireguard {
            let created = netns.ip("link add probe type wireguard").is_ok();
            return Ok((!created).then_some("the running kernel does not support WireGuard"));
        }
        let sa = Sa {
            source: pair::HOST_IPS[0].to_owned(),
            destination: pair::HOST_IPS[1].to_owned(),
            spi: 0x1234,
            reqid: 1,
            mode: "transport".to_owned(),
            if_id: None,
        };
        Ok(match cipher.install_sa(&netns, &sa) {
            Ok(()) => None,
            Err(_) => Some("the running kernel does not support ESP with this cipher"),
        })
    }
}
