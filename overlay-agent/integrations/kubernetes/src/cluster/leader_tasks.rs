//! Tasks that run only on the Raft leader: renewing the Lease, creating the pod network, and storing
//! its policy mode.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use overlay_api::{network::NetworkCreate, status::Problem};
use overlay_api_server::Backend as _;
use overlay_cluster::{id::ClusterId, identity::Role};
use overlay_ebpf::abi::Vni;
use overlay_handlers::agent::cluster::roster::MembershipState;
use overlay_policy::pod_mode::{self, is_from_migration};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use tokio::{
    sync::{Mutex, OnceCell},
    time::{Instant, sleep},
};

use super::{
    join_secret::{JoinSecret, JoinSecretStore},
    secret_writes::SecretWrites,
};
use crate::{
    POLL_INTERVAL,
    context::Context,
    decisions::takeover::RENEW_INTERVAL,
    kube_api::informer::Consistency,
    network::{pod_network, reconfigure::ConfigMapData},
    problem_error,
};

/// Interval at which the leader reads the state of a migration from the ConfigMap.
const MIGRATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The result of this leader's last renewal of the Lease.
#[derive(Default)]
struct Renewal {
    /// The content that the join Secret should have, and the start of the renewal.
    last: Option<(JoinSecret, Instant)>,
    /// Whether the join Secret lacked that content.
    is_secret_behind: bool,
    /// Whether the join Secret named this node's cluster.
    is_own_cluster: bool,
    /// Whether the join Secret named this node's cluster when it last had content.
    was_own_cluster: bool,
}

/// The Lease cannot hold the token instead, because its key would have to come from the Secret.
fn missing_token_problem() -> Problem {
    Problem::of(
        ProblemCode::KUBERNETES_CLUSTER_PENDING,
        format_args!(
            "no Node can join until the leader has written the join token to the Secret \
             `overlay`{REMEDY}if this persists, the leader's other problems show what refuses \
             that write"
        ),
    )
}

/// Maintains the join Secret and the pod network while this node is the leader.
pub(crate) struct LeaderTasks {
    pub(crate) context: Arc<Context>,
    pub(crate) secret: JoinSecretStore,
    /// Set once this agent has seen an encrypted pod network.
    pub(crate) needs_encryption: OnceCell<()>,
    /// Held while a task creates or replaces the pod network.
    pub(crate) network_creation: Mutex<()>,
    /// The content of the ConfigMap, and when it was read.
    pub(crate) recent_config_map: Mutex<Option<(Instant, Option<ConfigMapData>)>>,
}

impl LeaderTasks {
    pub(crate) async fn run_leader_tasks(&self) {
        let writes = SecretWrites::default();
        tokio::join!(
            self.run_duties(&writes),
            writes.write_join_secrets(&self.secret),
            writes.save_states(&self.context),
        );
    }

    async fn run_duties(&self, writes: &SecretWrites) {
        let mut renewal = Renewal::default();
        let mut migration_checked = None;
        loop {
            let MembershipState::Member {
                cluster,
                voters: Some(_),
                ..
            } = self.context.agent.current.membership_state()
            else {
                renewal = Renewal::default();
                self.context.agent.problems.set_problem("duties", None);
                self.context.agent.problems.set_problem("join token", None);
                // These requests only clear the reported problems.
                writes.request_join_secret(None);
                writes.request_save();
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let result = async {
                self.renew_lease(cluster, &mut renewal, writes).await?;
                if !renewal.is_own_cluster {
                    return Ok(());
                }
                self.ensure_pod_network().await?;
                self.sync_migration_mode(&mut migration_checked).await
            };
            self.context.report_and_sleep("duties", result.await).await;
        }
    }

    /// Also requests the writes of the Secrets.
    async fn renew_lease(
        &self,
        cluster: ClusterId,
        renewal: &mut Renewal,
        writes: &SecretWrites,
    ) -> Result<()> {
        let token = self.context.agent.api.token(Role::Worker).await?;
        let desired = JoinSecret {
            cluster: cluster.to_string(),
            incarnation: self.context.agent.incarnation().unwrap_or_default(),
            token: token.token,
            managers: self.join_addresses(&token.managers),
        };
        let is_fresh =
            |(actual, at): &(_, Instant)| *actual == desired && at.elapsed() < RENEW_INTERVAL;
        if renewal.last.as_ref().is_some_and(is_fresh) {
            return Ok(());
        }
        let started = Instant::now();
        let stored = self.secret.read_stored_secret(Consistency::Latest).await?;
        if stored
            .as_ref()
            .is_some_and(|it| it.cluster != desired.cluster)
        {
            renewal.was_own_cluster = false;
            // This node created a cluster but went down before writing the join Secret, and another
            // Node has created a second cluster since. Leave this node's cluster if it is still
            // empty.
            if self.context.agent.api.networks().await?.is_empty()
                && self.context.agent.api.nodes().await?.len() == 1
            {
                self.context.leave().await?;
            }
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_MISMATCH,
                format!(
                    "the join token in the Secret `overlay` is for a different cluster than this \
                     node's cluster {cluster}"
                ),
            ));
        }
        renewal.is_own_cluster = stored.is_some();
        renewal.was_own_cluster |= stored.is_some();
        // An empty Secret is normal while the first write is in progress.
        let is_overdue = |(_, at): &(_, Instant)| at.elapsed() >= RENEW_INTERVAL;
        let lacks_token = stored.is_none()
            && renewal.is_secret_behind
            && renewal.last.as_ref().is_some_and(is_overdue);
        let problem = lacks_token.then(missing_token_problem);
        self.context
            .agent
            .problems
            .set_problem("join token", problem);
        // Kubernetes deletes the Lease with the Secret, and only a save restores the intent log.
        if renewal.is_own_cluster || (lacks_token && renewal.was_own_cluster) {
            writes.request_save();
        }
        let is_behind = stored.as_ref() != Some(&desired);
        let was_behind = std::mem::replace(&mut renewal.is_secret_behind, is_behind);
        let mut is_overruled = stored.as_ref().is_some_and(|it| it.overrules(&desired));
        // If the saved state is newer, the Lease must expire.
        let is_superseded = self.context.agent.is_superseded();
        if !is_overruled && !is_superseded {
            let renewed = self
                .secret
                .renew_lease(stored.as_ref(), &desired, was_behind);
            is_overruled = renewed.await?.is_some();
        }
        let may_write = is_behind && !is_overruled && (!is_superseded || stored.is_none());
        writes.request_join_secret(may_write.then(|| desired.clone()));
        if is_overruled {
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_MISMATCH,
                format_args!(
                    "another manager has taken the cluster over, and this node has not rejoined \
                     yet{REMEDY}if this persists and no other manager is left, delete the Secret \
                     `overlay`"
                ),
            ));
        }
        // The next pass shows whether the Secret has accepted the new content at once.
        renewal.last = (was_behind || !is_behind).then_some((desired, started));
        Ok(())
    }

    async fn ensure_pod_network(&self) -> Result<()> {
        // A replacement that waits for the API server must not delay the renewal of the Lease.
        let Ok(_creation) = self.network_creation.try_lock() else {
            return Ok(());
        };
        let (None, Some(own)) = (self.context.pod_network(), self.context.local_node()) else {
            return Ok(());
        };
        let current = self.read_current_settings().await?;
        let settings = current.as_ref().unwrap_or(&self.context.settings);
        // This agent's own settings can be outdated, so they must not turn encryption off.
        anyhow::ensure!(
            current.is_some() || settings.encrypted || !self.needs_encryption.initialized(),
            "cannot create the pod network, because the ConfigMap `overlay` is missing, invalid or \
             not readable: apply the chart or the manifest again"
        );
        let proxy_subnets = self.context.read_proxy_subnets().await?;
        let families = self.pod_families(&own).await?;
        let request = pod_network::create_request(settings, &proxy_subnets, &families)?;
        self.create_pod_network(request).await
    }

    pub(crate) async fn create_pod_network(&self, request: NetworkCreate) -> Result<()> {
        // No selector matches the pods of the former network, so enforcement would cut them off.
        if !is_from_migration(&request.labels) {
            self.enforce_policies_by_default().await?;
        }
        let config_map = self.read_config_map().await?;
        let create = async {
            // Reject an MTU that would close the network.
            self.context
                .agent
                .check_mtu(request.mtu, request.encrypted)
                .await?;
            self.context.agent.api.create_network(request).await
        };
        let created = create.await.map_err(|error| {
            let message = format!("failed to create the pod network: {}", error.message);
            problem_error(ProblemCode::KUBERNETES_NETWORK_FAILED, message)
        });
        created?;
        // The routes must precede the first pod.
        let routes = self.apply_routes(config_map).await;
        self.context.report("routes", routes);
        Ok(())
    }

    /// Audits the policies of the pod network during a migration, and enforces them afterwards.
    /// `checked` holds the pod network and the time of the last successful call.
    async fn sync_migration_mode(&self, checked: &mut Option<(Vni, Instant)>) -> Result<()> {
        let Some(network) = self.context.pod_network() else {
            return Ok(());
        };
        let pods = network.vni;
        if checked.is_some_and(|(vni, at)| vni == pods && at.elapsed() < MIGRATION_CHECK_INTERVAL) {
            return Ok(());
        }
        // During a rollout, this agent's own settings can be outdated. They would start the
        // enforcement too early, or end it again.
        let current = self.read_recent_settings().await?;
        let settings = current.as_ref().unwrap_or(&self.context.settings);
        if pod_network::is_migration_complete(settings, &network.labels) {
            self.enforce_policies_by_default().await?;
        }
        let is_migrating = !settings.former_subnets.is_empty();
        let stored = (self.context.agent)
            .write_policy_modes(move |rows| pod_mode::audit_migration(rows, pods, is_migrating));
        stored
            .await
            .context("failed to store the policy mode for the migration")?;
        *checked = Some((pods, Instant::now()));
        Ok(())
    }

    async fn enforce_policies_by_default(&self) -> Result<()> {
        let stored = self
            .context
            .agent
            .write_policy_modes(pod_mode::enforce_by_default);
        stored
            .await
            .context("failed to store the policy mode for the pod network")
    }
}
