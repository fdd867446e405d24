//! Health checks for the data paths to service backends. These paths are probed once per second,
//! which would be too expensive for the [general probes](overlay_paths::probe).
//!
//! A node's probe endpoint disappears when its agent stops, but its containers keep running. If a
//! node stops replying, the checker therefore also opens a TCP connection to its agent's port.
//! "Connection refused" shows that the host is still up.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use overlay_ebpf::abi::PeerIndex;
use overlay_paths::probe::{PathId, PathKind};

/// Maximum number of paths that take their turn in one round. A path that has missed a reply is
/// probed in every round.
const MAX_PATHS_PER_ROUND: usize = 256;
/// With more paths than this, the number of turns per round falls towards [`MIN_PATHS_PER_ROUND`].
/// A full cycle then takes too long to find failures quickly, so the checker saves CPU time and
/// relies on [`HealthChecker::prioritize`].
const MAX_PATHS_AT_FULL_RATE: usize = 1024;
const MIN_PATHS_PER_ROUND: usize = 64;
/// Maximum number of unreachable paths that get an extra turn in one round.
const MAX_RECOVERY_PROBES: usize = 16;
/// A path is unreachable after more than this many rounds without a reply.
const MAX_UNANSWERED_ROUNDS: u8 = 3;
/// The number of probes per round after a missed reply, so that a congested path is not mistaken
/// for a broken one.
const PROBES_AFTER_MISS: usize = 3;
/// Maximum number of TCP connection attempts in one round.
const MAX_CONNECTS_PER_ROUND: usize = 32;
/// The number of rounds that a restarted agent has, after it first accepts a TCP connection, to
/// bring up its probe endpoint.
const STARTUP_GRACE_ROUNDS: u8 = 15;

/// The result of a TCP connection attempt to a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectOutcome {
    AgentUp,
    /// The host refused the connection, so it is up but its agent is not running.
    HostOnly,
    NoResponse,
}

/// The probes to send and the TCP connections to attempt in one round, which lasts one second.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HealthCheckRound {
    pub probes: Vec<PathId>,
    pub connects: BTreeSet<PeerIndex>,
}

#[derive(Debug, Clone, Copy, Default)]
struct PathHealth {
    /// The number of rounds since the last probe reply or other evidence that the host is up.
    unanswered: u8,
    /// Whether the peer's agent was found to be down. When it starts again, it needs time to create
    /// its probe endpoint.
    is_agent_down: bool,
    /// The number of remaining rounds in which a missing reply is not counted.
    grace_rounds: u8,
    /// Whether the path is closed because it has no IPsec keys. No traffic can be sent, so the path
    /// becomes unreachable even if the host is up.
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
    /// Contains every path that is closed or awaits a reply, so that a round need not visit the
    /// other paths.
    watched: BTreeSet<PathId>,
    /// The paths to probe without waiting for their turn.
    prioritized: BTreeSet<PathId>,
    /// The last path that had its turn.
    cursor: Option<PathId>,
    /// The last unreachable path that had an extra turn.
    recovery_cursor: Option<PathId>,
}

/// Returns up to `count` of the keys that follow `cursor`, wrapping around, and advances `cursor`.
fn take_turns<V>(
    paths: &BTreeMap<PathId, V>,
    cursor: &mut Option<PathId>,
    count: usize,
) -> Vec<PathId> {
    let start = cursor.map_or(Bound::Unbounded, Bound::Excluded);
    let wrapped = paths.range((start, Bound::Unbounded)).chain(paths);
    let ids = wrapped.map(|(id, _)| *id);
    let turns: Vec<_> = ids.take(count.min(paths.len())).collect();
    *cursor = turns.last().copied();
    turns
}

impl HealthChecker {
    /// Sets the paths to check, each with whether it is closed because it has no keys.
    pub fn set_paths(&mut self, paths: &BTreeMap<PathId, bool>) {
        self.paths.retain(|id, _| paths.contains_key(id));
        for (id, is_closed) in paths {
            let path = self.paths.entry(*id).or_default();
            // Rounds in which the path had no IPsec keys do not count as lost probes, so a path
            // that gets its keys has the full timeout. A path that is already unreachable stays
            // unreachable until a reply arrives.
            if path.is_closed && !is_closed && !path.is_unreachable() {
                path.unanswered = 0;
            }
            path.is_closed = *is_closed;
            self.watched.extend(is_closed.then_some(*id));
        }
    }

    /// Probes the paths to `peer` without waiting for their turn.
    pub fn prioritize(&mut self, peer: PeerIndex) {
        let ids = PathKind::ALL.into_iter().map(|kind| PathId { peer, kind });
        self.prioritized
            .extend(ids.filter(|id| self.paths.contains_key(id)));
    }

    /// Selects the paths that the next round probes or finds closed.
    fn select_paths(&mut self) -> BTreeSet<PathId> {
        let (mut selected, mut unreachable) = (BTreeSet::new(), BTreeMap::new());
        self.watched.retain(|id| match self.paths.get(id) {
            Some(path) if path.is_closed || path.is_suspect() => {
                selected.insert(*id);
                true
            }
            Some(path) if path.is_unreachable() => {
                unreachable.insert(*id, ());
                true
            }
            _ => false,
        });
        let turns = (MAX_PATHS_PER_ROUND * MAX_PATHS_AT_FULL_RATE / self.paths.len().max(1))
            .clamp(MIN_PATHS_PER_ROUND, MAX_PATHS_PER_ROUND);
        selected.extend(take_turns(&self.paths, &mut self.cursor, turns));
        selected.extend(take_turns(
            &unreachable,
            &mut self.recovery_cursor,
            MAX_RECOVERY_PROBES,
        ));
        let prioritized = std::iter::from_fn(|| self.prioritized.pop_first());
        selected.extend(prioritized.take(MAX_PATHS_PER_ROUND));
        selected
    }

    pub fn next_round(&mut self) -> HealthCheckRound {
        let mut round = HealthCheckRound::default();
        for id in self.select_paths() {
            let Some(path) = self.paths.get_mut(&id) else {
                continue;
            };
            self.watched.insert(id);
            if path.is_closed {
                path.unanswered = path.unanswered.saturating_add(1);
                continue;
            }
            let is_suspect = path.is_suspect();
            match path.grace_rounds.checked_sub(1) {
                Some(left) => path.grace_rounds = left,
                None => path.unanswered = path.unanswered.saturating_add(1),
            }
            let is_urgent = is_suspect
                && !path.is_unreachable()
                && round.connects.len() < MAX_CONNECTS_PER_ROUND;
            round.connects.extend(is_urgent.then_some(id.peer));
            let probes = if is_urgent { PROBES_AFTER_MISS } else { 1 };
            round.probes.extend(std::iter::repeat_n(id, probes));
        }
        round
    }

    pub fn handle_reply(&mut self, id: PathId) {
        if let Some(path) = self.paths.get_mut(&id) {
            (path.unanswered, path.is_agent_down, path.grace_rounds) = (0, false, 0);
            if !path.is_closed {
                self.watched.remove(&id);
            }
        }
    }

    pub fn handle_connect_outcome(&mut self, peer: PeerIndex, outcome: ConnectOutcome) {
        for kind in PathKind::ALL {
            let path = self.paths.get_mut(&PathId { peer, kind });
            let Some(path) = path.filter(|it| it.is_suspect()) else {
                continue;
            };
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
        let is_unreachable = |id: &PathId| self.paths.get(id).is_some_and(|it| it.is_unreachable());
        self.watched
            .iter()
            .copied()
            .filter(is_unreachable)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(count: u32) -> BTreeMap<PathId, bool> {
        let path = |peer| PathId {
            peer: PeerIndex::new(peer).unwrap(),
            kind: PathKind::Plain,
        };
        (1..=count).map(|peer| (path(peer), false)).collect()
    }

    impl HealthChecker {
        fn round_over(&mut self, paths: &BTreeMap<PathId, bool>) -> HealthCheckRound {
            self.set_paths(paths);
            self.next_round()
        }
    }

    /// Runs up to `rounds` rounds in which probes get no reply and connection attempts end with
    /// `outcome`. Returns the round in which the path becomes unreachable.
    fn rounds_until_unreachable(
        health: &mut HealthChecker,
        rounds: u32,
        outcome: ConnectOutcome,
    ) -> Option<u32> {
        (1..=rounds).find(|_| {
            for peer in health.round_over(&paths(1)).connects {
                health.handle_connect_outcome(peer, outcome);
            }
            !health.unreachable_paths().is_empty()
        })
    }

    fn healthy_checker() -> HealthChecker {
        let mut health = HealthChecker::default();
        for path in health.round_over(&paths(1)).probes {
            health.handle_reply(path);
        }
        health
    }

    #[test]
    fn path_is_unreachable_from_fourth_unanswered_round_until_a_reply_arrives() {
        for outcome in [ConnectOutcome::NoResponse, ConnectOutcome::AgentUp] {
            let mut health = healthy_checker();
            assert_eq!(rounds_until_unreachable(&mut health, 9, outcome), Some(4));
            let round = health.round_over(&paths(1));
            assert_eq!((round.probes.len(), round.connects.len()), (1, 0));
            health.handle_reply(round.probes[0]);
            assert!(health.unreachable_paths().is_empty());
        }
    }

    #[test]
    fn new_or_keyless_peer_path_is_unreachable_after_four_health_check_rounds() {
        assert_eq!(
            rounds_until_unreachable(&mut HealthChecker::default(), 9, ConnectOutcome::AgentUp),
            Some(4)
        );
        let (mut health, mut closed) = (HealthChecker::default(), paths(1));
        closed.values_mut().for_each(|is_closed| *is_closed = true);
        for _ in 0..4 {
            assert!(health.unreachable_paths().is_empty());
            assert_eq!(health.round_over(&closed), HealthCheckRound::default());
            health.handle_connect_outcome(PeerIndex::new(1).unwrap(), ConnectOutcome::HostOnly);
        }
        assert!(health.unreachable_paths().iter().eq(closed.keys()));
    }

    /// Returns a checker with one path that has had no keys for `rounds` rounds.
    fn closed_for(rounds: u8) -> HealthChecker {
        let (mut health, mut closed) = (HealthChecker::default(), paths(1));
        closed.values_mut().for_each(|is_closed| *is_closed = true);
        for _ in 0..rounds {
            health.round_over(&closed);
        }
        health
    }

    #[test]
    fn peer_path_that_gets_keys_late_has_the_full_health_check_timeout() {
        for rounds in 0..=MAX_UNANSWERED_ROUNDS {
            let unreachable =
                rounds_until_unreachable(&mut closed_for(rounds), 9, ConnectOutcome::AgentUp);
            assert_eq!(unreachable, Some(4), "after {rounds} rounds without keys");
        }
    }

    #[test]
    fn path_stays_unreachable_after_getting_keys_until_a_reply_arrives() {
        let mut health = closed_for(MAX_UNANSWERED_ROUNDS + 1);
        let round = health.round_over(&paths(1));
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
            let round = health.round_over(&all);
            assert!(round.probes.len() <= MAX_PATHS_PER_ROUND + PROBES_AFTER_MISS);
            let answers = round.probes.into_iter().filter(|path| *path != lost);
            answers.for_each(|path| health.handle_reply(path));
        }
        assert_eq!(health.unreachable_paths(), [lost].into());
    }

    /// Runs a round in which all paths except `lost` reply. Returns the probed paths.
    fn round_without(health: &mut HealthChecker, lost: Option<PathId>) -> Vec<PathId> {
        let probes = health.next_round().probes;
        for path in probes.iter().filter(|path| Some(**path) != lost) {
            health.handle_reply(*path);
        }
        probes
    }

    #[test]
    fn five_thousand_paths_take_turns_at_the_minimum_rate() {
        let (mut health, mut probed) = (HealthChecker::default(), BTreeSet::new());
        health.set_paths(&paths(5000));
        for _ in 0..79 {
            let probes = round_without(&mut health, None);
            assert_eq!(probes.len(), MIN_PATHS_PER_ROUND);
            assert!(health.watched.is_empty());
            probed.extend(probes);
        }
        assert_eq!(probed.len(), 5000);
    }

    #[test]
    fn prioritized_path_fails_and_recovers_without_waiting_for_its_turn() {
        let (mut health, all) = (HealthChecker::default(), paths(5000));
        let lost = *all.keys().last().unwrap();
        health.set_paths(&all);
        health.prioritize(lost.peer);
        for _ in 0..=MAX_UNANSWERED_ROUNDS {
            round_without(&mut health, Some(lost));
        }
        assert_eq!(health.unreachable_paths(), [lost].into());
        round_without(&mut health, None);
        assert!(health.unreachable_paths().is_empty());
    }
}
