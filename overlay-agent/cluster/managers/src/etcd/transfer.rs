//! Copies a whole cluster state into etcd or out of it.

use overlay_cluster::{
    id::ClusterId,
    replicated::{
        state::LogState,
        store::{
            EtcdLocation, StoreRow,
            format::{Head, SealedHead},
            key::{ClusterKey, Recipient, StoreKey, WrappedKey},
        },
    },
};
use overlay_primitives::diagnostic::{Message, REMEDY};

use super::{EtcdLog, Fault, key_file, storage::Storage, write};
use crate::{ManagerSetup, voters};

/// How often [`read_state`] starts again because running managers replaced the snapshot.
const READ_ATTEMPTS: u32 = 3;

pub(super) fn stored_key(head: &[u8]) -> Option<WrappedKey> {
    SealedHead::parse(head).ok().map(|head| head.key)
}

/// Returns the head at `location`. Fails unless it is absent or belongs to `cluster`.
async fn own_head(
    storage: &Storage,
    location: &EtcdLocation,
    cluster: Option<ClusterId>,
) -> Result<Option<Vec<u8>>, Message> {
    let head = storage.root().await.map_err(Fault::from)?.head;
    match head.as_deref().map(stored_key) {
        None => Ok(None),
        Some(Some(key)) if Some(key.cluster) == cluster => Ok(head),
        Some(_) => Err(Message::from_display(&format_args!(
            "the prefix {prefix} in etcd already holds another cluster's state{REMEDY}choose \
             another prefix with `--store-prefix`, or delete the keys that start with `{prefix}/.`",
            prefix = location.prefix
        ))),
    }
}

/// Checks that this host can write to `location`, and that no cluster except `cluster` uses it.
pub async fn check_target(
    location: &EtcdLocation,
    cluster: Option<ClusterId>,
) -> Result<(), Message> {
    let storage = Storage::new(location);
    own_head(&storage, location, cluster).await?;
    storage.probe(None).await.map_err(Fault::from)?;
    Ok(())
}

/// Reads the cluster state at `location` with the operator's key, for a restore.
pub async fn read_state(location: &EtcdLocation, key: &ClusterKey) -> Result<LogState, Message> {
    let storage = Storage::new(location);
    let mut damage = String::new();
    for _ in 0..READ_ATTEMPTS {
        let Some(raw) = storage.root().await.map_err(Fault::from)?.head else {
            return Err(Message::from_display(&format_args!(
                "{location} holds no cluster state{REMEDY}check `--store-prefix`, or restore a \
                 snapshot of etcd first"
            )));
        };
        let read = async {
            let sealed = SealedHead::parse(&raw)?;
            let key = key.unwrap(&sealed.key).ok_or(Fault::KeyMissing)?;
            storage.load(&key, &sealed.open(&key)?).await
        };
        match read.await {
            Err(Fault::RolledBack(reason)) => damage = reason,
            Err(Fault::KeyMissing) => {
                return Err(Message::from_display(&format_args!(
                    "the cluster key is wrong for the state in etcd{REMEDY}use the cluster key \
                     that was current when that state was written"
                )));
            }
            result => return Ok(result?),
        }
    }
    Err(Message::from_display(&format_args!(
        "the cluster state in etcd is damaged: {damage}{REMEDY}restore another snapshot of etcd, \
         or a backup file"
    )))
}

/// Writes `state` to `location`. A state from another etcd keeps the store key of `source`. A state
/// from Raft gets a new store key, for the cluster key of `recipient`.
pub(crate) async fn copy_state(
    setup: &ManagerSetup,
    source: Option<&EtcdLog>,
    location: &EtcdLocation,
    state: LogState,
    recipient: Recipient,
) -> Result<(), Message> {
    let cluster = state.cluster().ok_or(Fault::Unconfirmed)?;
    let storage = Storage::new(location);
    let old = own_head(&storage, location, Some(cluster.id())).await?;
    let key = match source.and_then(EtcdLog::current) {
        Some(current) => current.key.clone(),
        None => {
            let previous = old.as_deref().and_then(stored_key);
            // The stored generation is not authenticated, so it must not exhaust the counter.
            let generation = previous.map_or(0, |it| it.generation.min(u32::MAX.into())) + 1;
            let key =
                StoreKey::generate(cluster.id(), generation, recipient, &mut write::rng(setup)?);
            key_file::write(setup, std::slice::from_ref(&key))?;
            key
        }
    };
    let head = Head {
        moves: StoreRow::of(&state).moves,
        key_holders: voters::eligible_managers(cluster).into_keys().collect(),
        ..Head::default()
    };
    write::write_snapshot(setup, &storage, old.as_deref(), (head, key), state).await?;
    Ok(())
}

impl EtcdLog {
    /// Returns whether `location` is this log's etcd and prefix under other settings.
    pub(crate) async fn is_at(&self, location: &EtcdLocation) -> Result<bool, Fault> {
        Ok(Storage::new(location).probe(Some(&self.storage)).await?)
    }
}
