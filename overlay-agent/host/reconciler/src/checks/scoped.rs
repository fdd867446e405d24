//! Limits the checks of a large cluster to the host's own objects, and to the large tables in which
//! a difference is suspected. See [`overlay_dataplane::audit`].

use std::borrow::Cow;

use overlay_dataplane::{
    audit::{self, CheckScope},
    desired::DataPlane,
    reconcile::{FailureCause, KernelSnapshot, Planner, ReconcileReport},
};
use overlay_kernel::{host::Host, polled_state::PolledState};

use super::{Reconciler, without_endpoints};

/// The number of containers that each check of a large cluster inspects again.
const CONTAINERS_PER_CHECK: usize = 8;

impl Reconciler {
    /// Declares that the caller runs the audits, and reports their findings to [`Self::suspect`].
    pub fn rely_on_audits(&mut self) {
        self.suspected = Some(CheckScope::default());
    }

    /// Whether checks and polls leave the large tables to the audits.
    pub fn is_audited(&self) -> bool {
        self.suspected.is_some() && self.known_objects().is_some_and(audit::is_large)
    }

    /// Makes the next check read `scope` and compile the whole data plane.
    pub fn suspect(&mut self, scope: CheckScope) {
        self.widen_scope(scope);
        self.planner = Planner::default();
    }

    fn widen_scope(&mut self, scope: CheckScope) {
        if let Some(suspected) = &mut self.suspected {
            *suspected |= scope;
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
        let suspected = self.suspected.filter(|_| self.is_audited());
        suspected.unwrap_or(CheckScope::ALL)
    }

    /// Records the result of an incremental pass. `polled` is the polled state before the pass.
    pub(super) fn after_incremental(
        &mut self,
        polled: Option<PolledState>,
        report: &ReconcileReport,
    ) {
        // Changes of the host's own objects would look like drift to the next poll.
        self.polled = polled.filter(|_| !changes_host_objects(report));
        self.suspect_failed_steps(report);
    }

    /// Records the result of a check that has read [`Self::scope`].
    pub(super) async fn after_check(&mut self, report: &ReconcileReport) {
        self.suspected = self.suspected.map(|_| CheckScope::default());
        self.suspect_failed_steps(report);
        let is_audited = self.is_audited();
        self.host.expire_namespace_scan(CONTAINERS_PER_CHECK);
        match &self.known {
            Some(known) if is_audited => self.host.revoke_unusable_flow_lease(&known.objects),
            Some(known) => self.host.renew_flow_lease(&known.objects).await,
            None => {}
        }
    }

    fn suspect_failed_steps(&mut self, report: &ReconcileReport) {
        // A blocked step has not touched the kernel.
        let failed = report.failed.iter();
        let rejected = failed.filter(|it| matches!(it.cause, FailureCause::Rejected(_)));
        for step in rejected.map(|it| &it.step).chain(&report.unsettled) {
            self.widen_scope(CheckScope::of_step(step));
        }
    }
}

/// Whether a pass has changed anything other than the tables that grow with the cluster.
pub fn changes_host_objects(report: &ReconcileReport) -> bool {
    let mut steps = report.done.iter();
    steps.any(|step| CheckScope::of_step(step).is_empty())
}
