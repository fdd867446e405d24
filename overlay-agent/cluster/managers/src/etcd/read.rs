//! Follows the state in etcd, and rejects a state that is older than one that the cluster has had.

use std::sync::Arc;

use overlay_cluster::replicated::{
    state::LogState,
    store::{
        StoreRow,
        format::{SealedHead, Tampered},
        key::{StoreKey, WrappedKey},
    },
    view::ViewVersion,
};
use tokio::time::Instant;

use super::{
    Current, EtcdLog, Fault, Replica, key_file,
    storage::{Root, Storage},
    witnesses::Claim,
};

fn version(state: &LogState) -> Option<ViewVersion> {
    state.cluster().map(|cluster| cluster.version())
}

impl EtcdLog {
    /// Returns the newest version that this node or a witness has seen.
    pub(super) fn newest_claim(&self) -> Claim {
        let own = (self.own_version(), self.index());
        self.witnesses
            .lock()
            .newest()
            .map_or(own, |other| other.max(own))
    }

    /// Applies all committed changes, and returns the root that it has reached.
    pub(super) async fn catch_up(&self, replica: &mut Replica) -> Result<Root, Fault> {
        self.update_witnesses();
        // Take the claim before the read, because only then must etcd have reached it.
        let claim = self.newest_claim();
        let root = self.storage.root().await?;
        let kept_lease = replica.is_leader(&root);
        if !self
            .witnesses
            .lock()
            .record_read(kept_lease, Instant::now())
        {
            // Fetch the key now, because the manager that has it may stop during the wait.
            if let Some(wanted) = root.head.as_deref().and_then(super::transfer::stored_key)
                && let Ok(key) = self.find_key(replica, &wanted).await
                && !replica.keys.contains(&key)
            {
                // The first key stays, because it is the one that this manager has used.
                let keys: Vec<_> = replica.keys.iter().take(1).cloned().chain([key]).collect();
                key_file::write(&self.context.setup, &keys)?;
                replica.keys = keys;
            }
            return Err(Fault::Unconfirmed);
        }
        match self.follow(replica, root.head.as_deref(), claim).await {
            Ok(()) => Ok(root),
            // A concurrent snapshot deletes the values that were being read.
            Err(Fault::RolledBack(_)) if self.storage.root().await?.head != root.head => {
                Err(Fault::Conflict)
            }
            Err(fault) => Err(fault),
        }
    }

    async fn follow(
        &self,
        replica: &mut Replica,
        raw: Option<&[u8]>,
        claim: Claim,
    ) -> Result<(), Fault> {
        let raw = raw.ok_or_else(|| Fault::RolledBack("the prefix is empty".into()))?;
        let known = self.current();
        if known.as_ref().is_none_or(|known| known.raw != raw) {
            let sealed = SealedHead::parse(raw)?;
            let key = self.find_key(replica, &sealed.key).await?;
            let head = sealed.open(&key)?;
            let next = Current {
                raw: raw.to_vec(),
                head,
                key,
            };
            self.advance(known.as_deref(), &next, claim).await?;
            self.adopt(replica, next)?;
        }
        self.context
            .reader
            .with(|state| self.check_claim(state, claim))
    }

    /// Brings the state from `known` to `next`.
    async fn advance(
        &self,
        known: Option<&Current>,
        next: &Current,
        claim: Claim,
    ) -> Result<(), Fault> {
        let Current { head, key, .. } = next;
        // A repair replaces the key, and need not continue this manager's log.
        let same_log = known.filter(|known| known.key == *key || known.head.last == head.last);
        if let Some(from) = same_log.map(|known| known.head.last) {
            if from.index > head.last.index {
                return Err(Fault::RolledBack(
                    "it lacks changes that this manager has applied".into(),
                ));
            }
            if from.index >= head.snapshot.position.index {
                let commands = self.storage.commands(key, head, from).await?;
                self.state.update(|state| {
                    for (at, command) in commands {
                        let _rejected = state.apply(at, command);
                    }
                });
                return Ok(());
            }
        }
        let loaded = self.load_checked(&self.storage, next, claim).await?;
        self.state.update(|state| *state = loaded);
        Ok(())
    }

    /// Reads the whole state at `next`. Fails if it is older than `claim`, or undoes an eviction.
    pub(super) async fn load_checked(
        &self,
        storage: &Storage,
        next: &Current,
        claim: Claim,
    ) -> Result<LogState, Fault> {
        let loaded = storage.load(&next.key, &next.head).await?;
        self.check_claim(&loaded, claim)?;
        // A snapshot hides the history, so check directly that no eviction was undone.
        let keeps_evictions = self.context.with_log(|own| {
            own.zip(loaded.cluster()).is_none_or(|(own, loaded)| {
                let mut evicted = own.member_list().evicted().keys();
                evicted.all(|node| !loaded.peers().contains_key(node))
            })
        });
        if !keeps_evictions {
            return Err(Fault::RolledBack("it contains an evicted node".into()));
        }
        Ok(loaded)
    }

    fn check_claim(&self, state: &LogState, (seen, node): Claim) -> Result<(), Fault> {
        // After a move, the cluster continues in another store.
        let has_moved = StoreRow::of(state).moves > self.row.moves;
        match version(state) {
            Some(stored) if stored >= seen || has_moved => Ok(()),
            Some(stored) => Err(Fault::RolledBack(format!(
                "it has version {stored}, but node {} has seen version {seen}",
                self.name_in_view(node)
            ))),
            None => Err(Tampered("snapshot").into()),
        }
    }

    pub(super) async fn find_key(
        &self,
        replica: &Replica,
        wanted: &WrappedKey,
    ) -> Result<StoreKey, Fault> {
        if wanted.cluster != self.first_view.cluster {
            return Err(Fault::RolledBack(
                "the prefix holds another cluster's state".into(),
            ));
        }
        if let Some(key) = replica.keys.iter().find(|key| key.wrapped() == wanted) {
            return Ok(key.clone());
        }
        // Never return to a replaced key, because a removed manager knows it.
        let own = replica.keys.first().map(|key| key.wrapped().generation);
        if own > Some(wanted.generation) {
            return Err(Fault::RolledBack(
                "it is encrypted with a replaced key".into(),
            ));
        }
        match self.fetch_key(wanted).await {
            Some(key) => Ok(key),
            None if own == Some(wanted.generation) => Err(Tampered("head").into()),
            None => Err(Fault::KeyMissing),
        }
    }

    /// Records that the state has reached `current`, and forgets all other keys.
    pub(super) fn adopt(&self, replica: &mut Replica, current: Current) -> Result<(), Fault> {
        let keys = vec![current.key.clone()];
        self.health
            .send_modify(|health| health.current = Some(Arc::new(current)));
        if replica.keys.first() != keys.first() {
            key_file::write(&self.context.setup, &keys)?;
            replica.keys = keys;
        }
        Ok(())
    }
}
