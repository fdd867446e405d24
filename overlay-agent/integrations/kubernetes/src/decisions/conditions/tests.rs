use overlay_primitives::text::visible::is_control;
use proptest::prelude::*;

use super::*;

/// One Node, to which the planned writes are applied.
struct Fixture {
    planner: ConditionPlanner,
    node: KubernetesNode,
    is_up: bool,
    is_majority_up: bool,
    health: Option<Health>,
    pod: Option<AgentPod>,
}

impl Fixture {
    fn new(is_migrating: bool) -> Self {
        Self {
            planner: ConditionPlanner::new(is_migrating),
            node: KubernetesNode {
                is_ready: true,
                ..KubernetesNode::default()
            },
            is_up: true,
            is_majority_up: false,
            health: Some(Health::ready()),
            pod: Some(AgentPod::default()),
        }
    }

    fn report(&mut self, state: HealthState, cause: &str) {
        self.health = Some(Health::faulty(state, &cause.into()));
    }

    fn set_foreign_condition(&mut self) {
        self.node.network = NetworkCondition {
            is_unavailable: true,
            reason: "NoRouteCreated".into(),
            message: String::new(),
        };
    }

    /// Describes the write that is due, or returns an empty string.
    fn step(&mut self, seconds: u64) -> String {
        let agent = AgentEvidence {
            is_up: self.is_up,
            is_majority_up: self.is_majority_up,
            health: self.health.as_ref(),
            pod: self.pod.as_ref(),
        };
        let now = Instant::from_start(Duration::from_secs(seconds));
        let Some(update) = self.planner.plan("a", &self.node, agent, now) else {
            return String::new();
        };
        if update.replaced.is_none() {
            return format!("only the event {}", update.condition.reason);
        }
        self.node.network = update.condition;
        let event = if update.has_event { " event" } else { "" };
        let written = &self.node.network;
        format!("{} {}{event}", written.is_unavailable, written.reason)
    }
}

#[test]
fn fault_and_recovery_are_each_announced_once() {
    let mut fixture = Fixture::new(false);
    assert_eq!(fixture.step(0), "");
    fixture.report(HealthState::Unavailable, "no ESP");
    assert_eq!(fixture.step(1), "true OverlayUnavailable event");
    assert_eq!(fixture.step(1000), "");
    assert_eq!(fixture.step(1801), "true OverlayUnavailable event");
    fixture.report(HealthState::NotReady, "wrong MTU");
    assert_eq!(fixture.step(1810), "false OverlayAgentNotReady event");
    fixture.planner = ConditionPlanner::new(false);
    fixture.health = Some(Health::ready());
    assert_eq!(fixture.step(0), "false OverlayIsUp event");
    assert_eq!(fixture.step(9000), "");
}

#[test]
fn foreign_condition_is_cleared_silently_once_the_agent_is_ready() {
    let mut fixture = Fixture::new(false);
    fixture.set_foreign_condition();
    fixture.health = None;
    assert_eq!(fixture.step(0), "");
    fixture.pod.as_mut().unwrap().is_ready = true;
    assert_eq!(fixture.step(1), "false OverlayIsUp");
}

#[test]
fn condition_of_other_software_is_kept_and_faults_still_cause_events() {
    for (is_migrating, is_unavailable, reason) in [
        (false, true, "CableFault"),
        (true, true, "CalicoIsDown"),
        (true, false, "CalicoIsUp"),
    ] {
        let mut fixture = Fixture::new(is_migrating);
        fixture.node.network.is_unavailable = is_unavailable;
        fixture.node.network.reason = reason.into();
        assert_eq!(fixture.step(0), "");
        assert_eq!(fixture.planner.is_blocked(&fixture.node), !is_migrating);
        fixture.report(HealthState::NotReady, "wrong MTU");
        assert_eq!(fixture.step(1), "only the event OverlayAgentNotReady");
        assert_eq!(fixture.step(30), "");
    }
}

#[test]
fn condition_of_release_0_4_is_cleared() {
    let mut fixture = Fixture::new(false);
    fixture.node.network.is_unavailable = true;
    fixture.node.network.reason = "OverlayRefused".into();
    assert_eq!(fixture.step(0), "false OverlayIsUp");
}

#[test]
fn failed_write_is_repeated() {
    let mut fixture = Fixture::new(false);
    for seconds in [0, 5] {
        fixture.set_foreign_condition();
        assert_eq!(fixture.step(seconds), "false OverlayIsUp");
    }
}

#[test]
fn agent_is_down_only_if_gossip_and_its_pod_agree_for_a_minute() {
    let ready = AgentPod {
        is_ready: true,
        failure: None,
    };
    for pod in [None, Some(ready)] {
        let mut fixture = Fixture::new(false);
        (fixture.is_up, fixture.pod) = (false, pod);
        assert_eq!(fixture.step(0) + &fixture.step(600), "");
    }
    let mut fixture = Fixture::new(false);
    fixture.is_up = false;
    fixture.pod.as_mut().unwrap().failure = Some("unknown setting".into());
    assert_eq!(fixture.step(0) + &fixture.step(59), "");
    assert_eq!(fixture.step(60), "true OverlayAgentDown event");
    assert!(fixture.node.network.message.contains("unknown setting"));
    fixture.is_up = true;
    assert_eq!(fixture.step(70), "false OverlayIsUp event");
}

#[test]
fn ready_agent_is_down_if_it_is_absent_while_the_majority_is_up() {
    let mut fixture = Fixture::new(false);
    (fixture.is_up, fixture.is_majority_up) = (false, true);
    fixture.pod.as_mut().unwrap().is_ready = true;
    assert_eq!(fixture.step(0) + &fixture.step(59), "");
    assert_eq!(fixture.step(60), "true OverlayAgentDown event");
    assert!(fixture.node.network.message.contains("control port"));
    fixture.node.is_ready = false;
    assert_eq!(fixture.step(70), "");
    fixture.is_up = true;
    assert_eq!(fixture.step(80), "false OverlayIsUp event");
}

#[test]
fn node_that_has_not_migrated_keeps_its_status() {
    let mut fixture = Fixture::new(true);
    fixture.set_foreign_condition();
    assert_eq!(fixture.step(0), "");
    fixture.node.network = NetworkCondition::default();
    fixture.is_up = false;
    fixture.step(1);
    assert_eq!(fixture.step(100), "false OverlayAgentDown event");
    fixture.node.is_moved = true;
    assert_eq!(fixture.step(110), "true OverlayAgentDown event");
}

#[test]
fn leader_keeps_the_condition_that_an_unjoined_manager_wrote() {
    for (is_control_plane, expected) in [(true, ""), (false, "false OverlayAgentDown event")] {
        let mut fixture = Fixture::new(true);
        fixture.node.is_control_plane = is_control_plane;
        fixture.report(HealthState::NotReady, "cannot join");
        assert_eq!(fixture.step(0), "false OverlayAgentNotReady event");
        fixture.is_up = false;
        assert_eq!(fixture.step(1) + &fixture.step(100), expected);
    }
}

proptest! {
    #[test]
    fn reports_of_a_worker_are_bounded_and_rate_limited(
        reports in proptest::collection::vec((0..4usize, "[\n\u{1b}\u{202e}a😀]{1,9}", 0..200usize), 50),
    ) {
        use HealthState::{NotReady, Ready, Unavailable, Unknown};
        let (mut fixture, mut writes) = (Fixture::new(false), 0);
        for (second, (state, part, count)) in (0..).zip(reports) {
            let message = part.repeat(count);
            let state = [Ready, NotReady, Unavailable, Unknown][state];
            fixture.health = Some(Health { state, message, is_isolated: false });
            writes += usize::from(!fixture.step(second).is_empty());
            let message = &fixture.node.network.message;
            prop_assert!(message.len() <= MAX_MESSAGE_BYTES && !message.contains(is_control));
        }
        prop_assert!(writes <= 10);
    }
}
