//! Follows etcd to new settings when the state is no longer usable at the old ones.
//!
//! An ordinary move commits the new [`StoreRow`] through the old settings. Here, one manager commits
//! the row through the new settings. The row then reaches the nodes' views, which are stored on
//! disk, and each manager switches as after a move.

use futures_util::future::join_all;
use overlay_cluster::replicated::{
    history::Position,
    state::LogState,
    store::{
        EtcdLocation, StoreRow,
        format::{SealedHead, Tampered},
        message::{StoreRequest, StoreResponse},
    },
};
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message};
use tokio::time::{Instant, sleep};

use super::{Current, EtcdLog, Fault, QUICK_POLL, Replica, storage::Storage, write};

impl EtcdLog {
    /// Switches the cluster to the state that `target` already holds. Returns `false` and changes
    /// nothing if the current settings still work.
    pub(crate) async fn relocate(&self, target: &EtcdLocation) -> Result<bool, Message> {
        let is_reachable = self.storage.root().await.is_ok();
        let is_rolled_back = matches!(self.health.borrow().fault, Some((Fault::RolledBack(_), _)));
        if is_reachable && !is_rolled_back {
            return Ok(false);
        }
        self.update_witnesses();
        while !self.witnesses.lock().record_read(false, Instant::now()) {
            sleep(QUICK_POLL).await;
        }
        let storage = Storage::new(target);
        let replica = &mut *self.replica.lock().await;
        let (mut current, mut state) = match self.read_target(replica, &storage, target).await {
            Ok(read) => read,
            Err(Fault::RolledBack(reason)) => {
                return Err(Message::from_display(&format_args!(
                    "the old etcd is not usable, and {target} does not hold this cluster's \
                     current state: {reason}{LABELLED_REMEDY}check the URLs and `--store-prefix`; \
                     if only an older state is left, run `overlay restore --store` with the \
                     cluster key"
                )));
            }
            Err(fault) => return Err(fault.into()),
        };
        // The row has changed already if the command has run on another manager.
        if StoreRow::of(&state) == self.row {
            if !is_reachable {
                self.check_no_manager_reaches_old_etcd().await?;
            }
            current = self
                .commit_row(&storage, current, &mut state, target)
                .await?;
        }
        self.state.update(|own| *own = state);
        self.adopt(replica, current)?;
        tracing::info!("followed the cluster state to {target}");
        Ok(true)
    }

    /// Loads the state in `storage`. Fails unless it continues the history that the nodes have seen.
    async fn read_target(
        &self,
        replica: &Replica,
        storage: &Storage,
        target: &EtcdLocation,
    ) -> Result<(Current, LogState), Fault> {
        let claim = self.newest_claim();
        let raw = storage.root().await?.head;
        let raw = raw.ok_or_else(|| Fault::RolledBack("the prefix is empty".into()))?;
        let sealed = SealedHead::parse(&raw)?;
        let key = self.find_key(replica, &sealed.key).await?;
        let head = sealed.open(&key)?;
        let current = Current { raw, head, key };
        let state = self.load_checked(storage, &current, claim).await?;

        let view = self.view();
        let seen = Position {
            version: view.version,
            branch: None,
            time: Some(view.time),
        };
        let applied = self.context.with_log(|log| {
            log.map(|log| Position {
                version: log.version(),
                branch: Some(log.current_branch()),
                time: Some(log.time()),
            })
        });
        let cluster = state.cluster().ok_or(Tampered("snapshot"))?;
        if cluster.lacks(&seen) || applied.is_some_and(|it| cluster.lacks(&it)) {
            return Err(Fault::RolledBack(
                "it lacks changes that this manager has seen".into(),
            ));
        }
        let row = StoreRow::of(&state);
        if row != self.row && row != self.row_at(target) {
            return Err(Fault::RolledBack(
                "the state there has other store settings than these".into(),
            ));
        }
        Ok((current, state))
    }

    fn row_at(&self, target: &EtcdLocation) -> StoreRow {
        StoreRow {
            etcd: Some(target.clone()),
            ..self.row.clone()
        }
    }

    /// Fails if only this manager has lost the old etcd. The target may be a copy, and the cluster
    /// would then continue in two stores.
    async fn check_no_manager_reaches_old_etcd(&self) -> Result<(), Message> {
        let managers = self.other_managers().into_iter();
        let checks = managers.map(|(manager, address)| async move {
            let request = StoreRequest::CheckMove {
                moves: self.row.moves,
                target: self.row.etcd.clone(),
            };
            let call = self.context.call_store(manager, Some(address), request);
            matches!(call.await, Ok(StoreResponse::Done)).then_some(manager)
        });
        match join_all(checks).await.into_iter().flatten().next() {
            None => Ok(()),
            Some(manager) => Err(Message::from_display(&format_args!(
                "this manager cannot reach the old etcd, but manager {} still \
                 can{LABELLED_REMEDY}restore this host's access to the old etcd, or stop the old \
                 etcd",
                self.name_in_view(manager)
            ))),
        }
    }

    /// Appends the row that names `target` to the log in `storage`, and applies it to `state`.
    async fn commit_row(
        &self,
        storage: &Storage,
        current: Current,
        state: &mut LogState,
        target: &EtcdLocation,
    ) -> Result<Current, Fault> {
        let cluster = state.cluster().ok_or(Tampered("snapshot"))?;
        let (at, command) = (
            cluster.time(),
            self.row_at(target).to_command(cluster.rows()),
        );
        (state.apply(at, command.clone())).map_err(|error| Fault::Local(error.to_string()))?;
        let (mut head, key) = (current.head, current.key);
        let mut rng = write::rng(&self.context.setup)?;
        let entry = head.append(&key, &vec![(at, command)], &mut rng);
        let raw = head.seal(&key, &mut rng);
        let entry = Some((head.last.index, entry));
        storage.append(&current.raw, &raw, entry).await?;
        Ok(Current { raw, head, key })
    }
}
