//! Decides whether the pod network works on this Node.
//!
//! The result is the agent's [`Health`]. It answers the readiness probe of the agent's pod, and it
//! reaches the leader through gossip. The leader turns it into the Node's
//! [condition](super::conditions).

use std::{collections::BTreeSet, time::Duration};

use overlay_api::status::{Problem, Severity};
use overlay_cluster::rows::{NodeRowValue, RowValue};
use overlay_primitives::{
    diagnostic::{Message, ProblemCode, Subject, SubjectKind},
    text::visible::is_control,
    time::Instant,
};
use serde::{Deserialize, Serialize};

/// Time that a new agent gets to join the cluster and set up the pod network.
pub const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a fault must persist before it is reported.
const FAULT_DELAY: Duration = Duration::from_secs(15);
/// Like [`FAULT_DELAY`], for a Node that reaches no peer. The peers get time to report their own
/// faults first.
const ISOLATION_DELAY: Duration = Duration::from_secs(30);
/// Time for the container runtime to load the CNI configuration, and for the kubelet to report that.
/// By default, the kubelet needs up to 15 seconds.
const RUNTIME_DELAY: Duration = Duration::from_secs(30);
/// Time for which a new agent waits for a peer to reply to its probes before it reports that it is
/// ready. The probes need less than this to find the paths blocked.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum interval between two reports of the same isolation. Its message changes with each path
/// that is found blocked, and gossip sends every report to all nodes.
const ISOLATION_REWORD_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum sizes of the two parts of a message, in bytes of JSON. Both must fit in a gossip record.
const MAX_CAUSE_BYTES: usize = 380;
const MAX_REMEDY_BYTES: usize = 320;
pub const MAX_MESSAGE_BYTES: usize = MAX_CAUSE_BYTES + MAX_REMEDY_BYTES + 10;
const DEFAULT_REMEDY: &str = "run `overlay status` and `overlay doctor` in the agent's pod";

/// Errors that stop every network of a host.
const HOST_FAULTS: [ProblemCode; 5] = [
    ProblemCode::AGENT_START_FAILED,
    ProblemCode::NODE_REMOVED,
    ProblemCode::VTEP_UNASSIGNED,
    ProblemCode::DATA_PLANE_FAILED,
    ProblemCode::KUBERNETES_NETWORK_FAILED,
];
/// Errors on this host that can close its paths to peers.
const PATH_FAULTS: [ProblemCode; 4] = [
    ProblemCode::XFRM_DISABLED,
    ProblemCode::IPV6_UNAVAILABLE,
    ProblemCode::PEER_DEVICE_UNSUPPORTED,
    ProblemCode::KERNEL_CHANGE_FAILED,
];
/// Problems which mean that the agent does not run as it was configured.
const SETTING_FAULTS: [ProblemCode; 4] = [
    ProblemCode::KUBERNETES_NETWORK_MISMATCH,
    ProblemCode::KUBERNETES_CLUSTER_MISMATCH,
    ProblemCode::MAP_SIZES_DIFFER,
    ProblemCode::METRICS_UNAVAILABLE,
];
/// Problems that can explain a slow start, the most specific first.
const START_OBSTACLES: [ProblemCode; 7] = [
    ProblemCode::KUBERNETES_OBJECT_MISSING,
    ProblemCode::KUBERNETES_NODE_ADDRESS_MISSING,
    ProblemCode::KUBERNETES_MANAGER_TOKEN_MISSING,
    ProblemCode::KUBERNETES_NO_LEADER,
    ProblemCode::KUBERNETES_API_UNREACHABLE,
    ProblemCode::KUBERNETES_SYNC_FAILED,
    ProblemCode::KUBERNETES_CLUSTER_PENDING,
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    Ready,
    /// The agent's pod is not ready, which stops a rollout, but the Node can run pods.
    NotReady,
    /// The agent's pod is not ready, and the Node must not receive pods.
    Unavailable,
    /// A state of a newer release, or an unreadable report.
    #[default]
    #[serde(other)]
    Unknown,
}

/// An agent's report about its own Node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    pub state: HealthState,
    /// The cause and the remedy. Empty if the agent is ready.
    pub message: String,
    /// Whether the only evidence of a fault is that the Node reaches none of its peers.
    pub is_isolated: bool,
}

impl RowValue for Health {
    const KIND: &'static str = "kubernetes-health";
}

impl NodeRowValue for Health {}

impl Health {
    pub fn ready() -> Self {
        Self {
            state: HealthState::Ready,
            ..Self::default()
        }
    }

    pub fn faulty(state: HealthState, cause: &Message) -> Self {
        let remedy = Some(cause.remedy()).filter(|it| !it.is_empty());
        Self {
            state,
            message: format!(
                "{}; remedy: {}",
                bounded_line(cause.description(), MAX_CAUSE_BYTES),
                bounded_line(remedy.unwrap_or(DEFAULT_REMEDY), MAX_REMEDY_BYTES)
            ),
            is_isolated: false,
        }
    }

    /// Whether this report can explain why other Nodes do not reach the reporting Node.
    pub fn has_own_fault(&self) -> bool {
        self.state != HealthState::Ready && !self.is_isolated
    }
}

/// Returns the fault of a Node whose container runtime does not load the installed CNI configuration.
pub fn ignored_cni_config() -> Message {
    Message::from(
        "the agent has installed its CNI configuration, but the kubelet still reports \
         NetworkPluginNotReady",
    )
    .with_remedy(
        "set the chart's values `cni.confDir` and `cni.binDir` to the CNI directories of the \
         Node's container runtime",
    )
}

/// Replaces control characters with spaces, and shortens `text` to `max_bytes` of JSON.
pub(super) fn bounded_line(text: &str, max_bytes: usize) -> String {
    let mut bytes = 0;
    let fits = |character: &char| {
        bytes += character.len_utf8() + usize::from(matches!(character, '"' | '\\'));
        bytes <= max_bytes
    };
    let visible = text.chars().map(|it| if is_control(it) { ' ' } else { it });
    visible.take_while(fits).collect()
}

pub fn message_of(problem: &Problem) -> Message {
    Message::from(problem.message.as_str()).with_remedy(&problem.remedy)
}

/// The state of one prerequisite for running pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Progress {
    #[default]
    Pending,
    Done,
    Failed(Message),
}

/// Everything that the agent's health depends on.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    pub problems: Vec<Problem>,
    /// Whether the kernel carries the pod network's traffic.
    pub data_path: Progress,
    /// Whether this agent process has checked its settings and installed the CNI plugin.
    pub setup: Progress,
    /// Whether the Node has the overlay's CNI configuration, possibly from an earlier agent.
    pub has_cni_config: bool,
    /// Whether the kubelet reports that the container runtime has no pod network.
    pub runtime_lacks_network: bool,
    /// Whether the Node's new pods still use the former pod network of a migration.
    pub uses_former_network: bool,
    /// The names of the peers that respond to gossip or over TCP, and report no fault of their own.
    /// Empty if both the probes and the gossip of this node reach a peer.
    pub unreachable_peers: BTreeSet<String>,
}

/// The health that an observation indicates, and how long it must persist before it is reported.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Assessment {
    health: Health,
    delay: Duration,
    /// Whether the fault is [`ignored_cni_config`].
    is_cni_config_ignored: bool,
}

impl Observation {
    fn assess(&self) -> Assessment {
        let fault = |stops_pods: bool, cause: &Message, delay| {
            let state = match stops_pods && !self.uses_former_network {
                true => HealthState::Unavailable,
                false => HealthState::NotReady,
            };
            Assessment {
                health: Health::faulty(state, cause),
                delay,
                is_cni_config_ignored: false,
            }
        };
        if let Some(cause) = self.own_fault() {
            // The user may have changed a setting to cure the fault, and must learn that it failed.
            let mismatch = self.first_of(&[ProblemCode::KUBERNETES_NETWORK_MISMATCH]);
            return fault(true, &mismatch.unwrap_or(cause), FAULT_DELAY);
        }
        if let Some(cause) = self.isolation() {
            let mut assessment = fault(true, &cause, ISOLATION_DELAY);
            assessment.health.is_isolated = true;
            return assessment;
        }
        let is_open = self.data_path == Progress::Done;
        let stops_pods = !(is_open && self.has_cni_config);
        if let Some(cause) = self.first_of(&SETTING_FAULTS) {
            return fault(stops_pods, &cause, FAULT_DELAY);
        }
        if !is_open || self.setup != Progress::Done {
            let unexplained =
                Message::from("the agent has not finished setting up the pod network");
            let cause = self.first_of(&START_OBSTACLES).unwrap_or(unexplained);
            return fault(stops_pods, &cause, START_TIMEOUT);
        }
        // The kubelet's report does not depend on the agent's readiness, so this cannot deadlock. The
        // Node is already not ready, so it needs no `NetworkUnavailable`.
        if self.runtime_lacks_network && !self.uses_former_network {
            return Assessment {
                is_cni_config_ignored: true,
                ..fault(false, &ignored_cni_config(), RUNTIME_DELAY)
            };
        }
        Assessment {
            health: Health::ready(),
            delay: Duration::ZERO,
            is_cni_config_ignored: false,
        }
    }

    /// Returns the fault on this host that keeps new pods from starting or from reaching other
    /// Nodes.
    fn own_fault(&self) -> Option<Message> {
        let failed =
            [&self.data_path, &self.setup]
                .into_iter()
                .find_map(|progress| match progress {
                    Progress::Failed(cause) => Some(cause.clone()),
                    Progress::Pending | Progress::Done => None,
                });
        let closes_paths = |problem: &&Problem| {
            let mut subjects = problem.subjects.iter();
            PATH_FAULTS.contains(&problem.code)
                && !self.unreachable_peers.is_empty()
                && subjects.all(|it| it.kind == SubjectKind::Node)
        };
        self.first_of(&HOST_FAULTS)
            .or(failed)
            .or_else(|| self.errors().find(closes_paths).map(message_of))
    }

    /// Returns the error that cuts this Node off from all of its peers, such as a firewall rule. One
    /// unreachable peer is not enough, because the fault could be on either host.
    fn isolation(&self) -> Option<Message> {
        let is_unreachable = |subject: &Subject| {
            subject.kind == SubjectKind::Node && self.unreachable_peers.contains(&subject.name)
        };
        let subjects = self.errors().flat_map(|it| &it.subjects);
        let peers: BTreeSet<_> = subjects.filter(|it| is_unreachable(it)).collect();
        let mut errors = self.errors();
        let first = errors.find(|it| it.subjects.iter().any(is_unreachable))?;
        (peers.len() > 1).then(|| message_of(first))
    }

    fn errors(&self) -> impl Iterator<Item = &Problem> {
        self.problems
            .iter()
            .filter(|it| it.severity != Severity::Warning)
    }

    /// Returns the message of the problem whose code comes first in `codes`.
    fn first_of(&self, codes: &[ProblemCode]) -> Option<Message> {
        let find = |code: &ProblemCode| self.problems.iter().find(|it| it.code == *code);
        codes.iter().find_map(find).map(message_of)
    }
}

/// Turns a series of observations into the health to report. It ignores transient faults.
#[derive(Debug, Default)]
pub struct HealthTracker {
    reported: Option<Health>,
    /// Whether the reported fault is [`ignored_cni_config`]. Only this host needs to know, so the
    /// gossiped [`Health`] lacks it.
    pub is_cni_config_ignored: bool,
    /// The time at which `reported` was last set.
    reported_at: Instant,
    /// The time of the first observation since the agent was last found ready.
    unready_since: Option<Instant>,
    /// The state and the delay of the latest assessment, and the time since which both have held.
    candidate: Option<((HealthState, Duration), Instant)>,
}

impl HealthTracker {
    /// Returns the health to report, or `None` while the agent is still starting.
    pub fn update(&mut self, observation: &Observation, now: Instant) -> Option<&Health> {
        let Assessment {
            health,
            mut delay,
            is_cni_config_ignored,
        } = observation.assess();
        if self.reported.is_some() {
            delay = delay.min(ISOLATION_DELAY);
        } else if health.state == HealthState::Ready && observation.unreachable_peers.len() > 1 {
            delay = FIRST_REPLY_TIMEOUT;
        }
        let kind = (health.state, delay);
        self.candidate.take_if(|(known, _)| *known != kind);
        let (_, since) = *self.candidate.get_or_insert((kind, now));
        // Faults that alternate restart each other's delay, so their total duration counts too.
        let unready_since = *self.unready_since.get_or_insert(now);
        if health.state == HealthState::Ready && delay.is_zero() {
            self.unready_since = None;
        }
        let was_faulty = (self.reported.as_ref()).is_some_and(|it| it.state != HealthState::Ready);
        let is_overdue = !was_faulty && now.since(unready_since) >= START_TIMEOUT;
        let is_same_isolation = (self.reported.as_ref())
            .is_some_and(|it| it.is_isolated && health.is_isolated && it.state == health.state);
        let is_held = is_same_isolation && now.since(self.reported_at) < ISOLATION_REWORD_INTERVAL;
        if !is_held && (now.since(since) >= delay || is_overdue) {
            self.reported = Some(health);
            self.is_cni_config_ignored = is_cni_config_ignored;
            self.reported_at = now;
        }
        self.reported.as_ref()
    }
}

#[cfg(test)]
mod tests;
