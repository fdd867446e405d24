//! Runs the [audits](overlay_dataplane::audit) on a background thread, and passes their
//! findings to the [`Reconciler`].

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    time::{Duration, Instant},
};

use overlay_dataplane::{
    audit::{self, Audit, AuditScheduler, CheckScope},
    reconcile::{self, Kernel as _, KernelSnapshot},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_kernel::{
    audit::{MapReader, drop_former_routes, read_routes, read_xfrm},
    host::HostError,
    netfilter::flow_lease::LeaseRenewal,
    probes::probe_thread::run_on_named_thread,
    xfrm,
};
use overlay_key_rotation::{LaneCounters, SaUsage, SlotKey, UsageHistory};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinHandle;

use super::{checks::Reconciler, installed_sas};

type SaUsages = BTreeMap<(PeerIndex, SlotKey), SaUsage>;

/// The result of the audit thread.
enum AuditResult {
    Nothing,
    /// The known state at the start of the audit, and a copy with the observed tables.
    Observed(Box<[KernelSnapshot; 2]>),
    /// The whole compilation has produced steps.
    StepsNeeded,
    Renewed(Option<LeaseRenewal>),
    Usage(Vec<LaneCounters>),
}

type Finished = io::Result<(Result<AuditResult, HostError>, Duration)>;

/// A result of an audit that the caller must act on.
pub enum AuditOutcome {
    /// The audit has found a difference, so a check is due.
    Drift,
    Usage(SaUsages),
}

enum AuditState {
    Idle,
    Running(Audit, JoinHandle<Finished>),
    Finished(Audit, Finished),
}

/// Starts the audits when they are due, one at a time.
pub struct Auditor {
    start: Instant,
    scheduler: AuditScheduler,
    state: AuditState,
    /// Whether a pass has run since the last [`Audit::Plan`].
    has_unverified_pass: bool,
    usage: UsageHistory,
}

impl Auditor {
    pub fn new(start: Instant) -> Self {
        Self {
            start,
            scheduler: AuditScheduler::default(),
            state: AuditState::Idle,
            has_unverified_pass: false,
            usage: UsageHistory::default(),
        }
    }

    pub fn request(&mut self, audit: Audit) {
        self.scheduler.request(audit, self.start.elapsed());
    }

    pub const fn on_incremental_pass(&mut self) {
        self.has_unverified_pass = true;
    }

    /// Returns when [`Self::advance`] has work to do, or `None` while an audit is running or no audit
    /// is needed.
    pub fn due_at(&self, reconciler: &Reconciler) -> Option<Instant> {
        match self.state {
            AuditState::Idle => self.next(reconciler).map(|(_, due)| self.start + due),
            AuditState::Running(..) => None,
            AuditState::Finished(..) => Some(self.start),
        }
    }

    /// A small cluster only needs the counters of its SAs.
    fn next(&self, reconciler: &Reconciler) -> Option<(Audit, Duration)> {
        let is_large = reconciler.is_audited();
        let has_sas = (reconciler.known_objects()).is_some_and(|it| !it.states.is_empty());
        (is_large || has_sas).then(|| self.scheduler.next(is_large))
    }

    /// Waits until the running audit finishes. Cancel-safe.
    pub async fn finished(&mut self) {
        let AuditState::Running(audit, task) = &mut self.state else {
            return pending().await;
        };
        let finished = task.await.unwrap_or_else(|error| Err(error.into()));
        self.state = AuditState::Finished(*audit, finished);
    }

    /// Evaluates a finished audit, or starts one that is due.
    pub async fn advance(&mut self, reconciler: &mut Reconciler) -> Option<AuditOutcome> {
        match std::mem::replace(&mut self.state, AuditState::Idle) {
            AuditState::Idle => {
                let (audit, due) = self.next(reconciler)?;
                if due <= self.start.elapsed() {
                    self.scheduler.on_started(audit);
                    self.state = match self.spawn(audit, reconciler) {
                        Some(task) => AuditState::Running(audit, task),
                        None => AuditState::Finished(
                            audit,
                            Ok((Ok(AuditResult::Nothing), Duration::ZERO)),
                        ),
                    };
                }
                None
            }
            running @ AuditState::Running(..) => {
                self.state = running;
                None
            }
            AuditState::Finished(audit, finished) => {
                let (result, cost) = match finished {
                    Ok((result, cost)) => (result.map_err(io::Error::other), cost),
                    Err(error) => (Err(error), Duration::ZERO),
                };
                let limit = reconciler.desired().settings.hard_byte_limit;
                (self.scheduler).on_finished(audit, self.start.elapsed(), cost, limit);
                let outcome = evaluate(audit, result, reconciler, &mut self.usage).await;
                let drift = matches!(outcome, Some(AuditOutcome::Drift));
                if reconciler.is_audited() {
                    tracing::debug!(?audit, ?cost, drift, "audited");
                } else {
                    let next = self.start.elapsed() + audit::SMALL_SA_USAGE_INTERVAL;
                    self.scheduler.request(Audit::SaUsage, next);
                }
                outcome
            }
        }
    }

    /// Starts an audit. Returns `None` if it has nothing to do.
    fn spawn(&mut self, audit: Audit, reconciler: &mut Reconciler) -> Option<JoinHandle<Finished>> {
        let known = reconciler.known()?.clone();
        Some(match audit {
            Audit::Peers | Audit::Maps => {
                let reader = MapReader::new(reconciler.host());
                spawn(async move || {
                    let mut observed = known.clone();
                    reader.read(&mut observed.objects.maps, audit == Audit::Maps)?;
                    Ok(AuditResult::Observed(Box::new([known, observed])))
                })
            }
            Audit::Xfrm | Audit::Routes => {
                let desired = reconciler.desired().clone();
                spawn(async move || {
                    let mut known = known;
                    drop_former_routes(&desired, &mut known);
                    let mut observed = known.clone();
                    match audit {
                        Audit::Xfrm => read_xfrm(&desired, &mut observed).await?,
                        _ => read_routes(&desired, &mut observed).await?,
                    }
                    Ok(AuditResult::Observed(Box::new([known, observed])))
                })
            }
            Audit::Plan => {
                let desired = reconciler.applied()?.into_owned();
                if !std::mem::take(&mut self.has_unverified_pass) {
                    return None;
                }
                let used = reconciler.host_mut().used_keys();
                spawn(async move || {
                    let plan = reconcile::plan(&desired, &known.underlay, &known.objects, &used?);
                    Ok(match plan {
                        Ok(plan) if plan.steps.is_empty() => AuditResult::Nothing,
                        _ => AuditResult::StepsNeeded,
                    })
                })
            }
            Audit::FlowLease => spawn(async move || {
                let renewal = LeaseRenewal::prepare(&known.objects).await;
                Ok(AuditResult::Renewed(renewal))
            }),
            Audit::SaUsage if known.objects.states.is_empty() => return None,
            Audit::SaUsage => {
                let ownership = xfrm::Ownership::from_settings(&reconciler.desired().settings);
                spawn(async move || {
                    let by_slot =
                        |key, used| installed_sas::lane_counters(&known.objects, key, used);
                    let handle = xfrm::Handle::open(ownership)?;
                    let lanes = handle.map_state_usage(by_slot).await?;
                    Ok(AuditResult::Usage(lanes))
                })
            }
        })
    }
}

/// Runs `work` on a new thread in this thread's network namespace, and measures its CPU time.
fn spawn<F>(work: impl FnOnce() -> F + Send + 'static) -> JoinHandle<Finished>
where
    F: Future<Output = Result<AuditResult, HostError>> + 'static,
{
    tokio::spawn(run_on_named_thread("audit", move || async move {
        let result = work().await;
        let cost = clock_gettime(ClockId::ThreadCPUTime);
        (result, Duration::try_from(cost).unwrap_or_default())
    }))
}

async fn evaluate(
    audit: Audit,
    result: io::Result<AuditResult>,
    reconciler: &mut Reconciler,
    usage: &mut UsageHistory,
) -> Option<AuditOutcome> {
    let audited = CheckScope {
        maps: matches!(audit, Audit::Peers | Audit::Maps),
        xfrm: audit == Audit::Xfrm,
        routes: audit == Audit::Routes,
        containers: false,
    };
    match result {
        Ok(AuditResult::Nothing) => return None,
        Ok(AuditResult::Usage(lanes)) => return Some(AuditOutcome::Usage(usage.update(&lanes))),
        Ok(AuditResult::Renewed(renewal)) => {
            let objects = reconciler.known_objects()?.clone();
            let host = reconciler.host_mut();
            host.finish_flow_lease_renewal(renewal, &objects).await;
            return None;
        }
        Ok(AuditResult::Observed(states)) => {
            let ([before, observed], now) = (&*states, reconciler.known()?);
            let is_drift = if audited.maps {
                let maps = [before, observed, now].map(|it| &it.objects.maps);
                // After an error, the check reads the maps and reports it.
                let confirmed = reconciler.host().confirm_map_drift(maps).await;
                confirmed.unwrap_or(true)
            } else {
                !audit::unexplained(before, observed, now).is_empty()
            };
            if !is_drift {
                return None;
            }
        }
        Ok(AuditResult::StepsNeeded) => {}
        Err(error) if audited.is_empty() => {
            tracing::warn!(?audit, %error, "a periodic task of the data plane failed; retrying");
            return None;
        }
        // The check reads the same tables, and reports the error.
        Err(_) => {}
    }
    reconciler.suspect(audited);
    Some(AuditOutcome::Drift)
}
