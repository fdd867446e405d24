use overlay_cluster::{rows::RowFields, testing::view};
use overlay_node::testing::{NOW, machine};
use proptest::prelude::*;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    HealthState::{NotReady, Ready, Unavailable},
    *,
};

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn working() -> Observation {
    Observation {
        data_path: Progress::Done,
        setup: Progress::Done,
        has_cni_config: true,
        ..Observation::default()
    }
}

fn with_error(mut observation: Observation, code: &ProblemCode, peers: &[&str]) -> Observation {
    observation.problems.push(Problem {
        severity: Severity::Error,
        code: code.clone(),
        subjects: Subject::nodes(peers),
        message: code.as_str().into(),
        remedy: "repair it".into(),
    });
    observation
}

fn closed() -> Observation {
    Observation {
        data_path: Progress::Failed(Message::from("no ESP").with_remedy("load esp4")),
        ..working()
    }
}

fn cut_off_from(peers: &[&str]) -> Observation {
    Observation {
        unreachable_peers: peers.iter().map(ToString::to_string).collect(),
        ..working()
    }
}

fn state(observation: &Observation) -> HealthState {
    observation.assess().health.state
}

#[test]
fn faults_of_the_host_make_the_node_unavailable_with_cause_and_remedy() {
    let health = closed().assess().health;
    assert_eq!(
        (health.state, health.message.as_str()),
        (Unavailable, "no ESP; remedy: load esp4")
    );
    let read_only = Observation {
        setup: Progress::Failed("read-only file system".into()),
        ..working()
    };
    let health = read_only.assess().health;
    assert_eq!(health.state, Unavailable);
    assert!(health.message.ends_with(DEFAULT_REMEDY));
    for code in &HOST_FAULTS {
        assert_eq!(state(&with_error(working(), code, &[])), Unavailable);
    }
}

#[test]
fn outages_elsewhere_leave_a_working_node_ready() {
    for code in [
        ProblemCode::KUBERNETES_API_UNREACHABLE,
        ProblemCode::KUBERNETES_NO_LEADER,
        ProblemCode::KUBERNETES_SYNC_FAILED,
        ProblemCode::MANAGERS_UNREACHABLE,
        ProblemCode::NO_QUORUM,
        ProblemCode::PATH_BLOCKED,
        ProblemCode::PEER_ROUTE_MISSING,
        ProblemCode::SA_MISSING,
    ] {
        assert_eq!(state(&with_error(working(), &code, &["a", "b"])), Ready);
        let alone = with_error(cut_off_from(&["a"]), &code, &["a", "broken"]);
        assert_eq!(state(&alone), Ready, "{code:?}");
    }
}

#[test]
fn node_that_reaches_no_peer_is_unavailable() {
    let both = ["a", "b"];
    let blocked = with_error(cut_off_from(&both), &ProblemCode::PATH_BLOCKED, &both);
    let health = blocked.assess().health;
    assert!(health.state == Unavailable && !health.has_own_fault());
    for code in &PATH_FAULTS {
        let strict = with_error(cut_off_from(&["a"]), code, &["a"]);
        assert!(strict.assess().health.has_own_fault());
        assert_eq!(state(&with_error(working(), code, &["a"])), Ready);
    }
    let mut one_pod = with_error(cut_off_from(&both), &ProblemCode::KERNEL_CHANGE_FAILED, &[]);
    one_pod.problems[0].subjects = vec![Subject::endpoint("pods", "web")];
    assert_eq!(state(&one_pod), Ready);
}

#[test]
fn ineffective_setting_stops_the_rollout_but_not_the_pods() {
    for code in &SETTING_FAULTS {
        let mut observation = with_error(working(), code, &[]);
        assert_eq!(state(&observation), NotReady);
        observation.has_cni_config = false;
        assert_eq!(state(&observation), Unavailable);
    }
}

#[test]
fn closed_network_does_not_hide_an_ineffective_setting() {
    let code = ProblemCode::KUBERNETES_NETWORK_MISMATCH;
    let health = with_error(closed(), &code, &[]).assess().health;
    assert!(health.state == Unavailable && health.message.starts_with(code.as_str()));
}

#[test]
fn node_on_the_former_network_is_never_unavailable() {
    for mut observation in [closed(), Observation::default()] {
        observation.uses_former_network = true;
        assert_eq!(state(&observation), NotReady);
    }
}

#[test]
fn slow_start_is_reported_only_after_the_timeout() {
    let code = ProblemCode::KUBERNETES_API_UNREACHABLE;
    let restarted = Observation {
        setup: Progress::Pending,
        ..working()
    };
    for (before, expected) in [(Observation::default(), Unavailable), (restarted, NotReady)] {
        let (mut tracker, waiting) = (HealthTracker::default(), with_error(before, &code, &[]));
        assert_eq!(tracker.update(&waiting, at(0)), None);
        assert_eq!(tracker.update(&waiting, at(119)), None);
        let health = tracker.update(&waiting, at(120)).unwrap();
        assert!(health.state == expected && health.message.contains(code.as_str()));
        assert_eq!(tracker.update(&working(), at(121)), Some(&Health::ready()));
    }
}

#[test]
fn agent_is_not_ready_until_the_runtime_has_loaded_the_cni_config() {
    let mut ignored = Observation {
        runtime_lacks_network: true,
        ..working()
    };
    let mut tracker = HealthTracker::default();
    assert_eq!(tracker.update(&ignored, at(0)), None);
    assert_eq!(tracker.update(&ignored, at(29)), None);
    let health = tracker.update(&ignored, at(30)).unwrap();
    assert!(health.state == NotReady && health.message.contains("`cni.confDir`"));
    assert!(tracker.is_cni_config_ignored);
    assert_eq!(tracker.update(&working(), at(31)), Some(&Health::ready()));
    // A restart of the container runtime is a transient fault.
    assert_eq!(tracker.update(&ignored, at(500)), Some(&Health::ready()));
    assert!(!tracker.is_cni_config_ignored);
    // Until a migration has moved the Node, the agent installs no CNI configuration.
    ignored.uses_former_network = true;
    assert_eq!(state(&ignored), Ready);
}

#[test]
fn new_agent_waits_for_the_first_reply_of_a_peer() {
    let both = ["a", "b"];
    let silent = cut_off_from(&both);
    let blocked = with_error(silent.clone(), &ProblemCode::PATH_BLOCKED, &both);
    let first_report = |later: &Observation| {
        let mut tracker = HealthTracker::default();
        (0..200).find_map(|second| {
            let observation = if second < 17 { &silent } else { later };
            Some((second, tracker.update(observation, at(second))?.state))
        })
    };
    assert_eq!(first_report(&working()), Some((17, Ready)));
    assert_eq!(first_report(&cut_off_from(&["a"])), Some((17, Ready)));
    assert_eq!(first_report(&blocked), Some((47, Unavailable)));
    assert_eq!(first_report(&silent), Some((45, Ready)));
}

#[test]
fn transient_faults_are_ignored_and_recovery_is_immediate() {
    let mut tracker = HealthTracker::default();
    for (seconds, observation, expected) in [
        (0, working(), Ready),
        (500, closed(), Ready),
        (514, closed(), Ready),
        (515, working(), Ready),
        (516, closed(), Ready),
        (531, closed(), Unavailable),
        (532, working(), Ready),
    ] {
        let health = tracker.update(&observation, at(seconds)).unwrap();
        assert_eq!(health.state, expected, "at {seconds} s");
    }
}

#[test]
fn isolation_is_reworded_only_every_few_minutes() {
    let both = ["a", "b"];
    let mut blocked = with_error(cut_off_from(&both), &ProblemCode::PATH_BLOCKED, &both);
    let mut tracker = HealthTracker::default();
    let mut messages = BTreeSet::new();
    for second in 0..400 {
        blocked.problems[0].message = format!("{second} nodes");
        let health = tracker.update(&blocked, at(second));
        messages.extend(health.map(|it| it.message.clone()));
    }
    assert_eq!(messages.len(), 2);
    assert_eq!(tracker.update(&working(), at(400)), Some(&Health::ready()));
}

#[test]
fn alternating_faults_are_reported_eventually() {
    let mut tracker = HealthTracker::default();
    let faults = [closed(), Observation::default()];
    let reported = (0..200).zip(faults.iter().cycle());
    let mut reported = reported.map(|(second, it)| tracker.update(it, at(second)).is_some());
    assert_eq!(reported.position(|is_reported| is_reported), Some(120));
}

proptest! {
    #[test]
    fn any_message_fits_in_a_gossip_row_and_keeps_its_remedy(
        cause in "[\"\\\\\n\u{202e}é😀a]{0,900}",
        remedy in "[\"\\\\\u{1b}a]{0,900}",
    ) {
        let cause = Message::from(cause).with_remedy(format!("fix{remedy}"));
        let health = Health::faulty(Unavailable, &cause);
        prop_assert!(health.message.contains("; remedy: fix") && !health.message.contains(is_control));
        prop_assert_eq!(&bounded_line(&health.message, MAX_MESSAGE_BYTES), &health.message);
        let fields = RowFields::from_value(&health);
        prop_assert!(fields.len() <= 768, "{}", fields.len());
        prop_assert_eq!(fields.read::<Health>(), health);
    }
}

#[test]
fn longest_health_report_is_published() {
    let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
    let cause = Message::from("c".repeat(2000)).with_remedy("r".repeat(2000));
    let health = Health::faulty(HealthState::Unavailable, &cause);
    member.publish_node_row(&health, NOW, rng).unwrap();
    assert_eq!(member.node_row(member.view().node), Some(health));
}
