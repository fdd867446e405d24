//! Reads and writes the keys of one cluster in etcd.
//!
//! | Key | Value |
//! |---|---|
//! | `PREFIX/.head` | The [`Head`] |
//! | `PREFIX/.leader` | The leader's node index, on a lease |
//! | `PREFIX/.log/INDEX` | A log entry |
//! | `PREFIX/.snapshot/ID/NUMBER` | A chunk of the snapshot |
//!
//! Every write of the state is conditional on the head's value. Consistency therefore depends
//! neither on the lease nor on etcd's revisions, which a restore of etcd resets.

use std::time::Duration;

use overlay_cluster::replicated::{
    state::LogState,
    store::{
        EtcdLocation,
        format::{Batch, Head, Position},
        key::StoreKey,
    },
};
use overlay_etcd::{Condition, EtcdClient, EtcdError, KeyValue, LeaseId, Operation, Watch};
use tokio::time::{Instant, sleep};

use super::Fault;

/// Maximum number of values in one response. It keeps a response below 16 MiB.
const PAGE: u32 = 16;
/// How long a write is repeated while its outcome is unknown, for example during an etcd election.
const WRITE_TIMEOUT: Duration = Duration::from_secs(7);
const RETRY_DELAY: Duration = Duration::from_millis(100);

const HEAD: &str = "head";
const LEADER: &str = "leader";
const PROBE: &str = "probe";

/// The head and the leader's key, from one linearizable read.
pub(super) struct Root {
    pub head: Option<Vec<u8>>,
    pub leader: Option<KeyValue>,
}

#[derive(Clone)]
pub(super) struct Storage {
    pub client: EtcdClient,
    prefix: String,
}

fn put(key: Vec<u8>, value: Vec<u8>) -> Operation {
    let lease = LeaseId::default();
    Operation::Put { key, value, lease }
}

fn value_is(key: Vec<u8>, value: Option<&[u8]>) -> Condition {
    match value {
        Some(value) => Condition::ValueIs(key, value.to_vec()),
        None => Condition::Absent(key),
    }
}

impl Storage {
    pub fn new(location: &EtcdLocation) -> Self {
        Self {
            client: EtcdClient::new(location),
            prefix: location.prefix.clone(),
        }
    }

    fn key(&self, name: &str) -> Vec<u8> {
        format!("{}/.{name}", self.prefix).into_bytes()
    }

    fn entry_key(&self, index: u64) -> Vec<u8> {
        self.key(&format!("log/{index:020}"))
    }

    fn chunk_key(&self, snapshot: u64, number: u64) -> Vec<u8> {
        self.key(&format!("snapshot/{snapshot:016x}/{number:06}"))
    }

    /// Deletes the keys in `[start, end)`. The character `0` follows `/`, so it ends a directory.
    fn delete(&self, start: &str, end: &str) -> Operation {
        let (start, end) = (self.key(start), self.key(end));
        Operation::Delete { start, end }
    }

    pub async fn root(&self) -> Result<Root, EtcdError> {
        let (start, end) = (self.key(HEAD), self.key("leader0"));
        let found = self.client.range(&start, &end, PAGE).await?;
        let find = |name| found.iter().find(|it| it.key == self.key(name)).cloned();
        Ok(Root {
            head: find(HEAD).map(|it| it.value),
            leader: find(LEADER),
        })
    }

    pub async fn watch_root(&self) -> Result<Watch, EtcdError> {
        self.client
            .watch(&self.key(HEAD), &self.key("leader0"))
            .await
    }

    /// Reads at most `count` values from `[start, end)`.
    async fn values(
        &self,
        mut start: Vec<u8>,
        end: Vec<u8>,
        count: u64,
    ) -> Result<Vec<Vec<u8>>, EtcdError> {
        let mut values = Vec::new();
        while (values.len() as u64) < count {
            let page = self.client.range(&start, &end, PAGE).await?;
            let Some(last) = page.last() else { break };
            start = [last.key.as_slice(), &[0]].concat();
            values.extend(page.into_iter().map(|it| it.value));
        }
        Ok(values)
    }

    /// Reads the commands that lead from `from` to `head`.
    pub async fn commands(
        &self,
        key: &StoreKey,
        head: &Head,
        from: Position,
    ) -> Result<Batch, Fault> {
        let (start, end) = (
            self.entry_key(from.index + 1),
            self.entry_key(head.last.index + 1),
        );
        let count = head.last.index.saturating_sub(from.index);
        Ok(head.open_entries(key, from, &self.values(start, end, count).await?)?)
    }

    /// Reads the whole state that `head` describes.
    pub async fn load(&self, key: &StoreKey, head: &Head) -> Result<LogState, Fault> {
        let (id, count) = (head.snapshot.id, head.snapshot.chunks.index);
        let chunks = self.values(self.chunk_key(id, 0), self.chunk_key(id, count), count);
        let mut state = head.open_snapshot(key, &chunks.await?)?;
        for (at, command) in self.commands(key, head, head.snapshot.position).await? {
            // The log also contains the commands that the state machine rejects.
            let _rejected = state.apply(at, command);
        }
        Ok(state)
    }

    /// Replaces the head `old` with `new`, and stores `entry` under its index.
    pub async fn append(
        &self,
        old: &[u8],
        new: &[u8],
        entry: Option<(u64, Vec<u8>)>,
    ) -> Result<(), Fault> {
        let entry = entry.map(|(index, value)| put(self.entry_key(index), value));
        self.swap_head(Some(old), new, entry.into_iter().collect())
            .await
    }

    /// Writes the chunks of snapshot `id`. Then replaces the head `old` with `new`, and deletes the
    /// log and all other snapshots.
    pub async fn replace(
        &self,
        old: Option<&[u8]>,
        new: &[u8],
        id: u64,
        chunks: Vec<Vec<u8>>,
    ) -> Result<(), Fault> {
        let (first, end) = (
            format!("snapshot/{id:016x}/"),
            format!("snapshot/{id:016x}0"),
        );
        let unchanged = [value_is(self.key(HEAD), old)];
        for (chunk, number) in chunks.into_iter().zip(0..) {
            let chunk = [put(self.chunk_key(id, number), chunk)];
            let written = self.client.txn(&unchanged, &chunk).await;
            if written != Ok(true) {
                // Free the space now, because a retry writes other keys. The next snapshot deletes
                // whatever remains.
                let _ = self.client.txn(&[], &[self.delete(&first, &end)]).await;
                return Err(written.map_or_else(Fault::Etcd, |_| Fault::Conflict));
            }
        }
        let cleanup = vec![
            self.delete("log/", "log0"),
            self.delete("snapshot/", &first),
            self.delete(&end, "snapshot0"),
        ];
        self.swap_head(old, new, cleanup).await
    }

    /// Repeats the swap while its outcome is unknown. That is safe, because every head is unique.
    async fn swap_head(
        &self,
        old: Option<&[u8]>,
        new: &[u8],
        mut operations: Vec<Operation>,
    ) -> Result<(), Fault> {
        operations.push(put(self.key(HEAD), new.to_vec()));
        let unchanged = [value_is(self.key(HEAD), old)];
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut unknown = None;
        loop {
            let failure = match self.client.txn(&unchanged, &operations).await {
                Ok(true) => return Ok(()),
                Ok(false) if unknown.is_none() => return Err(Fault::Conflict),
                Ok(false) => None,
                Err(error) => Some(error),
            };
            if let Some(EtcdError::OutcomeUnknown(_)) = failure {
                unknown.clone_from(&failure);
            }
            // etcd can report that it is full after it has applied the transaction.
            if unknown.is_some() || failure == Some(EtcdError::NoSpace) {
                match self.root().await.map(|root| root.head) {
                    Ok(head) if head.as_deref() == Some(new) => return Ok(()),
                    Ok(head) if head.as_deref() == old => {}
                    // Another manager may have built on this write.
                    Ok(_) => {
                        let cause = "another manager changed the state meanwhile".to_owned();
                        return Err(EtcdError::OutcomeUnknown(cause).into());
                    }
                    Err(error) => {
                        unknown.get_or_insert(EtcdError::OutcomeUnknown(error.to_string()));
                    }
                }
            }
            let is_temporary = matches!(
                failure,
                None | Some(EtcdError::Unavailable(_) | EtcdError::OutcomeUnknown(_))
            );
            if !is_temporary || Instant::now() >= deadline {
                return Err(unknown.or(failure).map_or(Fault::Conflict, Fault::Etcd));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes `manager` the leader in place of `previous`. Returns whether it did.
    pub async fn claim_leadership(
        &self,
        previous: Option<&KeyValue>,
        manager: u64,
        lease: LeaseId,
    ) -> Result<bool, EtcdError> {
        let unchanged = value_is(self.key(LEADER), previous.map(|it| it.value.as_slice()));
        let (key, value) = (self.key(LEADER), manager.to_string().into_bytes());
        self.client
            .txn(&[unchanged], &[Operation::Put { key, value, lease }])
            .await
    }

    /// Checks that this storage accepts writes. Returns whether `other` sees them, and is therefore
    /// the same storage.
    pub async fn probe(&self, other: Option<&Self>) -> Result<bool, EtcdError> {
        let value = rand::random::<[u8; 16]>().to_vec();
        self.client
            .txn(&[], &[put(self.key(PROBE), value.clone())])
            .await?;
        let seen = match other {
            Some(other) => other.client.range(&other.key(PROBE), &[], 1).await,
            None => Ok(Vec::new()),
        };
        self.client
            .txn(&[], &[self.delete(PROBE, "probe0")])
            .await?;
        Ok(seen?.iter().any(|it| it.value == value))
    }
}
