//! The task that follows etcd, takes part in the leader election and appends the queued commands.

use std::{sync::Arc, time::Duration};

use overlay_etcd::{EtcdClient, EtcdError, LeaseId, Watch};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{EtcdLog, Fault, Replica, storage::Root, write::Queued};

/// The time after which the managers replace a leader that has stopped.
const LEASE_TTL: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of etcd's quota alarm. etcd writes each check to its own log.
const ALARM_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a failed snapshot is written again.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A lease that is renewed until this value is dropped. The renewal has its own task, so that a long
/// write does not end the leadership.
pub(super) struct Lease {
    id: LeaseId,
    _renewal: JoinSet<()>,
}

impl Lease {
    async fn grant(client: &EtcdClient) -> Result<Self, EtcdError> {
        let (id, client) = (client.grant_lease(LEASE_TTL).await?, client.clone());
        let mut renewal = JoinSet::new();
        renewal.spawn(async move {
            while client.renew_lease(id).await != Ok(None) {
                sleep(RENEW_INTERVAL).await;
            }
        });
        Ok(Self {
            id,
            _renewal: renewal,
        })
    }
}

impl Replica {
    pub(super) fn is_leader(&self, root: &Root) -> bool {
        let both = self.lease.as_ref().zip(root.leader.as_ref());
        both.is_some_and(|(own, leader)| own.id == leader.lease)
    }
}

impl EtcdLog {
    pub(super) async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        let (mut watch, mut next_snapshot) = (None, Instant::now());
        loop {
            self.tick(&mut *self.replica.lock().await).await;
            let (is_leader, is_healthy) = {
                let health = self.health.borrow();
                (health.is_led_by(self.index()), health.fault.is_none())
            };
            if is_leader {
                // The leader makes the changes itself, so a watch would only delay its next write.
                watch = None;
                let is_due = self.current().is_some_and(|it| it.head.is_snapshot_due());
                if is_due
                    && Instant::now() >= next_snapshot
                    && let Err(error) = self.compact(&mut *self.replica.lock().await).await
                {
                    tracing::warn!(%error, "failed to write a snapshot to etcd; retrying later");
                    next_snapshot = Instant::now() + SNAPSHOT_RETRY_DELAY;
                }
            } else if is_healthy && watch.is_none() {
                watch = self.storage.watch_root().await.ok();
            }
            let next_tick = Instant::now() + self.poll_interval();
            loop {
                tokio::select! {
                    biased;
                    () = sleep_until(next_tick) => break,
                    () = wait_for_change(&mut watch) => break,
                    Some(first) = queue.recv() => {
                        let replica = &mut *self.replica.lock().await;
                        if self.append_queued(replica, first, &mut queue).await.is_err() {
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Catches up with etcd, campaigns if there is no leader, and publishes the result.
    pub(super) async fn tick(&self, replica: &mut Replica) {
        let mut leader = self.find_leader(replica).await;
        if leader == Ok(Some(self.index())) && !self.health.borrow().is_led_by(self.index()) {
            // The previous leader may have written between the read and the election.
            leader = self.find_leader(replica).await;
        }
        if leader.as_ref().is_err_and(|fault| {
            matches!(
                fault,
                Fault::RolledBack(_) | Fault::KeyMissing | Fault::Local(_)
            )
        }) {
            // Let a manager that can use the state take over.
            replica.lease = None;
        }
        let now = Instant::now();
        self.health.send_modify(|health| match leader {
            Ok(leader) => {
                if health
                    .fault
                    .take()
                    .is_some_and(|(_, since)| now - since > super::FAULT_GRACE)
                {
                    tracing::info!("the cluster state in etcd is usable again");
                }
                (health.leader, health.read_at) = (leader, Some(now));
            }
            Err(Fault::Conflict) => {}
            Err(fault) => {
                let previous = health.fault.take();
                let is_new = previous
                    .as_ref()
                    .is_none_or(|(it, _)| it.code() != fault.code());
                if is_new && !matches!(fault, Fault::Unconfirmed | Fault::KeyMissing) {
                    tracing::warn!(error = %fault, "cannot use the cluster state in etcd");
                }
                health.fault = Some((fault, previous.map_or(now, |(_, since)| since)));
                health.leader = None;
            }
        });
    }

    async fn find_leader(&self, replica: &mut Replica) -> Result<Option<u64>, Fault> {
        let (root, own) = (self.catch_up(replica).await?, self.index());
        if replica.is_leader(&root) {
            return Ok(Some(own));
        }
        replica.lease = None;
        let holders = self.key_holders();
        // This manager's own index is left over from its previous process.
        let other = (root.leader.as_ref())
            .filter(|it| it.lease != LeaseId::default())
            .and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok())
            .filter(|index| *index != own && holders.contains(index));
        if other.is_some() || !holders.contains(&own) || Instant::now() < replica.abstain_until {
            return Ok(other);
        }
        let campaign = async {
            let lease = Lease::grant(&self.storage.client).await?;
            let won = self
                .storage
                .claim_leadership(root.leader.as_ref(), own, lease.id);
            Ok(won.await?.then_some(lease))
        };
        match self.note_quota(campaign.await) {
            Ok(lease) => replica.lease = lease,
            // A full etcd grants no lease, but still serves the state.
            Err(Fault::Etcd(EtcdError::NoSpace)) => {}
            Err(fault) => return Err(fault),
        }
        Ok(replica.lease.as_ref().map(|_| own))
    }

    /// Ends this manager's leadership, and keeps it out of elections for `pause`.
    pub(super) async fn step_down(&self, pause: Duration) {
        let mut replica = self.replica.lock().await;
        replica.abstain_until = Instant::now() + pause;
        self.health.send_modify(|health| health.leader = None);
        if let Some(Lease { id, .. }) = replica.lease.take() {
            // If this fails, the lease expires.
            let _ = timeout(RENEW_INTERVAL, self.storage.client.revoke_lease(id)).await;
        }
    }

    /// Records whether the write with this result found etcd full.
    pub(super) fn note_quota<T>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        if let Ok(_) | Err(Fault::Etcd(EtcdError::NoSpace)) = &result {
            self.set_full(result.is_err());
        }
        result
    }

    fn set_full(&self, is_full: bool) {
        (self.health).send_if_modified(|it| std::mem::replace(&mut it.is_full, is_full) != is_full);
    }

    pub(super) async fn poll_alarm(self: Arc<Self>) {
        loop {
            sleep(ALARM_INTERVAL).await;
            // If etcd denies the query, the next write reveals the alarm.
            self.set_full(self.storage.client.is_full().await == Ok(true));
        }
    }
}

/// Completes when the root may have changed. Removes a watch that has ended.
async fn wait_for_change(watch: &mut Option<Watch>) {
    let Some(active) = watch else {
        return std::future::pending().await;
    };
    if active.changed().await.is_err() {
        *watch = None;
        sleep(Duration::from_millis(50)).await;
    }
}
