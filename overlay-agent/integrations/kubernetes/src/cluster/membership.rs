//! Joins this host to the overlay cluster using the join Secret.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_api::{
    ApiError,
    cluster::{JoinRequest, LeaveRequest, ManagerAddresses},
};
use overlay_api_server::Backend as _;
use overlay_cluster::{
    id::ClusterId,
    names::{Labels, NodeName},
};
use overlay_handlers::agent::cluster::{rejoin::RejoinOutcome, roster::MembershipState};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use tokio::time::{Instant, sleep};

use super::{
    join_secret::{JoinSecret, JoinSecretStore, LeaseHolder, LeaseObserver},
    public_addresses::resolve_managers,
};
use crate::{
    RETRY_DELAY,
    context::Context,
    decisions::members,
    kube_api::{
        informer::{Consistency, Informer},
        objects::LocalKubernetesNode,
    },
    problem_error,
};

/// Upper limit of the random delay that is added to the retries of a long failure.
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// Keeps this host in the Kubernetes cluster's overlay.
pub(crate) struct Membership {
    pub(crate) context: Arc<Context>,
    pub(crate) secret: JoinSecretStore,
    /// The cluster ID and the incarnation in the Secret.
    published: Informer<(String, u32)>,
    /// Set shortly before this host takes over. An attempt to reach the lost managers would delay that.
    pub(crate) is_takeover_pending: AtomicBool,
    /// Whether the Lease has a copy of the join Secret, which can announce a takeover. Only the Nodes
    /// that may be managers know this. The others follow once they have lost their managers.
    pub(crate) is_secret_behind: AtomicBool,
}

impl Membership {
    pub(crate) fn new(secret: JoinSecretStore) -> Self {
        Self {
            context: secret.context.clone(),
            published: secret.watch_incarnation(),
            secret,
            is_takeover_pending: AtomicBool::new(false),
            is_secret_behind: AtomicBool::new(false),
        }
    }

    pub(crate) async fn sync_membership(&self) {
        let mut lease = LeaseObserver::default();
        let mut last_success = Instant::now();
        loop {
            let result = self.reconcile_membership(&mut lease).await;
            if result.is_ok() {
                last_success = Instant::now();
            }
            // While the cluster has no leader, all agents poll the API server.
            let backoff = MAX_BACKOFF.min(last_success.elapsed() / 10);
            self.context.report_and_sleep("membership", result).await;
            sleep(backoff.mul_f64(rand::random())).await;
        }
    }

    async fn reconcile_membership(&self, lease: &mut LeaseObserver) -> Result<()> {
        let Some(own) = self.context.local_node() else {
            return self.context.local_node.check_health();
        };
        self.context
            .report("public addresses", self.apply_public_addresses(&own));
        match self.context.agent.current.membership_state() {
            MembershipState::NotMember if self.is_takeover_pending.load(Ordering::Relaxed) => {
                Err(self.no_leader_error(&own))
            }
            MembershipState::NotMember => self.join_or_create(&own, lease).await,
            MembershipState::Stopped => Ok(()),
            // The Kubernetes Node was deleted, which evicted this member, and has been recreated.
            // Leave in order to join again.
            MembershipState::Evicted => self.context.leave().await,
            MembershipState::Member { cluster, .. } => {
                sleep(RETRY_DELAY).await;
                if (self.is_behind(cluster) || self.is_secret_behind.load(Ordering::Relaxed))
                    && !self.is_takeover_pending.load(Ordering::Relaxed)
                    && let Some(secret) = self.find_takeover(cluster).await?
                {
                    return self.rejoin(&own, &secret).await;
                }
                if self.context.agent.has_lost_managers() {
                    return self.rediscover_managers(&own, cluster, lease).await;
                }
                *lease = LeaseObserver::default();
                self.adopt_node_addresses(&own).await
            }
        }
    }

    async fn join_or_create(
        &self,
        own: &LocalKubernetesNode,
        lease: &mut LeaseObserver,
    ) -> Result<()> {
        let Some(secret) = self.secret.read_join_secret(Consistency::Cached).await? else {
            return self.try_create_cluster(own, lease).await;
        };
        let advertise = self.joining_addresses(own)?;
        let request = self.join_request(&secret, advertise).await?;
        let Err(error) = self.context.agent.api.join(request).await else {
            self.store_manager_names(&secret).await;
            *lease = LeaseObserver::default();
            return Ok(());
        };
        let LeaseHolder::Expired(_) = self.secret.lease_holder(lease, Consistency::Cached).await?
        else {
            return Err(error).context("failed to join the overlay cluster");
        };
        if own.node.is_manager_eligible() && self.clear_abandoned_cluster(&secret, lease).await? {
            return Ok(());
        }
        Err(self.no_leader_error(own))
    }

    /// Handles a node that has lost its managers. If the Lease shows a live leader, the managers
    /// changed or this node was removed while it was offline, so it joins again using the Secret.
    async fn rediscover_managers(
        &self,
        own: &LocalKubernetesNode,
        cluster: ClusterId,
        lease: &mut LeaseObserver,
    ) -> Result<()> {
        let secret = match self.secret.lease_holder(lease, Consistency::Cached).await? {
            LeaseHolder::Unknown => None,
            LeaseHolder::Expired(_) => return Err(self.no_leader_error(own)),
            LeaseHolder::Alive => self.secret.read_join_secret(Consistency::Cached).await?,
        };
        let Some(secret) = secret else {
            return Ok(());
        };
        if secret.cluster != cluster.to_string() {
            // Leaving disconnects all pods, so the cached Secret is not sufficient.
            let latest = self.secret.read_join_secret(Consistency::Latest).await?;
            return match latest.is_some_and(|it| it.cluster == secret.cluster) {
                true => self.context.leave().await,
                false => Ok(()),
            };
        }
        match self.rejoin(own, &secret).await {
            // Without a restore, the status already reports that the managers are unreachable.
            Err(error)
                if error.is::<ApiError>()
                    && Some(secret.incarnation) == self.context.agent.incarnation() =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Returns whether the watched Secret names a later incarnation of `cluster` than this node has.
    /// The former managers may still have a quorum, so this node need not have lost them.
    fn is_behind(&self, cluster: ClusterId) -> bool {
        let published = self.published.read(|all| all.values().next().cloned());
        let both = published.flatten().zip(self.context.agent.incarnation());
        both.is_some_and(|((id, published), own)| published > own && id == cluster.to_string())
    }

    /// Returns the join Secret if it names a later incarnation of `cluster` than this node has.
    async fn find_takeover(&self, cluster: ClusterId) -> Result<Option<JoinSecret>> {
        // The watch can be outdated for minutes after a restore of etcd.
        let secret = self.secret.read_join_secret(Consistency::Cached).await?;
        let is_later = |it: &JoinSecret| {
            it.cluster == cluster.to_string()
                && Some(it.incarnation) > self.context.agent.incarnation()
        };
        Ok(secret.filter(is_later))
    }

    async fn rejoin(&self, own: &LocalKubernetesNode, secret: &JoinSecret) -> Result<()> {
        let request = self.join_request(secret, own.addresses.clone()).await?;
        let outcome = self.context.agent.rejoin(request).await;
        match outcome.context("failed to rejoin the overlay cluster")? {
            RejoinOutcome::Member => self.store_manager_names(secret).await,
            RejoinOutcome::Removed => self.context.leave().await?,
            RejoinOutcome::Unacceptable(incarnation) => {
                self.replace_managers(own, incarnation).await?
            }
        }
        Ok(())
    }

    /// Passes the DNS names in the Secret to the node, which follows them to new addresses.
    async fn store_manager_names(&self, secret: &JoinSecret) {
        let names = Vec::from_iter(
            secret
                .managers
                .iter()
                .filter(|it| it.name().is_some())
                .map(ToString::to_string),
        );
        if names.is_empty() {
            return;
        }
        let request = ManagerAddresses::new(names);
        if let Err(error) = self.context.agent.api.add_manager_addresses(request).await {
            tracing::warn!(%error, "failed to store the managers' DNS names");
        }
    }

    /// A Node that cannot take over names the command that allows it to.
    fn no_leader_error(&self, own: &LocalKubernetesNode) -> anyhow::Error {
        let (code, text) = (
            ProblemCode::KUBERNETES_NO_LEADER,
            "the overlay cluster has no leader",
        );
        if own.node.is_manager_eligible() {
            return problem_error(code, text);
        }
        let command = self.context.label_command();
        problem_error(
            code,
            format_args!(
                "{text}{REMEDY}start a control-plane Node or a Node labelled `manager`; if all of \
                 them are permanently lost and you trust this Node, run `{command}`"
            ),
        )
    }

    /// Returns the name and the labels of this host's member.
    pub(crate) fn identity(&self) -> Result<(NodeName, Labels)> {
        let labels = Labels::new(
            [(
                members::NODE_NAME_LABEL.into(),
                self.context.node_name.clone(),
            )]
            .into(),
        );
        let labels = labels.context("the name of this Node is too long")?;
        Ok((members::member_name(&self.context.node_name)?, labels))
    }

    /// If `advertise` is empty, the agent sends its identity token. A member that joins again keeps
    /// its addresses in any case.
    async fn join_request(
        &self,
        secret: &JoinSecret,
        advertise: Vec<IpAddr>,
    ) -> Result<JoinRequest> {
        let (name, labels) = self.identity()?;
        Ok(JoinRequest {
            token: secret.token.clone(),
            managers: resolve_managers(&secret.managers).await,
            advertise,
            listen: None,
            name: Some(name),
            labels,
        })
    }
}

impl Context {
    pub(crate) async fn leave(&self) -> Result<()> {
        tracing::warn!(
            "this host is not a member of the overlay cluster recorded in Kubernetes; it will \
             join again, and then restore the interfaces of its pods"
        );
        self.agent.api.leave(LeaveRequest { force: true }).await?;
        Ok(())
    }
}
