//! Decides whether the state in etcd is current, from the versions that nodes have seen. No I/O.
//!
//! Encryption cannot reveal a rollback, because an old state is authentic. Other managers are
//! trusted witnesses. A worker could lie to block all changes, so its version counts only if it
//! arrives while this manager waits for a manager that does not respond.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_cluster::replicated::view::ViewVersion;
use tokio::time::Instant;

/// A manager that has not responded for this long counts as unreachable.
const RESPONSE_TTL: Duration = Duration::from_secs(3);
/// After this long without a read from etcd, other managers may have written unnoticed.
pub(super) const MAX_GAP: Duration = Duration::from_secs(5);
/// How long to wait for the workers' requests. A worker retries at least every 10 seconds.
const WORKER_WAIT: Duration = Duration::from_secs(12);

/// A version of the cluster state, and the index of a node that has seen it.
pub(super) type Claim = (ViewVersion, u64);

#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// The other managers, with their last response.
    managers: BTreeMap<u64, Option<(ViewVersion, Instant)>>,
    worker: Option<Claim>,
    last_read: Option<Instant>,
    /// The time of the first read after a gap, until the wait for witnesses ends.
    waiting_since: Option<Instant>,
}

impl Witnesses {
    pub fn set_managers(&mut self, others: &BTreeSet<u64>) {
        self.managers.retain(|manager, _| others.contains(manager));
        for manager in others {
            self.managers.entry(*manager).or_default();
        }
    }

    pub fn record_manager(&mut self, manager: u64, version: ViewVersion, now: Instant) {
        if let Some(response) = self.managers.get_mut(&manager) {
            *response = Some((version, now));
        }
    }

    pub fn record_worker(&mut self, claim: Claim) {
        if self.waiting_since.is_some() {
            self.worker = self.worker.max(Some(claim));
        }
    }

    pub fn is_reachable(&self, manager: u64, now: Instant) -> bool {
        let response = self.managers.get(&manager).copied().flatten();
        response.is_some_and(|(_, at)| now.duration_since(at) <= RESPONSE_TTL)
    }

    /// Returns the newest version that a witness has seen. A later read from etcd must reach it.
    pub fn newest(&self) -> Option<Claim> {
        let managers = self.managers.iter();
        let managers = managers.filter_map(|(index, it)| Some((it.as_ref()?.0, *index)));
        managers.chain(self.worker).max()
    }

    /// Records a read from etcd, and returns whether [`Self::newest`] is complete enough to judge
    /// it. `kept_lease` means that this manager has been the leader since its previous read.
    pub fn record_read(&mut self, kept_lease: bool, now: Instant) -> bool {
        let previous = self.last_read.replace(now);
        if !kept_lease && previous.is_none_or(|at| now.duration_since(at) > MAX_GAP) {
            self.waiting_since = Some(now);
        }
        if self.managers.keys().all(|it| self.is_reachable(*it, now)) {
            (self.worker, self.waiting_since) = (None, None);
        }
        self.waiting_since
            .take_if(|since| now.duration_since(*since) >= WORKER_WAIT);
        self.waiting_since.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn version(revision: u64) -> ViewVersion {
        ViewVersion {
            incarnation: 0,
            revision,
        }
    }

    /// Returns witnesses whose only other manager, number 2, has not responded yet.
    fn waiting() -> (Witnesses, impl Fn(u64) -> Instant) {
        let (mut witnesses, start) = (Witnesses::default(), Instant::now());
        witnesses.set_managers(&[2].into());
        assert!(!witnesses.record_read(false, start));
        (witnesses, move |seconds| {
            start + Duration::from_secs(seconds)
        })
    }

    #[test]
    fn sole_manager_does_not_wait() {
        assert!(Witnesses::default().record_read(false, Instant::now()));
    }

    #[test]
    fn worker_counts_only_during_the_wait_for_a_silent_manager() {
        let (mut witnesses, at) = waiting();
        witnesses.record_worker((version(7), 5));
        let confirmed = [4, 8, 12].map(|it| witnesses.record_read(false, at(it)));
        assert_eq!(confirmed, [false, false, true]);
        witnesses.record_worker((version(9), 6));
        assert_eq!(witnesses.newest(), Some((version(7), 5)));
    }

    #[test]
    fn responses_of_all_managers_end_the_wait_and_overrule_a_worker() {
        let (mut witnesses, at) = waiting();
        witnesses.record_worker((version(99), 5));
        witnesses.record_manager(2, version(3), at(1));
        assert!(witnesses.record_read(false, at(1)));
        assert_eq!(witnesses.newest(), Some((version(3), 2)));
    }

    #[test]
    fn gap_starts_a_new_wait_unless_the_lease_survived_it() {
        let (mut witnesses, at) = waiting();
        witnesses.record_manager(2, version(3), at(1));
        assert!(witnesses.record_read(false, at(1)));
        assert!(witnesses.record_read(true, at(10)));
        assert!(!witnesses.record_read(false, at(20)));
    }
}
