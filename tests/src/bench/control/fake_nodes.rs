//! Fake cluster members that run no agent. Their joins, leases, signed records and acknowledgements
//! reach the real agents through the normal protocols.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use overlay_agent::daemon::{
    config::DEFAULT_PORT,
    control::{
        client::{self, ControlClient, ControlConnection},
        limits::ClientLimits,
    },
    members::LiveMembers,
    tls::{Tls, TlsIdentity},
};
use overlay_core::{
    address::family::Family,
    cluster::{
        gossip::{
            envelope::BootNonce,
            record::{EndpointRecord, NodeRecord, RecordBody},
        },
        id::{EpochName, Generation, NodeId},
        identity::node_key::NodeKey,
        member::Contact,
        names::{Labels, NodeName, SoftwareVersion},
    },
    control::{
        join::{JoinGrant, JoinParams, JoiningNode},
        member::{MemberRequest, MemberResponse},
    },
    endpoint::row::EndpointAttributes,
    key::{
        rotation::{Acknowledgement, EpochState, MessageId, StagedSas},
        schedule::{EphemeralRecord, PublicKey},
    },
    replicated::command::{Command, CommandOutcome},
    time::Timestamp,
};
use overlay_ebpf::abi::{MacAddr, Slot, Vni};
use rustls::time_provider::DefaultTimeProvider;

use super::members::AGENT_NODES;
use crate::cluster::{
    self, Cluster,
    malicious_member::{
        MAX_RECORDS_PER_MESSAGE, decode_ephemerals, encode_pull, encode_push, exchange_sync,
        sign_record,
    },
};

/// Number of endpoints per fake node, unless its address block is smaller.
const ENDPOINTS_PER_NODE: usize = 50;
/// Number of SAs per pair of nodes, epoch and direction.
pub const LANES: u8 = 4;
/// Number of fake nodes per network. A subnet has only 256 address blocks.
pub const NODES_PER_NETWORK: u32 = 200;
/// The generation of every fake node, because fake nodes never restart.
const GENERATION: Generation = Generation(1);

pub fn network_name(number: u32) -> String {
    format!("n{number}")
}

/// The fake nodes that have joined a cluster.
pub struct FakeNodes<'a> {
    cluster: &'a Cluster,
    members: Vec<FakeNode>,
}

impl<'a> FakeNodes<'a> {
    /// Joins `count` fake nodes to the cluster and leases an address block for each.
    pub fn join(cluster: &'a Cluster, count: u32, pods: bool) -> Result<Self> {
        let token = cluster.token(1, "worker")?;
        let manager = SocketAddr::new(cluster.address(1)?, DEFAULT_PORT);
        let members = block_on_in_manager_netns(cluster, async || {
            let mut members = Vec::new();
            for number in 1..=count {
                let member = FakeNode::join(number, &token, manager, pods).await;
                members.push(member.with_context(|| format!("member {number}"))?);
            }
            Ok(members)
        })?;
        Ok(Self { cluster, members })
    }

    /// Returns the signed gossip records of all fake nodes.
    pub fn records(&self) -> Result<Vec<Vec<u8>>> {
        self.collect_records(FakeNode::records)
    }

    /// Waits for the manager to start a key rotation, and generates each fake node's ephemeral key
    /// for the new epoch. Returns the signed records of these keys.
    pub fn advance_epoch(&mut self) -> Result<Vec<Vec<u8>>> {
        let known = self.relay_node()?.ephemerals.last().map(|last| last.epoch);
        let mut next = None;
        crate::lab::eventually(cluster::SETTLE_TIMEOUT, || {
            let live = self.fetch_ephemeral_keys(1)?;
            next = live
                .last()
                .map(|last| last.epoch)
                .filter(|at| Some(*at) > known);
            ensure!(
                next.is_some(),
                "node 1 has no key for an epoch after {known:?}"
            );
            Ok(())
        })?;
        let next = next.context("the epoch is missing")?;
        for member in &mut self.members {
            member.ephemerals.push(random_ephemeral_key(next));
        }
        self.collect_records(|member| Ok(vec![member.newest_key_record()?]))
    }

    fn collect_records(
        &self,
        records_of: impl Fn(&FakeNode) -> Result<Vec<Vec<u8>>>,
    ) -> Result<Vec<Vec<u8>>> {
        let all: Vec<_> = self.members.iter().map(records_of).collect::<Result<_>>()?;
        Ok(all.into_iter().flatten().collect())
    }

    /// Returns the total number of endpoints of all fake nodes.
    pub fn endpoint_count(&self) -> usize {
        let members = self.members.iter();
        members.map(|member| member.addresses().count()).sum()
    }

    /// Sends `records` to the agent of `node` over the anti-entropy connection of one fake node.
    pub fn push_records(&self, node: u32, records: &[Vec<u8>]) -> Result<()> {
        let relay = self.relay_node()?;
        block_on_in_manager_netns(self.cluster, async || {
            let mut connection = relay.connect(node).await?;
            // Use smaller batches than the maximum, because records with labels are longer.
            for records in records.chunks(MAX_RECORDS_PER_MESSAGE / 4) {
                exchange_sync(&mut connection, encode_push(records)).await?;
            }
            connection.close().await;
            Ok(())
        })
    }

    /// Sends an acknowledgement from every fake node to every agent, stating that the fake node can
    /// receive in all epochs that it knows.
    pub fn acknowledge(&self) -> Result<()> {
        for node in AGENT_NODES {
            let live = self.fetch_ephemeral_keys(node)?;
            block_on_in_manager_netns(self.cluster, async || {
                for member in &self.members {
                    let number = member.number;
                    let result = member.acknowledge(node, &live).await;
                    result.with_context(|| {
                        format!("failed to send a message from member {number} to node {node}")
                    })?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Fetches the ephemeral keys that an agent publishes, oldest epoch first.
    fn fetch_ephemeral_keys(&self, node: u32) -> Result<Vec<EphemeralRecord>> {
        let relay = self.relay_node()?;
        let (id, _) = relay.agent(node)?;
        let response = block_on_in_manager_netns(self.cluster, async || {
            let mut connection = relay.connect(node).await?;
            let response = exchange_sync(&mut connection, encode_pull(id)).await?;
            connection.close().await;
            Ok(response)
        })?;
        let mut keys = decode_ephemerals(&response)?;
        keys.sort_by_key(|record| record.epoch);
        Ok(keys)
    }

    /// Returns the fake node that joined last, because its cluster view lists all nodes.
    fn relay_node(&self) -> Result<&FakeNode> {
        self.members.last().context("the member is missing")
    }
}

/// A cluster member that runs no agent.
struct FakeNode {
    number: u32,
    has_pods: bool,
    key: NodeKey,
    joined: JoinGrant,
    vni: Vni,
    block: IpNet,
    /// The node's ephemeral key for each epoch that it knows, oldest first.
    ephemerals: Vec<EphemeralRecord>,
}

impl FakeNode {
    async fn join(number: u32, token: &str, manager: SocketAddr, has_pods: bool) -> Result<Self> {
        let key = NodeKey::generate(&mut rand::rng());
        let contact = Contact {
            vteps: [control_address(number).ip()].into_iter().collect(),
            control: control_address(number),
            software: SoftwareVersion::new(env!("CARGO_PKG_VERSION"))?,
        };
        let joiner = JoiningNode {
            key: &key,
            name: NodeName::new(format!("member-{number}"))?,
            contact,
            labels: Labels::default(),
        };
        let clock = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let now = Timestamp::from_millis(u64::try_from(clock.as_millis())?);
        let join = JoinParams::new(token, joiner, now)?;
        let clock = Arc::new(DefaultTimeProvider);
        let (_, joined) = client::join(manager, join, None, clock, ClientLimits::default()).await?;
        let mut networks = joined.view.networks.values();
        let network = networks
            .find(|known| known.name.as_str() == network_name(number.div_ceil(NODES_PER_NETWORK)))
            .context("the network is missing from the cluster state")?;
        let mut member = Self {
            number,
            has_pods,
            vni: network.vni,
            key,
            ephemerals: vec![random_ephemeral_key(joined.view.epochs.current)],
            joined,
            block: IpNet::default(),
        };
        let lease = Command::LeaseBlock {
            network: member.vni,
            node: member.key.node_id(),
            family: Family::V4,
            known: 0,
        };
        let mut connection = member.connect(1).await?;
        let leased = connection.propose(lease, false).await?;
        connection.close().await;
        let CommandOutcome::Leased { blocks } = leased else {
            anyhow::bail!("unexpected response to a lease request: {leased:?}");
        };
        member.block = *blocks
            .first()
            .context("the lease contains no address block")?;
        Ok(member)
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.block.hosts().take(ENDPOINTS_PER_NODE)
    }

    /// Returns the signed gossip records that a real node would publish: its node record, keys,
    /// endpoints and labels.
    fn records(&self) -> Result<Vec<Vec<u8>>> {
        let node = RecordBody::Node(NodeRecord {
            vteps: vec![control_address(self.number).ip()],
            control: control_address(self.number),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            boot: BootNonce::from_bytes(rand::random()),
        });
        let keys = self.ephemerals.iter().copied().map(RecordBody::Ephemeral);
        let addresses = self.addresses();
        let endpoints = (0..).zip(addresses).map(|(number, address)| {
            RecordBody::Endpoint(EndpointRecord {
                vni: self.vni,
                mac: default_mac(address),
                ips: [address].into(),
                name: format!("web-{}-{number}", self.number).into(),
            })
        });
        let mut all: Vec<_> = [node].into_iter().chain(keys).chain(endpoints).collect();
        for address in self.addresses().filter(|_| self.has_pods) {
            let labels = [
                ("app.kubernetes.io/instance", "shop-frontend"),
                ("app.kubernetes.io/name", "frontend"),
                ("cni.configuration", "pods"),
                ("cni.container", &"c".repeat(64)),
                ("kubernetes:namespace", "production"),
                ("kubernetes:pod", "shop-frontend-7d4b9c8f6d-x2k9q"),
                ("namespace:kubernetes.io/metadata.name", "production"),
                ("pod-template-hash", "7d4b9c8f6d"),
            ];
            let labels = Labels::new(labels.map(|(key, it)| (key.into(), it.into())).into())?;
            let attributes = EndpointAttributes::new(labels, Default::default());
            let rows = attributes.into_rows(self.vni, default_mac(address), "labels");
            all.extend(rows.into_iter().map(RecordBody::Row));
        }
        (1..)
            .zip(all)
            .map(|(counter, body)| self.sign(counter, body))
            .collect()
    }

    /// Returns the signed record of the newest ephemeral key, with a higher version than all
    /// earlier records.
    fn newest_key_record(&self) -> Result<Vec<u8>> {
        let newest = *self.ephemerals.last().context("the key is missing")?;
        let counter = u64::from(newest.epoch.number) << 32;
        self.sign(counter, RecordBody::Ephemeral(newest))
    }

    fn sign(&self, counter: u64, body: RecordBody) -> Result<Vec<u8>> {
        sign_record(&self.key, self.joined.cluster, counter, body)
    }

    /// Reports to the agent of `node` that this fake node has installed SAs for the agent's
    /// ephemeral keys in `live`.
    async fn acknowledge(&self, node: u32, live: &[EphemeralRecord]) -> Result<()> {
        let generation = live.first().context("the agent has no key")?.generation;
        let (to, _) = self.agent(node)?;
        let epochs = live.iter().filter_map(|peer_key| {
            let mut own = self.ephemerals.iter();
            let own = own.find(|own| own.epoch == peer_key.epoch)?;
            let number = own.epoch.number;
            Some(EpochState {
                epoch: own.epoch,
                public: own.public,
                lanes: LANES,
                staged: Some(StagedSas {
                    sender_generation: peer_key.generation,
                    sender_public: peer_key.public,
                    slot: Slot::new(number as u8),
                    lanes: LANES,
                    session: number.into(),
                }),
                rejected: None,
            })
        });
        let message = Acknowledgement {
            cluster: self.joined.cluster,
            from: self.key.node_id(),
            to,
            index: self.joined.index,
            generation: GENERATION,
            sequence: self.ephemerals.len() as u64,
            seen: Some(MessageId {
                generation,
                sequence: 0,
            }),
            wants_reply: false,
            epochs: epochs.collect(),
            outbound_slots: Vec::new(),
            transmit: None,
        };
        let mut connection = self.connect(node).await?;
        let request = MemberRequest::Acknowledge(message);
        let response = connection.request(&request).await?;
        ensure!(matches!(response, MemberResponse::Accepted), "{response:?}");
        connection.close().await;
        Ok(())
    }

    async fn connect(&self, node: u32) -> Result<ControlConnection> {
        let own = Arc::new(TlsIdentity::new(
            self.key.clone(),
            &self.joined.certificate,
        )?);
        let members = Arc::new(LiveMembers::new(&self.joined.view));
        let tls = Tls::new(own, members, Arc::new(DefaultTimeProvider));
        let client = ControlClient::new(tls, ClientLimits::default())?;
        let (id, address) = self.agent(node)?;
        Ok(client.connect(address, id).await?)
    }

    /// Returns the ID and the control address of a real node.
    fn agent(&self, node: u32) -> Result<(NodeId, SocketAddr)> {
        let mut peers = self.joined.view.peers.iter();
        let (id, peer) = peers
            .find(|(_, peer)| peer.name.as_str() == cluster::node_name(node))
            .context("the agent is missing from the cluster state")?;
        Ok((*id, peer.contact.control))
    }
}

fn random_ephemeral_key(epoch: EpochName) -> EphemeralRecord {
    EphemeralRecord {
        epoch,
        generation: GENERATION,
        public: PublicKey::from_bytes(rand::random()),
        lanes: LANES,
    }
}

/// Returns the MAC address that the agent derives from an IPv4 endpoint address.
fn default_mac(address: IpAddr) -> MacAddr {
    match address {
        IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()),
        IpAddr::V6(_) => MacAddr([2, 0, 0, 0, 0, 1]),
    }
}

/// Returns the control address of a fake node. The address is behind the lab's router, which has no
/// route to it.
fn control_address(number: u32) -> SocketAddr {
    let [_, _, c, d] = number.to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(10, 200, c, d).into(), DEFAULT_PORT)
}

/// Runs async work in the network namespace of the manager, which is node 1.
fn block_on_in_manager_netns<T: Send>(
    cluster: &Cluster,
    work: impl AsyncFnOnce() -> Result<T> + Send,
) -> Result<T> {
    cluster.lab.node(1)?.netns.block_on(work)
}
