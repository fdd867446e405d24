//! The [`DataPath`] implementation for the real kernel. It schedules the [`Reconciler`]'s
//! incremental passes, full checks and polls.

mod periodic;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    time::{Duration, Instant},
};

use overlay_dataplane::{
    audit::{self, Audit},
    check_priority::CheckPriority,
    desired::{DataPlane, DataPlaneSettings, NetnsRef},
    drift::CheckScheduler,
    endpoint_name::host_device_name,
    path::PathKind,
    path_mtu::{self, MeasuredMtus, PathMtu},
    probes::InstalledPaths,
    problem::ProblemSubject,
    reconcile::{self, FailureCause, ReconcileError, ReconcileReport, StepFailure},
    routing::Routing,
    step::Step,
    unreachable::unblocked_subnets,
};
use overlay_ebpf::abi::{Epoch, MacAddr, PeerIndex, Vni};
use overlay_kernel::{bpf, devices::neighbours, host::Host, monitor::NetlinkMonitor};
use overlay_policy::PolicySet;
use overlay_primitives::diagnostic::{Finding, Level, Message, ProblemCode, Subject};
use overlay_storage::{
    Directories,
    applied_policies::AppliedPolicies,
    last_desired::{DesiredRecord, DesiredSummary, LastDesired},
};
use tokio::sync::watch;

use self::periodic::MemoryRelease;
use super::{
    ApplyOutcome, DataPath, InheritedState, PendingChanges, ReconcilerEvent,
    alarm::Alarm,
    auditor::Auditor,
    checks::{CheckError, DriftEvent, MIN_POLL_INTERVAL, Reconciler, changes_host_objects},
    desired_saver::{self, DesiredSaver},
    installed_sas::{self, InstalledSas},
    map_usage::map_usage,
    network_stages,
    pass_times::PassTimes,
};
use crate::probe_netns::ProbeNetns;

/// The [`DataPath`] that applies the desired state to this host's kernel.
pub struct HostDataPath {
    directories: Directories,
    /// An empty data plane whose settings are used to open the [`Host`] before the first desired
    /// state arrives.
    initial: DataPlane,
    reconciler: Option<Reconciler>,
    monitor: Option<NetlinkMonitor>,
    start: Instant,
    scheduler: CheckScheduler,
    priority: CheckPriority,
    auditor: Auditor,
    next_poll: Instant,
    /// When a pass or a check last executed a step.
    changed_at: Instant,
    /// When a check last completed.
    checked_at: Instant,
    was_poll_cancelled: bool,
    alarm: Alarm,
    saver: DesiredSaver,
    applied_policies: AppliedPolicies,
    memory: MemoryRelease,
    /// Whether objects created under earlier settings may still be in the kernel.
    may_have_stale_objects: bool,
    /// All data plane settings under which objects may have been created in the kernel.
    previous_settings: Vec<DataPlaneSettings>,
    /// The oldest and the newest live epoch among the SAs of the last desired state.
    live_epochs: Option<(Epoch, Epoch)>,
    installed_sas: InstalledSas,
    installed_paths: InstalledPaths,
    problem: Option<Message>,
    /// The networks whose traffic this host drops after the last pass, each with the reason.
    closed: BTreeMap<Vni, Message>,
    /// See [`ApplyOutcome::blocked_changes`].
    blocked_changes: BTreeMap<Vni, String>,
    /// See [`ApplyOutcome::route_overlaps`].
    route_overlaps: BTreeMap<Vni, String>,
    /// The namespace for the probe endpoints, or `None` if probing was disabled because they could
    /// not be created.
    probes: Option<ProbeNetns>,
    measured_mtus: watch::Receiver<MeasuredMtus>,
    /// Whether `measured_mtus` has changed since the last work between changes.
    has_new_mtus: bool,
    times: PassTimes,
    /// See [`Host::set_veth_only`].
    veth_only: bool,
}

impl HostDataPath {
    /// Creates the data path without accessing the kernel. `initial` is an empty data plane with
    /// the expected settings.
    pub fn new(
        directories: Directories,
        initial: DataPlane,
        probes: ProbeNetns,
        veth_only: bool,
    ) -> Self {
        let now = Instant::now();
        Self {
            saver: DesiredSaver::new(directories.run.clone()),
            applied_policies: AppliedPolicies::default(),
            directories,
            initial,
            reconciler: None,
            monitor: None,
            start: now,
            scheduler: CheckScheduler::new(Duration::ZERO),
            priority: CheckPriority::default(),
            auditor: Auditor::new(now),
            next_poll: now,
            changed_at: now,
            checked_at: now,
            was_poll_cancelled: false,
            alarm: Alarm::default(),
            memory: MemoryRelease::new(now),
            may_have_stale_objects: true,
            previous_settings: Vec::new(),
            live_epochs: None,
            installed_sas: InstalledSas::default(),
            installed_paths: InstalledPaths::default(),
            problem: None,
            closed: BTreeMap::new(),
            blocked_changes: BTreeMap::new(),
            route_overlaps: BTreeMap::new(),
            measured_mtus: probes.measured_mtus(),
            has_new_mtus: false,
            probes: Some(probes),
            times: PassTimes::default(),
            veth_only,
        }
    }

    fn open_host(&self, desired: &DataPlane) -> Result<Host, Message> {
        let mut host = Host::open(
            self.directories.clone(),
            &desired.settings,
            &self.previous_settings,
        )
        .map_err(|error| Message::from_display(&error))?;
        host.use_epoch_ledger();
        host.follow_firewalls_in_background();
        host.set_veth_only(self.veth_only);
        if let Some(monitor) = &self.monitor {
            monitor.ignore_xfrm_requests_from(host.xfrm().port());
        }
        Ok(host)
    }

    /// Replaces the desired data plane, and reopens the [`Host`] if the settings have changed.
    fn set_desired(&mut self, mut desired: DataPlane) -> Result<(), Message> {
        desired.probes = self.present_probes(desired.node.index);
        desired.path_mtus = self.path_mtus(&desired);
        let reopened = match &self.reconciler {
            Some(reconciler) if reconciler.desired().settings == desired.settings => None,
            _ => Some(self.open_host(&desired)?),
        };
        let has_new_settings = !self.previous_settings.contains(&desired.settings);
        // A restarted agent takes the claims from the file, so they must not be outdated.
        let has_new_claims = (self.reconciler.as_ref())
            .is_some_and(|it| it.desired().routing.floating != desired.routing.floating);
        // It also uses the stored ClusterIP services, whereas it finds the endpoints in the kernel.
        let has_new_cluster_ips = (self.reconciler.as_ref())
            .is_some_and(|it| it.desired().routing.orchestrated != desired.routing.orchestrated);
        // It matches the policies against the stored identities, which are absent without a policy.
        let has_outdated_identities = self.reconciler.as_ref().is_some_and(|it| {
            desired_saver::outdates_identities(&it.desired().policies, &desired.policies)
        });
        let has_first_policy =
            !self.applied_policies.has_policies() && !desired.policies.policies.is_empty();
        match (&mut self.reconciler, reopened) {
            (Some(reconciler), None) => reconciler.set_desired(desired),
            (Some(reconciler), Some(host)) => {
                reconciler
                    .reopen(host, desired)
                    .map_err(|error| Message::from_display(&error))?;
                self.may_have_stale_objects = true;
                return self.save_desired();
            }
            (None, _) => {
                return Err("the agent has not taken control of the kernel's data plane".into());
            }
        }
        if has_new_settings {
            // Save before the first step, because `overlay dataplane clear` needs the saved
            // settings to find the overlay's objects.
            return self.save_desired();
        }
        let entries = self.map_entries();
        if has_first_policy {
            if let Err(error) = self.save_desired() {
                desired_saver::warn(&error);
            }
        } else if has_new_claims {
            self.saver.schedule(0);
        } else if has_new_cluster_ips || has_outdated_identities {
            self.saver.schedule(entries);
        } else {
            self.saver.schedule_lazily(entries);
        }
        Ok(())
    }

    /// Returns the desired probes whose endpoints already exist. Missing endpoints are left to the
    /// next pass, so that they do not delay the first container's attachment.
    fn present_probes(&self, own: PeerIndex) -> BTreeMap<PathKind, NetnsRef> {
        let Some(reconciler) = &self.reconciler else {
            return BTreeMap::new();
        };
        let mut probes = reconciler.desired().probes.clone();
        probes.retain(|kind, _| {
            let objects = reconciler.known_objects();
            objects.is_some_and(|objects| objects.endpoints.contains_key(&kind.device(own)))
        });
        probes
    }

    /// Returns the limits of the paths. Without probes there are none, because no measurement would
    /// ever lift them.
    fn path_mtus(&self, desired: &DataPlane) -> BTreeMap<PeerIndex, PathMtu> {
        if self.probes.is_none() {
            return BTreeMap::new();
        }
        let measured = self.measured_mtus.borrow().clone();
        path_mtu::path_mtus(desired, &measured)
    }

    /// Passes the probed path MTUs to the reconciler. Returns whether they have changed.
    fn sync_path_mtus(&mut self) -> bool {
        let desired = self.reconciler.as_ref().map(Reconciler::desired);
        let path_mtus = desired.map(|desired| self.path_mtus(desired));
        (self.reconciler.as_mut().zip(path_mtus))
            .is_some_and(|(reconciler, path_mtus)| reconciler.set_path_mtus(path_mtus))
    }

    /// Returns the probe endpoints that the desired data plane needs but does not have yet.
    /// Creating them is urgent, because other nodes stop using this node's service backends after
    /// four seconds without a probe reply.
    fn missing_probes(&self) -> BTreeSet<PathKind> {
        let (Some(reconciler), Some(_)) = (&self.reconciler, &self.probes) else {
            return BTreeSet::new();
        };
        let desired = reconciler.desired();
        let mut missing = reconciler.peer_usage().path_kinds(desired);
        missing.retain(|kind| !desired.probes.contains_key(kind));
        missing
    }

    /// Adds the missing probe endpoints to the desired state, so that the next pass creates them.
    async fn add_probes(&mut self) {
        let missing = self.missing_probes();
        let (Some(reconciler), Some(probe_netns)) = (&mut self.reconciler, &self.probes) else {
            return;
        };
        if missing.is_empty() {
            return;
        }
        let mut probes = reconciler.desired().probes.clone();
        match probe_netns.netns().await {
            Some(netns) => {
                probes.extend(missing.into_iter().map(|kind| (kind, netns.clone())));
                reconciler.set_probes(probes);
            }
            None => self.probes = None,
        }
    }

    /// Disables probing if a probe endpoint could not be created. Container traffic does not depend
    /// on probes.
    fn disable_probes_on_failure(&mut self, report: &ReconcileReport) {
        let Some(reconciler) = &mut self.reconciler else {
            return;
        };
        let own = reconciler.desired().node.index;
        let devices = PathKind::ALL.map(|kind| kind.device(own));
        let mut failed = report.failed.iter();
        let failed = failed.find(|failure| {
            let endpoint = failure.step.endpoint_device();
            endpoint.is_some_and(|endpoint| devices.iter().any(|device| device == endpoint))
        });
        if let Some(StepFailure { step, cause }) = failed {
            let (FailureCause::Rejected(reason) | FailureCause::Blocked(reason)) = cause;
            tracing::warn!(
                "failed to set up probes, so paths to other nodes are not probed: {step}: {reason}"
            );
            self.probes = None;
            reconciler.set_probes(BTreeMap::new());
        }
    }

    /// Saves the desired data plane, without its keys, to the run directory.
    fn save_desired(&mut self) -> Result<(), Message> {
        self.saver.stop();
        self.memory.schedule();
        let Some(reconciler) = &self.reconciler else {
            return Ok(());
        };
        let record = DesiredRecord::new(reconciler.desired(), &self.previous_settings);
        record
            .write(&self.directories.run)
            .map_err(|error| Message::from_display(&error))?;
        self.previous_settings = record.settings();
        Ok(())
    }

    /// Saves `policies` if the reconciler has accepted them. Must be called before they reach the
    /// kernel. A failure does not keep them from being enforced, and the next change retries.
    fn save_policies(&mut self, policies: &PolicySet) {
        if (self.reconciler.as_ref()).is_none_or(|it| it.desired().policies != *policies) {
            return;
        }
        if let Err(error) = self.applied_policies.save(&self.directories.run, policies) {
            tracing::warn!(%error, "failed to save the network policies; a restarted agent may enforce outdated policies until it receives the current policies");
        }
    }

    fn save_desired_in_background(&mut self) {
        if let Some(reconciler) = &self.reconciler {
            (self.saver).save_in_background(reconciler.desired(), &self.previous_settings);
        }
    }

    fn map_entries(&self) -> usize {
        let objects = self.reconciler.as_ref().and_then(Reconciler::known_objects);
        objects.map_or(0, audit::map_entries)
    }

    /// Erases from the desired state the SA keys that the kernel has installed or rejected. If the
    /// oldest live epoch in the desired state has advanced, also prunes the ledger of used keys.
    fn erase_keys(&mut self) {
        let Some(reconciler) = &mut self.reconciler else {
            return;
        };
        reconciler.erase_keys();
        let Some((oldest, newest)) = reconciler.peer_usage().live_epochs() else {
            return;
        };
        // A pass that adds an epoch has recorded its first keys, which must outlast the next pruning.
        if let Some((was_oldest, was_newest)) = self.live_epochs.replace((oldest, newest))
            && oldest > was_oldest
            && newest == was_newest
            && let Err(error) = reconciler.host().retire_epoch()
        {
            tracing::warn!(%error, "failed to prune the ledger of used keys; it will be larger than necessary");
        }
    }

    /// Builds the outcome of an attempt from the current state and the pass's report. `report` is
    /// `None` if the pass failed with an error.
    fn build_outcome(&mut self, report: Option<&ReconcileReport>) -> ApplyOutcome {
        if let Some(report) = report {
            let closing = report.problems.iter().filter(|problem| problem.closes);
            let closed = closing.filter_map(|problem| match &problem.subject {
                ProblemSubject::Network(vni, _) => Some((*vni, Finding::from(problem).message())),
                _ => None,
            });
            self.closed = closed.collect();
            let obstacles = |code| network_stages::obstacles(&report.problems, code);
            self.blocked_changes = obstacles(ProblemCode::NETWORK_CHANGE_BLOCKED);
            self.route_overlaps = obstacles(ProblemCode::NETWORK_ROUTE_OVERLAP);
        }
        let Some(reconciler) = &self.reconciler else {
            return ApplyOutcome::default();
        };
        let desired = reconciler.desired();
        if let Some(objects) = reconciler.known_objects() {
            self.installed_paths.update(objects, desired.node.index);
        }
        let mut blocked_changes = self.blocked_changes.clone();
        if let Some((known, objects)) = reconciler.known().zip(reconciler.known_objects()) {
            let (routing, routes) = (&desired.routing, &objects.unreachable);
            for (vni, subnet) in unblocked_subnets(routing, &known.underlay, routes) {
                let reason = format!("its agent has not added an unreachable route for {subnet}");
                blocked_changes.entry(vni).or_insert(reason);
            }
        }
        let mut outcome = ApplyOutcome {
            attempt: 0,
            installed_sas: reconciler
                .known_objects()
                .map(|objects| self.installed_sas.update(objects, desired))
                .unwrap_or_default(),
            local_endpoints: desired.local_endpoints.len(),
            remote_endpoints: desired.remote_endpoints.len(),
            problems: reconciler.problems().clone(),
            oversized_policies: reconciler.oversized_policies().clone(),
            failed_endpoints: BTreeMap::new(),
            missing_netns: reconciler.endpoints_without_netns().clone(),
            moved: reconciler.moved_endpoints().clone(),
            closed: self.closed.clone(),
            stages: (reconciler.known_objects())
                .filter(|_| self.problem.is_none())
                .map(network_stages::installed),
            blocked_changes,
            route_overlaps: self.route_overlaps.clone(),
            paths: self.installed_paths.mtus.clone(),
            path_routes: self.installed_paths.routes.clone(),
            spans_sites: desired.spans_sites,
            keyless_peers: self.installed_paths.keyless_peers.clone(),
            local_addresses: reconciler.local_addresses(),
            reply_namespaces: (reconciler.known_objects().into_iter())
                .flat_map(|objects| objects.endpoints.values())
                .filter(|link| !link.reply_routes.is_empty())
                .map(|link| link.netns.clone())
                .collect(),
            may_steer: (reconciler.known()).is_some_and(|it| it.underlay.steering.may_help()),
            vtep_devices: (reconciler.known().into_iter())
                .flat_map(|it| it.underlay.vteps.values())
                .map(|vtep| vtep.device.clone())
                .collect(),
            guest_subnets: (reconciler.known())
                .map(|it| it.underlay.local_links.guest_subnets.clone())
                .unwrap_or_default(),
            times: Box::new(self.times),
            maps: reconciler
                .known_objects()
                .map(map_usage)
                .unwrap_or_default(),
        };
        let failed = |reason| Finding::new(ProblemCode::DATA_PLANE_FAILED, reason);
        outcome.problems.extend(self.problem.as_ref().map(failed));
        if let Some(report) = report {
            for failure in &report.failed {
                let (FailureCause::Rejected(reason) | FailureCause::Blocked(reason)) =
                    &failure.cause;
                let text = format_args!("{}: {reason}", failure.step);
                let code = match failure.step.concerns_engine_bridge() {
                    true => ProblemCode::POLICY_BYPASSED,
                    false => ProblemCode::KERNEL_CHANGE_FAILED,
                };
                let finding = Finding::new(code, text).with_level(Level::Error);
                outcome
                    .problems
                    .insert(finding.with_subjects(step_subject(desired, &failure.step)));
                let affects_ports = matches!(failure.step, Step::GatewayTable(_));
                let published = desired
                    .local_endpoints
                    .iter()
                    .filter(|it| affects_ports && !it.exposed.ports.is_empty());
                let published = published.map(|it| host_device_name(it.vni, it.mac));
                for device in published.chain(affected_device(&failure.step)) {
                    outcome
                        .failed_endpoints
                        .entry(device)
                        .or_insert(reason.clone());
                }
            }
            for step in &report.unsettled {
                let text = format_args!("{step}: this change was applied and then reverted");
                let finding = Finding::new(ProblemCode::KERNEL_CHANGE_REVERTED, text);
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
            let is_installed = reconciler
                .known_objects()
                .is_some_and(|objects| objects.endpoints.contains_key(&device));
            if !is_installed {
                let reason = || match (&self.problem, closing) {
                    (Some(problem), _) => problem.clone(),
                    (None, Some(problem)) => Finding::from(problem).message(),
                    (None, None) => "the endpoint's device does not exist".into(),
                };
                outcome
                    .failed_endpoints
                    .entry(device)
                    .or_insert_with(reason);
            }
        }
        outcome
    }

    /// Applies the desired data plane incrementally, and falls back to a full check if that is
    /// impossible or fails.
    async fn apply_or_check(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> ApplyOutcome {
        let Some(reconciler) = self.reconciler.as_mut() else {
            return ApplyOutcome::default();
        };
        let started = Instant::now();
        let mut drift = |drift: DriftEvent| {
            self.times.count_repair(&drift);
            emit(ReconcilerEvent::Drift(drift));
        };
        let applied = reconciler
            .apply_incremental(|| changes.is_closed(), &mut drift)
            .await;
        if matches!(applied, Ok(Some(_))) {
            self.times.incremental.observe(started.elapsed());
        }
        match applied {
            Ok(Some(report)) if report.failed.is_empty() => {
                self.problem = None;
                self.erase_keys();
                self.auditor.on_incremental_pass();
                self.note_steps(&report);
                if changes_host_objects(&report) {
                    // Schedule a check to verify these steps once no change is pending.
                    self.scheduler.notified(self.start.elapsed());
                    self.priority.on_local_change(self.start.elapsed());
                }
                bpf::start_grace_period();
                tracing::debug!(took = ?started.elapsed(), steps = report.done.len(), "applied the desired state incrementally");
                return self.build_outcome(Some(&report));
            }
            // A step failed or the cached state is unreliable, so fall through to a full check.
            Ok(_) => {}
            Err(error) => {
                tracing::error!("failed to apply the change to the desired state: {error}");
            }
        }
        let result = self.run_check(pending(), changes, emit).await;
        result.unwrap_or_default()
    }

    /// Returns to frequent polls after any step, and renews the flow lease without delay if a pass has
    /// installed the flowtable.
    fn note_steps(&mut self, report: &ReconcileReport) {
        if !report.done.is_empty() {
            self.changed_at = Instant::now();
            self.next_poll = (self.next_poll).min(self.changed_at + MIN_POLL_INTERVAL);
        }
        if (report.done.iter()).any(|step| matches!(step, Step::FlowTable(_))) {
            self.auditor.request(Audit::FlowLease);
        }
    }

    async fn run_check(
        &mut self,
        superseded: impl Future<Output = ()>,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        if !self.is_audited() && !self.has_settled() {
            // Release freed memory first, because the check allocates its own copies of the data
            // plane.
            self.memory.release(false);
        }
        let reconciler = self.reconciler.as_mut()?;
        let started = Instant::now();
        let mut drift = |drift: DriftEvent| {
            self.times.count_repair(&drift);
            emit(ReconcilerEvent::Drift(drift));
        };
        let result = reconciler
            .run_scheduled_check(
                &mut self.scheduler,
                self.start,
                superseded,
                || changes.is_closed(),
                |endpoint| changes.is_releasing(endpoint),
                &mut drift,
            )
            .await;
        if !matches!(result, Err(ReconcileError::Kernel(CheckError::Superseded))) {
            self.times.check.observe(started.elapsed());
        }
        match result {
            Ok(report) => {
                (self.priority).on_check_finished(self.start.elapsed(), started.elapsed());
                self.checked_at = Instant::now();
                self.note_steps(&report);
                self.disable_probes_on_failure(&report);
                if !report.done.is_empty() {
                    self.memory.schedule();
                }
                self.problem = None;
                self.erase_keys();
                if self.may_have_stale_objects && report.failed.is_empty() && !report.interrupted {
                    self.may_have_stale_objects = false;
                    let settings = self.reconciler.as_ref().map(|it| &it.desired().settings);
                    self.previous_settings = Vec::from_iter(settings.cloned());
                    self.saver.schedule(self.map_entries());
                }
                Some(self.build_outcome(Some(&report)))
            }
            Err(ReconcileError::Kernel(CheckError::Superseded)) => None,
            Err(error) => {
                tracing::error!("failed to check the data plane; retrying: {error:#}");
                self.problem = Some(Message::from_display(&error));
                Some(self.build_outcome(None))
            }
        }
    }
}

/// Returns the host-side device of the endpoint that a step configures, if any.
fn affected_device(step: &Step) -> Option<String> {
    match step {
        Step::PolicyTarget(change) => {
            let key = change.key();
            Some(host_device_name(Vni::new(key.vni).ok()?, MacAddr(key.mac)))
        }
        step => step.endpoint_device().map(str::to_owned),
    }
}

/// Returns the problem subject for the endpoint that a step configures, if any.
fn step_subject(desired: &DataPlane, step: &Step) -> Option<Subject> {
    let device = affected_device(step)?;
    let mut endpoints = desired.local_endpoints.iter();
    let endpoint = endpoints.find(|it| host_device_name(it.vni, it.mac) == device)?;
    ProblemSubject::endpoint(desired, endpoint).subject()
}

impl DataPath for HostDataPath {
    async fn take_over(&mut self) -> Result<InheritedState, Message> {
        // The monitor opens before the first observation, so that it reports every later change.
        self.monitor = Some(NetlinkMonitor::open().map_err(|error| Message::from_display(&error))?);
        let last = DesiredSummary::read(&self.directories.run)
            .map_err(|error| Message::from_display(&error))?;
        self.previous_settings = last
            .as_ref()
            .map(DesiredSummary::settings)
            .unwrap_or_default();
        // A failure stops the start, because the first pass would otherwise remove the rules.
        let run = &self.directories.run;
        self.applied_policies =
            AppliedPolicies::read(run).map_err(|error| Message::from_display(&error))?;
        let mut policies = self.applied_policies.to_set();
        if let Some(last) = &last {
            let stored = last.read_policies(run);
            let stored = stored.map_err(|error| Message::from_display(&error))?;
            policies.identities = stored.identities;
        }
        let Routing {
            floating,
            orchestrated,
            owned,
            routers,
            ..
        } = last.map(|it| it.routing).unwrap_or_default();
        let initial = self.initial.clone();
        let mut host = self.open_host(&initial)?;
        host.take_over()
            .map_err(|error| Message::from_display(&error))?;
        host.preload_programs(initial.settings.map_sizes.initial());
        if let Err(error) = neighbours::update_inherited(host.rtnl()).await {
            tracing::warn!(%error, "failed to update the neighbor entries of an earlier release; they may count toward gc_thresh3, and IPv6 tunnels may be slower");
        }
        let reconciler = self.reconciler.insert(Reconciler::new(host, initial));
        reconciler.rely_on_audits();
        let objects = reconciler
            .observe_initial()
            .await
            .map_err(|error| Message::from_display(&error))?;
        Ok(InheritedState {
            sas: installed_sas::list_adoptable(objects),
            floating,
            owned,
            steered: routers.steered,
            orchestrated,
            policies,
        })
    }

    async fn apply(
        &mut self,
        desired: DataPlane,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> ApplyOutcome {
        self.memory.schedule();
        // Add probe endpoints that were already missing before this change, so that a continuous
        // stream of changes cannot delay them.
        let lacked_probes = !self.missing_probes().is_empty();
        let policies = desired.policies.clone();
        let accepted = self.set_desired(desired);
        self.save_policies(&policies);
        if let Err(error) = accepted {
            tracing::error!(%error, "failed to accept the new desired state; the data plane is unchanged");
            self.problem = Some(error);
            return self.build_outcome(None);
        }
        if lacked_probes {
            self.add_probes().await;
        }
        self.apply_or_check(changes, emit).await
    }

    async fn wait_for_work(&mut self) {
        if self.missing_probes().is_empty() {
            self.wait_until_due().await;
        }
    }

    async fn check(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        if !self.missing_probes().is_empty() {
            self.add_probes().await;
            return Some(self.apply_or_check(changes, emit).await);
        }
        self.run_due_work(changes, emit).await
    }

    async fn clear(&mut self) -> Result<(), String> {
        self.saver.stop();
        let desired = match &self.reconciler {
            Some(reconciler) => reconciler.desired().clone(),
            None => self.initial.clone(),
        };
        self.reconciler = None;
        let mut host = self
            .open_host(&desired)
            .map_err(|error| error.to_string())?;
        host.take_over().map_err(|error| error.to_string())?;
        host.withhold_deleted_routes().await;
        let report = reconcile::clear(&mut host, || false)
            .await
            .map_err(|error| error.to_string())?;
        if let Some(failure) = report.failed.first() {
            let (FailureCause::Rejected(reason) | FailureCause::Blocked(reason)) = &failure.cause;
            return Err(format!("{}: {reason}", failure.step));
        }
        LastDesired::remove(&self.directories.run).map_err(|error| error.to_string())?;
        self.applied_policies = AppliedPolicies::default();
        self.previous_settings = Vec::new();
        Ok(())
    }

    async fn shutdown(&mut self) {
        if self.saver.stop()
            && let Err(error) = self.save_desired()
        {
            desired_saver::warn(&error);
        }
    }
}
