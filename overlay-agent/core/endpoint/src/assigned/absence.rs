//! Determines which nodes are *absent*: their agents have stopped answering this node's connections.
//!
//! An absent node loses its assigned addresses to other nodes that announce them. Gossip's failure
//! detector cannot decide that, because any member can forge its reports. A node responds
//! to a connection even while a worker keeps its server too busy to authenticate anyone.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_primitives::time::Instant;

/// How long all connections to a node must fail. A restart of its agent takes less time.
pub const ABSENCE_DELAY: Duration = Duration::from_secs(5);
/// Interval between the connections to a node that is already absent.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default)]
struct Suspect {
    /// The time of the first failed connection.
    failing_since: Option<Instant>,
    last_failure: Option<Instant>,
    /// Whether the node may have been absent before this agent started.
    is_unverified: bool,
    is_absent: bool,
}

/// The nodes that are absent or may be absent. A node leaves the set when it answers.
#[derive(Debug, Default)]
pub struct Absences(BTreeMap<NodeId, Suspect>);

impl Absences {
    pub fn is_absent(&self, node: &NodeId) -> bool {
        self.0.get(node).is_some_and(|it| it.is_absent)
    }

    /// Whether `node` has neither answered nor become absent since [`Self::set_unverified`].
    pub fn is_unverified(&self, node: &NodeId) -> bool {
        self.0.get(node).is_some_and(|it| it.is_unverified)
    }

    /// Whether `node` is absent, and the next connection to it is not due yet.
    pub fn is_backing_off(&self, node: &NodeId, now: Instant) -> bool {
        let absent = self.0.get(node).filter(|it| it.is_absent);
        let last_failure = absent.and_then(|it| it.last_failure);
        last_failure.is_some_and(|at| now < at + RECHECK_INTERVAL)
    }

    /// Iterates over all nodes in the set. The caller must keep connecting to them.
    pub fn suspects(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Records that the previous agent process accepted another node's endpoint at an address that
    /// is leased to `node`. That endpoint keeps the address until `node` answers.
    pub fn set_unverified(&mut self, node: NodeId) {
        self.0.entry(node).or_default().is_unverified = true;
    }

    /// Records the result of a connection to `node`. Returns whether the result can change the
    /// owner of an address.
    pub fn record(
        &mut self,
        view: &ClusterView,
        node: NodeId,
        has_answered: bool,
        now: Instant,
    ) -> bool {
        self.0.retain(|it, _| view.peers.contains_key(it));
        if has_answered {
            let suspect = self.0.remove(&node);
            return suspect.is_some_and(|it| it.is_absent || it.is_unverified);
        }
        let suspect = self.0.entry(node).or_default();
        suspect.last_failure = Some(now);
        let since = *suspect.failing_since.get_or_insert(now);
        let becomes_absent = !suspect.is_absent && now.since(since) >= ABSENCE_DELAY;
        if becomes_absent {
            (suspect.is_absent, suspect.is_unverified) = (true, false);
        }
        becomes_absent
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};

    use super::*;

    #[test]
    fn node_is_absent_only_after_uninterrupted_failures_and_until_it_answers() {
        let (view, mut absences) = (view(), Absences::default());
        for (seconds, has_answered, has_changed, is_absent) in [
            (0, false, false, false),
            (4, true, false, false),
            (5, false, false, false),
            (9, false, false, false),
            (10, false, true, true),
            (11, false, false, true),
            (12, true, true, false),
        ] {
            let now = Instant::from_start(Duration::from_secs(seconds));
            let changed = absences.record(&view, id(2), has_answered, now);
            let found = (changed, absences.is_absent(&id(2)));
            assert_eq!(found, (has_changed, is_absent), "after {seconds} s");
        }
        assert_eq!(absences.suspects().count(), 0);
    }
}
