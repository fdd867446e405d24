//! Keeps the node's cluster view, and its own entry in the member list, in sync with the managers.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use overlay_core::{
    cluster::names::SoftwareVersion,
    diagnostic::{Message, ProblemCode},
    replicated::{
        command::Command,
        view::{ClusterView, ViewUpdate, ViewUpdateError},
    },
    time::Timestamp,
};
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{sleep, timeout},
};

use super::{
    action_queues::ActionQueues,
    machine::SharedMachine,
    reporter::Reporter,
    upstream::{PUT_OUT, RETRY, Upstream, UpstreamError},
};

/// The shortest time between two pulls that hints in gossip cause, because a hint may be false.
const HINTS: Duration = Duration::from_millis(500);

/// Fetches view updates from the managers and applies them to the state machine.
pub(super) struct ViewSync {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    /// Held while a task pulls the view, so that only one does at a time.
    pulling: AsyncMutex<()>,
    /// When a manager last answered.
    managers_heard: Mutex<Option<Timestamp>>,
}

impl ViewSync {
    pub fn new(
        machine: Arc<SharedMachine>,
        upstream: Arc<Upstream>,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
    ) -> Self {
        Self {
            machine,
            upstream,
            queues,
            reporter,
            pulling: AsyncMutex::default(),
            managers_heard: Mutex::default(),
        }
    }

    /// Pulls the changes of the view, and returns when this node has them. Tasks that ask for them at the same time share
    /// one answer.
    pub async fn pull_view(&self) -> Result<(), UpstreamError> {
        let before = self.machine.view().version;
        let _one = self.pulling.lock().await;
        let have = self.machine.view().version;
        if have != before {
            return Ok(());
        }
        self.seek_managers();
        let update = self.upstream.pull_view(Some(have)).await;
        self.updated(update).await
    }

    /// Takes an update from the managers, and pulls the whole view if a delta does not fit.
    async fn updated(
        &self,
        update: Result<ViewUpdate, UpstreamError>,
    ) -> Result<(), UpstreamError> {
        let update = match update {
            Ok(update) => update,
            Err(error) => {
                if let UpstreamError::Removed(reason) = &error {
                    self.machine.on_eviction(reason.clone());
                }
                return Err(error);
            }
        };
        let time = self.reporter.time();
        *self.managers_heard() = Some(time);
        let taken = match self.take(update) {
            Err(ViewUpdateError::Gap { .. }) => self.take(self.upstream.pull_view(None).await?),
            taken => taken,
        };
        taken.map_err(|error| {
            // This manager lags or belongs to another cluster.
            self.upstream.turn_away();
            UpstreamError::Update(error)
        })
    }

    fn take(&self, update: ViewUpdate) -> Result<(), ViewUpdateError> {
        let have = self.machine.view().version;
        let offered = match &update {
            ViewUpdate::Full(view) => view.version,
            ViewUpdate::Delta(delta) => delta.to,
        };
        // Nothing has changed, or another answer came first.
        if offered == have {
            return Ok(());
        }
        self.machine
            .with(|member, now, rng| member.update_view(update, now, rng))
    }

    /// Looks in gossip for managers that are not where the view says.
    fn seek_managers(&self) {
        let moved = self
            .machine
            .look(|member| member.moved_managers().collect());
        self.upstream.try_also(moved);
    }

    /// Whether a view that `matches_filters` comes soon.
    pub async fn comes(&self, is_wanted: impl Fn(&ClusterView) -> bool) -> bool {
        // The manager that answers may lag behind the one that decided.
        for wait in [0, 50, 200, 1000, 2000] {
            let mut views = self.machine.views();
            let wait = Duration::from_millis(wait);
            // The result holds a read lock, which must not be held while waiting.
            let comes = timeout(wait, views.wait_for(|view| is_wanted(view)))
                .await
                .is_ok_and(|seen| seen.is_ok());
            if comes {
                return true;
            }
            if self.pull_view().await.is_err() {
                return false;
            }
        }
        is_wanted(&self.machine.view())
    }

    /// Requests each change of the view as soon as there is one.
    pub(super) async fn follow_view(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let have = self.machine.view().version;
            let update = self.upstream.watch_view(have).await;
            match self.updated(update).await {
                Ok(()) => {
                    retry.reset();
                    self.reporter
                        .problem(ProblemCode::MANAGERS_UNREACHABLE, None);
                }
                Err(UpstreamError::Removed(_)) => sleep(PUT_OUT).await,
                Err(error) => {
                    // A few failures are no problem yet, because managers restart and others
                    // answer.
                    if retry.failures() > 2 {
                        self.reporter.problem(
                            ProblemCode::MANAGERS_UNREACHABLE,
                            Some(Message::from_display(&error)),
                        );
                    }
                    tracing::debug!(%error, "failed to watch for cluster state updates");
                    self.seek_managers();
                    sleep(retry.next_delay()).await;
                }
            }
        }
    }

    /// Pulls the view when gossip hints at a newer one.
    pub(super) async fn follow_hints(self: Arc<Self>) {
        loop {
            self.queues.pull_requested.notified().await;
            if let Err(error) = self.pull_view().await {
                tracing::debug!(%error, "failed to fetch the cluster state");
            }
            sleep(HINTS).await;
        }
    }

    /// Writes to the log which release this node runs, if it changed.
    pub(super) async fn tell_release(self: Arc<Self>) {
        let mut views = self.machine.views();
        let mut retry = RETRY;
        loop {
            let own = {
                let view = views.borrow_and_update();
                let own = view.peers.get(&view.node);
                own.map(|peer| (view.node, peer.contact.clone()))
            };
            if let Some((node, mut contact)) = own
                && let Ok(software) = SoftwareVersion::new(env!("CARGO_PKG_VERSION"))
                && contact.software != software
            {
                contact.software = software;
                if let Err(error) = self
                    .upstream
                    .propose(Command::SetContact { node, contact })
                    .await
                {
                    tracing::debug!(%error, "failed to report this node's release to the managers; retrying");
                    sleep(retry.next_delay()).await;
                    continue;
                }
                retry.reset();
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the time of the last response from a manager.
    pub fn last_response(&self) -> Option<Timestamp> {
        *self.managers_heard()
    }

    fn managers_heard(&self) -> MutexGuard<'_, Option<Timestamp>> {
        self.managers_heard
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
