//! Nodes that gossip calls down and that may be up: whom to call over TCP, and when.
//!
//! A firewall that lets TCP through and drops UDP makes a running node seem down to everybody. A call
//! over the control connection tells the two apart. Calls are few, because a host that drops all UDP
//! has every node to call, and a node that nobody hears is called by every other.

use std::{collections::BTreeMap, time::Duration};

use rand::{Rng, RngExt as _};

use crate::{cluster::id::NodeId, time::Instant};

/// Calls that may be under way at a time.
pub const MAX_CONCURRENT_CHECKS: usize = 4;
/// The shortest time between two calls to a node, which is longer than a call takes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The time from the first answer to the call that confirms it: gossip is about to hear a node that has just started.
const CONFIRM_DELAY: Duration = Duration::from_secs(10);
/// What each member adds to the time between two calls to a node. However many they are, together they
/// call it 20 times a second.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(50);

/// The nodes that are down by gossip.
#[derive(Debug, Default)]
pub struct GossipUnreachable {
    nodes: BTreeMap<NodeId, CheckState>,
}

#[derive(Debug)]
struct CheckState {
    last_check: Instant,
    next_check: Instant,
    /// How many calls in a row the node has answered.
    successes: u32,
}

impl GossipUnreachable {
    /// Takes over which nodes are down by gossip, and returns those to call now: at most `room`, those
    /// that wait longest first. `members` is the number of nodes of the cluster.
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
        let mut before = std::mem::take(&mut self.nodes);
        for node in down {
            let state = before.remove(&node).unwrap_or_else(|| CheckState {
                last_check: now,
                next_check: now + interval.mul_f64(rng.random()),
                successes: 0,
            });
            self.nodes.insert(node, state);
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

    /// Takes the end of a call.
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

    /// The nodes that are down by gossip and have answered two calls in a row.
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
        // It is heard again.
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
            assert!(calls < 45, "{calls} calls in second {second}");
        }
    }
}
