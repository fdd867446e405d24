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
const LOOK: Duration = Duration::from_millis(400);
/// Polling takes at most one part in this many of the time.
const LOOK_SHARE: u32 = 20;

/// The time until the next poll, after one that took `took`.
pub fn next_look(took: Duration) -> Duration {
    LOOK.max(took * LOOK_SHARE)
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
    Gone(String),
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
            Self::Gone(problem) => write!(f, "resolved: {problem}"),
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
struct Interruptible<'a> {
    host: &'a mut Host,
    endpoints: &'a [LocalEndpoint],
    /// Once a step needs it.
    by_device: OnceCell<BTreeMap<String, &'a LocalEndpoint>>,
    /// Whether a change that waits takes an endpoint from its container.
    lets_go: &'a dyn Fn(&LocalEndpoint) -> bool,
    /// `None` after the first step: a check that has changed something runs to its end.
    superseded: Option<Pin<&'a mut (dyn Future<Output = ()> + 'a)>>,
}

impl Interruptible<'_> {
    async fn unless_superseded<T>(
        superseded: &mut Option<Pin<&mut (dyn Future<Output = ()> + '_)>>,
        look: impl Future<Output = Result<T, HostError>>,
    ) -> Result<T, CheckError> {
        match superseded {
            None => Ok(look.await?),
            Some(superseded) => {
                let looked = tokio::select! {
                    biased;
                    () = superseded.as_mut() => return Err(CheckError::Superseded),
                    looked = look => looked?,
                };
                // The last part of a look takes long enough for a change to come.
                match superseded.as_mut().now_or_never() {
                    Some(()) => Err(CheckError::Superseded),
                    None => Ok(looked),
                }
            }
        }
    }
}

impl Kernel for Interruptible<'_> {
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

    fn is_endpoint_released(&self, of: &str) -> bool {
        let endpoints = self.endpoints.iter();
        let by_device = || endpoints.map(|of| (device(of), of)).collect();
        let endpoint = self.by_device.get_or_init(by_device).get(of);
        endpoint.is_some_and(|endpoint| (self.lets_go)(endpoint))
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
struct FactsScope {
    vteps: BTreeSet<IpAddr>,
    encrypted: bool,
    forwarded: BTreeSet<Family>,
    enclosed: BTreeSet<ipnet::IpNet>,
}

impl FactsScope {
    fn of(desired: &DataPlane) -> Self {
        Self {
            vteps: desired.peers.values().map(|peer| peer.vtep).collect(),
            encrypted: desired.networks.values().any(|network| network.encrypted),
            forwarded: desired.routing.forwarded_families(),
            enclosed: desired.routing.gateway_subnets.clone(),
        }
    }

    fn covers(&self, desired: &DataPlane) -> bool {
        let now = Self::of(desired);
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
    facts_scope: Option<FactsScope>,
    /// Since the last check no step has failed and the node's own settings are the same.
    consistent: bool,
    /// Whether a check has finished since the start.
    checked: bool,
    /// The desired data plane changed since the last pass, so the steps of the next one are no
    /// repairs.
    wanted_anew: bool,
    /// The polled state after the last check; `None` while a check is due anyway.
    polled: Option<PolledState>,
    problems: BTreeSet<Finding>,
    /// The last one about spreading ESP that was reported.
    decision: Option<SteeringDecision>,
    /// Host-side devices of the endpoints whose namespace is gone.
    gone: BTreeSet<String>,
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
            facts_scope: None,
            consistent: false,
            checked: false,
            wanted_anew: false,
            polled: None,
            problems: BTreeSet::new(),
            decision: None,
            gone: BTreeSet::new(),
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
        self.wanted_anew = true;
        Ok(())
    }

    pub const fn host(&self) -> &Host {
        &self.host
    }

    pub const fn desired(&self) -> &DataPlane {
        &self.desired
    }

    /// What the kernel held when it was last observed, updated by the steps since then.
    pub fn left(&self) -> Option<&Objects> {
        self.known.as_ref().map(|known| &known.objects)
    }

    pub const fn problems(&self) -> &BTreeSet<Finding> {
        &self.problems
    }

    /// The host-side devices of the endpoints whose namespace was gone at the last check.
    pub const fn gone_endpoints(&self) -> &BTreeSet<String> {
        &self.gone
    }

    /// Processes by which endpoints can be reached whose own name leads there no longer.
    pub const fn moved_endpoints(&self) -> &BTreeMap<String, u32> {
        &self.moved
    }

    /// Observes the kernel for the first time.
    pub async fn look(&mut self) -> Result<&Objects, HostError> {
        let objects = self.host.observe().await?;
        self.facts_scope = None;
        let known = self.known.insert(KernelSnapshot {
            objects,
            underlay: UnderlayState::default(),
        });
        Ok(&known.objects)
    }

    /// Replaces the desired data plane. Its settings must be those of the one before.
    pub fn want(&mut self, desired: DataPlane) {
        let before: BTreeMap<String, &NetnsRef> = self
            .desired
            .local_endpoints
            .iter()
            .map(|endpoint| (device(endpoint), &endpoint.netns))
            .collect();
        let named = |endpoint: &&LocalEndpoint| matches!(endpoint.netns, NetnsRef::Pid(_));
        let mut namespaces = BTreeMap::new();
        for endpoint in desired.local_endpoints.iter().filter(named) {
            let device = device(endpoint);
            let known = before.get(&device) == Some(&&endpoint.netns);
            let id = match self.namespaces.get(&device).filter(|_| known) {
                Some(id) => Some(*id),
                None => Netns::open(&endpoint.netns).ok().map(|netns| netns.id()),
            };
            namespaces.extend(id.map(|id| (device, id)));
        }
        self.namespaces = namespaces;
        self.consistent &= desired.node == self.desired.node;
        self.wanted_anew = true;
        self.desired = desired;
        self.forget_gone();
    }

    /// Lets the next check make the endpoints of probes in these namespaces, and remove others.
    pub fn probe_from(&mut self, probes: BTreeMap<PathKind, NetnsRef>) {
        self.wanted_anew = true;
        self.desired.probes = probes;
    }

    /// Lets the next check tell containers how much reaches the peers.
    pub fn set_path_mtus(&mut self, path_mtus: BTreeMap<PeerIndex, u32>) {
        if self.desired.path_mtus != path_mtus {
            self.wanted_anew = true;
            self.desired.path_mtus = path_mtus;
        }
    }

    /// Forgets namespaces that are back, or of which nothing is wanted any more: another container may have the address of
    /// one that has ended, and with it the name of its device.
    fn forget_gone(&mut self) {
        if self.gone.is_empty() {
            return;
        }
        let endpoints = self.desired.local_endpoints.iter();
        let gone = endpoints.filter(|endpoint| {
            self.gone.contains(&device(endpoint)) && !self.has_namespace(endpoint)
        });
        self.gone = gone.map(device).collect();
    }

    /// Forgets the keys of all SAs: the kernel has either installed or refused each of them.
    pub fn forget_keys(&mut self) {
        let peers = self.desired.peers.values_mut();
        for sa in peers.flat_map(|peer| &mut peer.sas) {
            sa.keying = Keying::Adopted;
        }
    }

    /// Makes the kernel equal to the desired data plane by what it held after the last pass,
    /// because a full observation takes long. `None` if that is not known, and a check is due.
    pub async fn follow(
        &mut self,
        stop: impl FnMut() -> bool,
        tell: &mut dyn FnMut(DriftEvent),
    ) -> Result<Option<ReconcileReport>, ReconcileError<HostError>> {
        if !self.consistent {
            return Ok(None);
        }
        let (
            Some(KernelSnapshot {
                objects,
                underlay: facts,
            }),
            Some(asked),
        ) = (&mut self.known, &mut self.facts_scope)
        else {
            return Ok(None);
        };
        let desired = without(&self.desired, &self.gone);
        if !asked.covers(&desired) {
            *facts = self
                .host
                .underlay_state(&desired)
                .await
                .map_err(ReconcileError::Kernel)?;
            *asked = FactsScope::of(&desired);
        }
        // The steps of this pass would look like drift to the next poll.
        self.polled = None;
        self.consistent = false;
        let report =
            reconcile::apply_incremental(&mut self.host, &desired, facts, objects, stop).await?;
        self.consistent = report.failed.is_empty() && !report.interrupted;
        self.wanted_anew = false;
        self.tell_problems(&report, tell);
        Ok(Some(report))
    }

    /// Runs [`Self::check`] and reports it to `pace`, whose time began at `start`.
    pub async fn check_at(
        &mut self,
        pace: &mut CheckScheduler,
        start: Instant,
        superseded: impl Future<Output = ()>,
        stop: impl FnMut() -> bool,
        lets_go: impl Fn(&LocalEndpoint) -> bool,
        tell: &mut dyn FnMut(DriftEvent),
    ) -> Result<ReconcileReport, ReconcileError<CheckError>> {
        let began = Instant::now();
        pace.on_check_started();
        let result = self.check(superseded, stop, lets_go, tell).await;
        if matches!(result, Err(ReconcileError::Kernel(CheckError::Superseded))) {
            pace.notified(start.elapsed());
            return result;
        }
        let checked = match &result {
            Ok(report) if report.failed.is_empty() => CheckOutcome::Complete,
            _ => CheckOutcome::Failed,
        };
        pace.on_check_finished(start.elapsed(), began.elapsed(), checked);
        if result.as_ref().is_ok_and(|report| !report.done.is_empty()) {
            // Other software may have changed a repaired object in a way that the kernel does not
            // announce.
            pace.notified(start.elapsed());
        }
        tracing::debug!(target: LOG, took = ?began.elapsed(), ?checked, "checked");
        result
    }

    /// Observes the namespaces of the endpoints, the slowest part of a check. `false` if a change
    /// interrupts it; the next call continues there and observes at least `at_least` endpoints
    /// first. The next check that finishes uses what was observed.
    pub async fn look_inside(
        &mut self,
        superseded: impl Future<Output = ()>,
        at_least: usize,
    ) -> Result<bool, HostError> {
        if at_least > 0 && self.host.scan_namespaces(at_least).await? {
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
        lets_go: impl Fn(&LocalEndpoint) -> bool,
        tell: &mut dyn FnMut(DriftEvent),
    ) -> Result<ReconcileReport, ReconcileError<CheckError>> {
        self.polled = None;
        let mut superseded = std::pin::pin!(superseded);
        let mut superseded: Option<Pin<&mut (dyn Future<Output = ()> + '_)>> =
            Some(superseded.as_mut());
        let (gone, nameless) = Interruptible::unless_superseded(&mut superseded, self.unreached())
            .await
            .map_err(ReconcileError::Kernel)?;
        self.gone = gone;
        self.moved.retain(|device, _| nameless.contains(device));
        for device in nameless {
            if !self.moved.contains_key(&device)
                && let Ok(Some(process)) = find_namespace_process(self.host.rtnl(), &device).await
            {
                self.moved.insert(device, process);
            }
        }
        let polled =
            Interruptible::unless_superseded(&mut superseded, observe::polled_state(&self.host))
                .await
                .map_err(ReconcileError::Kernel)?;
        let desired = without(&self.desired, &self.gone);
        let first = !self.checked;
        let mut interruptible = Interruptible {
            host: &mut self.host,
            endpoints: &desired.local_endpoints,
            by_device: OnceCell::new(),
            lets_go: &lets_go,
            superseded,
        };
        let asked = &mut self.facts_scope;
        let told = |known: Option<&KernelSnapshot>, found: &KernelSnapshot| {
            let scope = FactsScope::of(&desired);
            if let Some(known) = known {
                tell_changes(known, asked.is_some().then_some(&scope), found, tell);
            }
            *asked = Some(scope);
        };
        let known = &mut self.known;
        let outcome =
            reconcile::reconcile_from(&mut interruptible, &desired, known, stop, told).await;
        let report = match outcome {
            Ok(report) => report,
            Err(error) => {
                self.consistent &= matches!(error, ReconcileError::Kernel(CheckError::Superseded));
                return Err(error);
            }
        };
        let decided = self.tell_decision(tell);
        if !first && !self.wanted_anew {
            let facts = self.known.as_ref().map(|known| &known.underlay);
            for step in &report.done {
                let repaired = DriftEvent::Repaired(step.to_string());
                tell(match step {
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
        self.wanted_anew = false;
        self.tell_problems(&report, tell);
        self.checked = true;
        Ok(report)
    }

    /// Whether state differs whose changes the kernel does not announce.
    pub async fn differs(&self) -> bool {
        let Some(known) = &self.polled else {
            return false;
        };
        let differs = match observe::polled_state(&self.host).await {
            Ok(now) => now != *known,
            // The check that follows reports this error.
            Err(_) => true,
        };
        let unreached = self.unreached().await;
        differs || unreached.is_ok_and(|(gone, _)| gone != self.gone)
    }

    /// The host-side devices of the endpoints whose name leads to no namespace: first of those whose namespace is gone,
    /// and their devices with it, then of those that are still somewhere.
    async fn unreached(&self) -> Result<(BTreeSet<String>, BTreeSet<String>), HostError> {
        /// This many endpoints take a few milliseconds.
        const AT_A_TIME: usize = 128;
        let mut without = Vec::new();
        for endpoints in self.desired.local_endpoints.chunks(AT_A_TIME) {
            let lacking = endpoints.iter().filter(|of| !self.has_namespace(of));
            without.extend(lacking.map(device));
            tokio::task::yield_now().await;
        }
        if without.is_empty() {
            return Ok(Default::default());
        }
        let devices = links::list(self.host.rtnl()).await?;
        let without = without.into_iter();
        Ok(without.partition(|name| !devices.contains_key(name)))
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
            NetnsRef::Pid(_) => self.namespaces.get(&device(endpoint)) == Some(&netns.id()),
            NetnsRef::Name(_) | NetnsRef::Path(_) | NetnsRef::Runtime(_) | NetnsRef::Host => true,
        }
    }

    /// Reports a new decision about spreading ESP; whether there is one.
    fn tell_decision(&mut self, tell: &mut dyn FnMut(DriftEvent)) -> bool {
        let last = self
            .known
            .as_ref()
            .and_then(|known| known.underlay.steering.decision);
        let new = last.filter(|_| last != self.decision);
        self.decision = last;
        if let Some(decision) = new {
            tell(DriftEvent::Underlay(decision.to_string()));
        }
        new.is_some()
    }

    /// Reports which problems are new and which are solved.
    fn tell_problems(&mut self, report: &ReconcileReport, tell: &mut dyn FnMut(DriftEvent)) {
        let mut now: BTreeSet<Finding> = report.problems.iter().map(Finding::from).collect();
        let without = |endpoint: &LocalEndpoint| {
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
                .filter(|endpoint| self.gone.contains(&device(endpoint)))
                .map(without),
        );
        if self.checked {
            for problem in now.difference(&self.problems) {
                tell(DriftEvent::Problem(problem.to_string()));
            }
            for problem in self.problems.difference(&now) {
                tell(DriftEvent::Gone(problem.to_string()));
            }
        }
        self.problems = now;
    }
}

/// Reports what other software changed. `scope` is that of the facts in `found`; `None` if those of
/// `known` were never gathered.
fn tell_changes(
    known: &KernelSnapshot,
    scope: Option<&FactsScope>,
    found: &KernelSnapshot,
    tell: &mut dyn FnMut(DriftEvent),
) {
    if let Some(scope) = scope {
        for change in drift::device_changes(&known.underlay, &found.underlay) {
            tell(DriftEvent::Routine(format!("underlay: {change}")));
        }
        for change in drift::underlay_changes(&known.underlay, &found.underlay, &scope.vteps) {
            tell(DriftEvent::Underlay(change));
        }
        for conflict in drift::new_conflicts(&known.underlay, &found.underlay) {
            tell(DriftEvent::Alarm(conflict));
        }
    }
    for alarm in drift::alarms(&known.objects, &found.objects, &found.underlay) {
        tell(DriftEvent::Alarm(alarm));
    }
}

/// The data plane without the endpoints whose host-side devices are in `gone`.
fn without<'a>(desired: &'a DataPlane, gone: &BTreeSet<String>) -> Cow<'a, DataPlane> {
    if gone.is_empty() {
        return Cow::Borrowed(desired);
    }
    let mut desired = desired.clone();
    desired
        .local_endpoints
        .retain(|endpoint| !gone.contains(&device(endpoint)));
    Cow::Owned(desired)
}

fn device(endpoint: &LocalEndpoint) -> String {
    host_device_name(endpoint.vni, endpoint.mac)
}

/// The present namespaces of the endpoints that name theirs by a process, by host-side device.
fn process_namespaces(desired: &DataPlane) -> BTreeMap<String, NetnsId> {
    desired
        .local_endpoints
        .iter()
        .filter(|endpoint| matches!(endpoint.netns, NetnsRef::Pid(_)))
        .filter_map(|endpoint| Some((device(endpoint), Netns::open(&endpoint.netns).ok()?.id())))
        .collect()
}
