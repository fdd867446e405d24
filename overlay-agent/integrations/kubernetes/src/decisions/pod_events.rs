//! Decides which disconnected pods an agent reports, and when the leader records their Events.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_cluster::{
    id::NodeId,
    rows::{NodeRowValue, RowValue},
};
use overlay_primitives::time::Instant;
use serde::{Deserialize, Serialize};

/// Maximum number of pods in a report, which must fit in a gossip record.
pub const MAX_PODS: usize = 50;
/// The number of bytes of a UID that identify a pod among those of its Node.
const UID_PREFIX_LEN: usize = 8;
/// Time for which each part of a longer list of pods is reported.
const PART_DURATION: Duration = Duration::from_secs(60);
/// Minimum interval between two attempts to write the Events of a Node.
const MIN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which unchanged Events are written again. Kubernetes deletes them after an hour.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// An agent's report about the pods that run on its Node without a working interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DisconnectedPods {
    uid_prefixes: BTreeSet<String>,
}

impl RowValue for DisconnectedPods {
    const KIND: &'static str = "disconnected-pods";
}

impl NodeRowValue for DisconnectedPods {}

impl DisconnectedPods {
    /// If there are more than [`MAX_PODS`] `uids`, the parts of the list take turns.
    pub fn new(uids: &[&str], now: Instant) -> Self {
        let uptime = now.since(Instant::from_start(Duration::ZERO));
        let turn = usize::try_from(uptime.as_secs() / PART_DURATION.as_secs()).unwrap_or_default();
        let mut parts = uids.chunks(MAX_PODS);
        let index = turn % parts.len().max(1);
        let part = parts.nth(index).unwrap_or_default();
        Self {
            uid_prefixes: part.iter().map(|it| prefix(it).to_owned()).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.uid_prefixes.is_empty()
    }

    pub fn contains(&self, uid: &str) -> bool {
        self.uid_prefixes.contains(prefix(uid))
    }
}

fn prefix(uid: &str) -> &str {
    &uid[..uid.floor_char_boundary(UID_PREFIX_LEN)]
}

/// Limits the rate at which the leader acts on reports.
#[derive(Debug, Default)]
pub struct ReportLimiter {
    /// The time of the latest attempt for each member, with the report if the attempt succeeded.
    attempts: BTreeMap<NodeId, (Instant, Option<DisconnectedPods>)>,
}

impl ReportLimiter {
    /// Returns the report to act on now. The caller must pass the result to [`Self::record`].
    pub fn next_due(
        &mut self,
        reports: Vec<(NodeId, DisconnectedPods)>,
        now: Instant,
    ) -> Option<(NodeId, DisconnectedPods)> {
        self.attempts
            .retain(|_, it| now.since(it.0) < REFRESH_INTERVAL);
        let due = reports.into_iter().filter(|(member, report)| {
            self.attempts.get(member).is_none_or(|(at, written)| {
                now.since(*at) >= MIN_INTERVAL && written.as_ref() != Some(report)
            })
        });
        // A report that keeps changing must not starve the others.
        due.min_by_key(|(member, _)| self.attempts.get(member).map(|it| it.0))
    }

    pub fn record(&mut self, member: NodeId, written: Option<DisconnectedPods>, now: Instant) {
        self.attempts.insert(member, (now, written));
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_node::testing::{NOW, machine};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn all_disconnected_pods_of_a_full_node_are_published_in_turns() {
        let uids = Vec::from_iter((0..110).map(|it| format!("{it:08x}-0000-4000")));
        let uids = Vec::from_iter(uids.iter().map(String::as_str));
        let reports = [0, 60, 120].map(|it| DisconnectedPods::new(&uids, at(it)));
        for uid in &uids {
            assert_eq!(reports.iter().filter(|it| it.contains(uid)).count(), 1);
        }
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        member.publish_node_row(&reports[0], NOW, rng).unwrap();
        assert!(DisconnectedPods::new(&[], at(60)).is_empty());
    }

    #[test]
    fn reports_of_disconnected_pods_are_limited_retried_and_refreshed() {
        let members = Vec::from_iter(view().peers.keys().copied().take(2));
        let mut limiter = ReportLimiter::default();
        let mut pass = |seconds: u64, uid: &str, is_written: bool| {
            let report = DisconnectedPods::new(&[uid], at(0));
            let reports = members.iter().map(|it| (*it, report.clone()));
            let (member, report) = limiter.next_due(reports.collect(), at(seconds))?;
            limiter.record(member, is_written.then_some(report), at(seconds));
            members.iter().position(|it| *it == member)
        };
        assert_eq!(pass(0, "a", true), Some(0));
        assert_eq!(pass(40, "b", false), Some(1), "the oldest attempt is first");
        assert_eq!(pass(50, "a", true), None);
        assert_eq!(pass(70, "a", true), Some(1), "a failure is retried");
        assert_eq!(pass(200, "a", true), None);
        assert_eq!(pass(1800, "a", true), Some(0), "old Events are refreshed");
    }
}
