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
    database::{Database, Sync},
    error::StoreError,
    machine::Stored,
    seal::{Seal, SealedValue},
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
    let used = database.get::<Vote>(SealedValue::Vote)?.is_some()
        || database.get::<LogId>(SealedValue::Purged)?.is_some();
    if used {
        return Err(StoreError::NotEmpty {
            path: path.to_owned(),
        });
    }
    let last = LogId::new(CommittedLeaderId::new(1, id), 1);
    let managers =
        openraft::Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]));
    let snapshot = Stored {
        meta: SnapshotMeta {
            last_log_id: Some(last),
            last_membership: Membership::new(Some(last), managers),
            snapshot_id: last.to_string(),
        },
        state: backup.encode(),
    };
    let changes = vec![
        database.put(SealedValue::Snapshot, &snapshot)?,
        database.put(SealedValue::Purged, &last)?,
        database.put(SealedValue::Committed, &Some(last))?,
        database.put(SealedValue::Vote, &Vote::new_committed(1, id))?,
    ];
    database.change(changes, Sync::Now).await
}
