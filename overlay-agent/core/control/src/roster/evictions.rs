//! Groups evictions into batches. Every eviction requires a key rotation, and one rotation serves a
//! whole batch.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::id::NodeId;

use super::{MemberInfo, MemberStatus};

/// The delay before evicting a member that is down, so that nodes that are deleted together share a
/// batch.
const BATCH_DELAY: Duration = Duration::from_secs(3);
/// The interval between eviction batches starts at this value and doubles with each batch.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// After this time without a batch, the interval returns to its minimum.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(300);

/// The members that are waiting to be evicted. All times are offsets on one monotonic clock.
#[derive(Debug)]
pub struct EvictionQueue {
    grace_period: Duration,
    waiting_since: BTreeMap<NodeId, Duration>,
    /// The time of the last batch, and the minimum interval until the next batch.
    last_batch: Option<(Duration, Duration)>,
}

impl EvictionQueue {
    /// `grace_period` is the delay before evicting a member that may still be running. If its node is
    /// listed again within that time, its containers keep their network.
    pub const fn new(grace_period: Duration) -> Self {
        Self {
            grace_period,
            waiting_since: BTreeMap::new(),
            last_batch: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting_since.is_empty()
    }

    /// Returns the batch that is due at `now`. `candidates` are all members that should be evicted:
    /// a member that is missing from the list leaves the queue.
    pub fn next_batch<'a>(
        &mut self,
        now: Duration,
        candidates: &[&'a MemberInfo],
    ) -> Vec<&'a MemberInfo> {
        let since = |id| self.waiting_since.get(id).copied().unwrap_or(now);
        self.waiting_since = candidates.iter().map(|it| (it.id, since(&it.id))).collect();
        let waited = |member: &MemberInfo| now.saturating_sub(self.waiting_since[&member.id]);
        let mut batch = candidates.to_vec();
        batch.retain(|it| {
            matches!(it.status, MemberStatus::Down | MemberStatus::Left)
                || waited(it) >= self.grace_period
        });
        let is_early = self
            .last_batch
            .is_some_and(|(at, interval)| now < at + interval);
        if is_early || batch.iter().all(|it| waited(it) < BATCH_DELAY) {
            return Vec::new();
        }
        let interval = match self.last_batch {
            Some((at, interval)) if now < at + BACKOFF_RESET_TIME => MAX_INTERVAL.min(interval * 2),
            _ => MIN_INTERVAL,
        };
        self.last_batch = Some((now, interval));
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE_PERIOD: Duration = Duration::from_secs(60);

    fn member(number: u8, status: MemberStatus) -> MemberInfo {
        MemberInfo {
            id: NodeId::from_bytes([number; 16]),
            node: number.to_string(),
            status,
            is_manager: false,
            is_voter: false,
            is_behind_nat: false,
            failed_checks: 0,
        }
    }

    /// Deletes 100 Nodes, one every `gap` milliseconds. Returns the number of batches and the
    /// longest wait in seconds.
    fn scale_down(gap: u64, status: MemberStatus) -> (usize, u64) {
        let mut left = Vec::from_iter((0..100).map(|n| (u64::from(n) * gap, member(n, status))));
        let (mut queue, mut batches, mut longest) = (EvictionQueue::new(GRACE_PERIOD), 0, 0);
        for now in (0..100 * gap + 200_000).step_by(500) {
            let deleted = left.iter().filter(|(at, _)| *at <= now);
            let deleted = Vec::from_iter(deleted.map(|(_, member)| member));
            let batch = queue.next_batch(Duration::from_millis(now), &deleted);
            let batch = Vec::from_iter(batch.iter().map(|it| it.id));
            batches += usize::from(!batch.is_empty());
            for (at, _) in left.extract_if(.., |(_, it)| batch.contains(&it.id)) {
                longest = longest.max((now - at) / 1000);
            }
        }
        assert!(left.is_empty(), "{} members were not evicted", left.len());
        (batches, longest)
    }

    #[test]
    fn removing_a_hundred_nodes_takes_few_batches_and_bounded_time() {
        for (gap, max_batches) in [(0, 1), (20, 2), (1000, 6), (6000, 14)] {
            for (status, limit) in [(MemberStatus::Down, 60), (MemberStatus::Ready, 120)] {
                let (batches, longest) = scale_down(gap, status);
                assert!(
                    batches <= max_batches,
                    "{gap} ms, {status:?}: {batches} batches"
                );
                assert!(longest <= limit, "{gap} ms, {status:?}: {longest} s");
            }
        }
    }

    #[test]
    fn kubernetes_node_that_registers_again_restarts_its_eviction_grace_period() {
        let (running, mut queue) = (
            member(1, MemberStatus::Ready),
            EvictionQueue::new(GRACE_PERIOD),
        );
        let mut batch = |seconds, candidates: &[&MemberInfo]| {
            let batch = queue.next_batch(Duration::from_secs(seconds), candidates);
            batch.len()
        };
        assert_eq!(batch(0, &[&running]), 0);
        assert_eq!(batch(59, &[]), 0);
        assert_eq!(batch(61, &[&running]), 0);
        assert_eq!(batch(120, &[&running]), 0);
        assert_eq!(batch(121, &[&running]), 1);
        assert!(!queue.is_empty());
        queue.next_batch(Duration::from_secs(122), &[]);
        assert!(queue.is_empty());
    }
}
