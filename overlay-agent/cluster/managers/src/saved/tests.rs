//! Tests the saved state on a store in memory, whose calls can fail and interleave.

use std::{collections::BTreeMap, task::Poll};

use futures_util::{FutureExt as _, future::poll_fn};
use overlay_cluster::replicated::{
    command::Command,
    fixtures::{initial_state, join, now},
};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{writer::Writer, *};

#[derive(Debug, Default)]
pub struct MemoryStore(pub Mutex<Contents>);

#[derive(Debug, Default, Clone)]
pub struct Contents {
    pub objects: BTreeMap<Object, (Revision, Vec<u8>)>,
    pub intent_log: (Revision, Vec<u8>),
    pub failure: Option<SaveError>,
    /// The result of each write of an object. It does not apply to the intent log.
    pub refusal: Option<SaveError>,
    /// The maximum number of objects.
    pub quota: Option<usize>,
    /// Denies the chunks of both banks, as a quota does when the state has outgrown its chunks.
    pub denies_chunks: bool,
    pub requests: usize,
    pub written_bytes: usize,
    pub largest_object: usize,
}

impl MemoryStore {
    /// Suspends once, so that a test can run another client before each call.
    fn call<'a, T: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut Contents) -> Result<T, SaveError> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        let mut has_yielded = false;
        let pause = poll_fn(move |context| {
            context.waker().wake_by_ref();
            match std::mem::replace(&mut has_yielded, true) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        Box::pin(pause.map(|()| {
            let mut contents = self.0.lock();
            contents.requests += 1;
            contents
                .failure
                .clone()
                .map_or_else(|| work(&mut contents), Err)
        }))
    }

    pub async fn state(&self) -> Option<LogState> {
        SavedState::read(self).await.unwrap()?.load(self).await.ok()
    }
}

fn new_revision() -> Revision {
    rand::random::<u64>().to_string()
}

impl ObjectStore for MemoryStore {
    fn revision(&self, object: Object) -> StoreFuture<'_, Option<Revision>> {
        self.call(move |it| Ok(it.objects.get(&object).map(|it| it.0.clone())))
    }

    fn ensure(&self, object: Object) -> StoreFuture<'_, Revision> {
        self.call(move |it| {
            let is_full = !it.objects.contains_key(&object) && it.quota == Some(it.objects.len());
            if is_full || (it.denies_chunks && object != Object::Head) {
                return Err(SaveError::Denied("no quota".into()));
            }
            Ok(it
                .objects
                .entry(object)
                .or_insert((new_revision(), Vec::new()))
                .0
                .clone())
        })
    }

    fn read(&self, object: Object) -> StoreFuture<'_, Option<(Revision, Zeroizing<Vec<u8>>)>> {
        self.call(move |it| {
            Ok(it
                .objects
                .get(&object)
                .cloned()
                .map(|it| (it.0, it.1.into())))
        })
    }

    fn write<'a>(
        &'a self,
        object: Object,
        expected: &'a str,
        content: &'a [u8],
    ) -> StoreFuture<'a, Revision> {
        self.call(move |contents| {
            contents.refusal.clone().map_or(Ok(()), Err)?;
            contents.written_bytes += content.len();
            contents.largest_object = contents.largest_object.max(content.len());
            let stored = contents
                .objects
                .get_mut(&object)
                .filter(|it| it.0 == expected);
            let stored = stored.ok_or(SaveError::Conflict)?;
            *stored = (new_revision(), content.into());
            Ok(stored.0.clone())
        })
    }

    fn read_intent_log(&self) -> StoreFuture<'_, (Revision, Vec<u8>)> {
        self.call(|it| Ok(it.intent_log.clone()))
    }

    fn write_intent_log<'a>(&'a self, expected: &'a str, content: &'a [u8]) -> StoreFuture<'a, ()> {
        self.call(move |contents| {
            if contents.intent_log.0 != expected {
                return Err(SaveError::Conflict);
            }
            contents.intent_log = (new_revision(), content.into());
            Ok(())
        })
    }
}

async fn save(store: &MemoryStore, state: &LogState, seed: u64) -> Result<Writer, SaveError> {
    let log = state.cluster().unwrap();
    let mut writer = Writer::open(store, log.id(), log.version(), true)
        .await?
        .unwrap();
    writer
        .write_snapshot(store, state, &mut StdRng::seed_from_u64(seed))
        .await?;
    Ok(writer)
}

/// Three leaders with different versions write at once, and each may crash before any request.
#[tokio::test]
async fn overlapping_and_interrupted_snapshots_neither_damage_nor_revert_the_state() {
    let mut states = vec![initial_state()];
    for n in 2..5 {
        let mut next = states.last().unwrap().clone();
        join(&mut next, n);
        states.push(next);
    }
    for seed in 0..400 {
        let (store, mut rng) = (MemoryStore::default(), StdRng::seed_from_u64(seed));
        save(&store, &states[0], 0).await.unwrap();
        let writers = (1..4).map(|n| (n, Box::pin(save(&store, &states[n], n as u64))));
        let (mut writers, mut newest) = (Vec::from_iter(writers), 0);
        while !writers.is_empty() {
            let at = rng.random_range(0..writers.len());
            let result = writers[at].1.as_mut().now_or_never();
            if let Some(Ok(_)) = result {
                newest = newest.max(writers[at].0);
            }
            if result.is_some() || rng.random_ratio(1, 30) {
                drop(writers.remove(at));
            }
            let saved = store.state().await;
            let saved = states.iter().position(|it| Some(it) == saved.as_ref());
            assert_eq!(saved, Some(newest), "seed {seed}");
        }
    }
}

#[tokio::test]
async fn one_host_takes_over_and_only_with_every_saved_command() {
    let (store, state) = (MemoryStore::default(), initial_state());
    let version = state.cluster().unwrap().version();
    let mut leader = save(&store, &state, 1).await.unwrap();
    let read = async || SavedState::read(&store).await.unwrap().unwrap();
    let entry = || (now(5), Command::ConfirmTime);

    let outdated = read().await;
    leader.append(&store, version, entry()).await.unwrap();
    assert_eq!(
        outdated.fence(&store, 7, vec![], false).await,
        Err(SaveError::Conflict)
    );

    let (first, second) = (read().await, read().await);
    assert_eq!(first.fence(&store, 7, vec![], false).await, Ok(()));
    assert_eq!(
        second.fence(&store, 8, vec![], false).await,
        Err(SaveError::Conflict)
    );
    assert_eq!(
        leader.append(&store, version, entry()).await,
        Err(SaveError::Conflict)
    );
    assert_eq!(
        save(&store, &state, 2).await.err(),
        Some(SaveError::Superseded)
    );
    assert_eq!(
        store.state().await.unwrap().cluster().unwrap().time(),
        now(5)
    );
}

#[tokio::test]
async fn missing_chunk_is_reported_as_damage() {
    let store = MemoryStore::default();
    let writer = save(&store, &initial_state(), 1).await.unwrap();
    assert_eq!(writer.is_intact(&store, true).await, Ok(true));
    store.0.lock().objects.remove(&Object::Chunk(0));
    assert!(matches!(
        writer.saved.load(&store).await,
        Err(SaveError::Damaged(_))
    ));
    assert_eq!(writer.is_intact(&store, true).await, Ok(false));
}

/// Prints the figures of `docs/reference/kubernetes.md`. Each node joins and leases one block of 32
/// addresses in each IP family.
#[tokio::test]
async fn five_thousand_joins_stay_within_the_limits_of_the_api_server() {
    use overlay_cluster::{
        member::{Contact, MemberKey},
        member_list::JoinCandidate,
        names::NodeName,
        network::networks::NetworkRequest,
        replicated::{command::CommandOutcome, fixtures as fixture},
    };

    let (store, mut state) = (MemoryStore::default(), initial_state());
    let mut request: NetworkRequest = fixture::network("pods", "10.64.0.0/12");
    request
        .subnets
        .extend(fixture::network("pods", "fd00:10::/64").subnets);
    let CommandOutcome::Created { vni } =
        fixture::apply(&mut state, 1, Command::CreateNetwork(request))
    else {
        panic!("no network");
    };
    let mut writer = save(&store, &state, 1).await.unwrap();
    let mut rng = StdRng::seed_from_u64(1);
    let mut before = (0, 0, 0);
    for n in 1..=5000_u32 {
        let key = ed25519_dalek::SigningKey::from_bytes(&rng.random());
        let key = MemberKey::new(key.verifying_key().to_bytes()).unwrap();
        let name = format!(
            "ip-172-16-{}-{}-eu-central-1-compute-internal",
            n / 256,
            n % 256
        );
        let address = std::net::IpAddr::from((0xac10_0000 + n).to_be_bytes());
        let applicant = JoinCandidate {
            key,
            labels: fixture::labels(&[("kubernetes.node", &name)]),
            name: NodeName::new(name).unwrap(),
            contact: Contact {
                vteps: [address].into_iter().collect(),
                control: (address, 7790).into(),
                ..fixture::contact(1)
            },
        };
        let blocks = [
            format!("{}/27", std::net::Ipv4Addr::from(0x0a40_0000 + n * 32)),
            format!("fd00:10::{:x}:0/123", n),
        ];
        let claims = blocks.map(|it| Command::ClaimBlock {
            network: vni,
            node: key.id(),
            block: it.parse().unwrap(),
        });
        let token = fixture::worker_token_hash(1);
        for command in [Command::Join { token, applicant }]
            .into_iter()
            .chain(claims)
        {
            if writer.saved.head.is_snapshot_due() {
                writer
                    .write_snapshot(&store, &state, &mut rng)
                    .await
                    .unwrap();
            }
            let version = state.cluster().unwrap().version();
            writer
                .append(&store, version, (now(1), command.clone()))
                .await
                .unwrap();
            // The leader checks for a takeover before it commits a join or a lease.
            store.read_intent_log().await.unwrap();
            state.apply(now(1), command).unwrap();
        }
        if [100, 4000, 5000].contains(&n) {
            let contents = store.0.lock();
            let joins = (n - before.0) as usize;
            let (requests, bytes) = (
                contents.requests - before.1,
                contents.written_bytes - before.2,
            );
            println!(
                "up to {n} nodes: {:.2} requests and {} bytes per join; the snapshot has {} bytes",
                requests as f64 / joins as f64,
                bytes / joins,
                state.encode().len()
            );
            assert!(requests < 7 * joins && bytes < 100_000 * joins);
            before = (n, contents.requests, contents.written_bytes);
        }
    }
    assert!(store.0.lock().largest_object < 1024 * 1024);
    assert!(store.state().await == Some(state));
}
