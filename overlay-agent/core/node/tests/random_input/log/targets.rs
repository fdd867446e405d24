//! Fuzz targets for Raft commands, snapshots and cluster views.

use std::{net::IpAddr, sync::LazyLock};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{ClusterId, EpochName, NodeId},
    identity::authority::{Authority, Validity},
    key::{
        epochs::{NewEpoch, RotationPolicy, RotationReason},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenHash, TokenSecret, Tokens},
    },
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{Labels, NetworkName, NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    replicated::{
        command::{Command, Genesis},
        history::ViewSigner,
        intent_log::{Author, Entry, IntentLog},
        recovery::replay_intent_log,
        saved::{self, Head, Snapshot},
        state::{ClusterState, LogState},
        view::{ClusterView, ViewUpdate},
    },
    rows::{
        ManagerRowValue, RowFields, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use overlay_policy::{
    NetworkPolicy, PolicyId, PolicySource,
    row::{self, PolicyWrite, StoredPolicies, packed},
};
use overlay_primitives::{
    address::{family::Family, subnet::SubnetRequest},
    secret::Secret,
    time::Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::harness::{SplitMix64, Target};

pub const TARGETS: [Target; 7] = [
    ("log_command", command),
    ("log_intents", intents),
    ("log_packed_policy", packed_policy),
    ("log_policy", policy),
    ("log_saved_head", saved_head),
    ("log_snapshot", snapshot),
    ("log_view", view),
];

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);

/// Generating the keys and certificates of the commands costs more than any target.
static SETUP_COMMANDS: LazyLock<Vec<Command>> = LazyLock::new(setup_commands);
static VIEW: LazyLock<ClusterView> = LazyLock::new(|| full_view(&STATE));

/// A cluster with a manager, a worker, a network, address blocks and a key rotation in progress.
static STATE: LazyLock<LogState> = LazyLock::new(|| {
    let mut state = LogState::default();
    for command in setup_commands() {
        state.apply(NOW, command).expect("fits");
    }
    state
});

fn cluster(state: &LogState) -> &ClusterState {
    state.cluster().expect("a cluster")
}

/// Checks that a command round-trips, and either leaves the state consistent or is rejected without changing it.
pub fn command(bytes: &[u8]) -> bool {
    let Ok(command) = Command::decode(bytes) else {
        return false;
    };
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    for start in [&LogState::default(), &*STATE] {
        let mut state = start.clone();
        match state.apply(NOW, command.clone()) {
            Ok(_) => assert_eq!(state.find_inconsistency(), None),
            Err(error) => {
                assert!(!error.to_string().is_empty());
                assert_eq!(state, *start);
            }
        }
    }
    true
}

/// Checks that the head of a saved state round-trips, and names only chunks of one bank.
pub fn saved_head(bytes: &[u8]) -> bool {
    let Ok(head) = Head::decode(bytes) else {
        return false;
    };
    assert_eq!(Head::decode(&head.encode()).as_ref(), Ok(&head));
    let banks = head
        .snapshot
        .iter()
        .flat_map(Snapshot::chunks)
        .map(|it| it / saved::MAX_CHUNKS);
    let expected = head
        .snapshot
        .as_ref()
        .map(|it| u8::from(it.is_in_second_bank));
    assert!(banks.into_iter().all(|it| Some(it) == expected));
    assert!(head.is_snapshot_due() || head.snapshot.is_some());
    assert!(head.replay(bytes).is_err());
    true
}

/// Checks that an intent log round-trips, and that its replay leaves the state consistent.
pub fn intents(bytes: &[u8]) -> bool {
    let Ok(intent_log) = IntentLog::decode(bytes) else {
        return false;
    };
    assert_eq!(
        IntentLog::decode(&intent_log.encode()).as_ref(),
        Ok(&intent_log)
    );
    let mut state = STATE.clone();
    replay_intent_log(&mut state, &intent_log, &mut SplitMix64::new(1));
    assert_eq!(state.find_inconsistency(), None);
    true
}

/// Checks that a snapshot round-trips and stays consistent when commands are applied.
pub fn snapshot(bytes: &[u8]) -> bool {
    let Ok(mut state) = LogState::decode(bytes) else {
        return false;
    };
    assert_eq!(LogState::decode(&state.encode()).as_ref(), Ok(&state));
    if let Some(cluster) = state.cluster() {
        let _ = cluster.epochs().due_action(NOW);
        for (node, _) in cluster.member_list().iter() {
            let _ = cluster.view_update(node, None);
        }
    }
    for command in &*SETUP_COMMANDS {
        if state.apply(NOW, command.clone()).is_ok() {
            assert_eq!(state.find_inconsistency(), None);
        }
    }
    true
}

/// Checks that a view update round-trips, and that a node's view is unchanged if the node rejects the update.
pub fn view(bytes: &[u8]) -> bool {
    let Ok(update) = ViewUpdate::decode(bytes) else {
        return false;
    };
    assert_eq!(ViewUpdate::decode(&update.encode()).as_ref(), Ok(&update));
    let mut updated = VIEW.clone();
    if let Err(error) = updated.accept(update) {
        assert!(!error.to_string().is_empty());
        assert_eq!(updated, *VIEW);
    }
    let state = cluster(&STATE);
    for position in updated.signed_positions() {
        let _ = position.verify(state).map(|it| state.lacks(it));
    }
    for node in updated.evicted_nodes() {
        let _ = updated
            .eviction_notice(&node)
            .map(|it| it.lost_by(state, state.time()));
    }
    true
}

/// Checks that a policy's row either round-trips, or isolates its whole namespace.
pub fn policy(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    let id = PolicyId {
        namespace: "shop".into(),
        name: "db".into(),
        network: None,
        source: PolicySource::Cluster,
    };
    let decode = |fields: RowFields| {
        let mut rows = Rows::new();
        let mut write = PolicyWrite::new(&rows);
        write
            .set_policy(&id, &NetworkPolicy::default())
            .expect("fits");
        let write = write.finish();
        log::write(&mut rows, 1, write, |_| true).expect("fits");
        for row in rows.values_mut() {
            row.fields = fields.clone();
        }
        let mut stored = StoredPolicies::default();
        stored.sync_with_rows(&rows);
        let policy = stored.policies().get(&id).expect("a policy").clone();
        (row::is_undecodable(&rows, &id, &policy), policy)
    };
    let (is_undecodable, policy) = decode(serde_json::from_value(text.into()).expect("any text"));
    if is_undecodable {
        assert!(policy.endpoints.0.is_empty());
        assert_eq!(policy.ingress, Some(Vec::new()));
        assert_eq!(policy.egress, Some(Vec::new()));
    } else if let Ok(encoded) = row::encode_policy(&id, &policy)
        && encoded.parts.is_empty()
    {
        assert_eq!(decode(encoded.row), (false, policy));
    }
    !is_undecodable
}

/// Checks that the content of a large policy's parts round-trips.
pub fn packed_policy(bytes: &[u8]) -> bool {
    let Some(policy) = packed::decode(bytes) else {
        return false;
    };
    assert_eq!(packed::decode(&packed::encode(&policy)), Some(policy));
    true
}

/// A packed policy with a selector, blocks of both families, an exception, and a rule without peers.
const PACKED_POLICY: &[u8] =
    b"[[],[[[[null,[]]],[5432]]],[[[],[53]]]]\n\x08\x0a\xfd\x10\x0a\x01\xfe\x50\xfd\x00\xff\xff";

/// The row of a policy with every form of selector, peer and port.
const POLICY_ROW: &str = r#"{"spec":[[["app","db"],{"key":"tier","operator":"NotIn","values":["a","b"]}],[[[[null,[["app","web"]]],[[],[]],"10.0.0.0/8",{"cidr":"fd00::/8","except":["fd00:9::/64"]}],[5432,["udp",53],{"protocol":"tcp","port":{"range":[80,89]}}]]],[]]}"#;

fn full_view(state: &LogState) -> ClusterView {
    match cluster(state).view_update(&node(2), None) {
        Ok(ViewUpdate::Full(view)) => *view,
        other => panic!("{other:?}"),
    }
}

fn key(n: u8) -> MemberKey {
    let key = SigningKey::from_bytes(&[n; 32]).verifying_key();
    MemberKey::new(key.to_bytes()).expect("a key")
}

fn node(n: u8) -> NodeId {
    key(n).id()
}

fn applicant(n: u8) -> JoinCandidate {
    let addresses = [
        IpAddr::from([192, 0, 2, n]),
        IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n.into()]),
    ];
    let zone = ("zone".to_owned(), "a".to_owned());
    JoinCandidate {
        key: key(n),
        name: NodeName::new(format!("node-{n}")).expect("a name"),
        contact: Contact {
            vteps: addresses.into_iter().collect(),
            control: (addresses[0], 7946).into(),
            software: SoftwareVersion::new("0.1.0").expect("a version"),
        },
        labels: Labels::new([zone].into()).expect("labels"),
    }
}

fn tokens(n: u8) -> Tokens {
    let token = |n, expires| Token {
        secret: TokenSecret::new([n; TokenSecret::LEN]),
        expires,
    };
    Tokens {
        worker: token(n, Some(Timestamp::from_secs(1_900_000_000))),
        manager: token(n + 1, None),
    }
}

fn worker_token(n: u8) -> TokenHash {
    tokens(n).worker.hash(CLUSTER)
}

fn authority(seed: u64) -> Authority {
    let validity = Validity::default();
    Authority::generate(CLUSTER, &validity, NOW, &mut SplitMix64::new(seed)).expect("an authority")
}

fn epoch(number: u32) -> NewEpoch {
    let byte = u8::try_from(number * 2).expect("a small epoch number");
    NewEpoch {
        name: EpochName {
            incarnation: 0,
            number,
            hash: [byte; 8],
        },
        secrets: EpochSecrets {
            gossip: Secret::new([byte; 32]),
            data: Secret::new([byte + 1; 32]),
        },
    }
}

fn subnet(net: &str) -> SubnetRequest {
    SubnetRequest {
        net: net.parse().expect("a net"),
        gateway: None,
        range: None,
        block_prefix: None,
    }
}

fn setup_commands() -> Vec<Command> {
    let settings = ClusterSettings::default();
    let network = settings.vnis.0;
    vec![
        Command::Initialise(Box::new(Genesis {
            cluster: CLUSTER,
            authority: authority(1),
            manager: applicant(1),
            tokens: tokens(1),
            epoch: epoch(1),
            policy: RotationPolicy::default(),
            settings,
        })),
        Command::Join {
            token: worker_token(1),
            applicant: applicant(2),
        },
        Command::CreateNetwork(NetworkRequest {
            name: NetworkName::new("my-multi-host-network").expect("a name"),
            vni: None,
            encrypted: true,
            attachable: true,
            replicate: false,
            mtu: Some(1400),
            subnets: vec![subnet("10.0.9.0/24"), subnet("fd00:9::/64")],
            rules: vec!["node.zone==a".parse().expect("a rule")],
            labels: Labels::default(),
        }),
        Command::LeaseBlock {
            network,
            node: node(2),
            family: Family::V4,
            known: 0,
        },
        Command::ClaimBlock {
            network,
            node: node(2),
            block: "fd00:9::77/128".parse().expect("a net"),
        },
        Command::StageEpoch {
            expected: epoch(1).name,
            next: epoch(2),
            reason: RotationReason::Operator,
        },
        Command::IntroduceRoot {
            expected: authority(1).root().digest(),
            authority: Box::new(authority(2)),
        },
        Command::PromoteRoot {
            expected: authority(1).root().digest(),
            root: authority(2).root().digest(),
            tokens: tokens(9),
            force: true,
        },
    ]
}

/// Returns an intent log with a join, a lease and an eviction.
fn sample_intent_log() -> IntentLog {
    let commands = [
        Command::Join {
            token: worker_token(9),
            applicant: applicant(3),
        },
        Command::ClaimBlock {
            network: ClusterSettings::default().vnis.0,
            node: node(2),
            block: "fd00:9::78/128".parse().expect("a net"),
        },
        Command::Evict {
            node: node(2),
            tokens: tokens(5),
        },
    ];
    let entries = commands.map(|it| Entry::for_command(&STATE, NOW, &it).expect("fits"));
    let author = Author {
        cluster: CLUSTER,
        version: cluster(&STATE).version(),
        term: 3,
    };
    let mut intent_log = IntentLog::new(CLUSTER);
    assert!(intent_log.add(&author, &entries.concat()));
    intent_log
}

/// Returns valid inputs in the current encoding, each with its file name.
pub fn generate_seeds() -> Vec<(String, Vec<u8>)> {
    let mut seeds = Vec::new();
    let names = [
        "initialise",
        "join",
        "create",
        "lease",
        "claim",
        "stage",
        "introduce",
        "promote",
    ];
    for (name, command) in names.into_iter().zip(setup_commands()) {
        seeds.push((format!("log_command_{name}"), command.encode().to_vec()));
    }
    let retire = Command::RetireRoot {
        expected: authority(2).root().digest(),
        root: authority(1).root().digest(),
        force: true,
    };
    seeds.push(("log_command_retire".into(), retire.encode().to_vec()));
    let evict = Command::Evict {
        node: node(2),
        tokens: tokens(5),
    };
    seeds.push(("log_command_evict".into(), evict.encode().to_vec()));
    let head = Head {
        cluster: CLUSTER,
        version: cluster(&STATE).version(),
        nonce: 7,
        snapshot: Some(Snapshot {
            is_in_second_bank: true,
            len: 2_500_000,
            key: serde_json::from_value(serde_json::json!(vec![9; 32])).expect("a key"),
        }),
        journal: vec![(NOW, evict)],
    };
    seeds.push(("log_saved_head".into(), head.encode().to_vec()));
    seeds.push(("log_intents".into(), sample_intent_log().encode().to_vec()));
    seeds.push(("log_packed_policy".into(), PACKED_POLICY.to_vec()));
    seeds.push(("log_policy".into(), POLICY_ROW.into()));
    seeds.push(("log_snapshot".into(), STATE.encode().to_vec()));
    let whole = ViewUpdate::Full(Box::new(full_view(&STATE)));
    seeds.push(("log_view_whole".into(), whole.encode()));
    let version = cluster(&STATE).version();
    let mut later = STATE.clone();
    let join = Command::Join {
        token: worker_token(9),
        applicant: applicant(3),
    };
    later.apply(NOW, join).expect("joins");
    let delta = cluster(&later).view_update(&node(2), Some(version));
    seeds.push(("log_view_delta".into(), delta.expect("a member").encode()));

    let mut contact = applicant(2).contact;
    contact.software = SoftwareVersion::new("0.4.0").expect("a version");
    let node = node(2);
    later
        .apply(NOW, Command::SetContact { node, contact })
        .expect("a member");
    let version = cluster(&later).version();
    let write = Command::WriteRows(row_write(&later));
    seeds.push(("log_command_rows".into(), write.encode().to_vec()));
    later.apply(NOW, write).expect("fits");
    seeds.push(("log_snapshot_rows".into(), later.encode().to_vec()));
    let update = |have| cluster(&later).view_update(&node, have).expect("a member");
    seeds.push(("log_view_rows".into(), update(None).encode()));
    seeds.push(("log_view_rows_delta".into(), update(Some(version)).encode()));

    let evict = Command::Evict {
        node: self::node(3),
        tokens: tokens(5),
    };
    later.apply(NOW, evict).expect("a member");
    let (log, have) = (cluster(&later), Some(cluster(&STATE).version()));
    let mut signed = log.view_update(&node, have).expect("a member");
    ViewSigner::new(SigningKey::from_bytes(&[1; 32])).sign(log, &node, have, &mut signed);
    seeds.push(("log_view_signed".into(), signed.encode()));
    seeds
}

#[derive(Default, Serialize, Deserialize)]
struct TextRow {
    text: String,
}

impl RowValue for TextRow {
    const KIND: &'static str = "text";
}

impl ManagerRowValue for TextRow {
    const READERS: RowReaders = RowReaders::Nodes;
}

fn row_write(state: &LogState) -> RowWrite {
    let network = ClusterSettings::default().vnis.0;
    let text = "for all to read".to_owned();
    let subject = RowSubject::Network(network);
    RowWrite::set(cluster(state).rows(), subject, "", &TextRow { text })
}
