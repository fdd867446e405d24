//! Applies the node's desired data plane to the kernel and repairs drift.
//!
//! The reconciler runs on a dedicated thread, because its steps are blocking system calls and
//! network namespaces are per thread.

mod alarm;
mod auditor;
pub mod checks;
mod desired_saver;
pub mod host_data_path;
pub mod installed_sas;
pub mod kernel_report;
pub mod map_usage;
mod network_stages;
pub mod pass_times;
pub mod probe_netns;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::IpAddr,
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, LocalBoxFuture},
};
use ipnet::IpNet;
use overlay_cluster::encryption::EncryptionStage;
use overlay_dataplane::{
    desired::{DataPlane, LocalEndpoint, NetnsRef},
    path::PathId,
    path_mtu::PathRoute,
    routing::{FloatingClaim, OrchestratorServices, OwnedSubnet, routers::SteeredRoute},
};
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_key_rotation::{AdoptedSa, SaUsage, SlotKey, Transmit, sas::InstalledSa};
use overlay_policy::{PolicyId, PolicySet};
use overlay_primitives::{
    diagnostic::{Finding, Message, ProblemCode},
    shared_map::{SharedMap, SharedSet},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use self::{checks::DriftEvent, map_usage::MapUsage, pass_times::PassTimes};

/// How long [`ReconcilerThread::stop`] waits for the thread to finish its last step.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The SAs that a previous agent left in the kernel, by peer, with the key epoch and key slot that
/// the previous agent used for sending.
pub type InheritedSas = BTreeMap<PeerIndex, (Vec<AdoptedSa>, Option<Transmit>)>;

/// The state that a starting agent takes over from the previous agent's data plane.
#[derive(Debug, Default)]
pub struct InheritedState {
    pub sas: InheritedSas,
    /// The ClusterIP services of the last stored data plane. `None` after a reboot, and outside
    /// Kubernetes.
    pub orchestrated: Option<OrchestratorServices>,
    /// The claims to floating addresses in the last stored data plane.
    pub floating: Vec<FloatingClaim>,
    /// The owned subnets and the routes in the last stored data plane, each with its router.
    pub owned: Vec<OwnedSubnet>,
    pub steered: Vec<SteeredRoute>,
    /// The last applied policies, namespaces and modes, and the last stored identities.
    pub policies: PolicySet,
}

/// The state of the kernel's data plane after an attempt to apply the desired state, or after a
/// check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// The number of the newest attempt that this outcome reflects, or 0 before the first attempt.
    pub attempt: u64,
    pub installed_sas: SharedSet<InstalledSa>,
    pub local_endpoints: usize,
    pub remote_endpoints: usize,
    /// The problems that keep the kernel from matching the desired data plane.
    pub problems: BTreeSet<Finding>,
    /// The policies to reduce, each with the code of the problem about the limit that it exceeds.
    pub oversized_policies: BTreeSet<(ProblemCode, PolicyId)>,
    /// The reason for each endpoint that could not be set up, keyed by host-side device name.
    pub failed_endpoints: BTreeMap<String, Message>,
    /// The host-side device names of the endpoints whose network namespace was deleted.
    pub missing_netns: BTreeSet<String>,
    /// For each endpoint whose namespace reference has become invalid, the PID of a process in that
    /// namespace. Keyed by host-side device name.
    pub moved: BTreeMap<String, u32>,
    /// The networks whose traffic this host drops, each with the reason.
    pub closed: BTreeMap<Vni, Message>,
    /// The stage of each open network. `None` if the kernel's state is unknown or outdated.
    pub stages: Option<BTreeMap<Vni, EncryptionStage>>,
    /// The networks that a pending change would close, each with the reason.
    pub blocked_changes: BTreeMap<Vni, String>,
    /// How a network's subnets overlap the host's routes.
    pub route_overlaps: BTreeMap<Vni, String>,
    /// The paths to peers that can be probed, each with the MTU of the containers that use it.
    pub paths: SharedMap<PathId, u32>,
    /// The route of each path in `paths`.
    pub path_routes: SharedMap<PathId, PathRoute>,
    /// See [`DataPlane::spans_sites`].
    pub spans_sites: bool,
    /// The peers that have no live outbound SA.
    pub keyless_peers: SharedSet<PeerIndex>,
    /// The host's own addresses, which take precedence over equal ClusterIPs.
    pub local_addresses: BTreeSet<IpAddr>,
    /// The namespaces of the endpoints that have routes for replies from published ports.
    pub reply_namespaces: BTreeSet<NetnsRef>,
    /// Whether XDP steers received ESP across CPUs, or may still do so.
    pub may_steer: bool,
    /// The devices that have this node's VTEP addresses.
    pub vtep_devices: BTreeSet<String>,
    /// See [`LocalLinks::guest_subnets`](overlay_dataplane::underlay::LocalLinks::guest_subnets).
    pub guest_subnets: BTreeSet<IpNet>,
    /// Cumulative timing statistics of all reconciler passes.
    pub times: Box<PassTimes>,
    pub maps: Vec<MapUsage>,
}

/// An event that the reconciler thread sends to the node.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are outcomes")]
pub enum ReconcilerEvent {
    Outcome(ApplyOutcome),
    /// The reconciler detected or repaired a change by other software.
    Drift(DriftEvent),
    /// The usage counters of outbound and inbound SAs, by peer and key slot.
    Usage(BTreeMap<(PeerIndex, SlotKey), SaUsage>),
}

/// The kernel operations that [`ReconcilerThread`] drives. All methods run on that thread.
pub trait DataPath {
    /// Takes over the overlay's kernel objects and returns the state that a previous agent left.
    /// The error is a message for the operator.
    fn take_over(&mut self) -> impl Future<Output = Result<InheritedState, Message>>;

    /// Updates the kernel to match `desired`. Stops between two steps if `changes` is closed.
    fn apply(
        &mut self,
        desired: DataPlane,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> impl Future<Output = ApplyOutcome>;

    /// Waits until [`DataPath::check`] has work to do. Must be cancel-safe.
    fn wait_for_work(&mut self) -> impl Future<Output = ()>;

    /// Observes the kernel and repairs drift. Returns `None` if no check was due or new desired
    /// state cancelled it.
    fn check(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> impl Future<Output = Option<ApplyOutcome>>;

    /// Removes all of the overlay's objects from the kernel.
    fn clear(&mut self) -> impl Future<Output = Result<(), String>>;

    /// Runs just before the thread exits. The overlay's objects stay in the kernel.
    fn shutdown(&mut self) -> impl Future<Output = ()>;
}

/// The requests that the reconciler thread has not yet processed. A new desired data plane replaces
/// any pending one.
#[derive(Default)]
pub struct PendingChanges {
    state: Mutex<PendingState>,
    notify: Notify,
}

#[derive(Default)]
struct PendingState {
    /// The pending attempt number and data plane. The data plane contains keys, so it is boxed and
    /// passed to the thread without being copied.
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
    /// Queues a desired data plane. It is ignored unless `attempt` is higher than all earlier
    /// attempts.
    pub fn apply(&self, attempt: u64, data_plane: Box<DataPlane>) {
        let mut state = self.state.lock();
        if attempt > state.newest_attempt && !state.closed {
            state.newest_attempt = attempt;
            state.next = Some((attempt, data_plane));
            self.notify.notify_one();
        }
    }

    /// Requests the removal of all the overlay's kernel objects. The returned receiver yields the
    /// result.
    pub fn clear(&self) -> oneshot::Receiver<Result<(), String>> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if !state.closed {
            state.next = None;
            // Ignore all later attempts, so that they cannot recreate the data plane.
            state.newest_attempt = u64::MAX;
            state.clear = Some(sender);
            self.notify.notify_one();
        }
        receiver
    }

    pub fn close(&self) {
        self.state.lock().closed = true;
        self.notify.notify_one();
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Waits until a request is pending or the queue is closed.
    pub async fn superseded(&self) {
        loop {
            let notified = self.notify.notified();
            {
                let state = self.state.lock();
                if state.closed || state.next.is_some() || state.clear.is_some() {
                    return;
                }
            }
            notified.await;
        }
    }

    /// Returns whether the pending data plane removes the endpoint or moves it to another
    /// namespace.
    fn is_releasing(&self, endpoint: &LocalEndpoint) -> bool {
        let state = self.state.lock();
        state.next.as_ref().is_some_and(|(_, next)| {
            let mut candidates = next.local_endpoints.iter();
            !candidates.any(|candidates| {
                (candidates.vni, candidates.mac, &candidates.netns)
                    == (endpoint.vni, endpoint.mac, &endpoint.netns)
            })
        })
    }

    fn take_next(&self) -> Option<PendingChange> {
        let mut state = self.state.lock();
        if state.closed {
            return Some(PendingChange::Shutdown);
        }
        if let Some(done) = state.clear.take() {
            return Some(PendingChange::Clear(done));
        }
        let (attempt, data_plane) = state.next.take()?;
        Some(PendingChange::Apply(attempt, data_plane))
    }
}

/// The thread that applies changes to the kernel and repairs what other software changes.
pub struct ReconcilerThread {
    pub changes: Arc<PendingChanges>,
    exited: watch::Receiver<bool>,
}

/// A reconciler that has taken over the kernel's objects, and that waits for its event handler.
pub type Started = (ReconcilerThread, InheritedState, ReconcilerStarter);

/// Creates the reconciler's loop, which must stay on one thread.
pub type ReconcilerJob = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Replaces the host's kernel in a simulation.
pub trait SubstituteKernel: fmt::Debug + Send + Sync {
    fn start_reconciler(&self) -> BoxFuture<'_, Result<Started, Message>>;
}

impl ReconcilerThread {
    /// Starts the thread and waits until it has taken over the kernel's objects. `path` constructs
    /// the [`DataPath`] on the new thread.
    pub async fn start<P: DataPath + 'static>(
        path: impl FnOnce() -> P + Send + 'static,
    ) -> Result<Started, Message> {
        Self::start_with(path, spawn_thread).await
    }

    /// Like [`Self::start`], but `spawn` decides where the reconciler runs.
    pub async fn start_with<P: DataPath + 'static>(
        path: impl FnOnce() -> P + Send + 'static,
        spawn: impl FnOnce(ReconcilerJob) -> io::Result<()>,
    ) -> Result<Started, Message> {
        let changes = Arc::new(PendingChanges::default());
        let (inherited, inherited_rx) = oneshot::channel();
        let (sink_tx, sink_rx) = oneshot::channel();
        let (exited_tx, exited) = watch::channel(false);
        let shared = changes.clone();
        let job = move || {
            let work = async move {
                run(path(), &shared, inherited, sink_rx).await;
                // Sending fails only if the `ReconcilerThread` was dropped.
                let _ignored = exited_tx.send(true);
            };
            work.boxed_local()
        };
        spawn(Box::new(job))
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

    /// Stops the thread and waits for it to exit. The overlay's objects stay in the kernel.
    pub async fn stop(&self) {
        self.changes.close();
        let mut exited = self.exited.clone();
        let waited = tokio::time::timeout(STOP_TIMEOUT, exited.wait_for(|exited| *exited)).await;
        if waited.is_err() {
            tracing::warn!("timed out waiting for the data plane thread to finish its last step");
        }
    }
}

fn spawn_thread(job: ReconcilerJob) -> io::Result<()> {
    let (report, started) = std::sync::mpsc::channel();
    let thread = thread::Builder::new().name("data-path".into());
    thread.spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        match builder.enable_all().build() {
            Ok(runtime) => {
                drop(report);
                runtime.block_on(async { job().await });
            }
            Err(error) => drop(report.send(error)),
        }
    })?;
    started.recv().map_or(Ok(()), Err)
}

type EventSink = Box<dyn FnMut(ReconcilerEvent) + Send>;

/// Supplies the event handler to a new [`ReconcilerThread`], which processes no changes until then.
pub struct ReconcilerStarter(oneshot::Sender<EventSink>);

impl ReconcilerStarter {
    pub fn start(self, emit: impl FnMut(ReconcilerEvent) + Send + 'static) {
        let _ignored = self.0.send(Box::new(emit));
    }
}

async fn run(
    mut path: impl DataPath,
    changes: &PendingChanges,
    inherited: oneshot::Sender<Result<InheritedState, Message>>,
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
                // A continuous stream of changes must not starve the checks. Yielding lets the
                // runtime collect the kernel's notifications.
                tokio::task::yield_now().await;
                if !changes.is_closed()
                    && path.wait_for_work().now_or_never().is_some()
                    && let Some(outcome) = path.check(changes, &mut emit).await
                {
                    emit(ReconcilerEvent::Outcome(ApplyOutcome {
                        attempt,
                        ..outcome
                    }));
                }
            }
            None => tokio::select! {
                biased;
                () = changes.superseded() => {}
                // Checks start only after the first desired state has been applied.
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
