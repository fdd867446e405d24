//! Creates a manager's Raft store from a backup of the cluster state.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use openraft::{BasicNode, CommittedLeaderId};
use overlay_cluster::replicated::state::LogState;

use super::{
    LogId, Membership, SnapshotMeta, Vote,
    database::{Database, StoreChange, SyncMode},
    error::StoreError,
    machine::StoredSnapshot,
    seal::{Seal, ValueName},
};

/// Creates a Raft store at `path` from `backup`. The only voter is the manager with Raft ID `id`
/// and address `node`, and further managers can be promoted afterwards. Unless `backup` already has a
/// new incarnation, the next command must be `Restore`.
///
/// The backup is stored as a snapshot, and the first log entry is marked as purged. That forces
/// openraft to send the snapshot to managers that are promoted later, which is the only way for
/// them to get this state.
pub async fn restore(
    path: &Path,
    seal: Arc<dyn Seal>,
    id: u64,
    node: BasicNode,
    backup: &LogState,
) -> Result<(), StoreError> {
    let database = Arc::new(Database::open(path, seal)?);
    let used = database.get::<Vote>(ValueName::Vote)?.is_some()
        || database.get::<LogId>(ValueName::Purged)?.is_some();
    if used {
        return Err(StoreError::NotEmpty {
            path: path.to_owned(),
        });
    }
    let last = LogId::new(CommittedLeaderId::new(1, id), 1);
    let managers =
        openraft::Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]));
    let snapshot = StoredSnapshot {
        meta: SnapshotMeta {
            last_log_id: Some(last),
            last_membership: Membership::new(Some(last), managers),
            snapshot_id: last.to_string(),
        },
        state: backup.encode(),
    };
    let changes = vec![
        StoreChange::put(ValueName::Snapshot, &snapshot),
        StoreChange::put(ValueName::Purged, &last),
        StoreChange::put(ValueName::Committed, &Some(last)),
        StoreChange::put(ValueName::Vote, &Vote::new_committed(1, id)),
    ];
    database.commit(changes, SyncMode::Immediate).await
}
