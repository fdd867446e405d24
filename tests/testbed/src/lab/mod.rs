//! A lab of nodes and containers in network namespaces, for the tests and the demo.
//!
//! ```no_run
//! # use overlay_testbed::lab::{Lab, NetworkSpec, NodeSpec, Spec};
//! # fn main() -> anyhow::Result<()> {
//! let lab = Lab::up(
//!     Spec::new()
//!         .network(NetworkSpec::plain("green", 4097))
//!         .node(NodeSpec::new().container("a", &["green"]))
//!         .node(NodeSpec::new().container("b", &["green"])),
//! )?;
//! let capture = lab.capture()?;
//! lab.ping("a", "b", "green")?.expect_no_loss()?;
//! assert!(capture.stop()?.vxlan_count(4097) > 0);
//! # Ok(())
//! # }
//! ```
//!
//! A test uses a lab in these steps:
//!
//! 1. A [`Spec`] describes the networks, nodes and containers.
//! 2. The lab creates a [`Netns`] for each node and container. An [`Underlay`] connects the nodes.
//!    A node in a [`Site`] reaches the underlay through a NAT router.
//! 3. Each [`Node`] applies a data-plane file with the `overlay` command, which [`overlay_binary`]
//!    locates. Each [`StockNode`] is configured with only `ip` and `bridge`.
//! 4. The test sends [`traffic`] between containers, while [`wire`] captures the underlay.
//!
//! Resource names are unique on the machine. Dropping the [`Lab`] removes all resources, also
//! during a panic. The next lab removes the leftovers of a killed process.

mod addressing;
mod bpffs;
mod bystander;
pub mod checks;
mod checksum;
mod cleanup;
pub mod command;
mod counters;
mod desired;
mod external_client;
pub mod keyring;
pub mod kill;
mod netns;
mod node;
mod poll;
pub mod proxy_rules;
mod raw_socket;
mod site;
mod spare_programs;
mod spec;
mod stock;
pub mod traffic;
pub mod tunnel;
mod underlay;
mod watcher;
pub mod wire;

use std::{
    collections::BTreeMap,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};

pub use self::{
    addressing::{Family, format_mac},
    bystander::Bystander,
    checksum::internet_checksum,
    cleanup::remove_leftovers,
    counters::Counters,
    desired::{Desired, Endpoint, Network, Peer, RemoteEndpoint, Transmit},
    external_client::ExternalClient,
    keyring::{Keyring, SaKey},
    netns::Netns,
    node::{ApplyOutput, Node, overlay_binary},
    raw_socket::{RawSocket, VnetHeader, bind_packet_socket, packet_socket, set_mark, set_option},
    site::{Nat, Site, SiteSpec},
    spare_programs::SparePrograms,
    spec::{ContainerSpec, NetworkSpec, NodeSpec, SiteHost, Spec, Topology, small_map_sizes},
    stock::StockNode,
    underlay::{Underlay, add_transmit_queue, emulate_nic_offloads},
    watcher::Watcher,
};
use self::{traffic::Ping, wire::Capture};

/// Name of the underlay device in every node.
pub const WIRE: &str = "wire0";
/// The agents' default control port, which also receives ESP in UDP.
pub const CONTROL_PORT: u16 = 7790;

/// A set of nodes and containers in network namespaces, connected by an underlay.
#[derive(Debug)]
pub struct Lab {
    // Fields are dropped in order, so containers are removed before the nodes that hold their veth
    // peers.
    containers: BTreeMap<String, Container>,
    /// The nodes that run the overlay's data plane, in the order of the spec.
    pub nodes: Vec<Node>,
    /// The nodes that use only standard kernel VXLAN and IPsec, in the order of the spec.
    pub stock: Vec<StockNode>,
    pub underlay: Underlay,
    pub keyring: Keyring,
    pub spec: Spec,
    directory: LabDirectory,
}

/// A container, modelled as a network namespace with endpoints.
#[derive(Debug)]
pub struct Container {
    pub netns: Netns,
    /// Index of the node that hosts the container. Nodes are numbered from 1.
    pub node: u32,
    /// The container's endpoints, by network name.
    attachments: BTreeMap<String, Attachment>,
}

/// A container's endpoint in one network.
#[derive(Debug, Clone)]
pub struct Attachment {
    pub interface: String,
    pub mac: [u8; 6],
    pub addresses: Vec<IpAddr>,
}

/// The lab's temporary directory, which is removed when dropped.
#[derive(Debug)]
struct LabDirectory(PathBuf);

impl Lab {
    /// Builds the lab without applying the overlay nodes' data planes. Call [`Lab::apply`]
    /// afterwards, or use [`Lab::up`].
    pub fn new(spec: Spec) -> Result<Self> {
        bpffs::ensure_mounted()?;
        cleanup::remove_leftovers();
        let prefix = unique_prefix();
        let directory = LabDirectory(std::env::temp_dir().join(&prefix));
        fs::create_dir(&directory.0)
            .with_context(|| format!("create {}", directory.0.display()))?;

        let underlay = Underlay::new(&prefix, &spec)?;
        let mut keyring = Keyring::default();
        let indices: Vec<u32> = (1..).take(spec.nodes.len()).collect();
        keyring.generate(&indices, 1, 1, spec.lanes)?;

        let mut lab = Self {
            containers: BTreeMap::new(),
            nodes: Vec::new(),
            stock: Vec::new(),
            underlay,
            keyring,
            spec,
            directory,
        };
        lab.create_containers(&prefix)?;
        for (index, node) in (1..).zip(lab.spec.nodes.clone()) {
            let netns = lab.underlay.attach(&prefix, index, &node, &lab.spec)?;
            if node.stock {
                lab.stock.push(StockNode::new(&lab, index, netns)?);
            } else {
                lab.nodes.push(Node::new(&lab, &prefix, index, netns)?);
            }
        }
        Ok(lab)
    }

    /// Builds the lab and applies the data plane of every node.
    pub fn up(spec: Spec) -> Result<Self> {
        let lab = Self::new(spec)?;
        lab.apply()?;
        Ok(lab)
    }

    /// Applies the data plane of every node. Fails if a node does not reach its desired state.
    pub fn apply(&self) -> Result<()> {
        for node in &self.nodes {
            node.apply(&self.keyring)?;
        }
        Ok(())
    }

    fn create_containers(&mut self, prefix: &str) -> Result<()> {
        for (index, node) in (1..).zip(&self.spec.nodes) {
            for (position, spec) in (1..).zip(&node.containers) {
                let netns = Netns::new(&format!("{prefix}-{}", spec.name))?;
                let mut attachments = BTreeMap::new();
                for (number, name) in spec.networks.iter().enumerate() {
                    let (at, network) = self
                        .spec
                        .networks
                        .iter()
                        .enumerate()
                        .find(|(_, network)| network.name == *name)
                        .with_context(|| format!("the spec has no network {name}"))?;
                    let endpoint = addressing::EndpointPosition {
                        network: u8::try_from(at)?,
                        node: u8::try_from(index)?,
                        container: position,
                    };
                    let attachment = Attachment {
                        interface: format!("eth{number}"),
                        mac: endpoint.mac(),
                        addresses: network
                            .families()
                            .map(|family| endpoint.ip(family))
                            .collect(),
                    };
                    attachments.insert(name.clone(), attachment);
                }
                let container = Container {
                    netns,
                    node: index,
                    attachments,
                };
                ensure!(
                    self.containers
                        .insert(spec.name.clone(), container)
                        .is_none(),
                    "two containers are named {}",
                    spec.name
                );
            }
        }
        Ok(())
    }

    /// Replaces every container with a new network namespace.
    pub fn recreate_containers(&mut self) -> Result<()> {
        self.containers.clear();
        self.create_containers(&unique_prefix())
    }

    pub fn container(&self, name: &str) -> Result<&Container> {
        self.containers
            .get(name)
            .with_context(|| format!("the lab has no container {name}"))
    }

    /// Records an endpoint that the lab did not create itself, for example one that an agent
    /// attached.
    pub fn set_attachment(
        &mut self,
        container: &str,
        network: &str,
        attachment: Attachment,
    ) -> Result<()> {
        self.containers
            .get_mut(container)
            .with_context(|| format!("the lab has no container {container}"))?
            .attachments
            .insert(network.to_owned(), attachment);
        Ok(())
    }

    /// Returns the network namespace of a container.
    pub fn netns(&self, container: &str) -> Result<&Netns> {
        Ok(&self.container(container)?.netns)
    }

    /// Iterates over all containers and their names.
    pub fn all_containers(&self) -> impl Iterator<Item = (&str, &Container)> {
        self.containers.iter().map(|(name, c)| (name.as_str(), c))
    }

    /// Reads the kernel counters of every node and container, keyed by name.
    pub fn counters(&self) -> Result<BTreeMap<String, Counters>> {
        let nodes = self.nodes.iter().map(|node| {
            let name = format!("node-{}", node.index);
            Ok((name, Counters::read(&node.netns)?))
        });
        let containers = self
            .all_containers()
            .map(|(name, container)| Ok((name.to_owned(), Counters::read(&container.netns)?)));
        nodes.chain(containers).collect()
    }

    /// Returns a container's first address in a network, which is the IPv4 address if there is one.
    pub fn ip(&self, container: &str, network: &str) -> Result<IpAddr> {
        self.container(container)?
            .attachment(network)?
            .addresses
            .first()
            .copied()
            .with_context(|| format!("{container} has no address in {network}"))
    }

    /// Returns a container's address of the given family in a network.
    pub fn ip_for_family(&self, container: &str, network: &str, family: Family) -> Result<IpAddr> {
        self.container(container)?
            .attachment(network)?
            .addresses
            .iter()
            .copied()
            .find(|ip| Family::from_ip(*ip) == family)
            .with_context(|| format!("{container} has no {family:?} address in {network}"))
    }

    /// Prepares a ping from container `from` to the first address of container `to` in `network`.
    pub fn ping(&self, from: &str, to: &str, network: &str) -> Result<Ping<'_>> {
        Ok(Ping::new(self.netns(from)?, self.ip(to, network)?))
    }

    /// Waits until container `from` can ping container `to`. The first pings may be lost to
    /// neighbour resolution.
    pub fn wait_for_ping(&self, from: &str, to: &str, network: &str) -> Result<()> {
        eventually(Duration::from_secs(30), || {
            self.ping(from, to, network)?.count(1).expect_no_loss()
        })
    }

    /// Starts capturing the frames that the nodes send on the underlay. Each frame is captured
    /// once. Stopping the capture fails if a nonce repeats.
    pub fn capture(&self) -> Result<Capture> {
        self.underlay.capture()
    }

    /// Returns the overlay node with this index. Nodes are numbered from 1.
    pub fn node(&self, index: u32) -> Result<&Node> {
        self.nodes
            .iter()
            .find(|node| node.index == index)
            .with_context(|| format!("node {index} is not an overlay node"))
    }

    /// Like [`Lab::node`], but allows changing the node's desired data plane.
    pub fn node_mut(&mut self, index: u32) -> Result<&mut Node> {
        self.nodes
            .iter_mut()
            .find(|node| node.index == index)
            .with_context(|| format!("node {index} is not an overlay node"))
    }

    /// Performs the first step of a key rotation: installs the SAs of the new slot on every node,
    /// without sending in it yet.
    pub fn stage(&mut self, epoch: u32, slot: u8) -> Result<()> {
        let indices: Vec<u32> = (1..).take(self.spec.nodes.len()).collect();
        self.keyring
            .generate(&indices, epoch, slot, self.spec.lanes)?;
        for node in &mut self.stock {
            node.stage(&self.keyring, slot)?;
        }
        self.apply()
    }

    /// Performs the second step of a key rotation: switches every node to sending in the new slot.
    pub fn activate(&mut self, epoch: u32, slot: u8) -> Result<()> {
        self.set_transmit_slot(epoch, slot);
        for node in &mut self.stock {
            node.activate(slot)?;
        }
        self.apply()
    }

    /// Performs the last step of a key rotation: removes the SAs of the old slot.
    pub fn retire(&mut self, slot: u8) -> Result<()> {
        for node in &mut self.stock {
            node.retire(&self.keyring, slot)?;
        }
        self.keyring.remove_slot(slot);
        self.apply()
    }

    /// Returns the newest key slot.
    pub fn slot(&self) -> u8 {
        self.keyring
            .iter()
            .map(|(key, _)| key.slot)
            .max()
            .unwrap_or(0)
    }

    /// Replaces the keys of the newest slot with keys in the next slot, whose number is also the
    /// epoch. The change takes effect on each overlay node at its next apply.
    pub fn replace_keys(&mut self) -> Result<()> {
        let (slot, lanes) = (self.slot() + 1, self.spec.lanes);
        let indices: Vec<u32> = (1..).take(self.spec.nodes.len()).collect();
        self.keyring.remove_slot(slot - 1);
        self.keyring.generate(&indices, slot.into(), slot, lanes)?;
        self.set_transmit_slot(slot.into(), slot);
        Ok(())
    }

    fn set_transmit_slot(&mut self, epoch: u32, slot: u8) {
        let lanes = self.spec.lanes;
        for peer in self
            .nodes
            .iter_mut()
            .flat_map(|node| &mut node.desired.peers)
        {
            peer.transmit = Some(Transmit { epoch, slot, lanes });
        }
    }

    /// Applies the data planes whose flow lease has half expired. An apply enables the flowtable
    /// fast path for only a minute, so a shared lab needs this before each test.
    pub fn renew_flow_leases(&self) -> Result<()> {
        for node in &self.nodes {
            if node.time_since_apply()? > Duration::from_secs(30) {
                node.apply(&self.keyring)?;
            }
        }
        Ok(())
    }

    /// Returns a temporary directory for the test's files, which is removed with the lab.
    pub fn directory(&self) -> &Path {
        &self.directory.0
    }
}

impl Container {
    /// Returns the container's endpoint in `network`.
    pub fn attachment(&self, network: &str) -> Result<&Attachment> {
        self.attachments
            .get(network)
            .with_context(|| format!("{} is not in network {network}", self.netns.name()))
    }

    /// Iterates over the container's endpoints and the names of their networks.
    pub fn attachments(&self) -> impl Iterator<Item = (&str, &Attachment)> {
        self.attachments.iter().map(|(name, a)| (name.as_str(), a))
    }
}

impl Drop for LabDirectory {
    fn drop(&mut self) {
        let _gone = fs::remove_dir_all(&self.0);
    }
}

/// Returns a name prefix that is unique among the labs of all processes. It contains the process
/// ID, so that [`cleanup`] can find labs whose process has exited.
pub fn unique_prefix() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{}{}-{number}", cleanup::NAME_PREFIX, std::process::id())
}

/// Returns whether this process runs in the VM that `cargo xtask` boots. That VM is usually
/// emulated, and is used only for tests.
pub fn in_test_vm() -> Result<bool> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").context("read the host's name")?;
    Ok(name.trim() == "overlay-vm")
}

const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Retries `attempt` until it succeeds. After `timeout`, fails with the last error.
///
/// The pauses grow with the duration of an attempt and of the whole wait, which leaves most of the
/// CPU time to the processes being waited for. A short `timeout` limits the pauses, because the
/// last pause extends the deadline.
pub fn eventually<T>(timeout: Duration, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let max_backoff = (timeout / 40).clamp(MIN_PAUSE, MAX_BACKOFF);
    retry_with_backoff(timeout, max_backoff, attempt)
}

/// Like [`eventually`], for a wait whose duration is measured. Each pause lasts 50 ms, or as long as
/// the preceding attempt if that took longer.
pub fn eventually_without_backoff<T>(
    timeout: Duration,
    attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    retry_with_backoff(timeout, MIN_PAUSE, attempt)
}

fn retry_with_backoff<T>(
    timeout: Duration,
    max_backoff: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let first_started = Instant::now();
    loop {
        let started = Instant::now();
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if first_started.elapsed() >= timeout => {
                bail!("not within {} ms: {error:#}", timeout.as_millis())
            }
            Err(_) => {
                let took = started.elapsed();
                let backoff = (4 * took).max(first_started.elapsed() / 8);
                std::thread::sleep(backoff.clamp(MIN_PAUSE, max_backoff).max(took));
            }
        }
    }
}
