//! Keeps the node's cluster view, and its own entry in the member list, in sync with the managers.

use std::{sync::Arc, time::Duration};

use overlay_cluster::{
    names::SoftwareVersion,
    replicated::{
        command::Command,
        view::{ClusterView, ViewUpdate, ViewUpdateError},
    },
};
use overlay_primitives::{
    diagnostic::{Message, ProblemCode},
    time::Timestamp,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::{sleep, timeout},
};

use super::{
    freshness::PollHistory,
    upstream::{EVICTED_RETRY_DELAY, RETRY_BACKOFF, Upstream, UpstreamError},
};
use crate::{action_queues::ActionQueues, machine::SharedMachine, status::reporter::Reporter};

/// Minimum interval between view fetches that gossip hints trigger. The rate is limited because a
/// hint may be false.
const MIN_HINT_PULL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay between a long poll that ended without a quorum and the next one.
const NO_QUORUM_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of further fetches after an update that does not start at this node's version.
const MAX_GAP_RETRIES: usize = 3;

/// Fetches view updates from the managers and applies them to the state machine.
pub(crate) struct ViewSync {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    /// Serializes calls to [`Self::pull_view`].
    pull_lock: AsyncMutex<()>,
    /// The time of the last view update received from a manager.
    managers_last_seen: Mutex<Option<Timestamp>>,
    /// Notified when a manager offers a state that lacks changes of this node's view.
    pub update_rejected: Notify,
    pub polls: Mutex<PollHistory>,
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
            pull_lock: AsyncMutex::default(),
            managers_last_seen: Mutex::default(),
            update_rejected: Notify::new(),
            polls: Mutex::default(),
        }
    }

    /// Fetches and applies the latest changes to the view. Skips the request if the view changed
    /// while this task waited for another fetch to finish.
    pub async fn pull_view(&self) -> Result<(), UpstreamError> {
        let before = self.machine.view().version;
        let _guard = self.pull_lock.lock().await;
        let have = self.machine.view().version;
        if have != before {
            return Ok(());
        }
        self.locate_moved_managers();
        let update = self.upstream.pull_view(Some(have)).await;
        self.handle_update(update).await
    }

    /// Applies a view update from the managers. Fetches another update if a delta does not start at
    /// this node's version.
    async fn handle_update(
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
        let time = self.reporter.wall_time();
        *self.managers_last_seen.lock() = Some(time);
        let before = self.machine.view().version;
        let mut result = self.apply_update(update);
        // A gap means that another request has overtaken this one, which is common while a manager
        // is busy.
        for _ in 0..MAX_GAP_RETRIES {
            let Err(ViewUpdateError::Gap { known, .. }) = result else {
                break;
            };
            result = self.apply_update(self.upstream.pull_view(Some(known)).await?);
        }
        match result {
            // The requests that overtook the retries have delivered a newer view.
            Err(ViewUpdateError::Gap { known, .. }) if known > before => return Ok(()),
            Err(ViewUpdateError::Stale { .. } | ViewUpdateError::Forked) => {
                self.update_rejected.notify_one()
            }
            _ => {}
        }
        result.map_err(|error| {
            // The manager is lagging or belongs to another cluster, so use a different manager next
            // time.
            self.upstream.rotate_managers();
            UpstreamError::Update(error)
        })
    }

    pub(crate) fn apply_update(&self, update: ViewUpdate) -> Result<(), ViewUpdateError> {
        let (view, offered) = (self.machine.view(), update.version());
        // Either nothing has changed, or a concurrent request has already delivered this version.
        if offered == view.version {
            return match view.check_history(&update) {
                Err(ViewUpdateError::Gap { .. }) => Ok(()),
                result => result,
            };
        }
        self.machine
            .update(|machine, now, rng| machine.update_view(update, now, rng))
    }

    /// Finds the managers whose address in gossip differs from their address in the view, and
    /// passes them to [`Upstream`].
    fn locate_moved_managers(&self) {
        let moved = self
            .machine
            .read(|machine| machine.reachability().moved_managers().collect());
        self.upstream.set_moved_managers(moved);
    }

    /// Waits a few seconds for a view that satisfies the predicate, fetching updates in the
    /// meantime. Returns whether such a view arrived.
    pub async fn wait_for_view(&self, predicate: impl Fn(&ClusterView) -> bool) -> bool {
        // Fetch several times, because the responding manager may lag behind the leader.
        for wait in [0, 50, 200, 1000, 2000] {
            let mut views = self.machine.subscribe_views();
            let wait = Duration::from_millis(wait);
            // Reduce the result to a `bool` immediately: it holds a read lock that must not be held
            // across an await.
            let arrived = timeout(wait, views.wait_for(|view| predicate(view)))
                .await
                .is_ok_and(|seen| seen.is_ok());
            if arrived {
                return true;
            }
            if self.pull_view().await.is_err() {
                return false;
            }
        }
        predicate(&self.machine.view())
    }

    /// Long-polls the managers and applies each view update, until the node stops.
    pub(crate) async fn watch_view(self: Arc<Self>) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let have = self.machine.view().version;
            let update = self.upstream.watch_view(have).await;
            let result = match update {
                // The manager is reachable, but only another one can have newer changes.
                Err(UpstreamError::NoQuorum) => {
                    *self.managers_last_seen.lock() = Some(self.reporter.wall_time());
                    self.polls.lock().record_missing_quorum();
                    self.upstream.rotate_managers();
                    sleep(NO_QUORUM_DELAY).await;
                    Ok(())
                }
                update => {
                    let result = self.handle_update(update).await;
                    match result {
                        Ok(()) => self.polls.lock().record_success(self.machine.clock.now()),
                        Err(_) => self.polls.lock().record_failure(),
                    }
                    result
                }
            };
            match result {
                Ok(()) => {
                    backoff.reset();
                    self.reporter
                        .set_problem(ProblemCode::MANAGERS_UNREACHABLE, None);
                    self.reporter
                        .set_problem(ProblemCode::MANAGER_STATE_OUTDATED, None);
                }
                Err(UpstreamError::Update(error @ ViewUpdateError::Forked)) => {
                    let message = Message::from_display(&error);
                    self.reporter
                        .set_problem(ProblemCode::MANAGER_STATE_OUTDATED, Some(message));
                    self.reporter
                        .set_problem(ProblemCode::MANAGERS_UNREACHABLE, None);
                    sleep(backoff.next_delay()).await;
                }
                Err(UpstreamError::Removed(_)) => sleep(EVICTED_RETRY_DELAY).await,
                Err(error) => {
                    // Report a problem only after repeated failures, because a manager may just be
                    // restarting.
                    if backoff.failures() > 2 {
                        self.reporter.set_problem(
                            ProblemCode::MANAGERS_UNREACHABLE,
                            Some(Message::from_display(&error)),
                        );
                    }
                    tracing::debug!(%error, "failed to watch for cluster state updates");
                    self.locate_moved_managers();
                    self.upstream.wait_before_retry(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Fetches the view whenever gossip indicates that a newer version exists.
    pub(crate) async fn pull_view_on_hints(self: Arc<Self>) {
        loop {
            self.queues.pull_requested.notified().await;
            if let Err(error) = self.pull_view().await {
                tracing::debug!(%error, "failed to fetch the cluster state");
            }
            sleep(MIN_HINT_PULL_INTERVAL).await;
        }
    }

    /// Updates this node's software version in the member list whenever the recorded version
    /// differs from the running one.
    pub(crate) async fn report_release(self: Arc<Self>) {
        let mut views = self.machine.subscribe_views();
        let mut backoff = RETRY_BACKOFF;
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
                    sleep(backoff.next_delay()).await;
                    continue;
                }
                backoff.reset();
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the time since the last response from a manager, or else since the node started.
    pub fn time_without_response(&self) -> Duration {
        match self.last_response() {
            Some(time) => self.reporter.wall_time().since(time),
            None => self.machine.clock.now().since_start(),
        }
    }

    /// Returns the time of the last response from a manager.
    pub fn last_response(&self) -> Option<Timestamp> {
        *self.managers_last_seen.lock()
    }
}
