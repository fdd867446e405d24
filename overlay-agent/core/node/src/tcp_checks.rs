//! Schedules TCP checks of the nodes that do not respond to gossip or to path probes.
//!
//! A check distinguishes three cases. If the agent responds, a filter drops the other protocol. If
//! the host refuses the connection, its agent is stopped. If nothing responds, the node is cut off.
//! Checks are rate-limited for two reasons: a host that drops all UDP must check every other node,
//! and every other node checks that host.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_paths::probe::ConnectOutcome;
use overlay_primitives::time::Instant;
use rand::{Rng, RngExt as _};

/// Maximum number of TCP checks in progress at the same time.
pub const MAX_CONCURRENT_CHECKS: usize = 4;
/// Minimum interval between regular checks of one node. It is longer than a check can take.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delay from the first successful check to the check that confirms it. If the node has only
/// just started, gossip will see it within this time.
const CONFIRM_DELAY: Duration = Duration::from_secs(10);
/// The interval between checks of one node grows by this much per cluster member. All members
/// together thus check a node at most 20 times per second, regardless of cluster size.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(50);
/// The time after which a suspect that does not respond to a check counts as unreachable.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Like [`SILENCE_TIMEOUT`], if the host refuses the connection or has not been checked yet. It
/// allows for an upgrade of the agent.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The TCP check state of each suspect.
#[derive(Debug, Default)]
pub struct TcpChecks {
    nodes: BTreeMap<NodeId, CheckState>,
}

#[derive(Debug)]
struct CheckState {
    /// When the node became a suspect.
    since: Instant,
    /// Whether the latest check got no response at all.
    is_silent: bool,
    /// Whether the node rejected this node's certificate in the latest check.
    is_rejecting: bool,
    last_check: Instant,
    next_check: Instant,
    /// The number of consecutive successful checks.
    successes: u32,
}

impl TcpChecks {
    /// Updates the sorted set of `suspects`, and returns the nodes that are due for a check. At most
    /// `limit` nodes are returned, the most overdue first. `members` is the cluster size.
    pub fn next_checks(
        &mut self,
        now: Instant,
        suspects: impl IntoIterator<Item = NodeId>,
        members: usize,
        limit: usize,
        rng: &mut impl Rng,
    ) -> Vec<NodeId> {
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        let interval = INTERVAL_PER_MEMBER.saturating_mul(members);
        let suspects = Vec::from_iter(suspects);
        if !self.nodes.keys().eq(&suspects) {
            let mut before = std::mem::take(&mut self.nodes);
            for node in suspects {
                let state = before.remove(&node).unwrap_or_else(|| CheckState {
                    since: now,
                    is_silent: false,
                    is_rejecting: false,
                    last_check: now,
                    next_check: now + interval.mul_f64(rng.random()),
                    successes: 0,
                });
                self.nodes.insert(node, state);
            }
        }
        let waiting = self
            .nodes
            .iter()
            .filter(|(_, state)| state.next_check <= now);
        let mut due: Vec<_> = waiting
            .map(|(node, state)| (state.next_check, *node))
            .collect();
        due.sort_unstable();
        due.truncate(limit);
        for (_, node) in &due {
            if let Some(state) = self.nodes.get_mut(node) {
                state.last_check = now;
                state.next_check = now + MIN_CHECK_INTERVAL.max(interval);
            }
        }
        due.into_iter().map(|(_, node)| node).collect()
    }

    /// Records the outcome of a TCP check.
    pub fn record_result(&mut self, node: NodeId, outcome: ConnectOutcome) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.is_silent = matches!(outcome, ConnectOutcome::NoResponse);
            state.is_rejecting = false;
            state.successes = match outcome {
                ConnectOutcome::AgentUp => state.successes.saturating_add(1),
                ConnectOutcome::HostOnly | ConnectOutcome::NoResponse => 0,
            };
            if state.successes == 1 {
                state.next_check = state.last_check + CONFIRM_DELAY;
            }
        }
    }

    /// Records that the agent of `node` has responded, but has rejected this node's certificate.
    pub fn record_rejection(&mut self, node: NodeId) {
        self.record_result(node, ConnectOutcome::AgentUp);
        self.nodes
            .entry(node)
            .and_modify(|it| it.is_rejecting = true);
    }

    /// Returns the suspects that responded to two consecutive TCP checks, and rejected the latest.
    pub fn rejecting(&self) -> impl Iterator<Item = NodeId> {
        let rejecting = self
            .nodes
            .iter()
            .filter(|(_, it)| it.successes > 1 && it.is_rejecting);
        rejecting.map(|(node, _)| *node)
    }

    /// Returns the suspects that passed two consecutive TCP checks.
    pub fn reachable_over_tcp(&self) -> impl Iterator<Item = NodeId> {
        let reachable = self
            .nodes
            .iter()
            .filter(|(_, it)| it.successes > 1 && !it.is_rejecting);
        reachable.map(|(node, _)| *node)
    }

    /// Returns the suspects that passed their latest TCP check.
    pub fn responding(&self) -> impl Iterator<Item = NodeId> {
        let responding = self
            .nodes
            .iter()
            .filter(|(_, it)| it.successes > 0 && !it.is_rejecting);
        responding.map(|(node, _)| *node)
    }

    /// Returns the suspects that have not responded in any way for [`SILENCE_TIMEOUT`]. The failure
    /// detector cannot declare such a node down if it has never seen the node up.
    pub fn silent(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter_map(move |(node, state)| {
            (state.successes == 0 && now.since(state.since) >= SILENCE_TIMEOUT).then_some(*node)
        })
    }

    /// Returns the suspects whose agent has not responded for longer than a restart takes.
    pub fn unreachable(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter_map(move |(node, state)| {
            let timeout = match state.is_silent {
                true => SILENCE_TIMEOUT,
                false => ABSENCE_TIMEOUT,
            };
            (state.successes == 0 && now.since(state.since) >= timeout).then_some(*node)
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn id(n: u16) -> NodeId {
        let mut id = [7; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(id)
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn down_node_is_checked_soon_and_then_periodically() {
        let mut tracker = TcpChecks::default();
        let rng = &mut StdRng::seed_from_u64(1);
        let mut calls = Vec::new();
        for second in 0..100 {
            if !tracker
                .next_checks(at(second), [id(1)], 3, MAX_CONCURRENT_CHECKS, rng)
                .is_empty()
            {
                calls.push(second);
                let outcome = match second < 60 {
                    true => ConnectOutcome::AgentUp,
                    false => ConnectOutcome::NoResponse,
                };
                tracker.record_result(id(1), outcome);
            }
            assert_eq!(
                tracker.reachable_over_tcp().count(),
                usize::from((11..71).contains(&second))
            );
            assert_eq!(
                tracker.responding().count(),
                usize::from((1..71).contains(&second))
            );
        }
        assert_eq!(calls, [1, 11, 41, 71]);
        // Gossip sees the node as up again.
        assert!(
            tracker
                .next_checks(at(200), [], 3, MAX_CONCURRENT_CHECKS, rng)
                .is_empty()
        );
        tracker.record_result(id(1), ConnectOutcome::AgentUp);
        assert_eq!(tracker.reachable_over_tcp().count(), 0);
    }

    #[test]
    fn silent_node_counts_as_unreachable_sooner_than_a_stopped_agent() {
        let rng = &mut StdRng::seed_from_u64(1);
        for (outcome, expected) in [
            (Some(ConnectOutcome::NoResponse), Some(15)),
            (Some(ConnectOutcome::HostOnly), Some(120)),
            (None, Some(120)),
            (Some(ConnectOutcome::AgentUp), None),
        ] {
            let mut checks = TcpChecks::default();
            let reported = (0..300).find(|second| {
                let due = checks.next_checks(at(*second), [id(1)], 3, 1, rng);
                if let Some((node, outcome)) = due.first().zip(outcome) {
                    checks.record_result(*node, outcome);
                }
                checks.unreachable(at(*second)).eq([id(1)])
            });
            assert_eq!(reported, expected, "{outcome:?}");
            let is_silent = !matches!(outcome, Some(ConnectOutcome::AgentUp));
            assert_eq!(checks.silent(at(14)).count(), 0);
            assert_eq!(checks.silent(at(15)).count(), usize::from(is_silent));
            // After the node has been up, its next absence starts afresh.
            checks.next_checks(at(300), [], 3, 1, rng);
            checks.next_checks(at(301), [id(1)], 3, 1, rng);
            assert_eq!(checks.unreachable(at(320)).count(), 0);
        }
    }

    #[test]
    fn isolated_host_checks_all_nodes_with_bounded_concurrency() {
        let mut tracker = TcpChecks::default();
        let rng = &mut StdRng::seed_from_u64(1);
        let mut checked = BTreeMap::new();
        for second in 0..600 {
            let due = tracker.next_checks(
                at(second),
                (0..1000).map(id),
                1000,
                MAX_CONCURRENT_CHECKS,
                rng,
            );
            assert!(due.len() <= MAX_CONCURRENT_CHECKS);
            for node in due {
                *checked.entry(node).or_insert(0) += 1;
            }
        }
        assert_eq!(checked.len(), 1000);
        assert!(checked.values().all(|times| (2..=3).contains(times)));
        assert!(
            tracker
                .next_checks(at(600), [id(1)], 1000, 0, rng)
                .is_empty()
        );
    }

    #[test]
    fn checks_of_one_down_node_are_jittered_across_members() {
        let rng = &mut StdRng::seed_from_u64(1);
        let mut others: Vec<TcpChecks> = (0..1000).map(|_| TcpChecks::default()).collect();
        for second in 0..200 {
            let calls: usize = others
                .iter_mut()
                .map(|other| {
                    other
                        .next_checks(at(second), [id(1)], 1001, MAX_CONCURRENT_CHECKS, rng)
                        .len()
                })
                .sum();
            assert!(calls < 45, "{calls} checks in second {second}");
        }
    }
}
