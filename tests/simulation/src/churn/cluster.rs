//! The event loop of a cluster whose nodes run only gossip.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_cluster::id::{ClusterId, EpochName, Generation, NodeId};
use overlay_gossip::{
    engine::{Gossip, GossipAction, GossipSettings, SyncSession},
    envelope::BootNonce,
    record::{
        self, NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion, SignedRecord,
    },
    store::RecordStore,
};
use overlay_primitives::{secret::Secret, time::Instant};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    conditions::NetworkConditions, host::Traffic, simulation::UDP_IPV4_OVERHEAD,
    wire::HANDSHAKE_BYTES,
};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const GENERATION: Generation = Generation(1);
const EPOCH: EpochName = EpochName {
    incarnation: 0,
    number: 1,
    hash: [0; 8],
};
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 0);
const MANAGERS: usize = 3;

type Members = Arc<BTreeMap<NodeId, VerifyingKey>>;

/// An input for one node. `from` is the number of the sending node.
enum Event {
    Wake,
    Datagram {
        from: usize,
        bytes: Vec<u8>,
    },
    SyncRequest {
        from: usize,
        sync: Box<SyncSession>,
        bytes: Vec<u8>,
    },
    SyncResponse {
        from: usize,
        sync: Box<SyncSession>,
        bytes: Vec<u8>,
    },
}

struct Node {
    gossip: Gossip<Members>,
    /// The time of the earliest [`Event::Wake`] that is queued for this node.
    wakes_at: Option<Instant>,
}

pub(super) struct GossipCluster {
    pub now: Instant,
    /// The traffic of all nodes together.
    pub traffic: Traffic,
    /// The owner and key of each changed record that another node has received, with the time.
    pub arrivals: Vec<((NodeId, RecordKey), Instant)>,
    nodes: Vec<Node>,
    numbers: BTreeMap<NodeId, usize>,
    conditions: NetworkConditions,
    /// The events and their nodes, ordered by time and then by sequence number.
    queue: BTreeMap<(Instant, u64), (usize, Event)>,
    sequence: u64,
    rng: StdRng,
}

fn address(node: usize) -> SocketAddr {
    let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + node as u32);
    SocketAddr::from((address, 7790))
}

fn node_at(address: SocketAddr) -> usize {
    let IpAddr::V4(address) = address.ip() else {
        unreachable!("all nodes have IPv4 addresses");
    };
    (address.to_bits() - FIRST_ADDRESS.to_bits()) as usize
}

fn boot_nonce(node: usize) -> BootNonce {
    BootNonce::from_bytes((node as u128).to_be_bytes())
}

/// Returns a store with each node's node record and the records from `records_of`.
fn full_store(
    keys: &[SigningKey],
    members: &Members,
    records_of: impl Fn(usize) -> Vec<RecordBody>,
) -> RecordStore {
    let mut store = RecordStore::new(CLUSTER);
    for (node, key) in keys.iter().enumerate() {
        let own = RecordBody::Node(NodeRecord {
            vteps: vec![address(node).ip()],
            control: address(node),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            boot: boot_nonce(node),
        });
        for (counter, body) in (0..).zip([own].into_iter().chain(records_of(node))) {
            let record = Record {
                owner: NodeId::of(&key.verifying_key()),
                version: RecordVersion {
                    generation: GENERATION,
                    counter,
                },
                content: RecordContent::Live(body),
            };
            let signed = SignedRecord::new(record, CLUSTER, key).expect("a valid record");
            store.apply(signed, members).expect("the store has room");
        }
    }
    store
}

impl GossipCluster {
    /// Creates a cluster in which every node already has all records. `records_of` returns the
    /// records of one node.
    pub fn new(
        seed: u64,
        count: usize,
        conditions: NetworkConditions,
        records_of: impl Fn(usize) -> Vec<RecordBody>,
    ) -> Self {
        record::enable_verification_cache();
        let mut rng = StdRng::seed_from_u64(seed);
        let keys = (0..count).map(|_| SigningKey::from_bytes(&rng.random()));
        let keys: Vec<_> = keys.collect();
        let public = keys.iter().map(SigningKey::verifying_key);
        let ids: Vec<_> = public.clone().map(|key| NodeId::of(&key)).collect();
        let members: Members = Arc::new(ids.iter().copied().zip(public).collect());
        let store = full_store(&keys, &members, records_of);
        let secret = Secret::random(&mut rng);
        let mut cluster = Self {
            now: Instant::from_start(Duration::ZERO),
            traffic: Traffic::default(),
            arrivals: Vec::new(),
            nodes: Vec::new(),
            numbers: ids.iter().copied().zip(0..).collect(),
            conditions,
            queue: BTreeMap::new(),
            sequence: 0,
            rng,
        };
        for (node, key) in keys.into_iter().enumerate() {
            let settings = GossipSettings {
                cluster: CLUSTER,
                key,
                generation: GENERATION,
                boot: boot_nonce(node),
                seed: cluster.rng.random(),
                managers: ids.iter().copied().take(MANAGERS).collect(),
            };
            let mut gossip = Gossip::new(cluster.now, settings, members.clone());
            gossip.activate_epoch(EPOCH, &secret);
            // Stagger the nodes' periodic probes.
            let start = cluster.now + Duration::from_secs_f64(cluster.rng.random());
            gossip.preload(start, store.clone());
            let wakes_at = None;
            cluster.nodes.push(Node { gossip, wakes_at });
            cluster.perform(node, Vec::new());
        }
        cluster
    }

    pub fn id(&self, node: usize) -> NodeId {
        self.nodes[node].gossip.id()
    }

    /// Makes a node publish `body`, or withdraw the record `key` if `body` is `None`.
    pub fn change(&mut self, node: usize, key: RecordKey, body: Option<RecordBody>) {
        let gossip = &mut self.nodes[node].gossip;
        let actions = match body {
            Some(body) => gossip.publish(self.now, body),
            None => gossip.withdraw(self.now, key),
        };
        self.perform(node, actions.expect("the record is valid"));
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), (node, event)) = next.remove_entry();
            self.now = at;
            let actions = self.handle(node, event);
            self.perform(node, actions);
        }
        self.now = end;
    }

    fn handle(&mut self, node: usize, event: Event) -> Vec<GossipAction> {
        let now = self.now;
        match event {
            Event::Wake => {
                let node = &mut self.nodes[node];
                match node.wakes_at.take_if(|at| *at == now) {
                    Some(_) => node.gossip.handle_timeout(now),
                    None => Vec::new(),
                }
            }
            Event::Datagram { from, bytes } => {
                let gossip = &mut self.nodes[node].gossip;
                gossip.handle_datagram(now, address(from), &bytes)
            }
            Event::SyncRequest { from, sync, bytes } => {
                let initiator = self.id(from);
                let gossip = &mut self.nodes[node].gossip;
                let response = gossip.handle_sync_request(now, initiator, &bytes);
                let (bytes, actions) = response.expect("the request is valid");
                let delay = self.send_over_tcp(bytes.len());
                self.schedule(
                    delay,
                    from,
                    Event::SyncResponse {
                        from: node,
                        sync,
                        bytes,
                    },
                );
                actions
            }
            Event::SyncResponse {
                from,
                mut sync,
                bytes,
            } => {
                let gossip = &mut self.nodes[node].gossip;
                let progress = gossip.continue_sync(now, &mut sync, &bytes);
                let (request, mut actions) = progress.expect("the response is valid");
                match request {
                    Some(bytes) => self.request_sync(node, from, sync, bytes),
                    None => actions.extend(gossip.finish_sync(now, sync.peer(), Some(*sync))),
                }
                actions
            }
        }
    }

    /// Performs a node's actions, and schedules its next timeout.
    fn perform(&mut self, node: usize, actions: Vec<GossipAction>) {
        for action in actions {
            match action {
                GossipAction::Send { to, bytes } => {
                    self.traffic.datagram_bytes += bytes.len() as u64 + UDP_IPV4_OVERHEAD;
                    if !self.rng.random_bool(self.conditions.loss) {
                        let delay = self.conditions.sample_delay(&mut self.rng);
                        self.schedule(delay, node_at(to), Event::Datagram { from: node, bytes });
                    }
                }
                GossipAction::RequestSync { peer } => {
                    let (sync, bytes) = self.nodes[node].gossip.start_sync(peer);
                    self.traffic.sync_bytes += 2 * HANDSHAKE_BYTES;
                    self.request_sync(node, self.numbers[&peer], Box::new(sync), bytes);
                }
                GossipAction::RecordChanged { owner, key } if owner != self.id(node) => {
                    self.arrivals.push(((owner, key), self.now));
                }
                _ => {}
            }
        }
        let Node { gossip, wakes_at } = &mut self.nodes[node];
        let timeout = gossip.next_timeout().max(self.now);
        if wakes_at.is_none_or(|at| timeout < at) {
            *wakes_at = Some(timeout);
            self.schedule(timeout.since(self.now), node, Event::Wake);
        }
    }

    fn request_sync(&mut self, from: usize, to: usize, sync: Box<SyncSession>, bytes: Vec<u8>) {
        let delay = self.send_over_tcp(bytes.len());
        self.schedule(delay, to, Event::SyncRequest { from, sync, bytes });
    }

    /// Counts an anti-entropy message, and returns its delay.
    fn send_over_tcp(&mut self, bytes: usize) -> Duration {
        self.traffic.sync_bytes += bytes as u64;
        self.conditions.sample_tcp_delay(bytes, &mut self.rng)
    }

    fn schedule(&mut self, delay: Duration, node: usize, event: Event) {
        self.sequence += 1;
        self.queue
            .insert((self.now + delay, self.sequence), (node, event));
    }
}
