//! The bounded queues between the state machine and the tasks that carry out its actions.

use std::sync::Arc;

use overlay_cluster::id::Generation;
use overlay_key_rotation::RotationDigest;
use overlay_paths::traversal::{OutgoingProbe, StoredRoutes};
use overlay_reconciler::PendingChanges;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{
    gossip::{calls::PeerCallQueue, outbox::Outbox},
    paths::lookups::LookupQueues,
};

/// The queues for the state machine's actions. Adding to them never blocks, because actions are
/// queued while the state machine is locked.
pub(super) struct ActionQueues {
    pub outbox: Arc<Outbox>,
    pub calls: Arc<PeerCallQueue>,
    pub changes: Arc<PendingChanges>,
    pending: Mutex<PendingActions>,
    pub pull_requested: Notify,
    pub secrets_requested: Notify,
    /// Notified when the sealed secrets on disk may be outdated.
    pub secrets_changed: Notify,
    pub report_requested: Notify,
    pub generation_changed: Notify,
    /// Notified when a manager reports that it has removed this node.
    pub evicted: Notify,
    pub routes_changed: Notify,
    pub probes_queued: Notify,
    pub lookups: LookupQueues,
}

impl ActionQueues {
    pub fn new(
        outbox: Arc<Outbox>,
        calls: Arc<PeerCallQueue>,
        changes: Arc<PendingChanges>,
    ) -> Self {
        Self {
            outbox,
            calls,
            changes,
            pending: Mutex::default(),
            pull_requested: Notify::default(),
            secrets_requested: Notify::default(),
            secrets_changed: Notify::default(),
            report_requested: Notify::default(),
            generation_changed: Notify::default(),
            evicted: Notify::default(),
            routes_changed: Notify::default(),
            probes_queued: Notify::default(),
            lookups: LookupQueues::default(),
        }
    }

    pub fn pending(&self) -> MutexGuard<'_, PendingActions> {
        self.pending.lock()
    }
}

/// The arguments of requested actions that no task has completed yet.
#[derive(Default)]
pub(super) struct PendingActions {
    /// The newest key rotation progress report to send to the managers.
    pub digest: Option<RotationDigest>,
    /// The newest generation to write to disk. A generation numbers one run of this node's agent.
    pub generation: Option<Generation>,
    /// The routes that are not on disk yet.
    pub routes: Option<StoredRoutes>,
    /// The route probes that need a temporary port.
    pub probes: Vec<OutgoingProbe>,
}
