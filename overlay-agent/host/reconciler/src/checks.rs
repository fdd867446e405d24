//! The [`Reconciler`], which keeps the kernel in line with the desired data plane. It applies
//! changes to the desired state incrementally, and runs full checks that report and repair drift
//! caused by other software.

mod polls;
mod scoped;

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
use overlay_dataplane::{
    audit::CheckScope,
    compile::bridge,
    desired::{DataPlane, LocalEndpoint, NetnsRef},
    drift::{self, CheckOutcome, CheckScheduler},
    endpoint_name::host_device_name,
    key_id::KeyId,
    objects::{Objects, Program},
    path::PathKind,
    path_mtu::PathMtu,
    peer_usage::PeerUsage,
    problem::ProblemSubject,
    reconcile::{self, Kernel, KernelSnapshot, Planner, ReconcileError, ReconcileReport},
    steering_state::SteeringDecision,
    step::Step,
    underlay::UnderlayState,
    workload,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::{
    address::family::Family,
    diagnostic::{Deployment, Finding, LABELLED_REMEDY, ProblemCode},
    shared_map::{SharedMap, SharedSet},
};

pub use self::scoped::changes_host_objects;
use overlay_kernel::{
    devices::{endpoint_link::find_namespace_process, engine_bridge, links},
    host::{Host, HostError},
    namespaces::netns::{Netns, NetnsId},
    observe,
    polled_state::{MapCopies, PolledState},
    underlay::{self, add_routes},
};
use overlay_policy::PolicyId;
use overlay_syscalls::work_timer::WorkTimer;

/// Minimum interval between polls of the kernel state that has no change notifications.
pub const MIN_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The poll interval is at least this multiple of a poll's CPU time, which limits the share of time
/// spent polling.
const POLL_INTERVAL_FACTOR: u32 = 20;

/// Returns the delay until the next poll, given the timer of the poll that has just ended.
pub fn next_poll_delay(poll: &WorkTimer) -> Duration {
    MIN_POLL_INTERVAL.max(poll.pause(POLL_INTERVAL_FACTOR))
}

/// A finding or action of the reconciler, as a message for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriftEvent {
    /// An expected change, such as a new device for another software's container.
    Routine(String),
    /// The underlay changed.
    Underlay(String),
    /// Other software modified the overlay's kernel objects, or added objects that conflict with
    /// them.
    Alarm(String),
    Repaired(String),
    Problem(String),
    /// A previously reported problem was resolved.
    Resolved(String),
}

impl DriftEvent {
    /// Logs the event, at error level for alarms and at warning level otherwise.
    pub fn log(&self) {
        match self {
            Self::Alarm(_) => tracing::error!("{self}"),
            _ => tracing::warn!("{self}"),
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

/// An error that ended a check early.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The desired data plane changed before the first step of the check.
    #[error("the desired state changed before the check started")]
    Superseded,
    #[error(transparent)]
    Host(#[from] HostError),
}

/// A [`Kernel`] wrapper that lets a new desired state cancel a check, until the check executes its
/// first step.
struct InterruptibleKernel<'a> {
    host: &'a mut Host,
    scope: CheckScope,
    /// The source of the underlay state that is outside `scope`.
    previous: Option<UnderlayState>,
    endpoints: &'a [LocalEndpoint],
    /// `endpoints` indexed by host-side device name, built on first use.
    by_device: OnceCell<BTreeMap<String, &'a LocalEndpoint>>,
    /// Returns whether a pending change removes the endpoint from its container.
    is_releasing: &'a dyn Fn(&LocalEndpoint) -> bool,
    /// Resolves when a new desired state arrives. `None` after the first step, because a check that
    /// has changed the kernel must run to completion.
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
                // Check again, because a change may have arrived during the final, non-yielding
                // part of the observation.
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
        let previous = self.previous.as_ref();
        let gather = underlay::gather_within(self.host, desired, previous, self.scope);
        let underlay = Self::unless_superseded(&mut self.superseded, gather).await?;
        self.previous = Some(underlay.clone());
        Ok(underlay)
    }

    async fn observe(&mut self) -> Result<Objects, CheckError> {
        Self::unless_superseded(&mut self.superseded, self.host.observe()).await
    }

    async fn observe_reusing(&mut self, known: &Objects) -> Result<Objects, CheckError> {
        let observe = observe::observe(self.host, known, self.scope);
        Self::unless_superseded(&mut self.superseded, observe).await
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, CheckError> {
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

/// The parts of a desired data plane that determine which [`UnderlayState`] is gathered, apart from
/// the routes to the peers.
#[derive(Debug, PartialEq, Eq)]
struct UnderlayScope {
    vteps: Vec<std::net::IpAddr>,
    /// The observed fallbacks include these, so a removed LAN needs a new observation too.
    lan_subnets: overlay_dataplane::underlay::Fallbacks,
    remote_lans: BTreeSet<ipnet::IpNet>,
    encrypted: bool,
    has_local_addresses: bool,
    has_host_routes: bool,
    steers_host: bool,
    serves_internet: bool,
    forwarded: BTreeSet<Family>,
    connected: BTreeSet<Family>,
    gateway_subnets: BTreeSet<ipnet::IpNet>,
    growth_subnets: BTreeSet<ipnet::IpNet>,
    /// Whether the `bandwidth` plugin may shape an endpoint, and whether it is certain to.
    shaping: [bool; 2],
    owned_subnets: BTreeSet<ipnet::IpNet>,
    /// The subnets of all networks if this host publishes a port, and otherwise none.
    publishable_subnets: BTreeSet<ipnet::IpNet>,
}

impl UnderlayScope {
    fn from_desired(desired: &DataPlane) -> Self {
        let chained = || desired.routing.chained.values();
        let publishes = desired.routing.publishes_ports();
        Self {
            shaping: [
                chained().any(|it| it.bandwidth),
                chained().any(|it| it.egress_limit),
            ],
            vteps: desired.node.vteps.clone(),
            encrypted: desired.needs_ipsec(),
            has_local_addresses: desired.needs_local_addresses(),
            has_host_routes: desired.routing.routers.steers_everything(),
            steers_host: desired.routing.routers.steers_host(),
            serves_internet: desired.routing.routers.serves_internet(),
            forwarded: desired.routing.forwarded_families(),
            connected: desired.routing.gateway_families(),
            gateway_subnets: desired.routing.gateway_subnets.clone(),
            growth_subnets: desired.growth_subnets().collect(),
            publishable_subnets: (desired.routing.cluster_subnets.iter().copied())
                .filter(|_| publishes)
                .collect(),
            owned_subnets: overlay_dataplane::compile::owned_egress::candidates(desired)
                .map(|it| it.subnet)
                .collect(),
            lan_subnets: desired.routing.lan_subnets.clone(),
            remote_lans: desired.routing.remote_lans(),
        }
    }

    fn covers(&self, desired: &DataPlane) -> bool {
        let now = Self::from_desired(desired);
        self.vteps == now.vteps
            && self.lan_subnets == now.lan_subnets
            && now.remote_lans.is_subset(&self.remote_lans)
            && (self.encrypted || !now.encrypted)
            && (self.has_local_addresses || !now.has_local_addresses)
            && (self.has_host_routes || !now.has_host_routes)
            && (self.steers_host || !now.steers_host)
            && (self.serves_internet || !now.serves_internet)
            && (now.shaping.into_iter().zip(self.shaping)).all(|(now, known)| known || !now)
            && now.forwarded.is_subset(&self.forwarded)
            && now.connected.is_subset(&self.connected)
            && now.gateway_subnets.is_subset(&self.gateway_subnets)
            && self.growth_subnets == now.growth_subnets
            && now.owned_subnets.is_subset(&self.owned_subnets)
            && now.publishable_subnets.is_subset(&self.publishable_subnets)
    }
}

/// Keeps the kernel state in line with this node's desired data plane.
pub struct Reconciler {
    host: Host,
    desired: DataPlane,
    peer_usage: PeerUsage,
    /// The peers that are new or have moved since their routes were last resolved.
    unrouted: BTreeSet<PeerIndex>,
    namespaces: BTreeMap<String, NetnsId>,
    /// The kernel state after the last pass.
    known: Option<KernelSnapshot>,
    planner: Planner,
    /// The scope for which the underlay state in `known` was gathered, or `None` if it has not been
    /// gathered yet.
    underlay_scope: Option<UnderlayScope>,
    /// Whether `known` is reliable enough for an incremental pass: since the last check, no step
    /// has failed and the node's own settings are unchanged.
    consistent: bool,
    /// Whether at least one check has completed.
    has_checked: bool,
    /// Whether the desired state has changed since the last pass. If so, the next pass's steps are
    /// not reported as repairs.
    desired_changed: bool,
    /// The polled kernel state at the last check, with which later polls are compared to detect
    /// drift. `None` while another check is already due.
    polled: Option<PolledState>,
    map_copies: MapCopies,
    problems: BTreeSet<Finding>,
    /// See [`crate::ApplyOutcome::oversized_policies`].
    oversized_policies: BTreeSet<(ProblemCode, PolicyId)>,
    /// The most recently reported decision about steering ESP across CPUs.
    steering_decision: Option<SteeringDecision>,
    /// The host-side device names of the endpoints whose network namespace was deleted.
    missing_netns: BTreeSet<String>,
    /// For each endpoint whose namespace reference has become invalid, the PID of a process in that
    /// namespace. Keyed by host-side device name.
    moved: BTreeMap<String, u32>,
    /// The tables that a large cluster's next check reads besides the host's own objects. `None` if
    /// the caller runs no audits, so that every check reads everything.
    suspected: Option<CheckScope>,
}

impl Reconciler {
    /// Creates a reconciler. [`Host::take_over`] must already have been called on `host`.
    pub fn new(host: Host, desired: DataPlane) -> Self {
        Self {
            peer_usage: PeerUsage::new(&desired.peers),
            unrouted: BTreeSet::new(),
            namespaces: process_namespaces(&desired),
            host,
            desired,
            known: None,
            planner: Planner::default(),
            underlay_scope: None,
            consistent: false,
            has_checked: false,
            desired_changed: false,
            polled: None,
            map_copies: MapCopies::default(),
            problems: BTreeSet::new(),
            oversized_policies: BTreeSet::new(),
            steering_decision: None,
            missing_netns: BTreeSet::new(),
            moved: BTreeMap::new(),
            suspected: None,
        }
    }

    /// Switches to `host`, a new handle to the same kernel that was opened with the settings of
    /// `desired`.
    pub fn reopen(&mut self, host: Host, desired: DataPlane) -> Result<(), HostError> {
        // Drop the old `Host` first, because it holds the lock on the pin directory.
        drop(std::mem::replace(&mut self.host, host));
        self.map_copies = MapCopies::default();
        self.host.take_over()?;
        self.namespaces = process_namespaces(&desired);
        self.replace_desired(desired);
        self.consistent = false;
        self.desired_changed = true;
        self.suspect(CheckScope::ALL);
        Ok(())
    }

    pub const fn host(&self) -> &Host {
        &self.host
    }

    pub const fn desired(&self) -> &DataPlane {
        &self.desired
    }

    pub const fn peer_usage(&self) -> &PeerUsage {
        &self.peer_usage
    }

    /// Returns the kernel objects from the last observation, updated by the steps executed since
    /// then.
    pub fn known_objects(&self) -> Option<&Objects> {
        self.known.as_ref().map(|known| &known.objects)
    }

    /// Returns [`UnderlayState::local_addresses`] as of the last observation.
    pub fn local_addresses(&self) -> BTreeSet<IpAddr> {
        let known = self.known.as_ref();
        known.map_or_else(BTreeSet::new, |it| it.underlay.local_addresses.clone())
    }

    pub const fn problems(&self) -> &BTreeSet<Finding> {
        &self.problems
    }

    pub const fn oversized_policies(&self) -> &BTreeSet<(ProblemCode, PolicyId)> {
        &self.oversized_policies
    }

    /// Returns the host-side device names of the endpoints whose namespace did not exist at the
    /// last check.
    pub const fn endpoints_without_netns(&self) -> &BTreeSet<String> {
        &self.missing_netns
    }

    /// Returns, for each endpoint whose namespace reference has become invalid, the PID of a
    /// process in that namespace.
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

    /// Replaces the desired data plane. Its settings must be unchanged. Use [`Self::reopen`] if
    /// they differ.
    pub fn set_desired(&mut self, desired: DataPlane) {
        if desired.local_endpoints != self.desired.local_endpoints {
            self.track_namespaces(&desired);
            // Only a check discards the record of a deleted pair, whose name a new endpoint may reuse.
            self.consistent &= !self.changes_deleted_endpoint(&desired);
        }
        self.consistent &= desired.node == self.desired.node;
        self.desired_changed = true;
        self.replace_desired(desired);
        self.prune_missing_netns();
        self.prune_shaping();
    }

    /// Whether `desired` detaches or moves an endpoint whose pair was deleted.
    fn changes_deleted_endpoint(&self, desired: &DataPlane) -> bool {
        let deleted = self.known.as_ref().map(|it| &it.underlay.deleted_endpoints);
        deleted.into_iter().flatten().any(|device| {
            let [old, new] = [&self.desired, desired].map(|it| {
                let mut endpoints = it.local_endpoints.iter();
                let endpoint = endpoints.find(|it| endpoint_device(it) == *device);
                endpoint.map(|it| &it.netns)
            });
            old != new
        })
    }

    fn replace_desired(&mut self, desired: DataPlane) {
        // The compiler keeps a copy of the previous peers, which must not outlive their keys.
        self.erase_keys();
        let moved = self.peer_usage.update(&self.desired.peers, &desired.peers);
        self.unrouted.extend(moved);
        for link in self.desired.relay_links.diff(&desired.relay_links) {
            self.unrouted.insert(*link.key);
        }
        self.desired = desired;
    }

    /// Records the namespace ID of each endpoint of `desired` that refers to its namespace by PID.
    fn track_namespaces(&mut self, desired: &DataPlane) {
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
    }

    /// Sets the namespaces of the desired probe endpoints. The next pass creates these endpoints
    /// and removes any others.
    pub fn set_probes(&mut self, probes: BTreeMap<PathKind, NetnsRef>) {
        self.desired_changed = true;
        self.desired.probes = probes;
    }

    /// Sets the probed path MTU of each peer, which the next pass applies to container traffic.
    /// Returns whether any of them has changed.
    pub fn set_path_mtus(&mut self, path_mtus: BTreeMap<PeerIndex, PathMtu>) -> bool {
        let has_changed = self.desired.path_mtus != path_mtus;
        self.desired_changed |= has_changed;
        self.desired.path_mtus = path_mtus;
        has_changed
    }

    /// Removes endpoints from `missing_netns` if their namespace exists again or they have left the
    /// desired state. A new container may reuse an exited container's address, and therefore its
    /// device name.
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

    /// Discards the cached qdiscs of endpoints that have left the desired state, so that they do not
    /// apply to a new container with the same device name.
    fn prune_shaping(&mut self) {
        if let Some(known) = &mut self.known
            && !known.underlay.shaping.is_empty()
        {
            let endpoints = self.desired.local_endpoints.iter();
            let devices: BTreeSet<_> = endpoints.map(endpoint_device).collect();
            (known.underlay.shaping).retain(|device, _| devices.contains(device));
        }
    }

    /// Erases the SA keys from the desired state. Call this once the kernel has installed or
    /// rejected each SA.
    pub fn erase_keys(&mut self) {
        self.planner.compiler.erase_keys(&mut self.desired.peers);
    }

    /// Applies the desired data plane by comparing it with the cached kernel state, which avoids a
    /// slow full observation. Returns `None` if the cached state is unreliable and a full check is
    /// needed.
    pub async fn apply_incremental(
        &mut self,
        stop: impl FnMut() -> bool,
        emit: &mut dyn FnMut(DriftEvent),
    ) -> Result<Option<ReconcileReport>, ReconcileError<HostError>> {
        if !self.consistent {
            return Ok(None);
        }
        let (Some(known), Some(cached_scope)) = (&mut self.known, &mut self.underlay_scope) else {
            return Ok(None);
        };
        let desired = without_endpoints(&self.desired, &self.missing_netns);
        let is_covered = cached_scope.covers(&desired)
            && add_routes(&self.host, &desired, &self.unrouted, &mut known.underlay)
                .await
                .map_err(ReconcileError::Kernel)?;
        if !is_covered {
            known.underlay = self
                .host
                .underlay_state(&desired)
                .await
                .map_err(ReconcileError::Kernel)?;
            *cached_scope = UnderlayScope::from_desired(&desired);
        }
        let cached = &mut known.underlay.engine_bridge;
        if bridge::may_be_outdated(&desired, cached.as_ref(), &known.objects) {
            let failed = |error| ReconcileError::Kernel(HostError::Links(error));
            let devices = links::list(self.host.rtnl()).await.map_err(failed)?;
            let found = engine_bridge::read(self.host.rtnl(), &devices).await;
            *cached = found.map_err(failed)?;
        }
        if bridge::is_recreated(cached.as_ref(), &known.objects) {
            self.consistent = false;
            return Ok(None);
        }
        self.unrouted.clear();
        let polled = self.polled.take();
        let map_copies = std::mem::take(&mut self.map_copies);
        self.consistent = false;
        let report =
            reconcile::apply_incremental(&mut self.host, &desired, known, &mut self.planner, stop)
                .await?;
        self.consistent = report.failed.is_empty() && !report.interrupted;
        self.desired_changed = false;
        self.after_incremental(polled, &report);
        self.keep_map_copies(map_copies, &report);
        self.emit_problem_changes(&report, emit);
        Ok(Some(report))
    }

    /// Runs [`Self::check`] and reports the outcome to `scheduler`, whose times are relative to
    /// `start`.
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
            // Schedule another check, because other software may have changed a repaired object
            // again without causing a notification.
            scheduler.notified(start.elapsed());
        }
        tracing::debug!(took = ?started.elapsed(), ?checked, "checked");
        result
    }

    /// Inspects the endpoints' namespaces, which is the slowest part of a check, and caches the
    /// results for the next check.
    ///
    /// Returns `false` if `superseded` interrupts the scan, in which case the next call resumes it.
    /// The first `min_endpoints` endpoints are inspected without interruption.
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

    /// Observes the kernel state, reports drift, and repairs it.
    ///
    /// `superseded` cancels the check until the first step is executed. After that, the check only
    /// skips the endpoints for which `is_releasing` returns `true`.
    pub async fn check(
        &mut self,
        superseded: impl Future<Output = ()>,
        stop: impl FnMut() -> bool,
        is_releasing: impl Fn(&LocalEndpoint) -> bool,
        emit: &mut dyn FnMut(DriftEvent),
    ) -> Result<ReconcileReport, ReconcileError<CheckError>> {
        self.polled = None;
        let map_copies = std::mem::take(&mut self.map_copies);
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
            // A pair that still looks intact would be recreated when its reference changes.
            self.host.invalidate_namespace_scan(&device);
            if !self.moved.contains_key(&device)
                && let Ok(Some(pid)) = find_namespace_process(self.host.rtnl(), &device).await
            {
                self.moved.insert(device, pid);
            }
        }
        let polled =
            PolledState::read(&self.host).map_err(|it| ReconcileError::Kernel(it.into()))?;
        if !self.is_audited() {
            // No audit verifies the incremental results, so this check compiles everything.
            self.planner = Planner::default();
        }
        let desired = without_endpoints(&self.desired, &self.missing_netns);
        let first = !self.has_checked;
        let mut scope = self.scope();
        // The known underlay state has XFRM conflicts only if a network was encrypted.
        scope.xfrm |= !first
            && self
                .known_objects()
                .is_some_and(|it| it.policies.is_empty())
            && desired.needs_ipsec();
        let mut interruptible = InterruptibleKernel {
            host: &mut self.host,
            scope,
            previous: self
                .known
                .as_ref()
                .filter(|_| !first)
                .map(|it| it.underlay.clone()),
            endpoints: &desired.local_endpoints,
            by_device: OnceCell::new(),
            is_releasing: &is_releasing,
            superseded,
        };
        let cached_scope = &mut self.underlay_scope;
        let shaping = |known: &KernelSnapshot| known.underlay.shaping.clone();
        let shaping_before = self.known.as_ref().map(shaping);
        let uplinks = |KernelSnapshot { underlay, .. }: &KernelSnapshot| {
            (
                underlay.uplinks.clone(),
                underlay.overlapping_routes.clone(),
                underlay.host_routes.clone(),
                underlay.local_links.clone(),
            )
        };
        let queued = |KernelSnapshot { underlay, .. }: &KernelSnapshot| {
            (underlay.queued_devices, underlay.has_tunnel)
        };
        let queued_before = self.known.as_ref().map(queued);
        let loopback = |known: &KernelSnapshot| known.underlay.loopback;
        let loopback_before = self.known.as_ref().map(loopback).unwrap_or_default();
        let uplinks_before = self.known.as_ref().map(uplinks);
        let addresses = |known: &KernelSnapshot| known.underlay.local_addresses.clone();
        let addresses_before = self.known.as_ref().map(addresses);
        let mut endpoints_before = SharedMap::new();
        let on_observed = |known: Option<&KernelSnapshot>, found: &KernelSnapshot| {
            endpoints_before.clone_from(&found.objects.endpoints);
            // The initial observation has no scope. It is not a state in which this agent has left
            // the kernel, and can include the previous agent's probe endpoints, which disappear.
            if let Some(known) = known.filter(|_| cached_scope.is_some()) {
                emit_drift(known, &desired, found, emit);
            }
            *cached_scope = Some(UnderlayScope::from_desired(&desired));
            self.unrouted.clear();
        };
        let (known, planner) = (&mut self.known, &mut self.planner);
        let outcome = reconcile::reconcile_from(
            &mut interruptible,
            &desired,
            known,
            planner,
            stop,
            on_observed,
        )
        .await;
        let report = match outcome {
            Ok(report) => report,
            Err(error) => {
                self.consistent &= matches!(error, ReconcileError::Kernel(CheckError::Superseded));
                return Err(error);
            }
        };
        let decided = self.emit_steering_decision(emit);
        let new_loopback = (self.known.as_ref().map(loopback)).filter(|it| *it != loopback_before);
        if let Some(state) = new_loopback {
            emit(DriftEvent::Underlay(state.to_string()));
        }
        if !first && !self.desired_changed {
            let underlay = self.known.as_ref().map(|known| &known.underlay);
            let shaping_changed = self.known.as_ref().map(shaping) != shaping_before;
            let uplinks_changed = self.known.as_ref().map(uplinks) != uplinks_before;
            let queued_changed = self.known.as_ref().map(queued) != queued_before;
            let addresses_changed =
                underlay.map(|it| &it.local_addresses) != addresses_before.as_ref();
            for step in &report.done {
                let repaired = DriftEvent::Repaired(step.to_string());
                emit(match step {
                    Step::Attachment(change)
                        if change.key().program.is_audit()
                            && !underlay.is_some_and(|underlay| {
                                underlay.is_underlay_device(&change.key().device)
                            }) =>
                    {
                        DriftEvent::Routine(repaired.to_string())
                    }
                    Step::Attachment(change)
                        if decided && change.key().program == Program::UnderlayRxXdpNative =>
                    {
                        DriftEvent::Routine(step.to_string())
                    }
                    _ if new_loopback.is_some() && step.may_concern_loopback() => {
                        DriftEvent::Routine(step.to_string())
                    }
                    _ if step.concerns_engine_bridge() => DriftEvent::Routine(step.to_string()),
                    Step::Config(_) if decided || queued_changed => {
                        DriftEvent::Routine(step.to_string())
                    }
                    Step::Service(_)
                    | Step::Backend(_)
                    | Step::PolicyPeer(_)
                    | Step::PolicyRevision(_)
                        if addresses_changed =>
                    {
                        DriftEvent::Routine(step.to_string())
                    }
                    _ if shaping_changed && adapts_to_shaping(step) => {
                        DriftEvent::Routine(step.to_string())
                    }
                    _ if uplinks_changed && adapts_to_uplinks(step) => {
                        DriftEvent::Routine(step.to_string())
                    }
                    _ if drift::restores_sysctls(step, &endpoints_before) => {
                        DriftEvent::Routine(repaired.to_string())
                    }
                    _ => repaired,
                });
            }
        }
        if report.done.is_empty() {
            self.polled = Some(polled);
        }
        self.keep_map_copies(map_copies, &report);
        self.after_check(&report).await;
        self.consistent = report.failed.is_empty() && !report.interrupted;
        self.desired_changed = false;
        self.emit_problem_changes(&report, emit);
        self.has_checked = true;
        Ok(report)
    }

    /// Finds the endpoints whose namespace reference does not resolve, and returns two sets of
    /// host-side device names. The first has the endpoints whose device was deleted along with the
    /// namespace. The second has those whose device, and therefore namespace, still exists.
    async fn find_unresolved_endpoints(
        &self,
    ) -> Result<(BTreeSet<String>, BTreeSet<String>), HostError> {
        /// Checking this many endpoints takes a few milliseconds.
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
            // Compare the namespace ID, because the PID may have been reused by another process.
            NetnsRef::Pid(_) => {
                self.namespaces.get(&endpoint_device(endpoint)) == Some(&netns.id())
            }
            NetnsRef::Name(_) | NetnsRef::Path(_) | NetnsRef::Runtime(_) | NetnsRef::Host => true,
        }
    }

    /// Emits the decision about steering ESP across CPUs if it has changed. Returns whether an
    /// event was emitted.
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

    /// Updates the set of problems, and emits an event for each new or resolved problem.
    fn emit_problem_changes(&mut self, report: &ReconcileReport, emit: &mut dyn FnMut(DriftEvent)) {
        let mut now: BTreeSet<Finding> = report.problems.iter().map(Finding::from).collect();
        if let Some(objects) = self.known_objects() {
            let changed = workload::problems(&self.desired, objects);
            now.extend(changed.iter().map(Finding::from));
        }
        let to_finding = |endpoint: &LocalEndpoint| {
            let subject = ProblemSubject::endpoint(&self.desired, endpoint);
            let text = format_args!(
                "{subject}: removed because its network namespace no longer \
                 exists{LABELLED_REMEDY}no action is needed; the endpoint is recreated when the \
                 namespace exists again"
            );
            Finding::new(ProblemCode::ENDPOINT_NETNS_MISSING, text).with_subjects(subject.subject())
        };
        now.extend(
            self.desired
                .local_endpoints
                .iter()
                .take_while(|_| !self.missing_netns.is_empty())
                .filter(|endpoint| self.missing_netns.contains(&endpoint_device(endpoint)))
                .map(to_finding),
        );
        if self.has_checked {
            // Only `overlay dataplane watch` prints these events.
            let text = |it: &Finding| it.resolve(Deployment::KeysFile).1.to_string();
            for problem in now.difference(&self.problems) {
                emit(DriftEvent::Problem(text(problem)));
            }
            for problem in self.problems.difference(&now) {
                emit(DriftEvent::Resolved(text(problem)));
            }
        }
        self.problems = now;
        self.oversized_policies = (report.problems.iter())
            .flat_map(|it| it.policies.iter().map(|id| (it.code.clone(), id.clone())))
            .collect();
    }
}

/// Emits an event for each change that other software made between `known` and `found`. `desired`
/// is the data plane for which `found` was observed.
fn emit_drift(
    known: &KernelSnapshot,
    desired: &DataPlane,
    found: &KernelSnapshot,
    emit: &mut dyn FnMut(DriftEvent),
) {
    let mut vteps = BTreeSet::new();
    if known.underlay.routes != found.underlay.routes {
        vteps = desired.peers.values().map(|peer| peer.vtep).collect();
    }
    for change in drift::device_changes(&known.underlay, &found.underlay) {
        emit(DriftEvent::Routine(format!("underlay: {change}")));
    }
    for change in drift::underlay_changes(&known.underlay, &found.underlay, &vteps) {
        emit(DriftEvent::Underlay(change));
    }
    for conflict in drift::new_conflicts(&known.underlay, &found.underlay) {
        emit(DriftEvent::Alarm(conflict));
    }
    for alarm in drift::alarms(&known.objects, &found.objects, &found.underlay) {
        emit(DriftEvent::Alarm(alarm));
    }
}

/// Whether a new or deleted qdisc on an endpoint's host-side device can cause this step.
fn adapts_to_shaping(step: &Step) -> bool {
    match step {
        Step::Attachment(change) => change.key().program == Program::EndpointTx,
        Step::Firewall(_)
        | Step::EndpointLink(_)
        | Step::LocalPort(_)
        | Step::Endpoint(_)
        | Step::Flood(_) => true,
        _ => false,
    }
}

/// Whether a change of the host's routes or routing rules can cause this step.
fn adapts_to_uplinks(step: &Step) -> bool {
    match step {
        Step::ReturnPaths(_)
        | Step::ExitRouting(_)
        | Step::GatewayTable(_)
        | Step::MarkRule(_)
        | Step::SubnetFilter(_) => true,
        Step::Sysctl(change) => change.key().ends_with("/src_valid_mark"),
        _ => false,
    }
}

/// Returns the data plane without the endpoints whose host-side devices are in `missing`.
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

/// Returns the current namespace ID of each endpoint that refers to its namespace by PID, keyed by
/// host-side device name.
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
