//! Tests of the health checks of paths to service backends.

use super::*;
use crate::probe::backend::MAX_UNANSWERED_ROUNDS;

impl Simulation {
    fn with_backends(peers: u32) -> Self {
        let mut sim = Self::new(peers, &[PathKind::Plain]);
        let paths = sim.links.keys().copied().collect();
        sim.prober.set_backend_paths(sim.now(), paths);
        sim
    }

    fn set_open(&mut self, is_open: bool) {
        let paths = self.links.keys().filter(|_| is_open).map(|it| (*it, MTU));
        self.prober.set_paths(self.now(), &paths.collect());
    }

    /// Runs up to `rounds` rounds in which probes get no reply and connection attempts end with
    /// `outcome`. Returns the round in which the first path fails its check.
    fn rounds_until_failure(&mut self, rounds: u32, outcome: ConnectOutcome) -> Option<u32> {
        for link in self.links.values_mut() {
            (link.blocked, link.agent) = (true, Some(outcome));
        }
        (1..=rounds).find(|_| {
            self.tick();
            !self.prober.failed_backend_paths().is_empty()
        })
    }
}

fn small_probes(round: &Round) -> impl Iterator<Item = PathId> {
    let small = round.probes.iter().filter(|it| it.size == SMALL_PROBE_SIZE);
    small.map(|probe| probe.path)
}

#[test]
fn path_fails_from_fourth_unanswered_round_until_a_reply_arrives() {
    for outcome in [ConnectOutcome::NoResponse, ConnectOutcome::AgentUp] {
        for healthy_rounds in [0, 1, 20] {
            let mut sim = Simulation::with_backends(1);
            sim.run(healthy_rounds);
            assert_eq!(sim.rounds_until_failure(9, outcome), Some(4));
            sim.link(plain(index(2))).blocked = false;
            let round = sim.tick();
            assert_eq!((small_probes(&round).count(), round.connects.len()), (1, 0));
            assert!(sim.prober.failed_backend_paths().is_empty());
        }
    }
}

#[test]
fn keyless_path_fails_after_four_rounds_and_needs_a_reply_to_recover() {
    let (mut sim, path) = (Simulation::with_backends(1), plain(index(2)));
    sim.set_open(false);
    for _ in 0..4 {
        assert!(sim.prober.failed_backend_paths().is_empty());
        assert_eq!(sim.tick(), Round::default());
        sim.prober
            .handle_connect_outcome(path.peer, ConnectOutcome::HostOnly);
    }
    assert_eq!(sim.prober.reports().count(), 0);
    sim.set_open(true);
    assert_eq!(*sim.prober.failed_backend_paths(), [path].into());
    sim.tick();
    assert!(sim.prober.failed_backend_paths().is_empty());

    sim.set_open(false);
    sim.prober.set_backend_paths(sim.now(), BTreeSet::new());
    assert!(sim.prober.is_idle());
}

#[test]
fn reply_of_the_host_restores_a_failed_path_for_one_timeout() {
    let mut sim = Simulation::with_backends(1);
    for _ in 0..2 {
        let failed = sim.rounds_until_failure(9, ConnectOutcome::NoResponse);
        assert_eq!(failed, Some(4));
        sim.prober.handle_host_reply(plain(index(2)));
        assert!(sim.prober.failed_backend_paths().is_empty());
    }
}

#[test]
fn path_that_gets_keys_late_has_the_full_timeout() {
    for rounds in 0..=MAX_UNANSWERED_ROUNDS {
        let mut sim = Simulation::with_backends(1);
        sim.set_open(false);
        sim.run(rounds.into());
        sim.set_open(true);
        let failed = sim.rounds_until_failure(9, ConnectOutcome::AgentUp);
        assert_eq!(failed, Some(4), "after {rounds} rounds without keys");
    }
}

#[test]
fn host_with_stopped_or_starting_agent_passes_the_check() {
    let stopped = || {
        let mut sim = Simulation::with_backends(1);
        sim.tick();
        assert_eq!(
            sim.rounds_until_failure(100, ConnectOutcome::HostOnly),
            None
        );
        sim
    };
    let mut sim = stopped();
    assert_eq!(sim.rounds_until_failure(15, ConnectOutcome::AgentUp), None);
    assert!(
        sim.rounds_until_failure(9, ConnectOutcome::AgentUp)
            .is_some()
    );
    assert_eq!(
        stopped().rounds_until_failure(9, ConnectOutcome::NoResponse),
        Some(4)
    );
}

#[test]
fn thousand_paths_take_turns_and_a_failure_is_found() {
    let (mut sim, lost) = (Simulation::with_backends(1000), plain(index(1001)));
    sim.link(lost).blocked = true;
    for _ in 0..7 {
        assert!(small_probes(&sim.tick()).count() <= MAX_BACKEND_TURNS + PROBES_AFTER_MISS);
    }
    assert_eq!(*sim.prober.failed_backend_paths(), [lost].into());
}

#[test]
fn five_thousand_paths_take_turns_at_the_minimum_rate() {
    let (mut sim, mut probed) = (Simulation::with_backends(5000), BTreeSet::new());
    for _ in 0..79 {
        let round = sim.tick();
        assert_eq!(small_probes(&round).count(), MIN_BACKEND_TURNS);
        probed.extend(small_probes(&round));
    }
    assert_eq!(probed.len(), 5000);
}

#[test]
fn prioritized_path_fails_and_recovers_without_waiting_for_its_turn() {
    let (mut sim, lost) = (Simulation::with_backends(5000), plain(index(5001)));
    sim.link(lost).blocked = true;
    sim.prober.prioritize(sim.now(), lost);
    sim.run(4);
    assert_eq!(*sim.prober.failed_backend_paths(), [lost].into());
    sim.link(lost).blocked = false;
    sim.tick();
    assert!(sim.prober.failed_backend_paths().is_empty());
}

#[test]
fn health_checks_replace_the_routine_probes_and_do_not_shorten_an_outage() {
    let (mut sim, path) = (Simulation::with_backends(1), plain(index(2)));
    for _ in 0..30 {
        assert_eq!(small_probes(&sim.tick()).count(), 1);
    }
    assert_eq!(sim.report(path).latency, Some(Duration::from_millis(2)));
    sim.link(path).blocked = true;
    assert_eq!(sim.run_until_reachability(path, false), 15);
}

#[test]
fn loss_before_the_peer_has_its_probe_endpoint_is_not_reported() {
    let (mut sim, path) = (Simulation::with_backends(1), plain(index(2)));
    sim.link(path).blocked = true;
    sim.run(3);
    sim.link(path).blocked = false;
    sim.run(3);
    assert_eq!(sim.report(path).loss, Some(0));
}
