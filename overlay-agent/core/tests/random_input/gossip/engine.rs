//! What a member with good keys does to the gossip of another: by the fuzzer in `tests/fuzz`, and by `cargo test` in
//! `main.rs` beside this file.
//!
//! The bytes are steps: a kind, a length in two bytes, and what is sent, asked, answered or signed.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_core::{
    cluster::{
        gossip::{
            anti_entropy,
            engine::{Gossip, GossipAction, GossipSettings, Sync},
            envelope::{BootNonce, Sealer},
            record::{
                Body, Content, EndpointRecord, NodeRecord, Record, RecordKey, Signed, Version,
            },
        },
        id::{ClusterId, EpochName, Generation, NodeId},
    },
    key::schedule::{EphemeralRecord, PublicKey},
    secret::Secret,
    time::Instant,
};
use overlay_ebpf::abi::{MacAddr, Vni};

type Members = Arc<BTreeMap<NodeId, VerifyingKey>>;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const EPOCH: EpochName = EpochName {
    incarnation: 0,
    number: 1,
    hash: [0; 8],
};
/// The node, the member that says what the bytes say, and one of which both have only heard.
const US: u8 = 1;
const THEM: u8 = 2;
const OTHER: u8 = 3;
/// Steps beyond these are left out.
const MAX_STEPS: usize = 200;

fn key(n: u8) -> SigningKey {
    SigningKey::from_bytes(&[n; 32])
}

fn id(n: u8) -> NodeId {
    NodeId::of(&key(n).verifying_key())
}

fn address(n: u8) -> SocketAddr {
    ([192, 0, 2, n], 7946).into()
}

fn members(of: &[u8]) -> Members {
    let member = |n: &u8| (id(*n), key(*n).verifying_key());
    Arc::new(of.iter().map(member).collect())
}

fn node(n: u8) -> Body {
    Body::Node(NodeRecord {
        vteps: vec![address(n).ip()],
        control: address(n),
        software: "0.3.0".to_owned(),
        boot: BootNonce::from_bytes([n; 16]),
    })
}

fn endpoint(n: u8) -> Body {
    Body::Endpoint(EndpointRecord {
        vni: Vni::new(4096).expect("a VNI"),
        mac: MacAddr([2, 0, 0, 0, 0, n]),
        ips: [[10, 0, 0, n].into()].into(),
        name: Default::default(),
    })
}

/// A question of anti-entropy that brings records and lists nothing: version 1, kind 2.
fn brought(records: &[Vec<u8>]) -> Vec<u8> {
    postcard::to_extend(&(2_u32, records, [(); 0].as_slice()), vec![1]).expect("has an encoding")
}

struct Stage {
    gossip: Gossip<Members>,
    now: Instant,
    /// The endpoints that the node has, by their number.
    own: BTreeMap<u8, Body>,
    sealer: Sealer,
    counter: u64,
    sync: Option<Sync>,
    taken: bool,
}

impl Stage {
    fn new() -> Self {
        let now = Instant::default();
        let settings = GossipSettings {
            cluster: CLUSTER,
            key: key(US),
            generation: Generation(1),
            boot: BootNonce::from_bytes([US; 16]),
            seed: [1; 32],
            managers: vec![id(US), id(THEM)],
        };
        let secret = Secret::new([1; 32]);
        let mut gossip = Gossip::new(now, settings, members(&[US, THEM, OTHER]));
        gossip.activate_epoch(EPOCH, &secret);
        gossip.publish(now, node(US)).expect("valid");
        let mut sealer = Sealer::new(id(THEM), BootNonce::from_bytes([THEM; 16]));
        sealer.activate(EPOCH, &secret);
        let mut stage = Self {
            gossip,
            now,
            own: BTreeMap::new(),
            sealer,
            counter: 0,
            sync: None,
            taken: false,
        };
        let record = stage.sign(THEM, Content::Live(node(THEM)));
        stage.ask(&brought(&[record]));
        stage.taken = false;
        stage
    }

    /// A record in the name of a node, which the member signs.
    fn sign(&mut self, owner: u8, content: Content) -> Vec<u8> {
        self.counter += 1;
        let record = Record {
            owner: id(owner),
            version: Version {
                generation: Generation(1),
                counter: self.counter,
            },
            content,
        };
        // What says nothing that can be signed is no record at all.
        let signed = Signed::new(record, CLUSTER, &key(THEM));
        signed.map_or_else(|_| Vec::new(), |signed| signed.bytes().to_vec())
    }

    /// The record that five bytes say.
    fn record(&mut self, [kind, owner, n, high, low]: [u8; 5]) -> Vec<u8> {
        let content = match kind % 8 {
            0 => Content::Live(node(n)),
            1 => Content::Deleted(endpoint(n).key()),
            2 => Content::Deleted(RecordKey::Node),
            3 => Content::Floor(Version {
                generation: Generation(high.into()),
                counter: low.into(),
            }),
            4 => Content::Live(Body::Ephemeral(EphemeralRecord {
                epoch: EPOCH,
                generation: Generation(high.into()),
                public: PublicKey::from_bytes([n; 32]),
                lanes: 1 + low % 16,
            })),
            _ => Content::Live(endpoint(n)),
        };
        let owner = match owner {
            0 => US,
            1 => OTHER,
            _ => THEM,
        };
        self.sign(owner, content)
    }

    fn records(&mut self, said: &[u8]) -> Vec<Vec<u8>> {
        let (said, _) = said.as_chunks();
        said.iter()
            .take(50)
            .map(|said| self.record(*said))
            .collect()
    }

    /// A datagram of the member: a message from it to the node, with what the bytes say from the kind on.
    fn datagram(&mut self, rest: &[u8]) {
        let identity = |n| [id(n).as_bytes(), &1_u64.to_be_bytes()[..], &[0; 4]].concat();
        let payload = [&identity(THEM)[..], &[0; 2], &identity(US), rest].concat();
        if let Ok(datagram) = self.sealer.seal(&payload) {
            let actions = self
                .gossip
                .handle_datagram(self.now, address(THEM), &datagram);
            self.check(actions);
        }
    }

    fn ask(&mut self, question: &[u8]) {
        if let Ok((reply, actions)) = self.gossip.answer_sync(self.now, id(THEM), question) {
            assert!(reply.len() <= anti_entropy::MAX_MESSAGE);
            self.check(actions);
        }
    }

    fn answer(&mut self, answer: &[u8]) {
        let mut sync = match self.sync.take() {
            Some(sync) => sync,
            None => self.gossip.start_sync(id(THEM)).0,
        };
        let next = self.gossip.continue_sync(self.now, &mut sync, answer);
        let (sync, actions) = match next {
            Ok((Some(question), actions)) => {
                assert!(question.len() <= anti_entropy::MAX_MESSAGE);
                self.sync = Some(sync);
                return self.check(actions);
            }
            Ok((None, actions)) => (Some(sync), actions),
            Err(_) => (None, Vec::new()),
        };
        self.check(actions);
        let actions = self.gossip.end_sync(self.now, id(THEM), sync);
        self.check(actions);
    }

    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        let mut timeouts = 0;
        while self.gossip.next_timeout() <= until {
            timeouts += 1;
            assert!(timeouts < 10_000, "gossip comes to rest");
            self.now = self.now.max(self.gossip.next_timeout());
            let actions = self.gossip.handle_timeout(self.now);
            self.check(actions);
        }
        self.now = until;
    }

    fn publish(&mut self, n: u8) {
        let published = match self.own.remove(&n) {
            Some(body) => self.gossip.withdraw(self.now, body.key()),
            None => {
                self.own.insert(n, endpoint(n));
                self.gossip.publish(self.now, endpoint(n))
            }
        };
        self.check(published.expect("there is room"));
    }

    fn check(&mut self, actions: Vec<GossipAction>) {
        for action in actions {
            match action {
                GossipAction::RecordChanged { owner, .. } => {
                    assert!(owner != id(OTHER), "nobody signs for another");
                    self.taken |= owner == id(THEM);
                }
                GossipAction::GenerationRaised { .. } => panic!("nobody else has this node's key"),
                GossipAction::Send { .. }
                | GossipAction::MemberHint { .. }
                | GossipAction::EpochHint { .. }
                | GossipAction::RequestSync { .. } => {}
            }
        }
    }

    fn step(&mut self, kind: u8, said: &[u8]) {
        self.now = self.now + Duration::from_millis(10);
        match kind % 8 {
            0 => self.datagram(said),
            1 => {
                // Gossip without members, and then records.
                let records = self.records(said);
                let written = records.iter().flat_map(|record| {
                    let length = (record.len() as u16).to_be_bytes();
                    length.into_iter().chain(record.iter().copied())
                });
                let message: Vec<u8> = [8, 0, 0].into_iter().chain(written).collect();
                self.datagram(&message);
            }
            2 => self.ask(said),
            3 => {
                let records = self.records(said);
                self.ask(&brought(&records));
            }
            4 => self.answer(said),
            5 => {
                let tenths = said.first().copied().unwrap_or(1);
                self.wait(Duration::from_millis(u64::from(tenths) * 100));
            }
            6 => self.publish(said.first().copied().unwrap_or(0)),
            _ => {
                self.sync = None;
                for roster in [&[US, OTHER][..], &[US, THEM, OTHER]] {
                    let actions = self.gossip.set_roster(self.now, members(roster));
                    self.check(actions);
                }
            }
        }
    }
}

/// Whatever the member does, the node keeps its own records, believes nothing that others have not signed, and comes to
/// rest. Returns whether it took something.
pub fn malicious_member(bytes: &[u8]) -> bool {
    let mut stage = Stage::new();
    let mut rest = bytes;
    for _ in 0..MAX_STEPS {
        let Some(([kind, high, low], after)) = rest.split_first_chunk() else {
            break;
        };
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (said, after) = after.split_at(length);
        stage.step(*kind, said);
        rest = after;
    }
    let store = stage.gossip.store();
    assert_eq!(store.of(id(OTHER)).count(), 0);
    let endpoints = (0..=u8::MAX).map(|n| store.get(id(US), &endpoint(n).key()));
    assert!(endpoints.flatten().eq(stage.own.into_values()));
    assert!(stage.gossip.held() < 10_000, "{}", stage.gossip.held());
    stage.taken
}

/// A step of each kind: the seed.
pub fn generate_seed() -> Vec<u8> {
    let record = [5, 2, 9, 0, 0];
    let gossip = [8, 0, 0];
    let (in_sync, root) = ([1, 0, 0], [1, 0, 0, 0]);
    let steps: [(u8, &[u8]); 9] = [
        (1, &record),
        (3, &[record, [1, 2, 9, 0, 0], [0, 0, 7, 0, 0]].concat()),
        (6, &[1]),
        (0, &gossip),
        (2, &root),
        (4, &in_sync),
        (5, &[100]),
        (7, &[]),
        (6, &[1]),
    ];
    let step = |(kind, said): (u8, &[u8])| {
        let length = (said.len() as u16).to_be_bytes();
        [&[kind], &length[..], said].concat()
    };
    steps.map(step).concat()
}
