//! Restores the cluster from its saved state when it has no leader.
//! [`crate::decisions::takeover`] decides when.

use std::{sync::atomic::Ordering, time::Duration};

use anyhow::{Context as _, Result};
use k8s_openapi::jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use overlay_api::ProblemCode;
use overlay_cluster::{identity::certificate::CLOCK_TOLERANCE, replicated::view::ViewVersion};
use overlay_handlers::agent::{
    cluster::roster::MembershipState,
    recovery::takeover::{NewMember, TakeoverOutcome},
};
use overlay_managers::saved::{Revision, SaveError, SavedState};
use overlay_primitives::diagnostic::REMEDY;
use tokio::time::sleep;

use super::membership::Membership;
use crate::{
    api_request,
    decisions::takeover::{InactivityTimer, ManagerContact, SUSPICION_DELAY},
    kube_api::{informer::Consistency, objects::LocalKubernetesNode},
    problem_error,
};

/// Interval between checks while this node has a leader that renews the Lease.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The observations of one Node that may take over.
#[derive(Default)]
struct LeaderWatch {
    /// The revision of the Lease at the last request, and the time of that request.
    lease: Option<(Option<Revision>, tokio::time::Instant)>,
    /// The revisions of the Lease and of the saved state.
    inactivity: InactivityTimer<(Option<Revision>, Revision)>,
    /// Whether the last request has found the Lease unchanged.
    is_inactive: bool,
    /// The version of the saved state at this Node's last failed takeover.
    failed_at: Option<ViewVersion>,
}

impl Membership {
    pub(crate) async fn watch_leader(&self) {
        let mut watch = LeaderWatch::default();
        loop {
            let result = self.take_over_if_due(&mut watch).await;
            self.is_takeover_pending.store(
                !matches!(result, Ok(false)) && watch.is_inactive,
                Ordering::Relaxed,
            );
            self.context.report("takeover", result.map(drop));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the leader is suspected, so that a takeover will follow.
    async fn take_over_if_due(&self, watch: &mut LeaderWatch) -> Result<bool> {
        let own = self
            .context
            .local_node()
            .filter(|own| own.node.is_manager_eligible());
        let own = own.filter(|_| self.context.admission.manager_token.exists());
        let Some((own, contact)) = own.zip(self.contact()) else {
            *watch = LeaderWatch::default();
            self.is_secret_behind.store(false, Ordering::Relaxed);
            return Ok(false);
        };
        let is_recent = (watch.lease.as_ref()).is_some_and(|(_, at)| at.elapsed() < IDLE_INTERVAL);
        if contact == ManagerContact::Connected && is_recent && !watch.is_inactive {
            return Ok(false);
        }
        // Other tasks report an unreachable API server.
        let Ok(Some((lease, saved))) = self.read_if_inactive(watch).await else {
            watch.failed_at = None;
            watch.inactivity.reset();
            return Ok(false);
        };
        let inactivity = watch
            .inactivity
            .observe((lease, saved.revision.clone()), self.context.now());
        // A webhook that refuses the Lease also stops the renewals of a working leader, which reports it.
        if contact == ManagerContact::Connected
            && inactivity >= SUSPICION_DELAY
            && self.secret.check_writable().await.is_err()
        {
            watch.inactivity.reset();
            return Ok(false);
        }
        let has_fenced = watch.failed_at.is_some_and(|it| it != saved.version());
        if inactivity >= contact.takeover_delay(has_fenced) {
            watch.failed_at = Some(saved.version());
            if let Err(error) = self.take_over(&own, saved).await {
                // Ignore the change that this Node's own fence made to the Lease.
                if let Ok((lease, _)) = self.secret.lease_revision().await {
                    watch.lease = Some((lease, tokio::time::Instant::now()));
                }
                return Err(error);
            }
            *watch = LeaderWatch::default();
        }
        Ok(inactivity >= SUSPICION_DELAY)
    }

    /// Returns `None` while the node is stopped or evicted.
    fn contact(&self) -> Option<ManagerContact> {
        let agent = &self.context.agent;
        let is_stranded = agent.has_lost_managers() || agent.is_superseded();
        match agent.current.membership_state() {
            MembershipState::NotMember => Some(ManagerContact::Stranded),
            MembershipState::Member { .. } if !is_stranded => Some(ManagerContact::Connected),
            MembershipState::Member {
                is_manager: true, ..
            } => Some(ManagerContact::StrandedManager),
            MembershipState::Member { .. } => Some(ManagerContact::Stranded),
            MembershipState::Evicted | MembershipState::Stopped => None,
        }
    }

    /// Returns the Lease's revision and the saved state, if the Lease is unchanged since the last call.
    async fn read_if_inactive(
        &self,
        watch: &mut LeaderWatch,
    ) -> Result<Option<(Option<Revision>, SavedState)>> {
        watch.is_inactive = false;
        let (lease, has_copy) = self.secret.lease_revision().await?;
        self.is_secret_behind.store(has_copy, Ordering::Relaxed);
        let previous = watch
            .lease
            .replace((lease.clone(), tokio::time::Instant::now()));
        if previous.is_none_or(|(it, _)| it != lease) {
            return Ok(None);
        }
        let saved = self.saved_state().await?;
        watch.is_inactive = saved.is_some();
        Ok(saved.map(|it| (lease, it)))
    }

    /// Returns the saved state, unless none can be restored or the join Secret names another cluster.
    pub(crate) async fn saved_state(&self) -> Result<Option<SavedState>> {
        let saved = match SavedState::read(&*self.context.state).await {
            Err(SaveError::Denied(_)) => None,
            saved => saved?.filter(|it| it.head.snapshot.is_some()),
        };
        let Some(saved) = saved else {
            return Ok(None);
        };
        let secret = self.secret.read_stored_secret(Consistency::Latest).await?;
        let is_foreign = secret.is_some_and(|it| it.cluster != saved.head.cluster.to_string());
        Ok((!is_foreign).then_some(saved))
    }

    /// Takes over from a leader with the state of `incarnation`, which this node does not accept.
    pub(crate) async fn replace_managers(
        &self,
        own: &LocalKubernetesNode,
        incarnation: u32,
    ) -> Result<()> {
        if !own.node.is_manager_eligible() {
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_MISMATCH,
                format_args!(
                    "the leader was evicted or runs on an old copy of its disk, so this node does \
                     not follow it{REMEDY}delete the leader's Node, or let this Node take over \
                     with `kubectl label node {} node-role.kubernetes.io/control-plane=`, and \
                     remove that label afterwards",
                    self.context.node_name
                ),
            ));
        }
        // Another Node may already have taken over.
        match self
            .saved_state()
            .await?
            .filter(|it| it.version().incarnation == incarnation)
        {
            Some(saved) => self.take_over(own, saved).await,
            None => Ok(()),
        }
    }

    /// The cluster's time never goes back, so a clock that is ahead would stop the leases until the
    /// other clocks have caught up.
    async fn check_clock(&self) -> Result<()> {
        let request = http::Request::get("/version").body(Vec::new().into())?;
        let response = api_request(self.context.client.send(request)).await?;
        let date = response
            .as_ref()
            .and_then(|it| it.headers().get("date")?.to_str().ok());
        let server = date.and_then(|it| DateTimeParser::new().parse_timestamp(it).ok());
        let lead = server.map(|it| Timestamp::now().duration_since(it));
        let Some(lead) = lead
            .and_then(|it| Duration::try_from(it).ok())
            .filter(|it| *it > CLOCK_TOLERANCE)
        else {
            return Ok(());
        };
        Err(problem_error(
            ProblemCode::KUBERNETES_NO_LEADER,
            format_args!(
                "this Node cannot take the overlay cluster over, because its clock is {} s ahead \
                 of the API server's{REMEDY}synchronize both clocks, for example with NTP",
                lead.as_secs()
            ),
        ))
    }

    async fn take_over(&self, own: &LocalKubernetesNode, saved: SavedState) -> Result<()> {
        let (context, (name, labels)) = (&self.context, self.identity()?);
        self.check_clock().await?;
        // A leader that cannot announce itself would be replaced again and again.
        self.secret.check_writable().await?;
        let new = match context.agent.current.membership_state() {
            MembershipState::NotMember => Some(NewMember {
                name,
                labels,
                advertise: self.first_manager_addresses(own).await?,
            }),
            _ => None,
        };
        let outcome = context.agent.take_over(&*context.state, saved, new).await;
        match outcome.context("failed to restore the overlay cluster, which has no leader")? {
            TakeoverOutcome::Done | TakeoverOutcome::Preempted => Ok(()),
            TakeoverOutcome::Evicted => context.leave().await,
        }
    }
}
