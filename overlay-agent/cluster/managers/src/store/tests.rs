//! Runs openraft's storage test suite, and tests the cases that it does not cover: restarts,
//! encryption, corrupted files and restores.

use std::{
    collections::BTreeMap, fs, io::Cursor, os::unix::fs::PermissionsExt as _, path::PathBuf,
    time::Duration,
};

use ed25519_dalek::SigningKey;
use openraft::{
    BasicNode, Config, Raft, RaftNetwork, RaftNetworkFactory, RaftSnapshotBuilder as _,
    error::{InstallSnapshotError, RPCError, RaftError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::RaftStateMachine as _,
    testing::{StoreBuilder, Suite},
};
use overlay_cluster::{
    id::{ClusterId, EpochName},
    identity::authority::{Authority, Validity},
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenSecret, Tokens},
    },
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{Labels, NodeName, SoftwareVersion},
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        error::LogCommandError,
        state::LogState,
    },
};
use overlay_primitives::{secret::Secret, time::Timestamp};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use zeroize::Zeroizing;

use super::{
    database::{Database, StoreChange, SyncMode},
    seal::{StoreSealError, ValueName},
    *,
};

/// A fake seal that only obfuscates. It prefixes each value with its name and a key number, so
/// tests can check that the store seals every value under the right name.
struct TestSeal(u8);

impl Seal for TestSeal {
    fn seal(&self, name: ValueName, plain: &[u8]) -> Result<Vec<u8>, StoreSealError> {
        let mut sealed = format!("{name}|{}|", self.0).into_bytes();
        sealed.extend(plain.iter().map(|byte| byte ^ 0x55));
        Ok(sealed)
    }

    fn open(&self, name: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError> {
        let head = format!("{name}|{}|", self.0).into_bytes();
        match sealed.strip_prefix(head.as_slice()) {
            Some(rest) => Ok(rest
                .iter()
                .map(|byte| byte ^ 0x55)
                .collect::<Vec<_>>()
                .into()),
            None => Err("sealed with another key, or for another place".into()),
        }
    }
}

fn open_in(directory: &tempfile::TempDir) -> (LogStore, StateMachine) {
    open(&store_path(directory), Arc::new(TestSeal(1))).expect("opens")
}

fn store_path(directory: &tempfile::TempDir) -> PathBuf {
    directory.path().join("managers.redb")
}

struct Builder;

impl StoreBuilder<RaftTypes, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError> {
        let directory = tempfile::tempdir().expect("a directory");
        let (log, machine) = open_in(&directory);
        Ok((directory, log, machine))
    }
}

#[test]
fn store_passes_openraft_test_suite() {
    Suite::test_all(Builder).expect("all tests");
}

fn genesis() -> Proposal {
    let key = SigningKey::from_bytes(&[7; 32]).verifying_key();
    let token = |n| Token {
        secret: TokenSecret::new([n; TokenSecret::LEN]),
        expires: None,
    };
    let manager = JoinCandidate {
        key: MemberKey::new(key.to_bytes()).expect("a key"),
        name: NodeName::new("node-1").expect("a name"),
        contact: Contact {
            vteps: [[192, 0, 2, 1].into()].into_iter().collect(),
            control: ([192, 0, 2, 1], 7946).into(),
            software: SoftwareVersion::new("0.1.0").expect("a version"),
        },
        labels: Labels::default(),
    };
    let at = Timestamp::from_secs(1_800_000_000);
    let cluster = ClusterId::from_bytes([7; 16]);
    let rng = &mut StdRng::seed_from_u64(1);
    let authority = Authority::generate(cluster, &Validity::default(), at, rng);
    let authority = authority.expect("an authority");
    Proposal {
        at,
        command: Command::Initialise(Box::new(Genesis {
            cluster,
            authority,
            manager,
            tokens: Tokens {
                worker: token(1),
                manager: token(2),
            },
            epoch: NewEpoch {
                name: EpochName {
                    incarnation: 0,
                    number: 1,
                    hash: [1; 8],
                },
                secrets: EpochSecrets {
                    gossip: Secret::new(*b"a secret of gossip and no other."),
                    data: Secret::new(*b"a secret of data, which differs."),
                },
            },
            policy: RotationPolicy::default(),
            settings: ClusterSettings::default(),
        })),
    }
}

fn settings(lanes: u8) -> Proposal {
    Proposal {
        at: Timestamp::from_secs(1_800_000_001),
        command: Command::SetSettings(ClusterSettings {
            lanes: Some(lanes),
            ..ClusterSettings::default()
        }),
    }
}

/// A Raft network for a single-manager cluster. Every RPC fails as unreachable.
struct NullNetwork;

impl RaftNetworkFactory<RaftTypes> for NullNetwork {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &BasicNode) -> Self {
        Self
    }
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

fn unreachable<E: std::error::Error>() -> RpcError<E> {
    let error = std::io::Error::other("there is nobody");
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<RaftTypes> for NullNetwork {
    async fn append_entries(
        &mut self,
        _request: AppendEntriesRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        Err(unreachable())
    }

    async fn install_snapshot(
        &mut self,
        _request: InstallSnapshotRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        Err(unreachable())
    }

    async fn vote(
        &mut self,
        _request: VoteRequest<u64>,
        _option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        Err(unreachable())
    }
}

/// Opens the store, retrying while it is locked. openraft's tasks keep the file open for a moment
/// after shutdown.
async fn reopen(
    directory: &tempfile::TempDir,
    seal: u8,
) -> Result<(LogStore, StateMachine), StoreError> {
    for _ in 0..200 {
        match open(&store_path(directory), Arc::new(TestSeal(seal))) {
            Err(StoreError::NotADatabase { .. }) => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            result => return result,
        }
    }
    panic!("the store is still locked");
}

async fn start(directory: &tempfile::TempDir) -> (Raft<RaftTypes>, StateReader) {
    let (log, machine) = reopen(directory, 1).await.expect("opens");
    let reader = machine.reader();
    let config = Arc::new(Config::default().validate().expect("a valid config"));
    let raft = Raft::new(1, config, NullNetwork, log, machine)
        .await
        .expect("starts");
    (raft, reader)
}

fn lanes(reader: &StateReader) -> Option<u8> {
    reader.with(|state| state.cluster().and_then(|cluster| cluster.settings().lanes))
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_state_survives_manager_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let (raft, reader) = start(&directory).await;
    let nodes = BTreeMap::from([(1, BasicNode::new("192.0.2.1:7946"))]);
    raft.initialize(nodes).await.expect("one manager");
    raft.wait(None)
        .current_leader(1, "leads")
        .await
        .expect("becomes leader");
    let mut changes = reader.changes();
    let write = async |proposal| raft.client_write(proposal).await.expect("written").data.0;
    assert!(matches!(
        write(genesis()).await,
        Some(Ok(CommandOutcome::Joined { .. }))
    ));
    assert!(matches!(
        write(genesis()).await,
        Some(Err(LogCommandError::AlreadyInitialised { .. }))
    ));
    write(settings(2)).await;
    raft.trigger().snapshot().await.expect("snapshot triggered");
    raft.wait(None)
        .metrics(|metrics| metrics.snapshot.is_some(), "a snapshot")
        .await
        .expect("a snapshot");
    write(settings(3)).await;
    changes
        .wait_for(|revision| *revision == 3)
        .await
        .expect("change notification");
    let before = reader.with(LogState::encode);
    raft.shutdown().await.expect("Raft shuts down");
    drop((raft, reader));

    let (raft, reader) = start(&directory).await;
    raft.wait(None)
        .current_leader(1, "leads")
        .await
        .expect("becomes leader");
    raft.wait(None)
        .metrics(
            |metrics| metrics.last_applied.map(|id| id.index) == metrics.last_log_index,
            "applied",
        )
        .await
        .expect("applied");
    assert_eq!(lanes(&reader), Some(3));
    assert_eq!(reader.with(LogState::encode), before);
    raft.shutdown().await.expect("Raft shuts down");
}

#[tokio::test(flavor = "multi_thread")]
async fn store_file_is_unreadable_without_its_encryption_key() {
    let directory = tempfile::tempdir().expect("a directory");
    let (raft, _) = start(&directory).await;
    let nodes = BTreeMap::from([(1, BasicNode::new("192.0.2.1:7946"))]);
    raft.initialize(nodes).await.expect("one manager");
    raft.wait(None)
        .current_leader(1, "leads")
        .await
        .expect("becomes leader");
    raft.client_write(genesis()).await.expect("written");
    raft.trigger().snapshot().await.expect("snapshot triggered");
    raft.shutdown().await.expect("Raft shuts down");
    drop(raft);
    let bytes = fs::read(store_path(&directory)).expect("the file");
    let find = |text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
    assert!(find(b"log entry 1|1|"), "the seal was used");
    for plain in [b"a secret of", b"192.0.2.1:7"] {
        assert!(!find(plain), "{plain:?}");
    }
    let error = match reopen(&directory, 2).await {
        Err(error) => error.to_string(),
        Ok((mut log, _)) => {
            let vote = openraft::storage::RaftLogStorage::read_vote(&mut log).await;
            vote.expect_err("another key").to_string()
        }
    };
    assert!(error.contains("another key"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn older_snapshot_does_not_replace_newer() {
    let directory = tempfile::tempdir().expect("a directory");
    let (_, mut machine) = open_in(&directory);
    let entry = |index| openraft::testing::blank_ent::<RaftTypes>(1, 1, index);
    machine.apply([entry(1)]).await.expect("applied");
    let mut builder = machine.get_snapshot_builder().await;
    let older = builder.build_snapshot().await.expect("a snapshot");
    machine.apply([entry(2)]).await.expect("applied");
    let newer = builder.build_snapshot().await.expect("a snapshot");
    machine
        .save_snapshot(older)
        .await
        .expect("an older snapshot is skipped");
    let current = machine.get_current_snapshot().await.expect("read");
    assert_eq!(current.map(|current| current.meta), Some(newer.meta));
}

#[tokio::test(flavor = "multi_thread")]
async fn undecodable_snapshot_is_not_installed() {
    let directory = tempfile::tempdir().expect("a directory");
    let (_, mut machine) = open_in(&directory);
    let meta = SnapshotMeta::default();
    let garbage = Box::new(Cursor::new(vec![1, 1, 0]));
    let error = machine.install_snapshot(&meta, garbage).await;
    assert!(
        error
            .expect_err("an invalid snapshot")
            .to_string()
            .contains("snapshot")
    );
    let current = machine.get_current_snapshot().await.expect("read");
    assert!(current.is_none());
}

#[test]
fn world_readable_store_is_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    drop(open_in(&directory));
    let path = store_path(&directory);
    let mode = |path| fs::metadata(path).expect("a file").permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o600);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("changed");
    let error = open(&path, Arc::new(TestSeal(1)))
        .err()
        .expect("open fails");
    assert!(error.to_string().contains("0644"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupted_raft_store_is_rejected_or_reads_back_intact() {
    let directory = tempfile::tempdir().expect("a directory");
    let open = || Database::open(&store_path(&directory), Arc::new(TestSeal(1)));
    let entries = 0..40_u64;
    let database = Arc::new(open().expect("opens"));
    for index in entries.clone() {
        let entry = StoreChange::put(ValueName::LogEntry(index), &index);
        let vote = StoreChange::put(ValueName::Vote, &index);
        let both = vec![entry, vote];
        database
            .commit(both, SyncMode::Immediate)
            .await
            .expect("written");
    }
    drop(database);
    let intact = fs::read(store_path(&directory)).expect("the file");
    let mut rng = StdRng::seed_from_u64(1);
    let mut rejected = 0;
    for _ in 0..200 {
        let mut damaged = intact.clone();
        let at = rng.random_range(0..damaged.len());
        damaged[at] ^= 1 << rng.random_range(0..8);
        fs::write(store_path(&directory), damaged).expect("written");
        match open() {
            Ok(database) => {
                let found = database.entries::<u64>(.., 100).expect("readable");
                assert_eq!(found, entries.clone().collect::<Vec<_>>(), "byte {at}");
                assert_eq!(
                    database.get(ValueName::Vote).expect("readable"),
                    Some(39_u64)
                );
            }
            Err(_) => rejected += 1,
        }
    }
    assert!(rejected > 0);
}

#[test]
fn opening_store_twice_fails_with_remedy() {
    let directory = tempfile::tempdir().expect("a directory");
    let first = open_in(&directory);
    let error = open(&store_path(&directory), Arc::new(TestSeal(1)))
        .err()
        .expect("open fails");
    assert!(error.to_string().contains("stop that agent"), "{error}");
    drop(first);
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_store_restored_from_backup_continues_in_next_cluster_incarnation() {
    let mut backup = LogState::default();
    let Proposal { at, command } = genesis();
    backup
        .apply(at, command)
        .expect("the cluster is initialized");
    let directory = tempfile::tempdir().expect("a directory");
    let path = store_path(&directory);
    let node = BasicNode::new("192.0.2.1:7946");
    let run_restore = async || {
        let seal = Arc::new(TestSeal(1));
        restore(&path, seal, 1, node.clone(), &backup).await
    };
    run_restore().await.expect("restores");
    let error = run_restore().await.expect_err("a second time").to_string();
    assert!(error.contains("move the file elsewhere"), "{error}");

    let (raft, reader) = start(&directory).await;
    assert_eq!(reader.with(LogState::encode), backup.encode());
    raft.wait(None)
        .current_leader(1, "leads")
        .await
        .expect("becomes leader");
    let token = |n| Token {
        secret: TokenSecret::new([n; TokenSecret::LEN]),
        expires: None,
    };
    let next = Proposal {
        at,
        command: Command::Restore {
            next: NewEpoch {
                name: EpochName {
                    incarnation: 1,
                    number: 2,
                    hash: [2; 8],
                },
                secrets: EpochSecrets {
                    gossip: Secret::new([5; 32]),
                    data: Secret::new([6; 32]),
                },
            },
            tokens: Tokens {
                worker: token(3),
                manager: token(4),
            },
        },
    };
    let applied = raft.client_write(next).await.expect("written").data.0;
    assert_eq!(applied, Some(Ok(CommandOutcome::Done)));
    let incarnation =
        reader.with(|state| state.cluster().map(|cluster| cluster.version().incarnation));
    assert_eq!(incarnation, Some(1));
    raft.shutdown().await.expect("Raft shuts down");
}
