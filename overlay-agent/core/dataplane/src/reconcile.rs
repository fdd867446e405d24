//! The reconciler, which brings the kernel in line with the desired data plane. It repeats observe,
//! compile, diff and execute until no difference remains.

use std::collections::VecDeque;

use overlay_primitives::{diagnostic::Message, shared_map::SharedSet};

use super::{
    batch,
    compile::{Compiled, Compiler, KernelState, TX_CLOSED},
    desired::DataPlane,
    diff::{diff, diff_from},
    guard::{self, PolicyGuard, StepGuard},
    key_id::KeyId,
    objects::{Change, MapEntries, Objects, PeerEntry},
    problem::Problem,
    step::Step,
    underlay::UnderlayState,
    validate::ValidationError,
};

/// The reconciler's interface to a node's kernel, and to the files that persist across agent
/// restarts.
pub trait Kernel {
    /// The error of a failed operation. Its message includes the operation, the object, the
    /// kernel's error and a remedy.
    type Error: std::error::Error;

    fn underlay_state(
        &mut self,
        desired: &DataPlane,
    ) -> impl Future<Output = Result<UnderlayState, Self::Error>>;

    /// Reads all of the agent's objects from the kernel.
    fn observe(&mut self) -> impl Future<Output = Result<Objects, Self::Error>>;

    /// Like [`Self::observe`], but may share the allocations of large tables that are equal in
    /// `known`.
    fn observe_reusing(
        &mut self,
        known: &Objects,
    ) -> impl Future<Output = Result<Objects, Self::Error>> {
        let _not_needed = known;
        self.observe()
    }

    /// Returns the IDs of all keys that were ever installed on this node.
    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, Self::Error>;

    /// Whether the container runtime has released the endpoint with this host-side device. The
    /// container keeps running without the endpoint, so the reconciler must skip the endpoint's
    /// steps.
    fn is_endpoint_released(&self, device: &str) -> bool {
        let _none = device;
        false
    }

    /// Executes one step. A key is persisted as used before it is installed, so that it can never
    /// appear unused after a crash.
    fn execute(&mut self, step: &Step) -> impl Future<Output = Result<(), Self::Error>>;

    /// Executes the steps of a [`batch`] in order, continuing after a failure. Returns one result
    /// per step, in the same order.
    fn execute_batch(
        &mut self,
        steps: &[Step],
    ) -> impl Future<Output = Vec<Result<(), Self::Error>>> {
        async move {
            let mut results = Vec::with_capacity(steps.len());
            for step in steps {
                results.push(self.execute(step).await);
            }
            results
        }
    }
}

/// The desired objects, the steps that would install them, and the problems found while planning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReconcilePlan {
    pub desired: Objects,
    pub steps: Vec<Step>,
    pub problems: Vec<Problem>,
}

/// Computes the steps that turn the observed kernel state into the desired data plane. This
/// function has no side effects.
pub fn plan(
    desired: &DataPlane,
    underlay: &UnderlayState,
    observed: &Objects,
    used: &SharedSet<KeyId>,
) -> Result<ReconcilePlan, Vec<ValidationError>> {
    let kernel = KernelState {
        observed,
        used_keys: Some(used),
    };
    let Compiled { objects, problems } = Compiler::default().compile(desired, underlay, kernel)?;
    Ok(ReconcilePlan {
        steps: diff(&objects, observed),
        desired: objects,
        problems,
    })
}

/// The steps that a reconciliation executed, the steps that failed, and the problems that it found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileReport {
    pub done: Vec<Step>,
    pub failed: Vec<StepFailure>,
    pub problems: Vec<Problem>,
    /// Whether steps were skipped because the operator interrupted the reconciliation or the
    /// desired state changed.
    pub interrupted: bool,
    /// Steps that were still needed after the last pass, because other software keeps undoing them.
    pub unsettled: Vec<Step>,
}

/// A step that failed or was blocked, with the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    pub step: Step,
    pub cause: FailureCause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureCause {
    /// The kernel rejected the step.
    Rejected(Message),
    /// The step was not attempted, because it depends on a step that failed.
    Blocked(Message),
}

impl ReconcileReport {
    /// Whether the kernel holds everything that is desired.
    pub fn is_complete(&self) -> bool {
        self.failed.is_empty()
            && !self.interrupted
            && self.unsettled.is_empty()
            && !self.problems.iter().any(|problem| problem.closes)
    }
}

/// An error that aborts a reconciliation pass before it executes any step.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError<E> {
    #[error("the desired data plane is invalid: {}", join_errors(.0))]
    Invalid(Vec<ValidationError>),
    #[error("cannot read the kernel state: {0}")]
    Kernel(E),
}

fn join_errors(errors: &[ValidationError]) -> String {
    errors
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Maximum number of passes in one reconciliation. The limit is reached only if other software
/// keeps changing the kernel.
const MAX_PASSES: usize = 3;

/// The kernel objects and underlay state as last observed, updated with the steps executed since
/// then.
#[derive(Debug, Clone, Default)]
pub struct KernelSnapshot {
    pub objects: Objects,
    pub underlay: UnderlayState,
}

/// Keeps the results of the previous pass, so that the next pass plans only the changes.
#[derive(Debug, Default)]
pub struct Planner {
    pub compiler: Compiler,
    /// The objects after the previous pass, if all its steps succeeded. They obey the safety rules.
    safe: Option<Objects>,
}

impl Planner {
    /// Returns the same result as [`plan`], except that the desired objects have no keys.
    fn plan<K: Kernel>(
        &mut self,
        kernel: &mut K,
        desired: &DataPlane,
        known: &KernelSnapshot,
    ) -> Result<ReconcilePlan, ReconcileError<K::Error>> {
        let is_safe = self.safe.take().is_some_and(|safe| safe == known.objects);
        let used = kernel.used_keys().map_err(ReconcileError::Kernel)?;
        let state = KernelState {
            observed: &known.objects,
            used_keys: Some(&used),
        };
        let compiled = self.compiler.compile(desired, &known.underlay, state);
        let Compiled {
            mut objects,
            problems,
        } = compiled.map_err(ReconcileError::Invalid)?;
        let mut steps = diff_from(&objects, &known.objects, is_safe);
        steps.shrink_to_fit();
        // Without this reference, the compiler erases the keys in place.
        objects.states.clear();
        objects.states = self.compiler.erase_planned_keys(&steps);
        Ok(ReconcilePlan {
            desired: objects,
            steps,
            problems,
        })
    }

    /// Executes a plan that was computed from `current`, and updates `current`. Returns whether the
    /// plan had any steps.
    async fn execute<K: Kernel>(
        &mut self,
        kernel: &mut K,
        current: &mut Objects,
        plan: ReconcilePlan,
        report: &mut ReconcileReport,
        should_stop: &mut impl FnMut() -> bool,
    ) -> bool {
        let has_steps = !plan.steps.is_empty();
        report.problems = plan.problems;
        let earlier = report.done.len();
        let desired = &plan.desired.maps;
        execute_all(kernel, current, desired, plan.steps, report, should_stop).await;
        let has_succeeded = report.failed.is_empty() && !report.interrupted;
        if has_succeeded {
            // Applying the steps would repeat the compiler's changes on a second copy.
            current.adopt_forwarding_entries(&plan.desired);
        } else {
            let done = report.done[earlier..].iter();
            for step in done.filter(|it| it.is_forwarding_entry()) {
                current.change(step);
            }
        }
        current.share_equal_tables(&plan.desired);
        self.safe = has_succeeded.then(|| current.clone());
        has_steps
    }
}

/// Brings the kernel in line with `desired`. `should_stop` is called before every [`batch`] of
/// steps, and interrupts the reconciliation if it returns `true`.
pub async fn reconcile<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let planner = &mut Planner::default();
    reconcile_from(kernel, desired, &mut None, planner, should_stop, |_, _| {}).await
}

/// Like [`reconcile`], but keeps the snapshot `known` and the `planner` up to date.
///
/// `on_observed` is called once with the previous snapshot and the newly observed one, before
/// `known` is replaced and before any step is executed.
pub async fn reconcile_from<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    known: &mut Option<KernelSnapshot>,
    planner: &mut Planner,
    mut should_stop: impl FnMut() -> bool,
    on_observed: impl FnOnce(Option<&KernelSnapshot>, &KernelSnapshot),
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let mut report = ReconcileReport::default();
    let mut on_observed = Some(on_observed);
    for pass in 0..=MAX_PASSES {
        let underlay = kernel
            .underlay_state(desired)
            .await
            .map_err(ReconcileError::Kernel)?;
        let objects = match known {
            Some(known) => kernel.observe_reusing(&known.objects).await,
            None => kernel.observe().await,
        };
        let objects = objects.map_err(ReconcileError::Kernel)?;
        let observed = KernelSnapshot { objects, underlay };
        if let Some(on_observed) = on_observed.take() {
            on_observed(known.as_ref(), &observed);
        }
        // Drop the previous snapshot here, because keeping both would use too much memory in a
        // large cluster.
        let known = known.insert(observed);
        let plan = planner.plan(kernel, desired, known)?;
        report.failed.clear();
        if pass == MAX_PASSES {
            report.problems = plan.problems;
            report.unsettled = plan.steps;
            break;
        }
        let is_equal = !planner
            .execute(
                kernel,
                &mut known.objects,
                plan,
                &mut report,
                &mut should_stop,
            )
            .await;
        // Failed steps are reported but not retried. If all steps succeeded, another pass verifies
        // them.
        if is_equal || !report.failed.is_empty() || report.interrupted {
            break;
        }
    }
    Ok(report)
}

/// Applies `desired` without reading the kernel state first. `known` is the state after the previous
/// pass, and is updated by this pass. The work is proportional to the change since then.
///
/// Changes that other software has made since the last observation are not detected. After a
/// failure, the next pass must observe the kernel.
pub async fn apply_incremental<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    known: &mut KernelSnapshot,
    planner: &mut Planner,
    mut should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let plan = planner.plan(kernel, desired, known)?;
    let mut report = ReconcileReport::default();
    planner
        .execute(
            kernel,
            &mut known.objects,
            plan,
            &mut report,
            &mut should_stop,
        )
        .await;
    Ok(report)
}

/// Removes all objects of the agent from the kernel.
pub async fn clear<K: Kernel>(
    kernel: &mut K,
    mut should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let mut report = ReconcileReport::default();
    let mut observed = kernel.observe().await.map_err(ReconcileError::Kernel)?;
    let desired = Objects::default();
    let steps = diff(&desired, &observed);
    execute_all(
        kernel,
        &mut observed,
        &desired.maps,
        steps,
        &mut report,
        &mut should_stop,
    )
    .await;
    Ok(report)
}

/// Returns the step to execute in place of an unsafe peer update. The replacement writes a peer
/// entry that blocks encrypted traffic but still carries unencrypted networks. Returns `None` if
/// the peer's current key slot is still safe to use, or if the replacement entry is already
/// installed.
fn closed_peer_fallback(current: &Objects, step: &Step) -> Option<Step> {
    let Step::Peer(Change::Set(key, entry)) = step else {
        return None;
    };
    let known = current.maps.peers.get(key);
    if known.is_some_and(|known| {
        known.tx.lanes > 0 && guard::peer_block_reason(current, known).is_none()
    }) {
        return None;
    }
    let closed = PeerEntry {
        tx: TX_CLOSED,
        ..entry.clone()
    };
    (known != Some(&closed)).then(|| Step::Peer(Change::Set(*key, closed)))
}

/// Executes the steps in order and in batches. If a step fails, the steps that depend on it are
/// skipped, which leaves their traffic blocked. Independent steps are still executed.
///
/// Updates `current`, except for the [forwarding entries](Step::is_forwarding_entry).
async fn execute_all<K: Kernel>(
    kernel: &mut K,
    current: &mut Objects,
    desired: &MapEntries,
    steps: Vec<Step>,
    report: &mut ReconcileReport,
    should_stop: &mut impl FnMut() -> bool,
) {
    // The queue holds the pending steps, followed by the completed ones. A second list would double
    // the memory of a large plan.
    let mut pending = steps.len();
    let mut queue = VecDeque::from(steps);
    let mut policies = PolicyGuard::new(desired);
    while pending > 0 {
        if should_stop() {
            report.interrupted = true;
            if current.maps.stale_revision.is_none() {
                break;
            }
            // Open connections must not keep verdicts that the policy maps no longer give.
            queue.drain(..pending);
            queue.push_front(Step::PolicyRevision(Change::Remove(())));
            pending = 1;
        }
        let (front, _) = queue.as_slices();
        let length = batch::next_batch_len(&front[..pending.min(front.len())]);
        pending -= length;
        let earlier_failures = report.failed.len();
        let batch = queue.drain(..length).collect();
        let mut batch = filter_allowed_steps(current, &policies, batch, report);
        batch.retain(|step| {
            let is_released = step
                .endpoint_device()
                .is_some_and(|device| kernel.is_endpoint_released(device));
            report.interrupted |= is_released;
            !is_released
        });
        let results = kernel.execute_batch(&batch).await;
        debug_assert_eq!(results.len(), batch.len());
        for (step, result) in batch.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    tracing::debug!(%step, "reconcile step completed");
                    if step.is_forwarding_entry() {
                        current.update_revision(&step);
                    } else {
                        current.apply(&step);
                        current.erase_key(&step);
                    }
                    queue.push_back(step);
                }
                // The step is only an optimization. Its failure appears in the next observed
                // underlay state, so the next compilation takes it into account.
                Err(error) if step.is_optional() => {
                    tracing::info!(%step, %error, "optional reconcile step failed; continuing without it");
                }
                Err(error) => {
                    tracing::warn!(%step, %error, "reconcile step failed");
                    report.failed.push(StepFailure {
                        step,
                        cause: FailureCause::Rejected(Message::from_display(&error)),
                    });
                }
            }
        }
        for failure in &report.failed[earlier_failures..] {
            policies.on_failure(&current.maps, &failure.step);
        }
    }
    queue.drain(..pending);
    match report.done.is_empty() {
        true => report.done = queue.into(),
        false => report.done.extend(queue),
    }
}

/// Returns the steps of a batch that satisfy the safety rules. Each blocked step is recorded in
/// `report`. A blocked peer update may be replaced by a step that stops encrypted traffic to the
/// peer, and a blocked update of a policy target by a step that denies the endpoint's connections.
fn filter_allowed_steps(
    current: &Objects,
    policies: &PolicyGuard<'_>,
    batch: Vec<Step>,
    report: &mut ReconcileReport,
) -> Vec<Step> {
    let guard = StepGuard::new(current, &batch);
    let mut allowed = Vec::new();
    for step in batch {
        let policy_reason = || {
            policies
                .block_reason(&current.maps, &step)
                .or_else(|| {
                    guard::route_block_reason(&step, report.failed.iter().map(|it| &it.step))
                })
                .map(String::from)
        };
        let Some(reason) = guard.block_reason(&step).or_else(policy_reason) else {
            allowed.push(step);
            continue;
        };
        tracing::warn!(%step, why = %reason, "reconcile step was blocked by a safety check");
        allowed.extend(closed_peer_fallback(current, &step));
        allowed.extend(policies.fallback(&current.maps, &step));
        let reason = match rejected_prerequisite(&step, &report.failed) {
            Some(cause) => Message::from_display(&format_args!("{reason}: {cause}")),
            None => reason.into(),
        };
        report.failed.push(StepFailure {
            step,
            cause: FailureCause::Blocked(reason),
        });
    }
    allowed
}

/// Returns the kernel's error for the nftables table that a blocked endpoint needs. A failed attach
/// is rolled back together with that table, so the endpoint's error must include the cause.
fn rejected_prerequisite<'a>(blocked: &Step, failed: &'a [StepFailure]) -> Option<&'a Message> {
    let Step::EndpointLink(change) = blocked else {
        return None;
    };
    let is_shaped = change.value()?.has_upper_device;
    failed.iter().find_map(|it| match (&it.step, &it.cause) {
        (Step::Firewall(_), FailureCause::Rejected(cause)) if is_shaped => Some(cause),
        (Step::GatewayTable(_), FailureCause::Rejected(cause)) if !is_shaped => Some(cause),
        _ => None,
    })
}

#[cfg(test)]
mod incremental_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod tests;
