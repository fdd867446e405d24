//! Makes the kernel hold the data plane that the node desires. This happens on a thread of its own,
//! because network namespaces belong to threads and the steps are system calls that block.

pub mod checks;
pub mod host_data_path;
pub mod installed_sas;
pub mod map_usage;
pub mod pass_times;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use overlay_core::{
    dataplane::{
        desired::{DataPlane, LocalEndpoint},
        path::PathId,
    },
    diagnostic::Message,
    key::rotation::{AdoptedSa, SaUsage, SlotKey, Transmit},
    node::InstalledSa,
};
use overlay_ebpf::abi::{PeerIndex, Vni};
use tokio::sync::{Notify, oneshot, watch};

use self::{checks::DriftEvent, map_usage::MapUsage, pass_times::PassTimes};
use crate::finding::Finding;

/// The name of these events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::daemon::node::applier";

/// How long [`ReconcilerThread::stop`] waits for the thread's last steps.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The SAs of each peer that an earlier agent left in the kernel, with the epoch and slot that it
/// used for sending.
pub type InheritedSas = BTreeMap<PeerIndex, (Vec<AdoptedSa>, Option<Transmit>)>;

/// What the kernel holds after an attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// The newest attempt that this outcome includes; 0 before the first.
    pub attempt: u64,
    pub installed_sas: BTreeSet<InstalledSa>,
    pub local_endpoints: usize,
    pub remote_endpoints: usize,
    /// What differs from the desired data plane, and why.
    pub problems: BTreeSet<Finding>,
    /// Why an endpoint is missing, by its host-side device.
    pub failed_endpoints: BTreeMap<String, Message>,
    /// The host-side devices of endpoints whose network namespace is gone.
    pub missing_netns: BTreeSet<String>,
    /// Processes by which endpoints can be reached whose own name leads there no longer, by host-side device.
    pub moved: BTreeMap<String, u32>,
    /// Why a network carries nothing on this host.
    pub closed: BTreeMap<Vni, Message>,
    /// The paths to peers that can be probed, each with the largest packet of its containers.
    pub paths: BTreeMap<PathId, u32>,
    /// The peers that have no live outbound SA.
    pub keyless_peers: BTreeSet<PeerIndex>,
    /// Of all passes so far.
    pub times: Box<PassTimes>,
    pub maps: Vec<MapUsage>,
}

/// What the reconciler reports to the node.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are outcomes")]
pub enum ReconcilerEvent {
    Outcome(ApplyOutcome),
    /// What other software changed, or what was repaired.
    Drift(DriftEvent),
    /// The usage of outbound and inbound SAs, by slot.
    Usage(BTreeMap<(PeerIndex, SlotKey), SaUsage>),
}

/// The kernel of a node, as [`ReconcilerThread`] drives it. All methods run on that thread.
pub trait DataPath {
    /// Takes over the kernel's objects and returns the SAs that an earlier agent left. The error
    /// tells the operator what to do.
    fn take_over(&mut self) -> impl Future<Output = Result<InheritedSas, Message>>;

    /// Makes the kernel equal to `desired`. It stops between two steps once `changes` is closed.
    fn apply(
        &mut self,
        desired: DataPlane,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> impl Future<Output = ApplyOutcome>;

    /// Returns when [`DataPath::check`] has something to do. The caller may drop the future at any
    /// time.
    fn wait_for_work(&mut self) -> impl Future<Output = ()>;

    /// Observes the kernel and repairs it. `None` if no check was due or a new change interrupted
    /// it.
    fn check(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> impl Future<Output = Option<ApplyOutcome>>;

    /// Removes every object of this program from the kernel.
    fn clear(&mut self) -> impl Future<Output = Result<(), String>>;

    /// Runs last on the thread. The kernel keeps its objects.
    fn shutdown(&mut self) -> impl Future<Output = ()>;
}

/// The changes that the thread has not taken yet. A new data plane replaces the one before it.
#[derive(Default)]
pub struct PendingChanges {
    state: Mutex<PendingState>,
    notify: Notify,
}

#[derive(Default)]
struct PendingState {
    /// The thread takes the data plane without a copy, because it holds keys.
    next: Option<(u64, Box<DataPlane>)>,
    newest_attempt: u64,
    clear: Option<oneshot::Sender<Result<(), String>>>,
    closed: bool,
}

enum PendingChange {
    Apply(u64, Box<DataPlane>),
    Clear(oneshot::Sender<Result<(), String>>),
    Shutdown,
}

impl PendingChanges {
    /// Replaces the desired data plane. An attempt older than the newest is ignored.
    pub fn apply(&self, attempt: u64, data_plane: Box<DataPlane>) {
        let mut state = self.state();
        if attempt > state.newest_attempt && !state.closed {
            state.newest_attempt = attempt;
            state.next = Some((attempt, data_plane));
            self.notify.notify_one();
        }
    }

    /// Asks for the removal of every object of this program. The receiver gets the result.
    pub fn clear(&self) -> oneshot::Receiver<Result<(), String>> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state();
        if !state.closed {
            state.next = None;
            // No attempt can follow a removal.
            state.newest_attempt = u64::MAX;
            state.clear = Some(sender);
            self.notify.notify_one();
        }
        receiver
    }

    pub fn close(&self) {
        self.state().closed = true;
        self.notify.notify_one();
    }

    pub fn is_closed(&self) -> bool {
        self.state().closed
    }

    /// Returns when a change waits that the thread has not taken, or when the changes are closed.
    pub async fn superseded(&self) {
        loop {
            let notified = self.notify.notified();
            {
                let state = self.state();
                if state.closed || state.next.is_some() || state.clear.is_some() {
                    return;
                }
            }
            notified.await;
        }
    }

    /// Whether a change waits that takes an endpoint from its container, or is without it.
    fn is_releasing(&self, endpoint: &LocalEndpoint) -> bool {
        let state = self.state();
        state.next.as_ref().is_some_and(|(_, next)| {
            let mut candidates = next.local_endpoints.iter();
            !candidates.any(|candidates| {
                (candidates.vni, candidates.mac, &candidates.netns)
                    == (endpoint.vni, endpoint.mac, &endpoint.netns)
            })
        })
    }

    fn take_next(&self) -> Option<PendingChange> {
        let mut state = self.state();
        if state.closed {
            return Some(PendingChange::Shutdown);
        }
        if let Some(done) = state.clear.take() {
            return Some(PendingChange::Clear(done));
        }
        let (attempt, data_plane) = state.next.take()?;
        Some(PendingChange::Apply(attempt, data_plane))
    }

    fn state(&self) -> MutexGuard<'_, PendingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The thread that applies changes to the kernel and repairs what other software changes.
pub struct ReconcilerThread {
    pub changes: Arc<PendingChanges>,
    exited: watch::Receiver<bool>,
}

impl ReconcilerThread {
    /// Starts the thread and waits until it has taken the kernel over. `path` runs on the thread.
    pub async fn start<P: DataPath>(
        path: impl FnOnce() -> P + Send + 'static,
    ) -> Result<(Self, InheritedSas, ReconcilerStarter), Message> {
        let changes = Arc::new(PendingChanges::default());
        let (inherited, inherited_rx) = oneshot::channel();
        let (sink_tx, sink_rx) = oneshot::channel();
        let (exited_tx, exited) = watch::channel(false);
        let shared = changes.clone();
        thread::Builder::new()
            .name("data-path".into())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                match runtime {
                    Ok(runtime) => runtime.block_on(run(path(), &shared, inherited, sink_rx)),
                    Err(error) => {
                        let _ignored = inherited.send(Err(Message::from_display(&error)));
                    }
                }
                // The receiver is gone if nobody waits for the end.
                let _ignored = exited_tx.send(true);
            })
            .map_err(|error| format!("cannot start the data plane thread: {error}"))?;
        let inherited = inherited_rx.await.map_err(|_| {
            Message::from("the data plane thread exited").with_remedy("check the agent's log")
        })??;
        Ok((
            Self { changes, exited },
            inherited,
            ReconcilerStarter(sink_tx),
        ))
    }

    /// Ends the thread. The kernel keeps its objects.
    pub async fn stop(&self) {
        self.changes.close();
        let mut ended = self.exited.clone();
        let waited = tokio::time::timeout(STOP_TIMEOUT, ended.wait_for(|ended| *ended)).await;
        if waited.is_err() {
            tracing::warn!(target: LOG, "timed out waiting for the data plane thread to finish its last step");
        }
    }
}

type EventSink = Box<dyn FnMut(ReconcilerEvent) + Send>;

/// Lets a started [`ReconcilerThread`] take changes, and names the receiver of its events.
pub struct ReconcilerStarter(oneshot::Sender<EventSink>);

impl ReconcilerStarter {
    pub fn start(self, emit: impl FnMut(ReconcilerEvent) + Send + 'static) {
        let _ignored = self.0.send(Box::new(emit));
    }
}

async fn run(
    mut path: impl DataPath,
    changes: &PendingChanges,
    inherited: oneshot::Sender<Result<InheritedSas, Message>>,
    sink_rx: oneshot::Receiver<EventSink>,
) {
    let result = path.take_over().await;
    let failed = result.is_err();
    if inherited.send(result).is_err() || failed {
        return;
    }
    let Ok(mut emit) = sink_rx.await else {
        return;
    };
    let mut attempt = 0;
    loop {
        match changes.take_next() {
            Some(PendingChange::Shutdown) => break,
            Some(PendingChange::Clear(done)) => {
                let _ignored = done.send(path.clear().await);
                attempt = 0;
            }
            Some(PendingChange::Apply(number, data_plane)) => {
                attempt = number;
                let outcome = path.apply(*data_plane, changes, &mut emit).await;
                emit(ReconcilerEvent::Outcome(ApplyOutcome {
                    attempt,
                    ..outcome
                }));
            }
            None => tokio::select! {
                biased;
                () = changes.superseded() => {}
                // Before the first change there is nothing to check.
                () = path.wait_for_work(), if attempt > 0 => {
                    if let Some(outcome) = path.check(changes, &mut emit).await {
                        emit(ReconcilerEvent::Outcome(ApplyOutcome { attempt, ..outcome }));
                    }
                }
            },
        }
    }
    path.shutdown().await;
}
