//! Schedules TCP checks of the nodes that gossip considers down.
//!
//! A firewall that allows TCP but drops UDP makes a running node appear down to all other nodes. A
//! check over the control connection distinguishes this case from a real failure. Checks are
//! rate-limited for two reasons: a host that drops all UDP must check every other node, and every
//! other node checks that host.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::id::NodeId;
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

/// The TCP check state of each node that gossip considers down.
#[derive(Debug, Default)]
pub struct GossipUnreachable {
    nodes: BTreeMap<NodeId, CheckState>,
}

#[derive(Debug)]
struct CheckState {
    last_check: Instant,
    next_check: Instant,
    /// The number of consecutive successful checks.
    successes: u32,
}

impl GossipUnreachable {
    /// Updates the set of nodes that gossip considers `down`, and returns the nodes that are due
    /// for a check. At most `limit` nodes are returned, the most overdue first. `members` is the
    /// cluster size.
    pub fn next_checks(
        &mut self,
        now: Instant,
        down: impl IntoIterator<Item = NodeId>,
        members: usize,
        limit: usize,
        rng: &mut impl Rng,
    ) -> Vec<NodeId> {
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        let interval = INTERVAL_PER_MEMBER.saturating_mul(members);
        let down = Vec::from_iter(down);
        if !self.nodes.keys().eq(&down) {
            let mut before = std::mem::take(&mut self.nodes);
            for node in down {
                let state = before.remove(&node).unwrap_or_else(|| CheckState {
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

    /// Records whether a node responded to a TCP check.
    pub fn record_result(&mut self, node: NodeId, responded: bool) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.successes = match responded {
                true => state.successes.saturating_add(1),
                false => 0,
            };
            if state.successes == 1 {
                state.next_check = state.last_check + CONFIRM_DELAY;
            }
        }
    }

    /// Returns the nodes that gossip considers down but that passed two consecutive TCP checks.
    pub fn reachable_over_tcp(&self) -> impl Iterator<Item = NodeId> {
        let reachable = self.nodes.iter().filter(|(_, state)| state.successes > 1);
        reachable.map(|(node, _)| *node)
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
        let mut tracker = GossipUnreachable::default();
        let rng = &mut StdRng::seed_from_u64(1);
        let mut calls = Vec::new();
        for second in 0..100 {
            if !tracker
                .next_checks(at(second), [id(1)], 3, MAX_CONCURRENT_CHECKS, rng)
                .is_empty()
            {
                calls.push(second);
                tracker.record_result(id(1), second < 60);
            }
            assert_eq!(
                tracker.reachable_over_tcp().count(),
                usize::from((11..71).contains(&second))
            );
        }
        assert_eq!(calls, [1, 11, 41, 71]);
        // Gossip sees the node as up again.
        assert!(
            tracker
                .next_checks(at(200), [], 3, MAX_CONCURRENT_CHECKS, rng)
                .is_empty()
        );
        tracker.record_result(id(1), true);
        assert_eq!(tracker.reachable_over_tcp().count(), 0);
    }

    #[test]
    fn isolated_host_checks_all_nodes_with_bounded_concurrency() {
        let mut tracker = GossipUnreachable::default();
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
        let mut others: Vec<GossipUnreachable> =
            (0..1000).map(|_| GossipUnreachable::default()).collect();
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
