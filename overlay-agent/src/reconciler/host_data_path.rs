//! The data path of this host: decides when [`Reconciler`] applies, checks and polls.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    time::{Duration, Instant},
};

use overlay_core::{
    dataplane::{
        desired::{DataPlane, DataPlaneSettings, NetnsRef},
        drift::CheckScheduler,
        endpoint_name::host_device_name,
        path::PathKind,
        probes,
        problem::ProblemSubject,
        reconcile::{self, FailureCause, ReconcileError, ReconcileReport, StepFailure},
        step::Step,
    },
    diagnostic::{Message, ProblemCode, REMEDY, Subject},
};
use overlay_ebpf::abi::{Epoch, PeerIndex, Vni};

use super::{
    ApplyOutcome, DataPath, LeftSas, PendingChanges, ReconcilerEvent, left_sas,
    map_use::map_use,
    pass_times::{Pass, PassTimes},
};
use crate::{
    finding::Finding,
    kernel::{
        bpf,
        host::{Directories, Host},
        monitor::NetlinkMonitor,
        probe_netns::ProbeNetns,
    },
    memory,
    reconciler::checks::{CheckError, DriftEvent, Reconciler, next_look},
    state::last_desired::{LastDesired, Record},
};

/// The name of these events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::daemon::node::applier::path";

/// A new change interrupts a check, unless the last complete check is older than this. Then the
/// check continues between the changes.
const UNCHECKED: Duration = Duration::from_secs(10);
/// How many endpoints such a check observes between two changes, which takes some ten milliseconds.
const BETWEEN: usize = 8;
/// A check waits for this long after a change, because endpoints often come one after the other. It
/// does not wait if the last complete check is older than [`UNCHECKED`].
const QUIET: Duration = Duration::from_millis(250);
/// Changes wait for a check if the last complete one is older than this.
const OVERDUE: Duration = Duration::from_secs(30);
/// The time from a change to the record of the desired data plane, which `overlay dataplane show`
/// reads.
const RECORD: Duration = Duration::from_millis(500);
/// The time from work on a data plane to the release of the memory of its copies. More work in
/// between does not delay it.
const GIVE_BACK: Duration = Duration::from_secs(1);
/// Memory is released at least this often, because the rest of the agent leaves some to release,
/// too.
const GIVE_BACK_ANYWAY: Duration = Duration::from_secs(10);
/// The time between two readings of what the SAs have carried.
const USAGE: Duration = Duration::from_secs(20);

/// The kernel of this host, as the reconciler's thread drives it.
pub struct HostDataPath {
    directories: Directories,
    /// The data plane whose settings open the kernel before the first change.
    initial: DataPlane,
    reconciler: Option<Reconciler>,
    monitor: Option<NetlinkMonitor>,
    start: Instant,
    pace: CheckScheduler,
    look_at: Instant,
    usage_at: Instant,
    /// When the last complete check ended.
    checked: Instant,
    /// When the last change was applied.
    followed: Instant,
    /// Since when the record differs from the desired data plane; `None` if it does not.
    record_since: Option<Instant>,
    give_back_at: Instant,
    /// Whether objects of earlier settings may still be in the kernel.
    unsettled: bool,
    /// The settings whose objects may be in the kernel.
    last: Vec<DataPlaneSettings>,
    /// The oldest epoch among the SAs that were desired last.
    oldest_epoch: Option<Epoch>,
    problem: Option<Message>,
    /// The networks that the last steps left closed, and why.
    closed: BTreeMap<Vni, Message>,
    /// Where this node answers probes; `None` if this kernel refuses the endpoints for it.
    probes: Option<ProbeNetns>,
    times: PassTimes,
}

impl HostDataPath {
    /// `initial` is an empty data plane with the settings that are likely to come.
    pub fn new(directories: Directories, initial: DataPlane, probes: ProbeNetns) -> Self {
        let now = Instant::now();
        Self {
            directories,
            initial,
            reconciler: None,
            monitor: None,
            start: now,
            pace: CheckScheduler::new(Duration::ZERO),
            look_at: now,
            usage_at: now,
            checked: now,
            followed: now,
            record_since: None,
            give_back_at: now + GIVE_BACK_ANYWAY,
            unsettled: true,
            last: Vec::new(),
            oldest_epoch: None,
            problem: None,
            closed: BTreeMap::new(),
            probes: Some(probes),
            times: PassTimes::default(),
        }
    }

    fn open(&self, desired: &DataPlane) -> Result<Host, Message> {
        let mut host = Host::open(self.directories.clone(), &desired.settings, &self.last)
            .map_err(|error| Message::from_display(&error))?;
        host.use_epoch_ledger();
        Ok(host)
    }

    /// Replaces the desired data plane, and opens the kernel anew if the settings differ.
    fn want(&mut self, mut desired: DataPlane) -> Result<(), Message> {
        desired.probes = self.present_probes(desired.node.index);
        desired.path_mtus = self.path_mtus(&desired);
        let reopened = match &self.reconciler {
            Some(reconciler) if reconciler.desired().settings == desired.settings => None,
            _ => Some(self.open(&desired)?),
        };
        let first = self.record_since.is_none() && self.unsettled;
        match (&mut self.reconciler, reopened) {
            (Some(reconciler), None) => reconciler.want(desired),
            (Some(reconciler), Some(host)) => {
                reconciler
                    .reopen(host, desired)
                    .map_err(|error| Message::from_display(&error))?;
                self.unsettled = true;
                return self.record();
            }
            (None, _) => {
                return Err("the agent has not taken control of the kernel's data plane".into());
            }
        }
        if first {
            // The record precedes the first step, because `overlay dataplane clear` finds our
            // objects by its settings.
            return self.record();
        }
        self.record_since.get_or_insert_with(Instant::now);
        Ok(())
    }

    /// The probes whose endpoints are there. Missing ones are created by the next pass, so that the container
    /// whose attach needs them first does not wait for them.
    fn present_probes(&self, own: PeerIndex) -> BTreeMap<PathKind, NetnsRef> {
        let Some(reconciler) = &self.reconciler else {
            return BTreeMap::new();
        };
        let mut probes = reconciler.desired().probes.clone();
        probes.retain(|kind, _| {
            let left = reconciler.left();
            left.is_some_and(|left| left.endpoints.contains_key(&kind.device(own)))
        });
        probes
    }

    /// How much reaches the peers, as far as probes have found.
    fn path_mtus(&self, desired: &DataPlane) -> BTreeMap<PeerIndex, u32> {
        let narrow = self.probes.as_ref().map(ProbeNetns::reduced_mtus);
        probes::path_mtus(desired, &narrow.unwrap_or_default())
    }

    fn follow_path_mtus(&mut self) {
        let desired = self.reconciler.as_ref().map(Reconciler::desired);
        let Some(path_mtus) = desired.map(|desired| self.path_mtus(desired)) else {
            return;
        };
        if let Some(reconciler) = &mut self.reconciler {
            reconciler.set_path_mtus(path_mtus);
        }
    }

    /// The probe endpoints that the desired data plane needs and does not have yet. Creating them
    /// is urgent: other nodes take this node's service backends out of use after four seconds
    /// without a reply to their probes.
    fn missing_probes(&self) -> BTreeSet<PathKind> {
        let (Some(reconciler), Some(_)) = (&self.reconciler, &self.probes) else {
            return BTreeSet::new();
        };
        let desired = reconciler.desired();
        let mut missing = probes::shared_path_kinds(desired);
        missing.retain(|kind| !desired.probes.contains_key(kind));
        missing
    }

    /// Adds the missing probe endpoints to what the next pass creates.
    async fn add_probes(&mut self) {
        let missing = self.missing_probes();
        let (Some(reconciler), Some(space)) = (&mut self.reconciler, &self.probes) else {
            return;
        };
        if missing.is_empty() {
            return;
        }
        let mut probes = reconciler.desired().probes.clone();
        match space.netns().await {
            Some(netns) => {
                probes.extend(missing.into_iter().map(|kind| (kind, netns.clone())));
                reconciler.probe_from(probes);
            }
            None => self.probes = None,
        }
    }

    /// Does without probes if their endpoints cannot be made: traffic needs none.
    fn give_up_probes(&mut self, report: &ReconcileReport) {
        let Some(reconciler) = &mut self.reconciler else {
            return;
        };
        let own = reconciler.desired().node.index;
        let devices = PathKind::ALL.map(|kind| kind.device(own));
        let mut failed = report.failed.iter();
        let failed = failed.find(|failure| {
            let of = failure.step.endpoint_device();
            of.is_some_and(|of| devices.iter().any(|device| device == of))
        });
        if let Some(StepFailure { step, cause: why }) = failed {
            let (FailureCause::Rejected(why) | FailureCause::Blocked(why)) = why;
            tracing::warn!(target: LOG, "failed to set up probes, so paths to other nodes are not probed: {step}: {why}");
            self.probes = None;
            reconciler.probe_from(BTreeMap::new());
        }
    }

    /// Writes the record of the desired data plane, without its keys.
    fn record(&mut self) -> Result<(), Message> {
        self.record_since = None;
        self.worked();
        let Some(reconciler) = &self.reconciler else {
            return Ok(());
        };
        let desired = reconciler.desired();
        let record = if self.unsettled {
            Record::new(desired, &self.last)
        } else {
            Record::settled(desired)
        };
        record
            .write(&self.directories.run)
            .map_err(|error| Message::from_display(&error))?;
        self.last = record.settings();
        Ok(())
    }

    fn worked(&mut self) {
        self.give_back_at = self.give_back_at.min(Instant::now() + GIVE_BACK);
    }

    fn give_back(&mut self) {
        self.give_back_at = Instant::now() + GIVE_BACK_ANYWAY;
        memory::trim_heap();
    }

    fn recorded(&mut self) {
        if let Err(error) = self.record() {
            tracing::warn!(target: LOG, %error, "failed to save the desired state; `overlay dataplane show` will use an outdated \
                 one");
        }
    }

    /// Forgets the keys that the kernel has installed or refused. When the oldest epoch ends, the
    /// ledger of used keys drops those of earlier epochs.
    fn forget_keys(&mut self) {
        let Some(reconciler) = &mut self.reconciler else {
            return;
        };
        reconciler.forget_keys();
        let oldest = oldest_epoch(reconciler.desired());
        if oldest.is_none() || oldest == self.oldest_epoch {
            return;
        }
        if oldest > self.oldest_epoch
            && self.oldest_epoch.is_some()
            && let Err(error) = reconciler.host().retire_epoch()
        {
            tracing::warn!(target: LOG, %error, "failed to prune the ledger of used keys; it will be larger than necessary");
        }
        self.oldest_epoch = oldest;
    }

    /// The outcome of an attempt, by the report of its steps.
    fn outcome(&mut self, report: Option<&ReconcileReport>) -> ApplyOutcome {
        if let Some(report) = report {
            let closing = report.problems.iter().filter(|problem| problem.closes);
            let closed = closing.filter_map(|problem| match &problem.subject {
                ProblemSubject::Network(vni, _) => {
                    Some((*vni, Finding::from(problem).with_cluster_remedy().message))
                }
                _ => None,
            });
            self.closed = closed.collect();
        }
        let Some(reconciler) = &self.reconciler else {
            return ApplyOutcome::default();
        };
        let desired = reconciler.desired();
        let vteps: BTreeMap<_, _> = desired
            .peers
            .values()
            .map(|peer| (peer.index, peer.vtep))
            .collect();
        let mut outcome = ApplyOutcome {
            attempt: 0,
            held: reconciler
                .left()
                .map(|left| left_sas::held(left, &vteps))
                .unwrap_or_default(),
            local_endpoints: desired.local_endpoints.len(),
            remote_endpoints: desired.remote_endpoints.len(),
            problems: reconciler
                .problems()
                .iter()
                .map(|problem| problem.clone().with_cluster_remedy())
                .collect(),
            refused: BTreeMap::new(),
            gone: reconciler.gone_endpoints().clone(),
            moved: reconciler.moved_endpoints().clone(),
            closed: self.closed.clone(),
            paths: reconciler
                .left()
                .map(|left| probes::probeable_paths(left, desired.node.index))
                .unwrap_or_default(),
            keyless: reconciler
                .left()
                .map(probes::peers_without_keys)
                .unwrap_or_default(),
            times: Box::new(self.times),
            maps: reconciler.left().map(map_use).unwrap_or_default(),
        };
        let failed = |why| Finding::error(ProblemCode::DATA_PLANE_FAILED, why);
        outcome.problems.extend(self.problem.as_ref().map(failed));
        if let Some(report) = report {
            for failure in &report.failed {
                let (FailureCause::Rejected(why) | FailureCause::Blocked(why)) = &failure.cause;
                let text = format_args!("{}: {why}", failure.step);
                let finding = Finding::error(ProblemCode::KERNEL_CHANGE_FAILED, text);
                outcome
                    .problems
                    .insert(finding.with_subjects(step_subject(desired, &failure.step)));
                let of_ports = matches!(failure.step, Step::GatewayTable(_));
                let published = desired
                    .local_endpoints
                    .iter()
                    .filter(|it| of_ports && !it.exposed.ports.is_empty());
                let published = published.map(|it| host_device_name(it.vni, it.mac));
                for device in published.chain(failure.step.endpoint_device().map(str::to_owned)) {
                    outcome.refused.entry(device).or_insert(why.clone());
                }
            }
            for step in &report.unsettled {
                let text = format_args!(
                    "{step}: this change was applied and then reverted{REMEDY}find the other \
                     software that reverts it"
                );
                let finding = Finding::error(ProblemCode::KERNEL_CHANGE_REVERTED, text);
                outcome
                    .problems
                    .insert(finding.with_subjects(step_subject(desired, step)));
            }
        }
        let closing = report.and_then(|report| {
            let mut problems = report.problems.iter();
            problems.find(|problem| problem.closes)
        });
        for endpoint in &desired.local_endpoints {
            let device = host_device_name(endpoint.vni, endpoint.mac);
            let stands = reconciler
                .left()
                .is_some_and(|left| left.endpoints.contains_key(&device));
            if !stands {
                let why = || match (&self.problem, closing) {
                    (Some(problem), _) => problem.clone(),
                    (None, Some(problem)) => Finding::from(problem).with_cluster_remedy().message,
                    (None, None) => "the endpoint's device does not exist".into(),
                };
                outcome.refused.entry(device).or_insert_with(why);
            }
        }
        outcome
    }

    /// Makes the kernel equal to the desired data plane, without observing it if its state is known.
    async fn follow_or_check(
        &mut self,
        changes: &PendingChanges,
        tell: &mut dyn FnMut(ReconcilerEvent),
    ) -> ApplyOutcome {
        let Some(reconciler) = self.reconciler.as_mut() else {
            return ApplyOutcome::default();
        };
        let began = Instant::now();
        let mut drift = |drift: DriftEvent| {
            self.times.count(&drift);
            tell(ReconcilerEvent::Drift(drift));
        };
        let followed = reconciler.follow(|| changes.closed(), &mut drift).await;
        if matches!(followed, Ok(Some(_))) {
            self.times.add(Pass::Follow, began.elapsed());
        }
        match followed {
            Ok(Some(report)) if report.failed.is_empty() => {
                self.problem = None;
                self.forget_keys();
                if !report.done.is_empty() {
                    // A check follows these steps as soon as no change waits.
                    self.pace.notified(self.start.elapsed());
                }
                self.followed = Instant::now();
                bpf::start_grace_period();
                tracing::debug!(target: LOG, took = ?began.elapsed(), steps = report.done.len(), "followed");
                return self.outcome(Some(&report));
            }
            // A check observes what failed.
            Ok(_) => {}
            Err(error) => {
                tracing::error!(target: LOG, "failed to apply the change to the desired state: {error}");
            }
        }
        let checked = self.checked(pending(), changes, tell).await;
        checked.unwrap_or_default()
    }

    async fn checked(
        &mut self,
        superseded: impl Future<Output = ()>,
        changes: &PendingChanges,
        tell: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        // The check makes copies of its own, so the memory of the earlier ones is released first.
        self.give_back();
        let reconciler = self.reconciler.as_mut()?;
        let began = Instant::now();
        let mut drift = |drift: DriftEvent| {
            self.times.count(&drift);
            tell(ReconcilerEvent::Drift(drift));
        };
        let checked = reconciler
            .check_at(
                &mut self.pace,
                self.start,
                superseded,
                || changes.closed(),
                |endpoint| changes.lets_go(endpoint),
                &mut drift,
            )
            .await;
        if !matches!(checked, Err(ReconcileError::Kernel(CheckError::Superseded))) {
            self.times.add(Pass::Check, began.elapsed());
        }
        match checked {
            Ok(report) => {
                self.checked = Instant::now();
                self.give_up_probes(&report);
                self.worked();
                self.problem = None;
                self.forget_keys();
                if self.unsettled && report.failed.is_empty() && !report.interrupted {
                    self.unsettled = false;
                    self.record_since.get_or_insert_with(Instant::now);
                }
                Some(self.outcome(Some(&report)))
            }
            Err(ReconcileError::Kernel(CheckError::Superseded)) => None,
            Err(error) => {
                tracing::error!(target: LOG, "failed to check the data plane; retrying: {error:#}");
                self.problem = Some(Message::from_display(&error));
                Some(self.outcome(None))
            }
        }
    }

    async fn tell_usage(&mut self, tell: &mut dyn FnMut(ReconcilerEvent)) {
        self.usage_at = Instant::now() + USAGE;
        let Some((reconciler, left)) = self
            .reconciler
            .as_ref()
            .and_then(|reconciler| Some((reconciler, reconciler.left()?)))
        else {
            return;
        };
        if left.states.is_empty() {
            return;
        }
        match reconciler.host().xfrm().state_usage().await {
            Ok(used) => tell(ReconcilerEvent::Usage(left_sas::usage(left, &used))),
            Err(error) => {
                tracing::warn!(target: LOG, %error, "failed to read the traffic counters of the SAs")
            }
        }
    }
}

/// The endpoint that a step sets up, if any.
fn step_subject(desired: &DataPlane, step: &Step) -> Option<Subject> {
    let device = step.endpoint_device()?;
    let mut endpoints = desired.local_endpoints.iter();
    let endpoint = endpoints.find(|it| host_device_name(it.vni, it.mac) == device)?;
    ProblemSubject::endpoint(desired, endpoint).subject()
}

/// The oldest epoch among the desired SAs.
fn oldest_epoch(desired: &DataPlane) -> Option<Epoch> {
    let sas = desired.peers.values().flat_map(|peer| &peer.sas);
    sas.map(|sa| sa.epoch).min()
}

impl DataPath for HostDataPath {
    async fn take_over(&mut self) -> Result<LeftSas, Message> {
        // The monitor opens before the first observation, so that it reports every later change.
        self.monitor = Some(NetlinkMonitor::open().map_err(|error| Message::from_display(&error))?);
        let last = LastDesired::read(&self.directories.run)
            .map_err(|error| Message::from_display(&error))?;
        self.last = last.as_ref().map(LastDesired::settings).unwrap_or_default();
        let initial = self.initial.clone();
        let mut host = self.open(&initial)?;
        host.take_over()
            .map_err(|error| Message::from_display(&error))?;
        host.preload_programs(initial.settings.map_sizes);
        let reconciler = self.reconciler.insert(Reconciler::new(host, initial));
        let left = reconciler
            .look()
            .await
            .map_err(|error| Message::from_display(&error))?;
        Ok(left_sas::found(left))
    }

    async fn apply(
        &mut self,
        desired: DataPlane,
        changes: &PendingChanges,
        tell: &mut dyn FnMut(ReconcilerEvent),
    ) -> ApplyOutcome {
        self.worked();
        // Changes that follow each other without a pause must not delay the probe endpoints.
        let lacked_probes = !self.missing_probes().is_empty();
        if let Err(error) = self.want(desired) {
            tracing::error!(target: LOG, %error, "failed to accept the new desired state; the data plane is unchanged");
            self.problem = Some(error);
            return self.outcome(None);
        }
        if lacked_probes {
            self.add_probes().await;
        }
        self.follow_or_check(changes, tell).await
    }

    async fn due(&mut self) {
        if !self.missing_probes().is_empty() {
            return;
        }
        let at = tokio::time::Instant::from_std;
        loop {
            let next = self.record_since.map(|since| since + RECORD);
            let quiet = if self.checked.elapsed() > UNCHECKED {
                self.followed
            } else {
                self.followed + QUIET
            };
            let check_at = quiet.max(self.start + self.pace.next_check_at());
            let look_at = quiet.max(self.look_at);
            let give_back_at = self.give_back_at;
            let monitor = async {
                match &mut self.monitor {
                    Some(monitor) => monitor.changed().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // The timers come before the monitor, so that a flood of messages does not delay
                // the check.
                biased;
                () = tokio::time::sleep_until(at(check_at)) => return,
                () = tokio::time::sleep_until(at(self.usage_at)) => return,
                () = tokio::time::sleep_until(at(look_at)) => {
                    let began = Instant::now();
                    if let Some(reconciler) = &self.reconciler
                        && reconciler.differs().await
                    {
                        self.pace.on_drift_found(self.start.elapsed());
                    }
                    self.look_at = Instant::now() + next_look(began.elapsed());
                }
                () = async {
                    match next {
                        Some(next) => tokio::time::sleep_until(at(next)).await,
                        None => pending().await,
                    }
                } => self.recorded(),
                () = tokio::time::sleep_until(at(give_back_at)) => self.give_back(),
                heard = monitor => match heard {
                    Ok(origin) => {
                        tracing::trace!(target: LOG, %origin, "received a change notification from the kernel");
                        self.pace.notified(self.start.elapsed());
                    }
                    Err(error) => {
                        tracing::error!(target: LOG, %error, "kernel change monitoring failed; changes are detected only by the \
                             periodic scan");
                        self.monitor = None;
                    }
                },
            }
        }
    }

    async fn check(
        &mut self,
        changes: &PendingChanges,
        tell: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        if !self.missing_probes().is_empty() {
            self.add_probes().await;
            return Some(self.follow_or_check(changes, tell).await);
        }
        if self.usage_at <= Instant::now() {
            self.tell_usage(tell).await;
        }
        if self.pace.next_check_at() > self.start.elapsed() {
            return None;
        }
        self.follow_path_mtus();
        let unchecked = self.checked.elapsed();
        if unchecked < OVERDUE
            && let Some(reconciler) = &mut self.reconciler
        {
            let at_least = if unchecked > UNCHECKED { BETWEEN } else { 0 };
            // The check that follows reports why this failed.
            if let Ok(false) = reconciler.look_inside(changes.superseded(), at_least).await {
                self.pace.notified(self.start.elapsed());
                return None;
            }
        }
        if unchecked > UNCHECKED {
            self.checked(pending(), changes, tell).await
        } else {
            self.checked(changes.superseded(), changes, tell).await
        }
    }

    async fn clear(&mut self) -> Result<(), String> {
        self.record_since = None;
        let desired = match &self.reconciler {
            Some(reconciler) => reconciler.desired().clone(),
            None => self.initial.clone(),
        };
        self.reconciler = None;
        let mut host = self.open(&desired).map_err(|error| error.to_string())?;
        host.take_over().map_err(|error| error.to_string())?;
        let report = reconcile::clear(&mut host, || false)
            .await
            .map_err(|error| error.to_string())?;
        if let Some(failure) = report.failed.first() {
            let (FailureCause::Rejected(why) | FailureCause::Blocked(why)) = &failure.cause;
            return Err(format!("{}: {why}", failure.step));
        }
        LastDesired::remove(&self.directories.run).map_err(|error| error.to_string())?;
        self.last = Vec::new();
        Ok(())
    }

    async fn end(&mut self) {
        if self.record_since.is_some() {
            self.recorded();
        }
    }
}
