//! Which paths to backends answer: asked each second, which [other probes](crate::probe) cannot afford.
//!
//! The endpoint that answers probes ends with its agent, and containers do not. So a node that falls silent is called
//! at its agent's port, too: a host that refuses there is up.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::PeerIndex;

use crate::probe::PathId;

/// Paths that are asked in one round. Of more, each has its turn less often, unless it has missed an answer.
const MAX_PATHS_PER_ROUND: usize = 256;
/// Rounds without an answer, after which a path is silent.
const MAX_UNANSWERED_ROUNDS: u8 = 3;
/// Probes of a round after a miss, so that a busy path does not pass for a broken one.
const PROBES_AFTER_MISS: usize = 3;
/// Calls of one round.
const MAX_CONNECTS_PER_ROUND: usize = 32;
/// Rounds that an agent may take from its first answer to that of its probes' endpoint.
const STARTUP_GRACE_ROUNDS: u8 = 15;

/// What became of a call to a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectOutcome {
    AgentUp,
    /// The host answers, and no agent does.
    HostOnly,
    NoResponse,
}

/// What to do in one second.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HealthCheckRound {
    pub probes: Vec<PathId>,
    pub connects: BTreeSet<PeerIndex>,
}

#[derive(Debug, Clone, Copy, Default)]
struct PathHealth {
    /// Rounds since the last sign of life.
    unanswered: u8,
    /// The agent may not have made its endpoint yet.
    is_agent_down: bool,
    /// Rounds in which nothing is held against it.
    grace_rounds: u8,
    /// Nothing can be sent, so the peer has no excuse.
    is_closed: bool,
}

impl PathHealth {
    const fn is_unreachable(self) -> bool {
        self.unanswered > MAX_UNANSWERED_ROUNDS
    }

    const fn is_suspect(self) -> bool {
        self.unanswered > 0 && !self.is_unreachable() && !self.is_closed
    }
}

#[derive(Debug, Default)]
pub struct HealthChecker {
    paths: BTreeMap<PathId, PathHealth>,
    /// Where the next round begins.
    cursor: usize,
}

impl HealthChecker {
    /// Begins the next round, with these paths and whether each is closed for want of keys.
    pub fn next_round(&mut self, paths: &BTreeMap<PathId, bool>) -> HealthCheckRound {
        self.paths.retain(|id, _| paths.contains_key(id));
        for (id, is_closed) in paths {
            let path = self.paths.entry(*id).or_default();
            // Rounds without keys are not lost probes: a path that opens gets the full time to
            // answer. A path that is silent already stays so until it answers.
            if path.is_closed && !is_closed && !path.is_unreachable() {
                path.unanswered = 0;
            }
            path.is_closed = *is_closed;
        }
        let count = self.paths.len().max(1);
        let first = self.cursor % count;
        self.cursor = first + MAX_PATHS_PER_ROUND;
        let mut round = HealthCheckRound::default();
        for (position, (id, path)) in self.paths.iter_mut().enumerate() {
            if path.is_closed {
                path.unanswered = path.unanswered.saturating_add(1);
                continue;
            }
            let is_suspect = path.is_suspect();
            if !is_suspect && (position + count - first) % count >= MAX_PATHS_PER_ROUND {
                continue;
            }
            match path.grace_rounds.checked_sub(1) {
                Some(left) => path.grace_rounds = left,
                None => path.unanswered = path.unanswered.saturating_add(1),
            }
            let is_urgent = is_suspect
                && !path.is_unreachable()
                && round.connects.len() < MAX_CONNECTS_PER_ROUND;
            round.connects.extend(is_urgent.then_some(id.peer));
            let probes = if is_urgent { PROBES_AFTER_MISS } else { 1 };
            round.probes.extend(std::iter::repeat_n(*id, probes));
        }
        round
    }

    pub fn handle_reply(&mut self, id: PathId) {
        if let Some(path) = self.paths.get_mut(&id) {
            (path.unanswered, path.is_agent_down, path.grace_rounds) = (0, false, 0);
        }
    }

    pub fn handle_connect_outcome(&mut self, peer: PeerIndex, outcome: ConnectOutcome) {
        let paths = self.paths.iter_mut();
        for (_, path) in paths.filter(|(id, path)| id.peer == peer && path.is_suspect()) {
            match outcome {
                ConnectOutcome::HostOnly => (path.unanswered, path.is_agent_down) = (0, true),
                ConnectOutcome::AgentUp if path.is_agent_down => {
                    (path.unanswered, path.is_agent_down, path.grace_rounds) =
                        (0, false, STARTUP_GRACE_ROUNDS);
                }
                ConnectOutcome::AgentUp | ConnectOutcome::NoResponse => {}
            }
        }
    }

    pub fn unreachable_paths(&self) -> BTreeSet<PathId> {
        let unreachable = self.paths.iter().filter(|(_, path)| path.is_unreachable());
        unreachable.map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::PathKind;

    fn paths(count: u32) -> BTreeMap<PathId, bool> {
        let path = |peer| PathId {
            peer: PeerIndex::new(peer).unwrap(),
            kind: PathKind::Plain,
        };
        (1..=count).map(|peer| (path(peer), false)).collect()
    }

    /// The round in which a path is silent, if so many rounds bring no answer and calls go so.
    fn rounds_until_unreachable(
        health: &mut HealthChecker,
        rounds: u32,
        outcome: ConnectOutcome,
    ) -> Option<u32> {
        (1..=rounds).find(|_| {
            for peer in health.next_round(&paths(1)).connects {
                health.handle_connect_outcome(peer, outcome);
            }
            !health.unreachable_paths().is_empty()
        })
    }

    fn healthy_checker() -> HealthChecker {
        let mut health = HealthChecker::default();
        for path in health.next_round(&paths(1)).probes {
            health.handle_reply(path);
        }
        health
    }

    #[test]
    fn lost_host_or_path_is_unreachable_from_round_four_until_reply() {
        for outcome in [ConnectOutcome::NoResponse, ConnectOutcome::AgentUp] {
            let mut health = healthy_checker();
            assert_eq!(rounds_until_unreachable(&mut health, 9, outcome), Some(4));
            let round = health.next_round(&paths(1));
            assert_eq!((round.probes.len(), round.connects.len()), (1, 0));
            health.handle_reply(round.probes[0]);
            assert!(health.unreachable_paths().is_empty());
        }
    }

    #[test]
    fn new_or_keyless_path_is_unreachable_after_four_rounds() {
        assert_eq!(
            rounds_until_unreachable(&mut HealthChecker::default(), 9, ConnectOutcome::AgentUp),
            Some(4)
        );
        let (mut health, mut closed) = (HealthChecker::default(), paths(1));
        closed.values_mut().for_each(|is_closed| *is_closed = true);
        for _ in 0..4 {
            assert!(health.unreachable_paths().is_empty());
            assert_eq!(health.next_round(&closed), HealthCheckRound::default());
            health.handle_connect_outcome(PeerIndex::new(1).unwrap(), ConnectOutcome::HostOnly);
        }
        assert!(health.unreachable_paths().iter().eq(closed.keys()));
    }

    /// A path that has had no keys for this many rounds.
    fn closed_for(rounds: u8) -> HealthChecker {
        let (mut health, mut closed) = (HealthChecker::default(), paths(1));
        closed.values_mut().for_each(|is_closed| *is_closed = true);
        for _ in 0..rounds {
            health.next_round(&closed);
        }
        health
    }

    #[test]
    fn path_that_gets_keys_late_has_the_full_timeout() {
        for rounds in 0..=MAX_UNANSWERED_ROUNDS {
            let unreachable =
                rounds_until_unreachable(&mut closed_for(rounds), 9, ConnectOutcome::AgentUp);
            assert_eq!(unreachable, Some(4), "after {rounds} rounds without keys");
        }
    }

    #[test]
    fn unreachable_path_that_gets_keys_stays_so_until_reply() {
        let mut health = closed_for(MAX_UNANSWERED_ROUNDS + 1);
        let round = health.next_round(&paths(1));
        assert_eq!(health.unreachable_paths().len(), 1);
        health.handle_reply(round.probes[0]);
        assert!(health.unreachable_paths().is_empty());
    }

    #[test]
    fn host_with_stopped_or_starting_agent_is_not_unreachable() {
        let mut health = healthy_checker();
        assert_eq!(
            rounds_until_unreachable(&mut health, 100, ConnectOutcome::HostOnly),
            None
        );
        assert_eq!(
            rounds_until_unreachable(&mut health, 15, ConnectOutcome::AgentUp),
            None
        );
        assert!(rounds_until_unreachable(&mut health, 9, ConnectOutcome::AgentUp).is_some());
        let mut health = healthy_checker();
        assert_eq!(
            rounds_until_unreachable(&mut health, 100, ConnectOutcome::HostOnly),
            None
        );
        assert_eq!(
            rounds_until_unreachable(&mut health, 9, ConnectOutcome::NoResponse),
            Some(4)
        );
    }

    #[test]
    fn thousand_paths_are_probed_round_robin_and_failure_is_found() {
        let (mut health, all) = (HealthChecker::default(), paths(1000));
        let lost = *all.keys().last().unwrap();
        for _ in 0..7 {
            let round = health.next_round(&all);
            assert!(round.probes.len() <= MAX_PATHS_PER_ROUND + PROBES_AFTER_MISS);
            let answers = round.probes.into_iter().filter(|path| *path != lost);
            answers.for_each(|path| health.handle_reply(path));
        }
        assert_eq!(health.unreachable_paths(), [lost].into());
    }
}
