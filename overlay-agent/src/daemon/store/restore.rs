//! Creates a store from a backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use openraft::{BasicNode, CommittedLeaderId};
use overlay_core::replicated::state::LogState;

use super::{
    LogId, Membership, SnapshotMeta, Vote,
    database::{Database, SyncMode},
    error::StoreError,
    machine::StoredSnapshot,
    seal::{Seal, ValueName},
};

/// Creates the store of manager `id` at `node` from a backup, which is an encoded [`LogState`].
/// This manager is then the only one, and others can be promoted again. Its next command must be
/// `Restore`, which advances the incarnation.
///
/// The backup becomes the snapshot of a log whose first entry is purged, because a manager that is
/// promoted later can get this state only as a snapshot.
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
        database.prepare_put(ValueName::Snapshot, &snapshot)?,
        database.prepare_put(ValueName::Purged, &last)?,
        database.prepare_put(ValueName::Committed, &Some(last))?,
        database.prepare_put(ValueName::Vote, &Vote::new_committed(1, id))?,
    ];
    database.commit(changes, SyncMode::Immediate).await
}
