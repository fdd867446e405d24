//! Keeps this agent's health up to date for the readiness probe and for the leader.
//! [`crate::decisions::health`] decides what the health is.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Result;
use overlay_api::{ApiError, Code, status::Problem};
use overlay_cni_host::plugin::{DEFAULT_CONF_DIR, POD_LIST};
use overlay_handlers::agent::cluster::roster::MembershipState;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use super::{POLL_INTERVAL, ProblemError, context::Context};
use crate::decisions::{
    conditions::{AgentEvidence, ConditionPlanner},
    health::{
        Health, HealthState, HealthTracker, Observation, Progress, ignored_cni_config, message_of,
    },
};

/// Interval between health checks once the agent has started.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks whether the pod network works on this Node.
pub(super) struct HealthMonitor {
    pub(super) context: Arc<Context>,
    /// The result of the latest attempt to set up the pod network on this Node.
    pub(super) setup: Mutex<Progress>,
    /// `None` while the agent is starting.
    pub(super) health: watch::Sender<Option<Health>>,
}

impl HealthMonitor {
    pub(super) async fn track_health(&self) {
        let mut tracker = HealthTracker::default();
        loop {
            let health = tracker.update(&self.observe(), self.context.now()).cloned();
            if let Some(health) = &health {
                self.context.agent.publish_health(health);
                let problem = tracker.is_cni_config_ignored.then(cni_config_problem);
                self.context.agent.problems.set_problem("runtime", problem);
            }
            let pause = health.as_ref().map_or(POLL_INTERVAL, |_| CHECK_INTERVAL);
            self.health.send_replace(health);
            sleep(pause).await;
        }
    }

    fn observe(&self) -> Observation {
        let setup = self.setup.lock();
        let network = self.context.pod_network();
        Observation {
            problems: self.context.agent.node_problems(),
            data_path: network.map_or(Progress::Pending, |it| self.context.agent.data_path(it.vni)),
            setup: setup.clone(),
            has_cni_config: Path::new(DEFAULT_CONF_DIR).join(POD_LIST).exists(),
            runtime_lacks_network: self
                .context
                .local_node()
                .is_some_and(|it| it.runtime_lacks_network),
            uses_former_network: self.context.has_moved() != Some(true),
            unreachable_peers: self.context.agent.unreachable_peers(),
        }
    }

    /// Records the result of setting up the pod network on this Node. `Ok(false)` means that the
    /// setup is waiting for something.
    pub(super) fn record_setup(&self, result: &Result<bool>) {
        let progress = match result {
            Ok(true) => Progress::Done,
            Ok(false) => Progress::Pending,
            Err(error) => setup_failure(error).map_or(Progress::Pending, Progress::Failed),
        };
        *self.setup.lock() = progress;
    }

    /// Writes this Node's condition while no leader can do so, if this Node has the managers' token.
    pub(super) async fn report_health_without_leader(&self) {
        let mut planner = ConditionPlanner::new(!self.context.settings.former_subnets.is_empty());
        loop {
            let has_leader = matches!(
                self.context.agent.current.membership_state(),
                MembershipState::Member { .. }
            ) && !self.context.agent.has_lost_managers();
            let health = self.health.borrow().clone();
            let agent = AgentEvidence {
                is_up: true,
                health: health.as_ref(),
                ..AgentEvidence::default()
            };
            let own = self.context.local_node().map(|own| own.node);
            let update = own
                .filter(|own| !has_leader && own.is_manager_eligible())
                .filter(|_| self.context.admission.manager_token.exists())
                .and_then(|own| {
                    planner.plan(&self.context.node_name, &own, agent, self.context.now())
                });
            let result = self.context.write_conditions(Vec::from_iter(update)).await;
            self.context.report("own condition", result);
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns the health of an agent whose controller cannot start.
pub(super) fn without_controller(problem: &Problem) -> Health {
    Health::faulty(HealthState::NotReady, &message_of(problem))
}

/// Returns the status problem for a container runtime that ignores the CNI configuration. The other
/// faults in a [`Health`] originate from the status.
fn cni_config_problem() -> Problem {
    Problem::of(
        ProblemCode::KUBERNETES_CNI_INSTALL_FAILED,
        ignored_cni_config(),
    )
}

/// Returns the cause of a failed setup, or `None` if the failure is not a fault of this host.
fn setup_failure(error: &anyhow::Error) -> Option<Message> {
    if let Some(ProblemError(problem)) = error.downcast_ref::<ProblemError>() {
        let elsewhere = [
            ProblemCode::KUBERNETES_API_UNREACHABLE,
            ProblemCode::KUBERNETES_NETWORK_MISMATCH,
        ];
        return (!elsewhere.contains(&problem.code)).then(|| message_of(problem));
    }
    let code = error.downcast_ref::<ApiError>().map(|it| it.code);
    let awaits_managers = matches!(code, Some(Code::Unavailable | Code::NoQuorum));
    (!awaits_managers).then(|| Message::from_display(&format_args!("{error:#}")))
}
