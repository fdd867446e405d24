//! Keeps the DNS names on disk, so that a former name stays local across a restart of the agent.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use overlay_dns::{Dns, names::DnsNames};
use overlay_environment::clock;
use overlay_storage::former_names;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

pub(crate) struct DnsNameStore {
    state_dir: PathBuf,
    /// The revision of the names in the file. The lock is held during a write.
    stored_revision: Arc<Mutex<u64>>,
}

impl DnsNameStore {
    pub fn new(state_dir: &Path) -> Self {
        Self {
            state_dir: state_dir.to_owned(),
            stored_revision: Arc::default(),
        }
    }

    /// Replaces the names of `dns` with the stored ones. Call it when the node starts.
    pub fn restore(&self, dns: &Dns) {
        let stored = former_names::read(&self.state_dir).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the former DNS names, so their queries are forwarded");
            Default::default()
        });
        let names = DnsNames::from_stored(stored, clock::now().0);
        *self.stored_revision.lock() = names.revision;
        dns.update(names);
    }

    /// Writes the names if they have changed. A failure is logged, and the next change retries.
    pub async fn save(&self, names: Arc<DnsNames>) {
        let is_stored = |revision: &u64| *revision >= names.revision;
        if self
            .stored_revision
            .try_lock()
            .is_some_and(|it| is_stored(&it))
        {
            return;
        }
        let (state_dir, stored) = (self.state_dir.clone(), Arc::clone(&self.stored_revision));
        let write = move || {
            let mut revision = stored.lock();
            *revision = names.revision;
            former_names::write(&state_dir, &names.to_stored())
        };
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::warn!(%error, "failed to store the DNS names; after a restart, queries for former names may be forwarded");
        }
    }
}
