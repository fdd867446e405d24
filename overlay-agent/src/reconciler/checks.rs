//! Keeps the kernel equal to a data plane: checks it, reports what other software changed, repairs
//! that, and follows changes of the data plane.

use std::{
    borrow::Cow,
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    pin::Pin,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use overlay_core::{
    address::family::Family,
    dataplane::{
        desired::{DataPlane, Keying, LocalEndpoint, NetnsRef},
        drift::{self, CheckOutcome, CheckScheduler},
        endpoint_name::host_device_name,
        key_id::KeyId,
        objects::{Change, Objects, Program},
        path::PathKind,
        problem::ProblemSubject,
        reconcile::{self, Kernel, KernelSnapshot, ReconcileError, ReconcileReport},
        steering_state::SteeringDecision,
        step::Step,
        underlay::UnderlayState,
    },
    diagnostic::{LABELLED_REMEDY, ProblemCode},
};
use overlay_ebpf::abi::PeerIndex;

use crate::{
    finding::Finding,
    kernel::{
        endpoint_link::find_namespace_process,
        host::{Host, HostError},
        links,
        netns::{Netns, NetnsId},
        observe::{self, PolledState},
    },
};

/// The name of these events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::kernel::keeper";

/// The shortest time between two polls of the state whose changes the kernel does not announce.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Polling takes at most one part in this many of the time.
const POLL_INTERVAL_FACTOR: u32 = 20;

/// The time until the next poll, after one that took `took`.
pub fn next_poll_delay(elapsed: Duration) -> Duration {
    MIN_POLL_INTERVAL.max(elapsed * POLL_INTERVAL_FACTOR)
}

/// What a check finds or does, as the operator reads it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriftEvent {
    /// What every container of other software brings.
    Routine(String),
    /// The underlay changed.
    Underlay(String),
    /// Other software changed our objects, or added some that conflict with them.
    Alarm(String),
    Repaired(String),
    Problem(String),
    /// A problem is solved.
    Resolved(String),
}

impl DriftEvent {
    /// Tells it to somebody who watches.
    pub fn log(&self) {
        match self {
            Self::Alarm(_) => tracing::error!(target: LOG, "{self}"),
            _ => tracing::warn!(target: LOG, "{self}"),
        }
    }
}

impl fmt::Display for DriftEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routine(text) => f.write_str(text),
            Self::Underlay(change) => write!(f, "underlay: {change}"),
            Self::Alarm(alarm) => write!(f, "alarm: {alarm}"),
            Self::Repaired(step) => write!(f, "repaired: {step}"),
            Self::Problem(problem) => f.write_str(problem),
            Self::Resolved(problem) => write!(f, "resolved: {problem}"),
        }
    }
}

/// Why a check did not finish.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The desired data plane changed before the first step of the check.
    #[error("the desired state changed before the check started")]
    Superseded,
    #[error(transparent)]
    Host(#[from] HostError),
}

/// The kernel during a check, which a new change may interrupt until the first step.
struct InterruptibleKernel<'a> {
    host: &'a mut Host,
    endpoints: &'a [LocalEndpoint],
    /// Once a step needs it.
    by_device: OnceCell<BTreeMap<String, &'a LocalEndpoint>>,
    /// Whether a change that waits takes an endpoint from its container.
    is_releasing: &'a dyn Fn(&LocalEndpoint) -> bool,
    /// `None` after the first step: a check that has changed something runs to its end.
    superseded: Option<Pin<&'a mut (dyn Future<Output = ()> + 'a)>>,
}

impl InterruptibleKernel<'_> {
    async fn unless_superseded<T>(
        superseded: &mut Option<Pin<&mut (dyn Future<Output = ()> + '_)>>,
        observation: impl Future<Output = Result<T, HostError>>,
    ) -> Result<T, CheckError> {
        match superseded {
            None => Ok(observation.await?),
            Some(superseded) => {
                let observed = tokio::select! {
                    biased;
                    () = superseded.as_mut() => return Err(CheckError::Superseded),
                    observed = observation => observed?,
                };
                // The last part of a look takes long enough for a change to come.
                match superseded.as_mut().now_or_never() {
                    Some(()) => Err(CheckError::Superseded),
                    None => Ok(observed),
                }
            }
        }
    }
}

impl Kernel for InterruptibleKernel<'_> {
    type Error = CheckError;

    async fn underlay_state(&mut self, desired: &DataPlane) -> Result<UnderlayState, CheckError> {
        Self::unless_superseded(&mut self.superseded, self.host.underlay_state(desired)).await
    }

    async fn observe(&mut self) -> Result<Objects, CheckError> {
        Self::unless_superseded(&mut self.superseded, self.host.observe()).await
    }

    async fn observe_reusing(&mut self, known: &Objects) -> Result<Objects, CheckError> {
        Self::unless_superseded(&mut self.superseded, self.host.observe_reusing(known)).await
    }

    fn used_keys(&mut self) -> Result<BTreeSet<KeyId>, CheckError> {
        Ok(self.host.used_keys()?)
    }

    fn is_endpoint_released(&self, device_name: &str) -> bool {
        let endpoints = self.endpoints.iter();
        let by_device = || {
            endpoints
                .map(|device_name| (endpoint_device(device_name), device_name))
                .collect()
        };
        let endpoint = self.by_device.get_or_init(by_device).get(device_name);
        endpoint.is_some_and(|endpoint| (self.is_releasing)(endpoint))
    }

    async fn execute(&mut self, step: &Step) -> Result<(), CheckError> {
        self.superseded = None;
        Ok(self.host.execute(step).await?)
    }

    async fn execute_batch(&mut self, steps: &[Step]) -> Vec<Result<(), CheckError>> {
        self.superseded = None;
        let results = self.host.execute_batch(steps).await.into_iter();
        results.map(|result| Ok(result?)).collect()
    }
}

/// The part of a data plane on which the underlay facts depend.
#[derive(Debug, PartialEq, Eq)]
struct UnderlayScope {
    vteps: BTreeSet<IpAddr>,
    encrypted: bool,
    forwarded: BTreeSet<Family>,
    enclosed: BTreeSet<ipnet::IpNet>,
}

impl UnderlayScope {
    fn from_desired(desired: &DataPlane) -> Self {
        Self {
            vteps: desired.peers.values().map(|peer| peer.vtep).collect(),
            encrypted: desired.networks.values().any(|network| network.encrypted),
            forwarded: desired.routing.forwarded_families(),
            enclosed: desired.routing.gateway_subnets.clone(),
        }
    }

    fn covers(&self, desired: &DataPlane) -> bool {
        let now = Self::from_desired(desired);
        now.vteps.is_subset(&self.vteps)
            && (self.encrypted || !now.encrypted)
            && now.forwarded.is_subset(&self.forwarded)
            && now.enclosed.is_subset(&self.enclosed)
    }
}

/// Keeps the kernel equal to the desired data plane of this node.
pub struct Reconciler {
    host: Host,
    desired: DataPlane,
    namespaces: BTreeMap<String, NetnsId>,
    /// What the kernel held after the last pass.
    known: Option<KernelSnapshot>,
    /// The scope of the facts in `known`; `None` before they are gathered.
    underlay_scope: Option<UnderlayScope>,
    /// Since the last check no step has failed and the node's own settings are the same.
    consistent: bool,
    /// Whether a check has finished since the start.
    has_checked: bool,
    /// The desired data plane changed since the last pass, so the steps of the next one are no
    /// repairs.
    desired_changed: bool,
    /// The polled state after the last check; `None` while a check is due anyway.
    polled: Option<PolledState>,
    problems: BTreeSet<Finding>,
    /// The last one about spreading ESP that was reported.
    steering_decision: Option<SteeringDecision>,
    /// Host-side devices of the endpoints whose namespace is gone.
    missing_netns: BTreeSet<String>,
    /// A process in the namespace of each endpoint that cannot be reached by its name any more, by host-side device.
    moved: BTreeMap<String, u32>,
}

impl Reconciler {
    /// Keeps the kernel of `host`, which must have taken over its objects.
    pub fn new(host: Host, desired: DataPlane) -> Self {
        Self {
            namespaces: process_namespaces(&desired),
            host,
            desired,
            known: None,
            underlay_scope: None,
            consistent: false,
            has_checked: false,
            desired_changed: false,
            polled: None,
            problems: BTreeSet::new(),
            steering_decision: None,
            missing_netns: BTreeSet::new(),
            moved: BTreeMap::new(),
        }
    }

    /// Continues with `host`, which is the same kernel opened with the settings of `desired`.
    pub fn reopen(&mut self, host: Host, desired: DataPlane) -> Result<(), HostError> {
        // The old host holds the lock on the pins.
        drop(std::mem::replace(&mut self.host, host));
        self.host.take_over()?;
        self.namespaces = process_namespaces(&desired);
        self.desired = desired;
        self.consistent = false;
        self.desired_changed = true;
        Ok(())
    }

    pub const fn host(&self) -> &Host {
        &self.host
    }

    pub const fn desired(&self) -> &DataPlane {
        &self.desired
    }

    /// What the kernel held when it was last observed, updated by the steps since then.
    pub fn known_objects(&self) -> Option<&Objects> {
        self.known.as_ref().map(|known| &known.objects)
    }

    pub const fn problems(&self) -> &BTreeSet<Finding> {
        &self.problems
    }

    /// The host-side devices of the endpoints whose namespace was gone at the last check.
    pub const fn endpoints_without_netns(&self) -> &BTreeSet<String> {
        &self.missing_netns
    }

    /// Processes by which endpoints can be reached whose own name leads there no longer.
    pub const fn moved_endpoints(&self) -> &BTreeMap<String, u32> {
        &self.moved
    }

    /// Observes the kernel for the first time.
    pub async fn observe_initial(&mut self) -> Result<&Objects, HostError> {
        let objects = self.host.observe().await?;
        self.underlay_scope = None;
        let known = self.known.insert(KernelSnapshot {
            objects,
            underlay: UnderlayState::default(),
        });
        Ok(&known.objects)
    }

    /// Replaces the desired data plane. Its settings must be those of the one before.
    pub fn set_desired(&mut self, desired: DataPlane) {
        let before: BTreeMap<String, &NetnsRef> = self
            .desired
            .local_endpoints
            .iter()
            .map(|endpoint| (endpoint_device(endpoint), &endpoint.netns))
            .collect();
        let named = |endpoint: &&LocalEndpoint| matches!(endpoint.netns, NetnsRef::Pid(_));
        let mut namespaces = BTreeMap::new();
        for endpoint in desired.local_endpoints.iter().filter(named) {
            let device = endpoint_device(endpoint);
            let known = before.get(&device) == Some(&&endpoint.netns);
            let id = match self.namespaces.get(&device).filter(|_| known) {
                Some(id) => Some(*id),
                None => Netns::open(&endpoint.netns).ok().map(|netns| netns.id()),
            };
            namespaces.extend(id.map(|id| (device, id)));
        }
        self.namespaces = namespaces;
        self.consistent &= desired.node == self.desired.node;
        self.desired_changed = true;
        self.desired = desired;
        self.prune_missing_netns();
    }

    /// Lets the next check make the endpoints of probes in these namespaces, and remove others.
    pub fn set_probes(&mut self, probes: BTreeMap<PathKind, NetnsRef>) {
        self.desired_changed = true;
        self.desired.probes = probes;
    }

    /// Lets the next check tell containers how much reaches the peers.
    pub fn set_path_mtus(&mut self, path_mtus: BTreeMap<PeerIndex, u32>) {
        if self.desired.path_mtus != path_mtus {
            self.desired_changed = true;
            self.desired.path_mtus = path_mtus;
        }
    }

    /// Forgets namespaces that are back, or of which nothing is wanted any more: another container may have the address of
    /// one that has ended, and with it the name of its device.
    fn prune_missing_netns(&mut self) {
        if self.missing_netns.is_empty() {
            return;
        }
        let endpoints = self.desired.local_endpoints.iter();
        let missing = endpoints.filter(|endpoint| {
            self.missing_netns.contains(&endpoint_device(endpoint)) && !self.has_namespace(endpoint)
        });
        self.missing_netns = missing.map(endpoint_device).collect();
    }

    /// Forgets the keys of all SAs: the kernel has either installed or refused each of them.
    pub fn erase_keys(&mut self) {
        let peers = self.desired.peers.values_mut();
        for sa in peers.flat_map(|peer| &mut peer.sas) {
            sa.keying = Keying::Adopted;
        }
    }

    /// Makes the kernel equal to the desired data plane by what it held after the last pass,
    /// because a full observation takes long. `None` if that is not known, and a check is due.
    pub async fn apply_incremental(
        &mut self,
        stop: impl FnMut() -> bool,
        emit: &mut dyn FnMut(DriftEvent),
    ) -> Result<Option<ReconcileReport>, ReconcileError<HostError>> {
        if !self.consistent {
            return Ok(None);
        }
        let (Some(KernelSnapshot { objects, underlay }), Some(cached_scope)) =
            (&mut self.known, &mut self.underlay_scope)
        else {
            return Ok(None);
        };
        let desired = without_endpoints(&self.desired, &self.missing_netns);
        if !cached_scope.covers(&desired) {
            *underlay = self
                .host
                .underlay_state(&desired)
                .await
                .map_err(ReconcileError::Kernel)?;
            *cached_scope = UnderlayScope::from_desired(&desired);
        }
        // The steps of this pass would look like drift to the next poll.
        self.polled = None;
        self.consistent = false;
        let report =
            reconcile::apply_incremental(&mut self.host, &desired, underlay, objects, stop).await?;
        self.consistent = report.failed.is_empty() && !report.interrupted;
        self.desired_changed = false;
        self.emit_problem_changes(&report, emit);
        Ok(Some(report))
    }

    /// Runs [`Self::check`] and reports it to `pace`, whose time began at `start`.
    pub async fn run_scheduled_check(
        &mut self,
        scheduler: &mut CheckScheduler,
        start: Instant,
        superseded: impl Future<Output = ()>,
        stop: impl FnMut() -> bool,
        is_releasing: impl Fn(&LocalEndpoint) -> bool,
        emit: &mut dyn FnMut(DriftEvent),
    ) -> Result<ReconcileReport, ReconcileError<CheckError>> {
        let started = Instant::now();
        scheduler.on_check_started();
        let result = self.check(superseded, stop, is_releasing, emit).await;
        if matches!(result, Err(ReconcileError::Kernel(CheckError::Superseded))) {
            scheduler.notified(start.elapsed());
            return result;
        }
        let checked = match &result {
            Ok(report) if report.failed.is_empty() => CheckOutcome::Complete,
            _ => CheckOutcome::Failed,
        };
        scheduler.on_check_finished(start.elapsed(), started.elapsed(), checked);
        if result.as_ref().is_ok_and(|report| !report.done.is_empty()) {
            // Other software may have changed a repaired object in a way that the kernel does not
            // announce.
            scheduler.notified(start.elapsed());
        }
        tracing::debug!(target: LOG, took = ?started.elapsed(), ?checked, "checked");
        result
    }

    /// Observes the namespaces of the endpoints, the slowest part of a check. `false` if a change
    /// interrupts it; the next call continues there and observes at least `at_least` endpoints
    /// first. The next check that finishes uses what was observed.
    pub async fn scan_namespaces(
        &mut self,
        superseded: impl Future<Output = ()>,
        min_endpoints: usize,
    ) -> Result<bool, HostError> {
        if min_endpoints > 0 && self.host.scan_namespaces(min_endpoints).await? {
            return Ok(true);
        }
        tokio::select! {
            biased;
            () = superseded => Ok(false),
            all = self.host.scan_namespaces(usize::MAX) => all,
        }
    }

    /// Observes everything, reports what other software changed, and repairs it. A new change
    /// interrupts the check as long as it has taken no step; later, what that change lets go is left alone.
    pub async fn check(
        &mut self,
        superseded: impl Future<Output = ()>,
        stop: impl FnMut() -> bool,
        is_releasing: impl Fn(&LocalEndpoint) -> bool,
        emit: &mut dyn FnMut(DriftEvent),
    ) -> Result<ReconcileReport, ReconcileError<CheckError>> {
        self.polled = None;
        let mut superseded = std::pin::pin!(superseded);
        let mut superseded: Option<Pin<&mut (dyn Future<Output = ()> + '_)>> =
            Some(superseded.as_mut());
        let (missing, unresolved) = InterruptibleKernel::unless_superseded(
            &mut superseded,
            self.find_unresolved_endpoints(),
        )
        .await
        .map_err(ReconcileError::Kernel)?;
        self.missing_netns = missing;
        self.moved.retain(|device, _| unresolved.contains(device));
        for device in unresolved {
            if !self.moved.contains_key(&device)
                && let Ok(Some(pid)) = find_namespace_process(self.host.rtnl(), &device).await
            {
                self.moved.insert(device, pid);
            }
        }
        let polled = InterruptibleKernel::unless_superseded(
            &mut superseded,
            observe::polled_state(&self.host),
        )
        .await
        .map_err(ReconcileError::Kernel)?;
        let desired = without_endpoints(&self.desired, &self.missing_netns);
        let first = !self.has_checked;
        let mut interruptible = InterruptibleKernel {
            host: &mut self.host,
            endpoints: &desired.local_endpoints,
            by_device: OnceCell::new(),
            is_releasing: &is_releasing,
            superseded,
        };
        let cached_scope = &mut self.underlay_scope;
        let on_observed = |known: Option<&KernelSnapshot>, found: &KernelSnapshot| {
            let scope = UnderlayScope::from_desired(&desired);
            if let Some(known) = known {
                emit_drift(known, cached_scope.is_some().then_some(&scope), found, emit);
            }
            *cached_scope = Some(scope);
        };
        let known = &mut self.known;
        let outcome =
            reconcile::reconcile_from(&mut interruptible, &desired, known, stop, on_observed).await;
        let report = match outcome {
            Ok(report) => report,
            Err(error) => {
                self.consistent &= matches!(error, ReconcileError::Kernel(CheckError::Superseded));
                return Err(error);
            }
        };
        let decided = self.emit_steering_decision(emit);
        if !first && !self.desired_changed {
            let facts = self.known.as_ref().map(|known| &known.underlay);
            for step in &report.done {
                let repaired = DriftEvent::Repaired(step.to_string());
                emit(match step {
                    Step::Attachment(Change::Set(attachment, ()))
                        if attachment.program == Program::UnderlayAudit
                            && !facts.is_some_and(|facts| {
                                facts.is_underlay_device(&attachment.device)
                            }) =>
                    {
                        DriftEvent::Routine(repaired.to_string())
                    }
                    Step::Attachment(change)
                        if decided && change.key().program == Program::UnderlayRxXdpNative =>
                    {
                        DriftEvent::Routine(step.to_string())
                    }
                    Step::Config(_) if decided => DriftEvent::Routine(step.to_string()),
                    _ => repaired,
                });
            }
        }
        if report.done.is_empty() {
            self.polled = Some(polled);
        }
        if let Some(known) = &self.known {
            self.host.renew_flow_lease(&known.objects).await;
        }
        self.consistent = report.failed.is_empty() && !report.interrupted;
        self.desired_changed = false;
        self.emit_problem_changes(&report, emit);
        self.has_checked = true;
        Ok(report)
    }

    /// Whether state differs whose changes the kernel does not announce.
    pub async fn has_polled_drift(&self) -> bool {
        let Some(known) = &self.polled else {
            return false;
        };
        let differs = match observe::polled_state(&self.host).await {
            Ok(now) => now != *known,
            // The check that follows reports this error.
            Err(_) => true,
        };
        let unresolved = self.find_unresolved_endpoints().await;
        differs || unresolved.is_ok_and(|(missing, _)| missing != self.missing_netns)
    }

    /// The host-side devices of the endpoints whose name leads to no namespace: first of those whose namespace is gone,
    /// and their devices with it, then of those that are still somewhere.
    async fn find_unresolved_endpoints(
        &self,
    ) -> Result<(BTreeSet<String>, BTreeSet<String>), HostError> {
        /// This many endpoints take a few milliseconds.
        const ENDPOINTS_PER_YIELD: usize = 128;
        let mut missing = Vec::new();
        for endpoints in self.desired.local_endpoints.chunks(ENDPOINTS_PER_YIELD) {
            let lacking = endpoints
                .iter()
                .filter(|endpoint| !self.has_namespace(endpoint));
            missing.extend(lacking.map(endpoint_device));
            tokio::task::yield_now().await;
        }
        if missing.is_empty() {
            return Ok(Default::default());
        }
        let devices = links::list(self.host.rtnl()).await?;
        let missing = missing.into_iter();
        Ok(missing.partition(|name| !devices.contains_key(name)))
    }

    fn has_namespace(&self, endpoint: &LocalEndpoint) -> bool {
        if matches!(endpoint.netns, NetnsRef::Runtime(_)) {
            return true;
        }
        let Ok(netns) = Netns::open(&endpoint.netns) else {
            return false;
        };
        match endpoint.netns {
            // The kernel may have given the PID of an ended process to another one.
            NetnsRef::Pid(_) => {
                self.namespaces.get(&endpoint_device(endpoint)) == Some(&netns.id())
            }
            NetnsRef::Name(_) | NetnsRef::Path(_) | NetnsRef::Runtime(_) | NetnsRef::Host => true,
        }
    }

    /// Reports a new decision about spreading ESP; whether there is one.
    fn emit_steering_decision(&mut self, emit: &mut dyn FnMut(DriftEvent)) -> bool {
        let last = self
            .known
            .as_ref()
            .and_then(|known| known.underlay.steering.decision);
        let new = last.filter(|_| last != self.steering_decision);
        self.steering_decision = last;
        if let Some(decision) = new {
            emit(DriftEvent::Underlay(decision.to_string()));
        }
        new.is_some()
    }

    /// Reports which problems are new and which are solved.
    fn emit_problem_changes(&mut self, report: &ReconcileReport, emit: &mut dyn FnMut(DriftEvent)) {
        let mut now: BTreeSet<Finding> = report.problems.iter().map(Finding::from).collect();
        let to_finding = |endpoint: &LocalEndpoint| {
            let subject = ProblemSubject::endpoint(&self.desired, endpoint);
            let text = format_args!(
                "{subject}: removed because its network namespace no longer \
                 exists{LABELLED_REMEDY}no action is needed; the endpoint is recreated when the \
                 namespace exists again"
            );
            Finding::error(ProblemCode::ENDPOINT_NETNS_MISSING, text)
                .with_subjects(subject.subject())
        };
        now.extend(
            self.desired
                .local_endpoints
                .iter()
                .filter(|endpoint| self.missing_netns.contains(&endpoint_device(endpoint)))
                .map(to_finding),
        );
        if self.has_checked {
            for problem in now.difference(&self.problems) {
                emit(DriftEvent::Problem(problem.to_string()));
            }
            for problem in self.problems.difference(&now) {
                emit(DriftEvent::Resolved(problem.to_string()));
            }
        }
        self.problems = now;
    }
}

/// Reports what other software changed. `scope` is that of the facts in `found`; `None` if those of
/// `known` were never gathered.
fn emit_drift(
    known: &KernelSnapshot,
    scope: Option<&UnderlayScope>,
    found: &KernelSnapshot,
    emit: &mut dyn FnMut(DriftEvent),
) {
    if let Some(scope) = scope {
        for change in drift::device_changes(&known.underlay, &found.underlay) {
            emit(DriftEvent::Routine(format!("underlay: {change}")));
        }
        for change in drift::underlay_changes(&known.underlay, &found.underlay, &scope.vteps) {
            emit(DriftEvent::Underlay(change));
        }
        for conflict in drift::new_conflicts(&known.underlay, &found.underlay) {
            emit(DriftEvent::Alarm(conflict));
        }
    }
    for alarm in drift::alarms(&known.objects, &found.objects, &found.underlay) {
        emit(DriftEvent::Alarm(alarm));
    }
}

/// The data plane without the endpoints whose host-side devices are in `gone`.
fn without_endpoints<'a>(desired: &'a DataPlane, missing: &BTreeSet<String>) -> Cow<'a, DataPlane> {
    if missing.is_empty() {
        return Cow::Borrowed(desired);
    }
    let mut desired = desired.clone();
    desired
        .local_endpoints
        .retain(|endpoint| !missing.contains(&endpoint_device(endpoint)));
    Cow::Owned(desired)
}

fn endpoint_device(endpoint: &LocalEndpoint) -> String {
    host_device_name(endpoint.vni, endpoint.mac)
}

/// The present namespaces of the endpoints that name theirs by a process, by host-side device.
fn process_namespaces(desired: &DataPlane) -> BTreeMap<String, NetnsId> {
    desired
        .local_endpoints
        .iter()
        .filter(|endpoint| matches!(endpoint.netns, NetnsRef::Pid(_)))
        .filter_map(|endpoint| {
            Some((
                endpoint_device(endpoint),
                Netns::open(&endpoint.netns).ok()?.id(),
            ))
        })
        .collect()
}
