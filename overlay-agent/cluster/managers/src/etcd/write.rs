//! Changes the state in etcd: appends commands, writes snapshots and replaces the store key.

use std::{collections::BTreeSet, sync::Arc};

use overlay_cluster::replicated::{
    command::CommandOutcome,
    state::LogState,
    store::{
        StoreRow,
        format::{Batch, ENTRY_FILL, Head},
        key::{Recipient, StoreKey},
    },
};
use overlay_control::member::CommandProposalError;
use overlay_primitives::diagnostic::{Message, REMEDY};
use rand::rngs::StdRng;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

use super::{Current, EtcdLog, Fault, QUICK_POLL, Replica, key_file, storage::Storage};
use crate::{ManagerSetup, log, store::Proposal};

/// A command that waits to be appended, and the channel for its result.
pub(super) type Queued = (
    Proposal,
    oneshot::Sender<Result<CommandOutcome, CommandProposalError>>,
);

pub(super) fn rng(setup: &ManagerSetup) -> Result<StdRng, Fault> {
    setup
        .random
        .rng()
        .map_err(|error| Fault::Local(error.to_string()))
}

/// Replaces the head `old` in `storage` with `head` and a snapshot of `state`.
pub(super) async fn write_snapshot(
    setup: &ManagerSetup,
    storage: &Storage,
    old: Option<&[u8]>,
    (mut head, key): (Head, StoreKey),
    state: LogState,
) -> Result<Current, Fault> {
    let mut rng = rng(setup)?;
    let chunks = head.take_snapshot(&key, &state, &mut rng);
    drop(state);
    let raw = head.seal(&key, &mut rng);
    storage.replace(old, &raw, head.snapshot.id, chunks).await?;
    Ok(Current { raw, head, key })
}

impl EtcdLog {
    fn require_current(&self) -> Result<Arc<Current>, Fault> {
        self.current().ok_or(Fault::Unconfirmed)
    }

    /// Commits `first` and the commands behind it in `queue` as one log entry.
    pub(super) async fn append_queued(
        &self,
        replica: &mut Replica,
        first: Queued,
        queue: &mut mpsc::UnboundedReceiver<Queued>,
    ) -> Result<(), Fault> {
        let (mut batch, mut replies, mut len) = (Batch::new(), Vec::new(), 0);
        let mut next = Some(first);
        while let Some((Proposal { at, command }, reply)) = next.take() {
            // The caller has given up, and may have reported a failure.
            if !reply.is_closed() {
                len += command.encode().len();
                batch.push((at, command));
                replies.push(reply);
            }
            if len < ENTRY_FILL {
                next = queue.try_recv().ok();
            }
        }
        let committed = match self.context.reader.with(StoreRow::of) == self.row {
            _ if batch.is_empty() => return Ok(()),
            true => self.commit(&batch).await.map_err(Some),
            false => Err(None),
        };
        match committed {
            Ok(next) => {
                let results: Vec<_> = self.state.update(|state| {
                    let batch = batch.into_iter();
                    batch
                        .map(|(at, command)| state.apply(at, command))
                        .collect()
                });
                for (reply, result) in replies.into_iter().zip(results) {
                    let _ = reply.send(result.map_err(Into::into));
                }
                self.adopt(replica, next)
            }
            Err(fault) => {
                let error = fault.clone().map_or_else(log::moved_error, Into::into);
                for reply in replies {
                    let _ = reply.send(Err(error.clone()));
                }
                fault.map_or(Ok(()), Err)
            }
        }
    }

    async fn commit(&self, batch: &Batch) -> Result<Current, Fault> {
        if let Some((fault, _)) = self.health.borrow().fault.clone() {
            return Err(fault);
        }
        let (current, mut rng) = (self.require_current()?, rng(&self.context.setup)?);
        let (mut head, key) = (current.head.clone(), current.key.clone());
        let entry = head.append(&key, batch, &mut rng);
        let raw = head.seal(&key, &mut rng);
        let entry = Some((head.last.index, entry));
        self.note_quota(self.storage.append(&current.raw, &raw, entry).await)?;
        Ok(Current { raw, head, key })
    }

    /// Replaces the log with a snapshot, unless the log is empty.
    pub(super) async fn compact(&self, replica: &mut Replica) -> Result<(), Fault> {
        let current = self.require_current()?;
        if current.head.log_len == 0 {
            return Ok(());
        }
        let next = (current.head.clone(), current.key.clone());
        self.rewrite(replica, Some(&current.raw), next).await
    }

    async fn rewrite(
        &self,
        replica: &mut Replica,
        old: Option<&[u8]>,
        next: (Head, StoreKey),
    ) -> Result<(), Fault> {
        let state = self.context.reader.with(LogState::clone);
        let written = write_snapshot(&self.context.setup, &self.storage, old, next, state);
        let next = self.note_quota(written.await)?;
        self.adopt(replica, next)
    }

    /// Encrypts the state with a new store key that only `holders` receive, in place of the head
    /// `old`.
    async fn replace_key(
        &self,
        replica: &mut Replica,
        old: Option<&[u8]>,
        holders: BTreeSet<u64>,
        recipient: Option<Recipient>,
    ) -> Result<(), Fault> {
        let (current, setup) = (self.require_current()?, &self.context.setup);
        let recipient = recipient.unwrap_or_else(|| current.key.recipient().clone());
        let key = current.key.successor(recipient, &mut rng(setup)?);
        let keys = vec![current.key.clone(), key.clone()];
        key_file::write(setup, &keys)?;
        replica.keys = keys;
        let head = Head {
            key_holders: holders,
            ..current.head.clone()
        };
        self.rewrite(replica, old, (head, key)).await
    }

    /// Changes the managers that may know the store key. Replaces the key if any manager loses it.
    pub(super) async fn set_key_holders(
        &self,
        change: impl FnOnce(&mut BTreeSet<u64>),
    ) -> Result<(), Fault> {
        let replica = &mut *self.replica.lock().await;
        self.catch_up(replica).await?;
        let current = self.require_current()?;
        let (mut head, key) = (current.head.clone(), current.key.clone());
        change(&mut head.key_holders);
        if !head.key_holders.is_superset(&current.head.key_holders) {
            return self
                .replace_key(replica, Some(&current.raw), head.key_holders, None)
                .await;
        }
        if head != current.head {
            let raw = head.seal(&key, &mut rng(&self.context.setup)?);
            self.note_quota(self.storage.append(&current.raw, &raw, None).await)?;
            self.adopt(replica, Current { raw, head, key })?;
        }
        Ok(())
    }

    /// Encrypts the state with a new store key, which only the cluster key of `recipient` recovers.
    pub async fn rotate_cluster_key(&self, recipient: Recipient) -> Result<(), Message> {
        Ok(self.rotate_key(Some(recipient)).await?)
    }

    /// Encrypts the state with a new store key for the same cluster key. Retries while other
    /// managers write, or while this manager is starting.
    pub async fn rotate_store_key(&self) -> Result<(), Fault> {
        let deadline = Instant::now() + self.context.setup.timing.propose_timeout;
        loop {
            match self.rotate_key(None).await {
                Err(Fault::Conflict | Fault::Unconfirmed | Fault::KeyMissing)
                    if Instant::now() < deadline =>
                {
                    sleep(QUICK_POLL).await
                }
                result => return result,
            }
        }
    }

    async fn rotate_key(&self, recipient: Option<Recipient>) -> Result<(), Fault> {
        let replica = &mut *self.replica.lock().await;
        self.catch_up(replica).await?;
        let current = self.require_current()?;
        let holders = current.head.key_holders.clone();
        self.replace_key(replica, Some(&current.raw), holders, recipient)
            .await
    }

    /// Runs `work` while this log does not write its [`key_file`].
    pub(crate) async fn while_paused<T>(&self, work: impl Future<Output = T>) -> T {
        let _replica = self.replica.lock().await;
        work.await
    }

    /// Replaces an outdated or damaged state in etcd with this manager's state.
    pub async fn repair(&self) -> Result<(), Message> {
        let refusal = |text: std::fmt::Arguments<'_>| Err(Message::from_display(&text));
        let replica = &mut *self.replica.lock().await;
        let before = self.storage.root().await.map_err(Fault::from)?.head;
        let checked = match self.catch_up(replica).await {
            // A running manager does not read old values again, so it can miss damage to them.
            Ok(_) => {
                let current = self.require_current()?;
                self.storage
                    .load(&current.key, &current.head)
                    .await
                    .map(drop)
            }
            Err(fault) => Err(fault),
        };
        match checked {
            Err(Fault::RolledBack(_)) => {}
            Err(fault) => return Err(fault.into()),
            Ok(()) => return refusal(format_args!("the cluster state in etcd needs no repair")),
        }
        let stored = before.as_deref().and_then(super::transfer::stored_key);
        if stored.is_some_and(|key| key.cluster != self.first_view.cluster) {
            return refusal(format_args!(
                "the prefix in etcd holds another cluster's state{REMEDY}delete those keys, or \
                 restore the right snapshot of etcd"
            ));
        }
        let (seen, node) = self.newest_claim();
        let own = self.context.with_log(|log| log.map(|log| log.version()));
        let Some(current) = self.current().filter(|_| own >= Some(seen)) else {
            return refusal(format_args!(
                "this manager does not hold version {seen} of the cluster state, which node {} \
                 has seen{REMEDY}run this command on a manager that has been running since before \
                 etcd changed; if there is none, run `overlay restore --store` with the cluster key",
                self.name_in_view(node)
            ));
        };
        let holders = current.head.key_holders.clone();
        self.replace_key(replica, before.as_deref(), holders, None)
            .await?;
        self.tick(replica).await;
        Ok(())
    }
}
