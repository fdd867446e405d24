//! A host: its agent, if that runs; its kernel, disk and containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use ed25519_dalek::SigningKey;
use overlay_core::{
    cluster::{
        gossip::record::EndpointRecord,
        id::{EpochName, Generation, NodeId},
        member::{Contact, MemberKey},
        member_list::JoinCandidate,
        names::{Labels, NodeName, SoftwareVersion},
    },
    dataplane::desired::{DataPlane, LocalEndpoint},
    endpoint::attach::reservation::Reservation,
    node::NodeMachine,
    replicated::view::ClusterView,
    time::Instant,
};
use overlay_ebpf::abi::{PeerIndex, Vni};

use crate::kernel::Kernel;

/// Bytes and messages that a host has sent, with the headers below.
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

/// What outlives the agent, and what of it outlives the power.
#[derive(Debug, Default)]
pub struct Disk {
    pub view: Option<ClusterView>,
    pub newest_epoch: Option<EpochName>,
    pub reservations: Vec<Reservation>,
    /// Ends with a reboot.
    pub endpoints: Vec<LocalEndpoint>,
}

pub struct Host {
    pub key: SigningKey,
    pub id: NodeId,
    pub address: SocketAddr,
    /// Since it joined.
    pub index: Option<PeerIndex>,
    /// The agent, unless it is dead.
    pub machine: Option<NodeMachine>,
    /// Counts the starts of the agent.
    pub generation: u64,
    pub disk: Disk,
    pub kernel: Kernel,
    /// The containers that run, by network and name.
    pub containers: BTreeSet<(Vni, String)>,
    /// Hosts reach only others of their side; side 0 has the managers' majority.
    pub partition: u8,
    /// Since when the agent runs on side 0.
    pub healthy_since: Instant,
    /// It hears of the log so much later.
    pub log_delay: std::time::Duration,
    /// It does not follow the log: it was removed and wants to stay.
    pub ignores_log: bool,
    pub traffic: Traffic,
    /// What the agent has done, and when it dies of it.
    pub actions: usize,
    pub crash_after: Option<usize>,

    /// The data plane that the kernel gets next, and the one that it is getting.
    pub(crate) pending_plan: Option<(u64, Box<DataPlane>)>,
    pub(crate) applying_plan: Option<(u64, Box<DataPlane>)>,
    /// The newest data plane that was wanted, and applied.
    pub(crate) desired_attempt: u64,
    pub(crate) applied_attempt: u64,
    pub(crate) next_wakeup: Option<Instant>,
    /// Whether a look at the log is under way.
    pub(crate) pulling: bool,
    pub(crate) pending_secrets: BTreeSet<EpochName>,
}

impl Host {
    pub(crate) fn new(key: SigningKey, number: usize, now: Instant) -> Self {
        let [_, a, b, c] = u32::try_from(number + 1).unwrap_or(0).to_be_bytes();
        Self {
            id: NodeId::of(&key.verifying_key()),
            key,
            address: ([172, 16 + a, b, c], 7946).into(),
            index: None,
            machine: None,
            generation: 0,
            disk: Disk::default(),
            kernel: Kernel::default(),
            containers: BTreeSet::new(),
            partition: 0,
            healthy_since: now,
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
        }
    }

    /// How it asks to join, under its number.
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

    pub(crate) const fn generation(&self) -> Generation {
        Generation(self.generation)
    }

    /// The endpoints of other nodes in the kernel, which the next agent takes over.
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
