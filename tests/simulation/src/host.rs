//! A simulated host with its agent, kernel, disk and containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{EpochName, Generation, NodeId},
    key::sealed::SealedSecrets,
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{Labels, NodeName, SoftwareVersion},
    replicated::{history::ViewSigner, view::ClusterView},
};
use overlay_dataplane::desired::{DataPlane, LocalEndpoint, LocalNode, RelayLink};
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_endpoint::attach::reservation::Reservation;
use overlay_gossip::record::EndpointRecord;
use overlay_node::{NodeMachine, plan::HostSettings};
use overlay_paths::traversal::StoredRoutes;
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use crate::{kernel::Kernel, relocation::HostHistory};

/// Counts of the messages and bytes that a host has sent. Datagram bytes include the IP and UDP
/// headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub datagrams: u64,
    pub datagram_bytes: u64,
    pub sync_bytes: u64,
    pub acknowledgements: u64,
    pub acknowledgement_bytes: u64,
    pub digests: u64,
    pub digest_bytes: u64,
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, more: Self) {
        self.datagrams += more.datagrams;
        self.datagram_bytes += more.datagram_bytes;
        self.sync_bytes += more.sync_bytes;
        self.acknowledgements += more.acknowledgements;
        self.acknowledgement_bytes += more.acknowledgement_bytes;
        self.digests += more.digests;
        self.digest_bytes += more.digest_bytes;
    }
}

/// The state that survives a restart of the agent. All of it except `endpoints` also survives a
/// reboot.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    /// The generation that the agent last announced.
    pub generation: u64,
    pub view: Option<ClusterView>,
    pub newest_epoch: Option<EpochName>,
    pub sealed_secrets: SealedSecrets,
    pub reservations: Vec<Reservation>,
    pub routes: StoredRoutes,
    /// An address in the member list, and the host's own address while the list has that one.
    pub private_address: Option<(SocketAddr, SocketAddr)>,
    /// The local endpoints. A reboot clears them.
    pub endpoints: Vec<LocalEndpoint>,
}

pub struct Host {
    pub key: SigningKey,
    pub id: NodeId,
    /// The host's address in the member list when its agent last started.
    pub address: SocketAddr,
    /// The host's peer index, or `None` before it has joined the cluster.
    pub index: Option<PeerIndex>,
    /// The agent's state machine, or `None` while the agent is down.
    pub machine: Option<NodeMachine>,
    /// Number of times that the agent has started.
    pub generation: u64,
    pub settings: HostSettings,
    pub disk: Disk,
    /// Whether the disk has ever been reverted to a snapshot.
    pub was_reverted: bool,
    pub kernel: Kernel,
    /// The addresses and the relay links of the latest data plane, which outlive the agent.
    pub underlay: Option<(LocalNode, SharedMap<PeerIndex, RelayLink>)>,
    /// The address of a public NIC. The site's router must translate the host one to one.
    pub uplink: Option<IpAddr>,
    /// The running containers, as pairs of network and container name.
    pub containers: BTreeSet<(Vni, String)>,
    /// The network partition of the host. Hosts reach only hosts in the same partition. Only
    /// managers in partition 0 can form a quorum.
    pub partition: u8,
    /// Time of the host's last disruption, such as an agent restart or a partition change.
    pub healthy_since: Instant,
    /// The hosts whose last container has stopped, until this host learns of their next container.
    pub(crate) vacated_peers: BTreeSet<usize>,
    /// Extra delay before the host learns of a change to the Raft log.
    pub log_delay: std::time::Duration,
    /// Makes the host ignore the Raft log, like an evicted node that tries to stay in the cluster.
    pub ignores_log: bool,
    pub traffic: Traffic,
    /// Number of actions that the agent has performed. The agent crashes when this count reaches
    /// `crash_after`.
    pub actions: usize,
    pub crash_after: Option<usize>,

    /// The data plane that waits to be applied to the kernel, with the number of the attempt to
    /// apply it. `applying_plan` holds the data plane that is currently being applied.
    pub(crate) pending_plan: Option<(u64, Box<DataPlane>)>,
    pub(crate) applying_plan: Option<(u64, Box<DataPlane>)>,
    /// The number of the newest attempt to apply a data plane that the agent has requested.
    pub(crate) desired_attempt: u64,
    pub(crate) applied_attempt: u64,
    pub(crate) next_wakeup: Option<Instant>,
    /// Whether a pull of the cluster view is already scheduled.
    pub(crate) pulling: bool,
    pub(crate) signer: ViewSigner,
    pub(crate) pending_secrets: BTreeSet<EpochName>,
    pub(crate) history: HostHistory,
}

impl Host {
    pub(crate) fn new(key: SigningKey, number: usize, now: Instant) -> Self {
        let [_, a, b, c] = u32::try_from(number + 1).unwrap_or(0).to_be_bytes();
        Self {
            id: NodeId::of(&key.verifying_key()),
            signer: ViewSigner::new(key.clone()),
            key,
            address: ([172, 16 + a, b, c], 7946).into(),
            index: None,
            machine: None,
            generation: 0,
            settings: HostSettings::default(),
            disk: Disk::default(),
            was_reverted: false,
            kernel: Kernel::default(),
            underlay: None,
            uplink: None,
            containers: BTreeSet::new(),
            partition: 0,
            healthy_since: now,
            vacated_peers: BTreeSet::new(),
            log_delay: std::time::Duration::ZERO,
            ignores_log: false,
            traffic: Traffic::default(),
            actions: 0,
            crash_after: None,
            pending_plan: None,
            applying_plan: None,
            desired_attempt: 0,
            applied_attempt: 0,
            next_wakeup: None,
            pulling: false,
            pending_secrets: BTreeSet::new(),
            history: HostHistory::default(),
        }
    }

    /// Returns the identity with which the host joins the cluster. Its name is `n` followed by
    /// `number`.
    pub(crate) fn applicant(&self, number: usize) -> JoinCandidate {
        JoinCandidate {
            key: MemberKey::new(self.key.verifying_key().to_bytes()).expect("a key"),
            name: NodeName::new(format!("n{number}")).expect("a name"),
            contact: Contact {
                vteps: [self.address.ip()].into_iter().collect(),
                control: self.address,
                software: SoftwareVersion::new(env!("CARGO_PKG_VERSION")).expect("a version"),
            },
            labels: Labels::default(),
        }
    }

    /// Returns the address at which the node runs, if that differs from [`Self::address`].
    pub(crate) fn private_address(&self) -> Option<SocketAddr> {
        let (listed, private) = self.disk.private_address?;
        (listed == self.address).then_some(private)
    }

    pub(crate) const fn generation(&self) -> Generation {
        Generation(self.disk.generation)
    }

    /// Writes the state of a running agent to the disk.
    pub(crate) fn save_state(&mut self) {
        if let Some(machine) = &self.machine {
            self.disk.view = Some(machine.view().clone());
            self.disk.newest_epoch =
                Some(machine.view().epochs.current).max(self.disk.newest_epoch);
            let plan = machine.keys().sealing_plan(machine.view(), false);
            self.disk.sealed_secrets = self.disk.sealed_secrets.updated(&plan);
            self.disk.endpoints = machine.endpoints().to_vec();
        }
    }

    /// Returns the remote endpoints that are installed in the kernel, each with its owning node. A
    /// restarted agent starts with these endpoints.
    pub(crate) fn restored_endpoints(&self) -> Vec<(NodeId, EndpointRecord)> {
        let view = self.disk.view.iter().flat_map(|view| &view.peers);
        let owners: BTreeMap<_, _> = view.map(|(id, peer)| (peer.index, *id)).collect();
        let plan = self.kernel.plan.iter();
        let remote = plan.flat_map(|plan| plan.remote_endpoints.iter());
        let restored = remote.filter_map(|endpoint| {
            let record = EndpointRecord {
                vni: endpoint.vni,
                mac: endpoint.mac,
                ips: endpoint.addresses.clone(),
                name: Default::default(),
            };
            Some((*owners.get(&endpoint.peer)?, record))
        });
        restored.collect()
    }
}
