//! Keeps one long poll to the manager open for each fake node, as every agent does.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_cluster::replicated::view::ViewVersion;
use serde_json::json;
use tokio::{
    runtime::Builder,
    sync::{Semaphore, mpsc},
    time::sleep,
};

use super::{Bench, MANAGER, credentials::Credentials, report::Columns, undecoded::Connection};

/// Maximum number of concurrent handshakes. The manager limits them per source address, and all
/// fake nodes have the same one.
const MAX_HANDSHAKES: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A thread that runs the long polls until the last clone of this value is dropped.
#[derive(Clone)]
pub struct Watchers {
    added: mpsc::UnboundedSender<(Credentials, ViewVersion)>,
    shared: Arc<Shared>,
}

struct Shared {
    handshakes: Semaphore,
    connections: AtomicU64,
    full_views: AtomicU64,
    deltas: AtomicU64,
    bytes: AtomicU64,
    failures: AtomicU64,
}

impl Watchers {
    pub fn start(bench: &Bench<'_>) -> Result<Self> {
        overlay_environment::file_limit::raise().context("raise the limit of open files")?;
        let (added, mut receiver) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            handshakes: Semaphore::new(MAX_HANDSHAKES),
            connections: AtomicU64::default(),
            full_views: AtomicU64::default(),
            deltas: AtomicU64::default(),
            bytes: AtomicU64::default(),
            failures: AtomicU64::default(),
        });
        let watchers = Self {
            added,
            shared: shared.clone(),
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        bench.cluster.lab.node(MANAGER)?.netns.spawn(move || {
            runtime.block_on(async {
                while let Some((credentials, have)) = receiver.recv().await {
                    tokio::spawn(shared.clone().watch(credentials, have));
                }
            });
        })?;
        Ok(watchers)
    }

    pub fn add(&self, credentials: Credentials, have: ViewVersion) -> Result<()> {
        let sent = self.added.send((credentials, have)).ok();
        sent.context("the thread of the long polls has ended")
    }

    /// Returns the number of open connections, and the totals since the previous call.
    pub fn take_columns(&self) -> Columns {
        let shared = &self.shared;
        let take = |counter: &AtomicU64| json!(counter.swap(0, Relaxed));
        vec![
            ("watch_connections", json!(shared.connections.load(Relaxed))),
            ("watch_full_views", take(&shared.full_views)),
            ("watch_deltas", take(&shared.deltas)),
            ("watch_bytes", take(&shared.bytes)),
            ("watch_failures", take(&shared.failures)),
        ]
    }
}

impl Shared {
    async fn watch(self: Arc<Self>, credentials: Credentials, mut have: ViewVersion) {
        loop {
            let permit = self.handshakes.acquire().await;
            let connection = Connection::to_manager(&credentials).await;
            drop(permit);
            if let Ok(mut connection) = connection {
                self.connections.fetch_add(1, Relaxed);
                while let Ok(update) = connection.watch_view(have).await {
                    have = update.version;
                    self.bytes.fetch_add(update.bytes as u64, Relaxed);
                    match update.is_full {
                        true => self.full_views.fetch_add(1, Relaxed),
                        false => self.deltas.fetch_add(1, Relaxed),
                    };
                }
                self.connections.fetch_sub(1, Relaxed);
            }
            self.failures.fetch_add(1, Relaxed);
            sleep(RETRY_DELAY).await;
        }
    }
}
