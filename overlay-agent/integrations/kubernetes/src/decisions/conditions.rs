//! Decides the `NetworkUnavailable` condition of each Node, and when to write it.
//!
//! The condition also records what the last Event said, so a new leader continues where the
//! previous one stopped.
//!
//! Removing the CNI configuration would make a Node `NotReady` without any credential. However,
//! Kubernetes would then evict the running pods, and the runtime could fall back to another,
//! unencrypted, pod network. Each agent instead publishes its health as a gossip record, and the
//! leader writes `NetworkUnavailable`, which only stops scheduling.

use std::{collections::BTreeMap, time::Duration};

use overlay_primitives::{diagnostic::Message, ownership::Owned, time::Instant};

use super::{
    health::{Health, HealthState, MAX_MESSAGE_BYTES, bounded_line},
    members::{KubernetesNode, NetworkCondition},
    node_marks::NodeCondition,
};

/// Time for which an agent must be absent from gossip before it counts as down. It exceeds the time
/// after which Kubernetes marks a stopped host as not ready.
const AGENT_DOWN_DELAY: Duration = Duration::from_secs(60);
/// Minimum interval between two writes for one Node.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// Like [`MIN_WRITE_INTERVAL`], if only the message has changed.
const MIN_REWORD_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a Warning Event is repeated. By default, Events expire after an hour.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30 * 60);

const UP: &str = "OverlayIsUp";
const NOT_READY: &str = "OverlayAgentNotReady";
const UNAVAILABLE: &str = "OverlayUnavailable";
const AGENT_DOWN: &str = "OverlayAgentDown";
/// Only release 0.4 writes this reason.
const REFUSED: &str = "OverlayRefused";

impl NetworkCondition {
    fn up() -> Self {
        Self {
            is_unavailable: false,
            reason: UP.into(),
            message: "the overlay's agent reports no fault that affects this Node's pods".into(),
        }
    }

    /// Returns the condition for an agent's report, or `None` if the report's state is unknown. The
    /// report may come from a worker, so its text is not trusted.
    fn from_health(health: &Health) -> Option<Self> {
        let reason = match health.state {
            HealthState::Ready => return Some(Self::up()),
            HealthState::NotReady => NOT_READY,
            HealthState::Unavailable => UNAVAILABLE,
            HealthState::Unknown => return None,
        };
        Some(Self {
            is_unavailable: reason == UNAVAILABLE,
            reason: reason.into(),
            message: bounded_line(&health.message, MAX_MESSAGE_BYTES),
        })
    }

    /// Whether the overlay wrote this condition.
    pub fn has_own_reason(&self) -> bool {
        [UP, REFUSED].contains(&self.reason.as_str()) || self.is_warning()
    }

    /// Whether the overlay wrote this condition to report a fault.
    pub fn is_warning(&self) -> bool {
        [NOT_READY, UNAVAILABLE, AGENT_DOWN].contains(&self.reason.as_str())
    }
}

/// The status of an agent's pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentPod {
    pub is_ready: bool,
    /// The kubelet's explanation of why the container is not running.
    pub failure: Option<String>,
}

/// The evidence about the agent of one Node, from gossip and from Kubernetes.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentEvidence<'a> {
    /// Whether gossip shows that the agent is up.
    pub is_up: bool,
    /// Whether gossip shows that more than half of all members are up.
    pub is_majority_up: bool,
    /// The agent's latest report. Releases before 0.5 send none.
    pub health: Option<&'a Health>,
    pub pod: Option<&'a AgentPod>,
}

/// A write of a Node's condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConditionUpdate {
    pub node: String,
    pub condition: NetworkCondition,
    /// `None` if the Node's condition belongs to other software. Only the Event is written then.
    pub replaced: Option<Owned<NodeCondition>>,
    /// Whether the condition is new or changes its status.
    pub is_transition: bool,
    /// Whether to record an Event with the condition's reason and message.
    pub has_event: bool,
}

/// Plans and rate-limits the writes of the Nodes' conditions.
#[derive(Debug, Default)]
pub struct ConditionPlanner {
    is_migrating: bool,
    last_write: BTreeMap<String, Instant>,
    down_since: BTreeMap<String, Instant>,
}

impl ConditionPlanner {
    /// `is_migrating` is set while the cluster migrates from another pod network.
    pub fn new(is_migrating: bool) -> Self {
        Self {
            is_migrating,
            ..Self::default()
        }
    }

    /// Drops the timers of the Nodes that no longer exist.
    pub fn retain_nodes(&mut self, exists: impl Fn(&str) -> bool) {
        self.last_write.retain(|name, _| exists(name));
        self.down_since.retain(|name, _| exists(name));
    }

    /// Whether other software's condition keeps new pods off a Node that uses the overlay.
    pub fn is_blocked(&self, node: &KubernetesNode) -> bool {
        !self.uses_former_network(node) && NodeCondition::check(node, false).is_none()
    }

    const fn uses_former_network(&self, node: &KubernetesNode) -> bool {
        self.is_migrating && !node.is_moved
    }

    /// Returns the write that is due for the Node `name`. The caller must attempt it. If the
    /// attempt fails, the write becomes due again.
    pub fn plan(
        &mut self,
        name: &str,
        node: &KubernetesNode,
        agent: AgentEvidence<'_>,
        now: Instant,
    ) -> Option<ConditionUpdate> {
        let actual = &node.network;
        let uses_former_network = self.uses_former_network(node);
        let mut desired = self.desired(name, node, agent, now)?;
        desired.is_unavailable &= !uses_former_network;
        let replaced = NodeCondition::check(node, uses_former_network);
        let is_transition = desired.is_unavailable != actual.is_unavailable;
        let has_event = desired.is_warning() || actual.is_warning();
        let interval = if !(has_event || (is_transition && replaced.is_some())) {
            return None;
        } else if replaced.is_none() {
            MIN_REWORD_INTERVAL
        } else if is_transition || desired.reason != actual.reason {
            MIN_WRITE_INTERVAL
        } else if desired.message != actual.message {
            MIN_REWORD_INTERVAL
        } else {
            REFRESH_INTERVAL
        };
        let last_write = self.last_write.get(name);
        if last_write.is_some_and(|at| now.since(*at) < interval) {
            return None;
        }
        self.last_write.insert(name.to_owned(), now);
        Some(ConditionUpdate {
            node: name.to_owned(),
            condition: desired,
            replaced,
            is_transition: is_transition || actual.reason.is_empty(),
            has_event,
        })
    }

    /// Returns the condition that the Node should have, or `None` if the evidence is inconclusive.
    fn desired(
        &mut self,
        name: &str,
        node: &KubernetesNode,
        agent: AgentEvidence<'_>,
        now: Instant,
    ) -> Option<NetworkCondition> {
        // Without a majority, the leader may be the one that is cut off. A Node that is not ready
        // receives no pods anyway.
        let is_confirmed = |pod: &&AgentPod| !pod.is_ready || agent.is_majority_up;
        let stopped = (agent.pod.filter(is_confirmed)).filter(|_| !agent.is_up && node.is_ready);
        let Some(pod) = stopped else {
            self.down_since.remove(name);
            let reported = agent.health.filter(|_| agent.is_up);
            // The readiness of an absent agent's pod does not show that a fault has ended.
            let may_clear = agent.is_up || !node.network.is_warning();
            return reported
                .and_then(NetworkCondition::from_health)
                .or_else(|| (agent.pod?.is_ready && may_clear).then(NetworkCondition::up));
        };
        let since = *self.down_since.entry(name.to_owned()).or_insert(now);
        // An agent with the managers' token writes its own, more specific, condition.
        let reason = &node.network.reason;
        let is_own = reason == UNAVAILABLE || (reason == NOT_READY && node.is_manager_eligible());
        let is_explained = is_own && pod.failure.is_none();
        if now.since(since) < AGENT_DOWN_DELAY || is_explained {
            return None;
        }
        let cause = agent_down_cause(pod);
        Some(NetworkCondition {
            is_unavailable: true,
            reason: AGENT_DOWN.into(),
            message: Health::faulty(HealthState::Unavailable, &cause).message,
        })
    }
}

fn agent_down_cause(pod: &AgentPod) -> Message {
    let cause = match &pod.failure {
        Some(failure) => format!("the overlay's agent is not running: {failure}"),
        None if pod.is_ready => {
            let cause = "the overlay's leader cannot reach this Node's agent";
            return Message::from(cause).with_remedy(
                "check that the Nodes reach each other on the overlay's control port (7790 by \
                 default), over TCP and UDP",
            );
        }
        None => "the overlay's agent is not connected to the overlay cluster".to_owned(),
    };
    Message::from(cause).with_remedy(
        "see `kubectl describe` and `kubectl logs` for the agent's pod on this Node; if you have \
         changed a setting or the image, revert the change",
    )
}

#[cfg(test)]
mod tests;
