//! Limits the checks of a large cluster to the host's own objects, and to the large tables in which
//! a difference is suspected. See [`overlay_core::dataplane::audit`].

use std::{borrow::Cow, pin::Pin};

use overlay_core::dataplane::{
    audit::{self, CheckScope},
    desired::DataPlane,
    problem::Problem,
    reconcile::{KernelSnapshot, Planner, ReconcileReport},
};

use super::{CheckError, InterruptibleKernel, Reconciler, without_endpoints};
use crate::kernel::{
    host::{Host, HostError},
    observe::{self, PolledState},
    underlay,
};

/// The number of containers that each check of a large cluster inspects again.
const CONTAINERS_PER_CHECK: usize = 8;

/// What the next check has to do in addition to reading the host's own objects.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    unread: CheckScope,
    /// The problems of the last pass if it has left nothing to do. Otherwise `None`.
    settled: Option<Vec<Problem>>,
}

impl Reconciler {
    /// Declares that the caller runs the audits, and reports their findings to [`Self::suspect`].
    pub fn rely_on_audits(&mut self) {
        self.suspicions = Some(Suspicions::default());
    }

    /// Whether checks and polls leave the large tables to the audits.
    pub fn is_audited(&self) -> bool {
        self.suspicions.is_some() && self.known_objects().is_some_and(audit::is_large)
    }

    /// Makes the next check read `scope` and compile the whole data plane.
    pub fn suspect(&mut self, scope: CheckScope) {
        if let Some(suspicions) = &mut self.suspicions {
            suspicions.unread |= scope;
            suspicions.settled = None;
            self.planner = Planner::default();
        }
    }

    pub const fn known(&self) -> Option<&KernelSnapshot> {
        self.known.as_ref()
    }

    pub const fn host_mut(&mut self) -> &mut Host {
        &mut self.host
    }

    /// Returns the data plane that the known state implements, or `None` if steps are outstanding.
    pub fn applied(&self) -> Option<Cow<'_, DataPlane>> {
        (self.consistent && !self.desired_changed)
            .then(|| without_endpoints(&self.desired, &self.missing_netns))
    }

    pub(super) fn scope(&self) -> CheckScope {
        match &self.suspicions {
            Some(suspicions) if self.is_audited() => suspicions.unread,
            _ => CheckScope::ALL,
        }
    }

    /// Records the result of an incremental pass. `polled` is the polled state before the pass.
    pub(super) fn after_incremental(
        &mut self,
        polled: Option<PolledState>,
        report: &ReconcileReport,
    ) {
        // Changes of the host's own objects would look like drift to the next poll.
        self.polled = polled.filter(|_| !changes_host_objects(report));
        let was_settled = (self.suspicions.as_ref()).is_some_and(|it| it.settled.is_some());
        self.record_pass(report, was_settled);
    }

    /// Records the result of a check that has read [`Self::scope`] and compiled the data plane.
    pub(super) async fn after_check(&mut self, report: &ReconcileReport) {
        if let Some(suspicions) = &mut self.suspicions {
            suspicions.unread = CheckScope::default();
        }
        self.record_pass(report, true);
        let is_audited = self.is_audited();
        self.host.expire_namespace_scan(CONTAINERS_PER_CHECK);
        match &self.known {
            Some(known) if is_audited => self.host.revoke_unusable_flow_lease(&known.objects),
            Some(known) => self.host.renew_flow_lease(&known.objects).await,
            None => {}
        }
    }

    fn record_pass(&mut self, report: &ReconcileReport, is_planned: bool) {
        let Some(suspicions) = &mut self.suspicions else {
            return;
        };
        let failed = report.failed.iter().map(|failure| &failure.step);
        for step in failed.chain(&report.unsettled) {
            suspicions.unread |= CheckScope::of_step(step);
        }
        let is_done = report.failed.is_empty() && report.unsettled.is_empty();
        suspicions.settled =
            (is_planned && is_done && !report.interrupted).then(|| report.problems.clone());
    }

    /// Reads the host's own objects. If they are as the last pass left them and nothing is
    /// suspected, returns the report of a check without steps. Compiling would change nothing then.
    pub(super) async fn check_unchanged(
        &mut self,
        polled: &PolledState,
        superseded: &mut Option<Pin<&mut (dyn Future<Output = ()> + '_)>>,
    ) -> Result<Option<ReconcileReport>, CheckError> {
        let scope = self.scope();
        let settled = self.suspicions.as_ref().and_then(|it| it.settled.as_ref());
        let (Some(problems), Some(known)) = (settled, &self.known) else {
            return Ok(None);
        };
        if !scope.is_empty() || !self.consistent || self.desired_changed {
            return Ok(None);
        }
        let desired = without_endpoints(&self.desired, &self.missing_netns);
        let host = &mut self.host;
        let compare = async {
            let underlay =
                underlay::gather_within(host, &desired, Some(&known.underlay), scope).await?;
            let is_same = underlay == known.underlay
                && observe::observe(host, &known.objects, scope).await? == known.objects;
            Ok::<_, HostError>(is_same)
        };
        if !InterruptibleKernel::unless_superseded(superseded, compare).await? {
            return Ok(None);
        }
        let report = ReconcileReport {
            problems: problems.clone(),
            ..ReconcileReport::default()
        };
        self.polled = Some(polled.clone());
        self.host.expire_namespace_scan(CONTAINERS_PER_CHECK);
        Ok(Some(report))
    }
}

/// Whether a pass has changed anything other than the tables that grow with the cluster.
pub fn changes_host_objects(report: &ReconcileReport) -> bool {
    let mut steps = report.done.iter();
    steps.any(|step| CheckScope::of_step(step).is_empty())
}
