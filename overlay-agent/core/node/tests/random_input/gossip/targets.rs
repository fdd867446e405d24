//! Fuzz targets for gossip datagrams, signed records and anti-entropy messages.

use std::{
    collections::BTreeMap,
    iter,
    sync::{LazyLock, OnceLock},
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_cluster::{
    checkpoint::Checkpoint,
    id::{ClusterId, EpochName, Generation, NodeId},
    key::schedule::{EphemeralRecord, PublicKey},
    rows::{NodeRow, RowKey},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    identity_row::{self, Assembly},
    row::EndpointAttributes,
};
use overlay_gossip::{
    anti_entropy::{self, SyncInitiator},
    envelope::{BootNonce, EnvelopeHeader, EnvelopeOpener, EnvelopeSealer, SenderLookup},
    membership,
    record::{
        EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion,
        SignedRecord,
    },
    store::RecordStore,
};
use overlay_paths::traversal::message::{PairStatus, ProbeKind, RouteProbe};
use overlay_policy::{Identity, NamedPort, PolicyProtocol};
use overlay_primitives::secret::Secret;

use crate::harness::Target;

pub const TARGETS: [Target; 8] = [
    ("gossip_checkpoint", checkpoint),
    ("gossip_envelope", envelope),
    ("gossip_identity", identity),
    ("gossip_payload", payload),
    ("gossip_record", record),
    ("gossip_route_probe", route_probe),
    ("gossip_sync_request", sync_request),
    ("gossip_sync_response", sync_response),
];

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const BOOT: BootNonce = BootNonce::from_bytes([5; 16]);
const EPOCH: EpochName = EpochName {
    incarnation: 0,
    number: 1,
    hash: [0; 8],
};

fn signing_key(n: u8) -> SigningKey {
    // Deriving a public key costs more than parsing an input.
    static KEYS: [OnceLock<SigningKey>; 256] = [const { OnceLock::new() }; 256];
    KEYS[usize::from(n)]
        .get_or_init(|| SigningKey::from_bytes(&[n; 32]))
        .clone()
}

fn id(n: u8) -> NodeId {
    NodeId::of(&signing_key(n).verifying_key())
}

fn member_keys() -> BTreeMap<NodeId, VerifyingKey> {
    (1..=2)
        .map(|n| (id(n), signing_key(n).verifying_key()))
        .collect()
}

struct SingleSender;

impl SenderLookup for SingleSender {
    fn is_member(&self, node: NodeId) -> bool {
        node == id(1)
    }

    fn boot_nonce(&self, _node: NodeId) -> Option<BootNonce> {
        Some(BOOT)
    }
}

/// Checks that a datagram's header round-trips and that a replay is rejected.
pub fn envelope(bytes: &[u8]) -> bool {
    if let Ok((header, aad, sealed)) = EnvelopeHeader::split(bytes) {
        assert_eq!(&header.encode(), aad);
        assert_eq!([aad, sealed].concat(), bytes);
    }
    let mut opener = EnvelopeOpener::default();
    opener.accept(EPOCH, &Secret::new([1; 32]));
    let Ok(opened) = opener.open(bytes, &SingleSender) else {
        return false;
    };
    assert_eq!(opened.sender, id(1));
    opener
        .open(bytes, &SingleSender)
        .expect_err("a replay is rejected");
    true
}

/// Checks that a checkpoint round-trips, and does not verify with another key.
pub fn checkpoint(bytes: &[u8]) -> bool {
    let Some(checkpoint) = Checkpoint::decode(bytes) else {
        return false;
    };
    assert_eq!(checkpoint.encode(), bytes);
    assert!(!checkpoint.verify(CLUSTER, &signing_key(2).verifying_key()));
    true
}

/// Checks that a route probe round-trips, and does not open with another key.
pub fn route_probe(bytes: &[u8]) -> bool {
    let [key, other] = [1, 2].map(|n| Secret::new([n; 32]));
    assert_eq!(RouteProbe::open(bytes, |_| Some(&other)), None);
    let Some(probe) = RouteProbe::open(bytes, |_| Some(&key)) else {
        return false;
    };
    assert_eq!(probe.seal(&key), bytes);
    true
}

/// Checks that the payload of a decrypted datagram round-trips.
pub fn payload(bytes: &[u8]) -> bool {
    let Ok(message) = membership::parse(bytes) else {
        return false;
    };
    let encoded = message.encode_without_records().expect("fits");
    assert!(bytes.starts_with(&encoded) || message.members.is_empty());
    let parsed = membership::parse(&encoded).expect("the encoded payload parses");
    assert_eq!(
        (parsed.header, parsed.members),
        (message.header, message.members)
    );
    true
}

/// Checks that a record has one encoding, has valid content, and does not verify with another key.
pub fn record(bytes: &[u8]) -> bool {
    let Ok(signed) = SignedRecord::decode(bytes) else {
        return false;
    };
    assert_eq!(signed.bytes(), bytes);
    signed.record().validate().expect("valid");
    assert!(!signed.record().version.is_out_of_range());
    assert!(!signed.verify(CLUSTER, &signing_key(9).verifying_key()));
    true
}

fn store(owner: u8, records: u8) -> RecordStore {
    let mut store = RecordStore::new(CLUSTER);
    for n in 0..records {
        let content = RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
            vni: Vni::new(4096).expect("a VNI"),
            mac: MacAddr([2, 0, 0, 0, 0, n]),
            ips: [[10, 0, 0, n].into()].into(),
            name: Default::default(),
        }));
        let applied = store.apply(sign(owner, n, content), &member_keys());
        assert!(applied.is_ok());
    }
    store
}

fn sign(owner: u8, counter: u8, content: RecordContent) -> SignedRecord {
    let record = Record {
        owner: id(owner),
        version: RecordVersion {
            generation: Generation(1),
            counter: u64::from(counter),
        },
        content,
    };
    SignedRecord::new(record, CLUSTER, &signing_key(owner)).expect("valid")
}

/// The stores of the requester and the responder. They are built once, because signing is slow.
static STORES: LazyLock<[RecordStore; 2]> = LazyLock::new(|| [store(1, 5), store(2, 3)]);
/// A store that is large enough to expose requests that are expensive to answer.
static LARGE_STORE: LazyLock<RecordStore> = LazyLock::new(|| store(2, 250));

type Messages = Vec<Vec<u8>>;

/// Runs three rounds of anti-entropy, and returns the requests and the responses.
fn exchange() -> (Messages, Messages) {
    let [requester, responder] = &*STORES;
    let (mut ask, first) = SyncInitiator::start(id(2), true, requester);
    let (mut requests, mut responses) = (vec![first], Vec::new());
    for round in 0..3 {
        let parsed = anti_entropy::decode_request(&requests[round]).expect("well formed");
        let reply = parsed.reply(responder, &member_keys(), iter::once(id(9)));
        ask.receive(&reply, requester).expect("well formed");
        responses.push(reply);
        if let Some(next) = ask
            .next_request(requester)
            .expect("the exchange terminates")
        {
            requests.push(next);
        }
    }
    (requests, responses)
}

static EXCHANGE: LazyLock<(Messages, Messages)> = LazyLock::new(exchange);

/// Checks that the response to an anti-entropy request is within the size limit.
pub fn sync_request(bytes: &[u8]) -> bool {
    let Ok(parsed) = anti_entropy::decode_request(bytes) else {
        return false;
    };
    for store in [&STORES[1], &*LARGE_STORE] {
        let reply = parsed.reply(store, &member_keys(), iter::empty());
        assert!(reply.len() <= anti_entropy::MAX_MESSAGE_LEN);
    }
    true
}

/// Delivers an anti-entropy response in each round of an exchange, and checks that the next request is well formed.
pub fn sync_response(bytes: &[u8]) -> bool {
    let [requester, _] = &*STORES;
    let mut accepted = false;
    for stage in 0..3 {
        let (mut ask, _) = SyncInitiator::start(id(2), true, requester);
        for genuine in &EXCHANGE.1[..stage] {
            ask.receive(genuine, requester).expect("genuine");
            ask.next_request(requester)
                .expect("the exchange terminates");
        }
        if ask.receive(bytes, requester).is_ok() {
            accepted = true;
            if let Some(next) = ask
                .next_request(requester)
                .expect("the exchange terminates")
            {
                anti_entropy::decode_request(&next).expect("the next request is well formed");
            }
        }
    }
    accepted
}

fn named_endpoint(name: &str) -> EndpointRecord {
    EndpointRecord {
        vni: Vni::new(4096).expect("a VNI"),
        mac: MacAddr([2; 6]),
        ips: [[10, 0, 0, 1].into()].into(),
        name: name.into(),
    }
}

/// Checks the reassembly of an identity from its rows. Each line is the value of one row.
pub fn identity(bytes: &[u8]) -> bool {
    let Ok(input) = std::str::from_utf8(bytes) else {
        return false;
    };
    // The fuzzer cannot compute a digest, so each string of the input also goes to the parser.
    for parsed in input.split('"').take(64).filter_map(identity_row::parse) {
        check_identity(parsed);
    }
    let lookup = |key: RowKey| {
        let line = input.split('\n').nth(key.name.parse().ok()?)?;
        let fields = serde_json::from_value(line.into()).expect("a value is any text");
        Some(NodeRow { key, fields })
    };
    let Assembly::Complete(assembled) = identity_row::assemble(&named_endpoint("web"), lookup)
    else {
        return false;
    };
    let of_other = identity_row::assemble(&named_endpoint("db"), lookup);
    assert_eq!(of_other, Assembly::Incomplete);
    check_identity(assembled);
    true
}

fn check_identity(parsed: Identity) {
    let labels = parsed.labels.iter().flat_map(|(key, value)| [key, value]);
    let names = parsed.ports.iter().map(|port| port.name.as_str());
    for text in labels.chain(names).chain([parsed.namespace.as_str()]) {
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "{text:?}");
    }
    let endpoint = named_endpoint("web");
    let rows = identity_row::to_rows(&parsed, &endpoint).expect("a parsed identity is valid");
    let lookup = |key: RowKey| rows.iter().find(|row| row.key == key).cloned();
    assert_eq!(
        identity_row::assemble(&endpoint, lookup),
        Assembly::Complete(parsed)
    );
}

/// Returns the input of [`identity`] for an identity of two rows.
fn identity_seed() -> Vec<u8> {
    let mut sample = Identity::from_labels((0..13).map(|n| (format!("l{n:02}"), "v".repeat(60))));
    sample.ports.push(NamedPort {
        name: "http".into(),
        protocol: PolicyProtocol::Tcp,
        port: 80,
    });
    let rows = identity_row::to_rows(&sample, &named_endpoint("web")).expect("a valid identity");
    let lines = rows.iter().map(|row| {
        let value = serde_json::to_value(&row.fields).expect("a value is text");
        value.as_str().expect("a value is text").to_owned()
    });
    Vec::from_iter(lines).join("\n").into_bytes()
}

/// Returns valid messages in the current encoding, each with its file name.
pub fn generate_seeds() -> Vec<(String, Vec<u8>)> {
    let node = RecordContent::Live(RecordBody::Node(NodeRecord {
        vteps: vec![[192, 0, 2, 1].into()],
        control: "192.0.2.1:7946".parse().expect("an address"),
        software: "0.1.0".to_owned(),
        boot: BOOT,
    }));
    let ephemeral = RecordContent::Live(RecordBody::Ephemeral(EphemeralRecord {
        epoch: EPOCH,
        generation: Generation(1),
        public: PublicKey::from_bytes([3; 32]),
        lanes: 4,
    }));
    let attributes = EndpointAttributes::new(Default::default(), ["web".to_owned()].into());
    let vni = Vni::new(4096).expect("a VNI");
    let mut rows = attributes.into_rows(vni, MacAddr([2; 6]), "names");
    let row = RecordContent::Live(RecordBody::Row(rows.remove(0)));
    let floor = RecordContent::Floor(RecordVersion::default());
    let record = |content| sign(1, 7, content).bytes().to_vec();
    let key = RecordKey::Ephemeral { epoch: EPOCH };
    let [endpoints, _] = &*STORES;
    let endpoint = endpoints
        .records_of(id(1))
        .next()
        .expect("has some")
        .bytes();

    let identity = |n| [&id(n).as_bytes()[..], &[0; 12]].concat();
    let incarnation = [0; 2];
    // A gossip message to node 2 with one suspected member and one record.
    let payload = [
        &identity(1)[..],
        &incarnation,
        &identity(2),
        &[8],
        &[0, 1],
        &identity(2),
        &incarnation,
        &[1],
        &(endpoint.len() as u16).to_be_bytes(),
        &endpoint,
    ]
    .concat();
    let mut sealer = EnvelopeSealer::new(id(1), BOOT);
    sealer.activate(EPOCH, &Secret::new([1; 32]));
    let datagram = sealer.seal(&payload).expect("fits");

    let probe = RouteProbe {
        sender: id(1),
        sequence: (1, 2),
        nonce: [3; 12],
        sent_to: ([192, 0, 2, 1], 7790).into(),
        kind: ProbeKind::Request,
        status: PairStatus::default(),
    };

    let checkpoint = Checkpoint::sign(CLUSTER, &signing_key(1), (Generation(2), 3));
    let mut seeds = vec![
        ("gossip_checkpoint".to_owned(), checkpoint.encode()),
        (
            "gossip_route_probe".to_owned(),
            probe.seal(&Secret::new([1; 32])),
        ),
        ("gossip_envelope".to_owned(), datagram),
        ("gossip_identity".to_owned(), identity_seed()),
        ("gossip_payload".to_owned(), payload),
        (
            "gossip_record_deleted".to_owned(),
            record(RecordContent::Deleted(key)),
        ),
        ("gossip_record_endpoint".to_owned(), endpoint),
        ("gossip_record_ephemeral".to_owned(), record(ephemeral)),
        ("gossip_record_floor".to_owned(), record(floor)),
        ("gossip_record_node".to_owned(), record(node)),
        ("gossip_record_row".to_owned(), record(row)),
    ];
    // A request of kind 2 that pushes no records and lists the same owner many times.
    let listing = (id(2), 0_u64, u64::MAX, [(); 0].as_slice());
    let repeated = (2_u32, [(); 0].as_slice(), vec![listing; 100]);
    let repeated = postcard::to_vec(&(1_u8, &repeated)).expect("has an encoding");
    seeds.push(("gossip_sync_request_many".to_owned(), repeated));
    let (requests, responses) = &*EXCHANGE;
    for (direction, messages) in [("request", requests), ("response", responses)] {
        for (index, message) in messages.iter().enumerate() {
            seeds.push((format!("gossip_sync_{direction}_{index}"), message.clone()));
        }
    }
    seeds
}
