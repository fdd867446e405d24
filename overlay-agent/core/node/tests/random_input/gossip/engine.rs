//! A fuzz target in which a malicious member with valid keys attacks a node's gossip engine.
//!
//! The input is a sequence of steps. Each step has a kind (1 byte), a big-endian length (2 bytes) and that many bytes
//! of data.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    key::schedule::{EphemeralRecord, PublicKey},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::{
    anti_entropy,
    engine::{Gossip, GossipAction, GossipSettings, SyncSession},
    envelope::{BootNonce, EnvelopeSealer},
    record::{
        EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion,
        SignedRecord,
    },
};
use overlay_primitives::{secret::Secret, time::Instant};

type Members = Arc<BTreeMap<NodeId, VerifyingKey>>;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const EPOCH: EpochName = EpochName {
    incarnation: 0,
    number: 1,
    hash: [0; 8],
};
/// The node under test, the member that the input controls, and a third member that sends nothing.
const LOCAL: u8 = 1;
const ATTACKER: u8 = 2;
const BYSTANDER: u8 = 3;
/// Maximum number of steps that are executed from one fuzz input. Further steps are ignored.
const MAX_STEPS: usize = 200;

fn key(n: u8) -> SigningKey {
    // Deriving a public key costs more than parsing an input.
    static KEYS: [OnceLock<SigningKey>; 256] = [const { OnceLock::new() }; 256];
    KEYS[usize::from(n)]
        .get_or_init(|| SigningKey::from_bytes(&[n; 32]))
        .clone()
}

fn id(n: u8) -> NodeId {
    NodeId::of(&key(n).verifying_key())
}

fn address(n: u8) -> SocketAddr {
    ([192, 0, 2, n], 7946).into()
}

fn members(numbers: &[u8]) -> Members {
    let member = |n: &u8| (id(*n), key(*n).verifying_key());
    Arc::new(numbers.iter().map(member).collect())
}

fn node(n: u8) -> RecordBody {
    RecordBody::Node(NodeRecord {
        vteps: vec![address(n).ip()],
        control: address(n),
        software: "0.3.0".to_owned(),
        boot: BootNonce::from_bytes([n; 16]),
    })
}

fn endpoint(n: u8) -> RecordBody {
    RecordBody::Endpoint(EndpointRecord {
        vni: Vni::new(4096).expect("a VNI"),
        mac: MacAddr([2, 0, 0, 0, 0, n]),
        ips: [[10, 0, 0, n].into()].into(),
        name: Default::default(),
    })
}

/// Encodes an anti-entropy request (version 1, kind 2) that pushes `records` and lists no ranges.
fn push_request(records: &[Vec<u8>]) -> Vec<u8> {
    postcard::to_vec(&(1_u8, 2_u32, records, [(); 0].as_slice())).expect("has an encoding")
}

struct Fixture {
    gossip: Gossip<Members>,
    now: Instant,
    /// The endpoints that the node under test has published, by number.
    local_endpoints: BTreeMap<u8, RecordBody>,
    sealer: EnvelopeSealer,
    counter: u64,
    sync: Option<SyncSession>,
    accepted_record: bool,
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::default();
        let settings = GossipSettings {
            cluster: CLUSTER,
            key: key(LOCAL),
            generation: Generation(1),
            boot: BootNonce::from_bytes([LOCAL; 16]),
            seed: [1; 32],
            managers: vec![id(LOCAL), id(ATTACKER)],
        };
        let secret = Secret::new([1; 32]);
        let mut gossip = Gossip::new(now, settings, members(&[LOCAL, ATTACKER, BYSTANDER]));
        gossip.activate_epoch(EPOCH, &secret);
        gossip.publish(now, node(LOCAL)).expect("valid");
        let mut sealer = EnvelopeSealer::new(id(ATTACKER), BootNonce::from_bytes([ATTACKER; 16]));
        sealer.activate(EPOCH, &secret);
        let mut fixture = Self {
            gossip,
            now,
            local_endpoints: BTreeMap::new(),
            sealer,
            counter: 0,
            sync: None,
            accepted_record: false,
        };
        let record = fixture.sign(ATTACKER, RecordContent::Live(node(ATTACKER)));
        fixture.send_sync_request(&push_request(&[record]));
        fixture.accepted_record = false;
        fixture
    }

    /// Returns a record for `owner`, signed with the attacker's key.
    fn sign(&mut self, owner: u8, content: RecordContent) -> Vec<u8> {
        self.counter += 1;
        let record = Record {
            owner: id(owner),
            version: RecordVersion {
                generation: Generation(1),
                counter: self.counter,
            },
            content,
        };
        // Invalid content cannot be signed, so the attacker sends an empty record.
        let signed = SignedRecord::new(record, CLUSTER, &key(ATTACKER));
        signed.map_or_else(|_| Vec::new(), |signed| signed.bytes().to_vec())
    }

    /// Builds a signed record from five input bytes.
    fn record(&mut self, [kind, owner, n, high, low]: [u8; 5]) -> Vec<u8> {
        let content = match kind % 8 {
            0 => RecordContent::Live(node(n)),
            1 => RecordContent::Deleted(endpoint(n).key()),
            2 => RecordContent::Deleted(RecordKey::Node),
            3 => RecordContent::Floor(RecordVersion {
                generation: Generation(high.into()),
                counter: low.into(),
            }),
            4 => RecordContent::Live(RecordBody::Ephemeral(EphemeralRecord {
                epoch: EPOCH,
                generation: Generation(high.into()),
                public: PublicKey::from_bytes([n; 32]),
                lanes: 1 + low % 16,
            })),
            _ => RecordContent::Live(endpoint(n)),
        };
        let owner = match owner {
            0 => LOCAL,
            1 => BYSTANDER,
            _ => ATTACKER,
        };
        self.sign(owner, content)
    }

    fn records(&mut self, data: &[u8]) -> Vec<Vec<u8>> {
        let (data, _) = data.as_chunks();
        data.iter()
            .take(50)
            .map(|data| self.record(*data))
            .collect()
    }

    /// Sends a datagram from the attacker. `rest` is the payload from the message kind onwards.
    fn send_datagram(&mut self, rest: &[u8]) {
        let identity = |n| [id(n).as_bytes(), &1_u64.to_be_bytes()[..], &[0; 4]].concat();
        let payload = [&identity(ATTACKER)[..], &[0; 2], &identity(LOCAL), rest].concat();
        if let Ok(sealed) = self.sealer.seal(&payload) {
            let actions = self
                .gossip
                .handle_datagram(self.now, address(ATTACKER), &sealed);
            self.check_actions(actions);
        }
    }

    fn send_sync_request(&mut self, request: &[u8]) {
        if let Ok((reply, actions)) =
            self.gossip
                .handle_sync_request(self.now, id(ATTACKER), request)
        {
            assert!(reply.len() <= anti_entropy::MAX_MESSAGE_LEN);
            self.check_actions(actions);
        }
    }

    fn send_sync_response(&mut self, response: &[u8]) {
        let mut sync = match self.sync.take() {
            Some(sync) => sync,
            None => self.gossip.start_sync(id(ATTACKER)).0,
        };
        let next = self.gossip.continue_sync(self.now, &mut sync, response);
        let (sync, actions) = match next {
            Ok((Some(request), actions)) => {
                assert!(request.len() <= anti_entropy::MAX_MESSAGE_LEN);
                self.sync = Some(sync);
                return self.check_actions(actions);
            }
            Ok((None, actions)) => (Some(sync), actions),
            Err(_) => (None, Vec::new()),
        };
        self.check_actions(actions);
        let actions = self.gossip.finish_sync(self.now, id(ATTACKER), sync);
        self.check_actions(actions);
    }

    fn advance_time(&mut self, time: Duration) {
        let until = self.now + time;
        let mut timeouts = 0;
        while self.gossip.next_timeout() <= until {
            timeouts += 1;
            assert!(timeouts < 10_000, "gossip does not become idle");
            self.now = self.now.max(self.gossip.next_timeout());
            let actions = self.gossip.handle_timeout(self.now);
            self.check_actions(actions);
        }
        self.now = until;
    }

    fn toggle_endpoint(&mut self, n: u8) {
        let published = match self.local_endpoints.remove(&n) {
            Some(body) => self.gossip.withdraw(self.now, body.key()),
            None => {
                self.local_endpoints.insert(n, endpoint(n));
                self.gossip.publish(self.now, endpoint(n))
            }
        };
        self.check_actions(published.expect("the store has capacity"));
    }

    fn check_actions(&mut self, actions: Vec<GossipAction>) {
        for action in actions {
            match action {
                GossipAction::RecordChanged { owner, .. }
                | GossipAction::EndpointRenewed { owner, .. } => {
                    assert!(owner != id(BYSTANDER), "accepted a forged record");
                    self.accepted_record |= owner == id(ATTACKER);
                }
                GossipAction::GenerationRaised { .. } => {
                    panic!("the attacker raised the local generation")
                }
                GossipAction::Send { .. }
                | GossipAction::MemberHint { .. }
                | GossipAction::EpochHint { .. }
                | GossipAction::RequestSync { .. } => {}
            }
        }
    }

    fn step(&mut self, kind: u8, data: &[u8]) {
        self.now = self.now + Duration::from_millis(10);
        match kind % 8 {
            0 => self.send_datagram(data),
            1 => {
                // A gossip message with no member updates, followed by the records.
                let records = self.records(data);
                let encoded = records.iter().flat_map(|record| {
                    let length = (record.len() as u16).to_be_bytes();
                    length.into_iter().chain(record.iter().copied())
                });
                let message: Vec<u8> = [8, 0, 0].into_iter().chain(encoded).collect();
                self.send_datagram(&message);
            }
            2 => self.send_sync_request(data),
            3 => {
                let records = self.records(data);
                self.send_sync_request(&push_request(&records));
            }
            4 => self.send_sync_response(data),
            5 => {
                let tenths = data.first().copied().unwrap_or(1);
                self.advance_time(Duration::from_millis(u64::from(tenths) * 100));
            }
            6 => self.toggle_endpoint(data.first().copied().unwrap_or(0)),
            _ => {
                self.sync = None;
                for member_list in [&[LOCAL, BYSTANDER][..], &[LOCAL, ATTACKER, BYSTANDER]] {
                    let actions = self.gossip.set_member_list(self.now, members(member_list));
                    self.check_actions(actions);
                }
            }
        }
    }
}

/// Checks that the node keeps its own records, accepts no forged record and reaches a stable state. Returns whether the
/// node accepted one of the attacker's records.
pub fn malicious_member(bytes: &[u8]) -> bool {
    let mut fixture = Fixture::new();
    let mut rest = bytes;
    for _ in 0..MAX_STEPS {
        let Some(([kind, high, low], after)) = rest.split_first_chunk() else {
            break;
        };
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (data, after) = after.split_at(length);
        fixture.step(*kind, data);
        rest = after;
    }
    let store = fixture.gossip.store();
    assert_eq!(store.records_of(id(BYSTANDER)).count(), 0);
    let endpoints = (0..=u8::MAX).map(|n| store.get(id(LOCAL), &endpoint(n).key()));
    assert!(
        endpoints
            .flatten()
            .eq(fixture.local_endpoints.into_values())
    );
    assert!(
        fixture.gossip.tracked_objects() < 10_000,
        "{}",
        fixture.gossip.tracked_objects()
    );
    fixture.accepted_record
}

/// Returns a valid fuzz input that contains a step of each kind.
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
    let step = |(kind, data): (u8, &[u8])| {
        let length = (data.len() as u16).to_be_bytes();
        [&[kind], &length[..], data].concat()
    };
    steps.map(step).concat()
}
