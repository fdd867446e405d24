//! Makes the kernel equal to the desired data plane: observe, compile, diff and execute, until
//! nothing differs.

use std::collections::BTreeSet;

use super::{
    admit::admit,
    batch,
    compile::{Compiled, TX_CLOSED, compile_reusing},
    desired::{DataPlane, Keying},
    diff::diff,
    guard::{self, StepGuard},
    key_id::KeyId,
    objects::{Change, Objects, PeerEntry},
    problem::Problem,
    step::Step,
    underlay::UnderlayState,
    validate::ValidationError,
};
use crate::diagnostic::Message;

/// The name of these events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::dataplane::reconcile";

/// The kernel of one node, and the files that survive a restart of the agent.
pub trait Kernel {
    /// The error says what was attempted on which object, what the kernel answered, and what the
    /// operator can do.
    type Error: std::error::Error;

    fn underlay_state(
        &mut self,
        desired: &DataPlane,
    ) -> impl Future<Output = Result<UnderlayState, Self::Error>>;

    /// Reads all objects of the agent.
    fn observe(&mut self) -> impl Future<Output = Result<Objects, Self::Error>>;

    /// Does the same as [`Self::observe`], but may share the large parts that are equal in `known`.
    fn observe_reusing(
        &mut self,
        known: &Objects,
    ) -> impl Future<Output = Result<Objects, Self::Error>> {
        let _not_needed = known;
        self.observe()
    }

    /// The keys that were ever installed on this node.
    fn used_keys(&mut self) -> Result<BTreeSet<KeyId>, Self::Error>;

    /// Whether an endpoint, by its host-side device, is no longer to be touched: its container goes on without it.
    fn is_endpoint_released(&self, device: &str) -> bool {
        let _none = device;
        false
    }

    /// Executes one step. A key is stored as used before it is installed, so that no crash can make
    /// it appear new.
    fn execute(&mut self, step: &Step) -> impl Future<Output = Result<(), Self::Error>>;

    /// Executes the steps of a [`batch`] in their order, even if one fails. The results have the
    /// same order.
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

/// The result of a comparison, before anything is executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReconcilePlan {
    pub desired: Objects,
    pub steps: Vec<Step>,
    pub problems: Vec<Problem>,
}

/// Derives the steps from the desired data plane and the observed kernel. It has no effects.
pub fn plan(
    desired: &DataPlane,
    underlay: &UnderlayState,
    observed: &Objects,
    used: &BTreeSet<KeyId>,
) -> Result<ReconcilePlan, Vec<ValidationError>> {
    let mut compiled: Compiled = compile_reusing(desired, underlay, observed)?;
    admit(&mut compiled, desired, observed, used);
    let Compiled {
        mut objects,
        problems,
    } = compiled;
    if objects.maps.sas == observed.maps.sas {
        objects.maps.sas = observed.maps.sas.clone();
    }
    let mut steps = diff(&objects, observed);
    steps.shrink_to_fit();
    Ok(ReconcilePlan {
        desired: objects,
        steps,
        problems,
    })
}

/// The result of a reconciliation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileReport {
    pub done: Vec<Step>,
    pub failed: Vec<StepFailure>,
    pub problems: Vec<Problem>,
    /// Whether steps were left out, because the operator stopped it or something else is wanted by now.
    pub interrupted: bool,
    /// Steps that are due again after every pass, because other software undoes them.
    pub unsettled: Vec<Step>,
}

/// A step that was not executed successfully, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    pub step: Step,
    pub cause: FailureCause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureCause {
    /// The kernel refused the step.
    Rejected(Message),
    /// The step depends on another one that failed.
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

/// Why a reconciliation did nothing.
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

/// Most passes on a kernel that other software keeps changing.
const MAX_PASSES: usize = 3;

/// The kernel's objects and the underlay facts when they were last observed, with the steps that
/// were executed since.
#[derive(Debug, Default)]
pub struct KernelSnapshot {
    pub objects: Objects,
    pub underlay: UnderlayState,
}

/// Makes the kernel equal to `desired`. `stop` is called before every [`batch`] of steps, and ends
/// the reconciliation if it returns `true`.
pub async fn reconcile<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    reconcile_from(kernel, desired, &mut None, should_stop, |_, _| {}).await
}

/// Does the same as [`reconcile`]. `known` is replaced once the kernel was observed. Before that
/// and before the first step, `tell` is called with the known and the observed state.
pub async fn reconcile_from<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    known: &mut Option<KernelSnapshot>,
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
        // The previous state is dropped here, because a large cluster leaves no memory for both.
        let KernelSnapshot { objects, underlay } = known.insert(observed);
        let used = kernel.used_keys().map_err(ReconcileError::Kernel)?;
        let plan = plan(desired, underlay, objects, &used).map_err(ReconcileError::Invalid)?;
        report.failed.clear();
        if pass == MAX_PASSES {
            report.problems = plan.problems;
            report.unsettled = plan.steps;
            break;
        }
        let is_equal = !execute_plan(kernel, objects, plan, &mut report, &mut should_stop).await;
        // Failed steps are reported and not repeated. Successful ones are checked by another pass.
        if is_equal || !report.failed.is_empty() || report.interrupted {
            break;
        }
    }
    Ok(report)
}

/// Executes a plan that was made for `current`. Returns whether there was a step to execute.
async fn execute_plan<K: Kernel>(
    kernel: &mut K,
    current: &mut Objects,
    plan: ReconcilePlan,
    report: &mut ReconcileReport,
    should_stop: &mut impl FnMut() -> bool,
) -> bool {
    let ReconcilePlan {
        desired,
        steps,
        problems,
    } = plan;
    report.problems = problems;
    if steps.is_empty() {
        return false;
    }
    // Only these two maps of the wanted objects are kept, because a large cluster leaves no memory
    // for the wanted and the known objects together.
    let endpoints = desired.maps.endpoints.clone();
    let addresses = desired.maps.addresses.clone();
    drop(desired);
    execute_all(kernel, current, steps, report, should_stop).await;
    discard_keys(current);
    // An equal map is replaced by the wanted one, because a tree that grew by single entries is
    // half empty.
    if current.maps.endpoints == endpoints {
        current.maps.endpoints = endpoints;
    }
    if current.maps.addresses == addresses {
        current.maps.addresses = addresses;
    }
    true
}

/// Drops the keys, which the kernel has now and nothing else needs.
fn discard_keys(objects: &mut Objects) {
    for state in objects.states.values_mut() {
        state.keying = Keying::Adopted;
    }
}

/// Makes the kernel equal to `desired` without observing it. `current` is the state that the last
/// pass left, and is updated to the state that this one leaves. `facts` were observed last.
///
/// Changes that others made since then are not detected. After a failure, the next pass must
/// observe the kernel.
pub async fn apply_incremental<K: Kernel>(
    kernel: &mut K,
    desired: &DataPlane,
    underlay: &UnderlayState,
    current: &mut Objects,
    mut should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let mut sas = desired.peers.values().flat_map(|peer| &peer.sas);
    let used = if sas.any(|sa| matches!(sa.keying, Keying::Keyed(_))) {
        kernel.used_keys().map_err(ReconcileError::Kernel)?
    } else {
        BTreeSet::new()
    };
    let plan = plan(desired, underlay, current, &used).map_err(ReconcileError::Invalid)?;
    let mut report = ReconcileReport::default();
    execute_plan(kernel, current, plan, &mut report, &mut should_stop).await;
    Ok(report)
}

/// Removes all objects of the agent from the kernel.
pub async fn clear<K: Kernel>(
    kernel: &mut K,
    mut should_stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, ReconcileError<K::Error>> {
    let mut report = ReconcileReport::default();
    let mut observed = kernel.observe().await.map_err(ReconcileError::Kernel)?;
    let steps = diff(&Objects::default(), &observed);
    execute_all(kernel, &mut observed, steps, &mut report, &mut should_stop).await;
    Ok(report)
}

/// The entry to write for a peer that must not open: one without a slot, which still serves its
/// plain networks. It is `None` for a peer whose present slot may still be used.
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

/// Executes the steps in order and in batches. If a step fails, the steps that depend on it are not
/// executed, which leaves their traffic closed, and the others are.
async fn execute_all<K: Kernel>(
    kernel: &mut K,
    current: &mut Objects,
    steps: Vec<Step>,
    report: &mut ReconcileReport,
    should_stop: &mut impl FnMut() -> bool,
) {
    report.done.reserve_exact(steps.len());
    let mut steps = steps.into_iter();
    while !steps.as_slice().is_empty() {
        if should_stop() {
            report.interrupted = true;
            return;
        }
        let length = batch::next_batch_len(steps.as_slice());
        let mut batch = filter_allowed_steps(current, steps.by_ref().take(length), report);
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
                    tracing::debug!(target: LOG, %step, "reconcile step completed");
                    current.apply(&step);
                    report.done.push(step);
                }
                // The next facts name the refusal, and it becomes a problem.
                Err(error) if step.is_optional() => {
                    tracing::info!(target: LOG, %step, %error, "optional reconcile step failed; continuing without it");
                }
                Err(error) => {
                    tracing::warn!(target: LOG, %step, %error, "reconcile step failed");
                    report.failed.push(StepFailure {
                        step,
                        cause: FailureCause::Rejected(Message::from_display(&error)),
                    });
                }
            }
        }
    }
}

/// The steps of a batch that may be executed now, with replacements for those that may not.
fn filter_allowed_steps(
    current: &Objects,
    batch: impl Iterator<Item = Step>,
    report: &mut ReconcileReport,
) -> Vec<Step> {
    let guard = StepGuard::new(current);
    let mut allowed = Vec::new();
    for step in batch {
        let Some(reason) = guard.step_blocked(&step) else {
            allowed.push(step);
            continue;
        };
        tracing::warn!(target: LOG, %step, why = %reason, "reconcile step was blocked by a safety check");
        allowed.extend(closed_peer_fallback(current, &step));
        report.failed.push(StepFailure {
            step,
            cause: FailureCause::Blocked(reason.into()),
        });
    }
    allowed
}

#[cfg(test)]
mod tests;
