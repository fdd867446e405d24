//! Moves the cluster state from one store to another.
//!
//! The leader pauses all writes and copies the state to the target. It then commits a new
//! [`StoreRow`] to the source, which accepts no later command. The copy already contains that row.
//! Each manager switches when the row reaches its view. Until the commit, the source stays in use,
//! so a move can fail at any point. If the source is a lost etcd, `etcd::relocate` applies instead.

use std::{
    fs,
    path::{Path, PathBuf},
};

use futures_util::future::join_all;
use overlay_cluster::replicated::{
    state::LogState,
    store::{
        EtcdLocation, StoreRow,
        key::Recipient,
        message::{StoreRequest, StoreResponse},
    },
};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftResponse},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::diagnostic::{Message, REMEDY};

use super::{
    ClusterManager, ClusterManagerError, Context, Inner,
    address::{self, ManagerAddress, raft_id},
    connections::RaftCallError,
    etcd::{self, key_file},
    start::{exists, remove_store},
    voters,
};
use crate::store::{self, Proposal, StoreError};

fn message(error: impl std::fmt::Display) -> Message {
    Message::from_display(&error)
}

fn busy() -> Message {
    message(format_args!(
        "the managers are busy with another change{REMEDY}try again"
    ))
}

/// Returns the path at which the leader prepares the Raft store `store` during a move.
pub(super) fn prepared_path(store: &Path) -> PathBuf {
    store.with_extension("next")
}

/// Prepares the files beside the Raft store `store` for the store that `row` names.
pub fn finish_move(
    store: &Path,
    row: &StoreRow,
    own: PeerIndex,
) -> Result<(), ClusterManagerError> {
    if row.etcd.is_some() {
        return remove_store(store);
    }
    let (key, prepared) = (key_file::path(store), prepared_path(store));
    if row.moves == 0 || exists(store)? {
        return Ok(());
    }
    remove_store(&key)?;
    if row.first_voter == raft_id(own) && exists(&prepared)? {
        let path = store.to_owned();
        fs::rename(&prepared, store).map_err(|source| StoreError::Open { path, source })?;
    }
    remove_store(&prepared)
}

impl Context {
    pub(super) async fn call_store(
        &self,
        manager: u64,
        address: Option<ManagerAddress>,
        request: StoreRequest,
    ) -> Result<StoreResponse, RaftCallError> {
        let to = address::peer_index(manager).ok_or(RaftCallError::NoAddress { to: manager })?;
        let (head, request) = (self.connections.header(to), Box::new(request));
        let call = self
            .connections
            .call(manager, address, RaftRequest::Store { head, request });
        match call.await? {
            RaftResponse::Store(response) => Ok(response),
            _ => Err(RaftCallError::Unexpected { to: manager }),
        }
    }

    async fn request_step(&self, manager: u64, request: StoreRequest) -> Result<(), Message> {
        match self.call_store(manager, None, request).await {
            Ok(StoreResponse::Done) => Ok(()),
            Ok(StoreResponse::Failed(reason)) => Err(reason),
            Ok(_) => Err(message(RaftCallError::Unexpected { to: manager })),
            Err(error) => Err(message(format_args!(
                "{error}{REMEDY}start or remove that manager, and check `overlay store show` \
                 before you try again"
            ))),
        }
    }
}

impl ClusterManager {
    /// Moves the cluster state to `target`, or to the Raft log if `target` is `None`. After a move
    /// from Raft, the cluster key of `recipient` decrypts the state.
    pub async fn move_store(
        &self,
        target: Option<EtcdLocation>,
        recipient: Recipient,
    ) -> Result<(), Message> {
        let inner = &self.0;
        if let Some((log, target)) = inner.etcd().zip(target.as_ref())
            && log.relocate(target).await?
        {
            return Ok(());
        }
        match (inner.wait_for_leader().await, inner.log.leadership().leader) {
            (Ok(()), _) => inner.move_as_leader(target, recipient).await,
            (Err(CommandProposalError::NotLeader { .. }), Some(leader)) => {
                let request = StoreRequest::Move { target, recipient };
                inner.context.request_step(leader, request).await
            }
            (Err(error), _) => Err(message(error)),
        }
    }
}

impl Inner {
    /// Checks that this manager has completed `moves` moves, and can use `target`. A manager that
    /// missed a move could otherwise bring an outdated Raft log into the next one.
    pub(super) async fn check_move(
        &self,
        moves: u32,
        target: Option<&EtcdLocation>,
    ) -> Result<(), Message> {
        let row = self.context.reader.with(StoreRow::of);
        let cluster = self.with_log(|log| log.map(|log| log.id()));
        if cluster.is_none() || row.moves != moves || row.etcd.is_some() != self.etcd().is_some() {
            return Err(message(format_args!(
                "it has not caught up with the cluster state{REMEDY}try again"
            )));
        }
        match target {
            Some(target) => etcd::check_target(target, cluster).await,
            None => Ok(()),
        }
    }

    async fn check_all_managers(
        &self,
        moves: u32,
        target: Option<&EtcdLocation>,
    ) -> Result<(), Message> {
        let managers = self.with_log(|log| log.map(voters::eligible_managers));
        let checks = managers
            .unwrap_or_default()
            .into_keys()
            .map(|manager| async move {
                let checked = match manager == raft_id(self.context.setup.index) {
                    true => self.check_move(moves, target).await,
                    false => {
                        let target = target.cloned();
                        let request = StoreRequest::CheckMove { moves, target };
                        self.context.request_step(manager, request).await
                    }
                };
                checked.map_err(|reason| {
                    let name = self.context.manager_name(manager);
                    let text = format!(
                        "manager {name} is not ready for the move: {}",
                        reason.description()
                    );
                    Message::from(text).with_remedy(reason.remedy())
                })
            });
        join_all(checks).await.into_iter().collect()
    }

    pub(super) async fn move_as_leader(
        &self,
        target: Option<EtcdLocation>,
        recipient: Recipient,
    ) -> Result<(), Message> {
        self.wait_for_leader().await.map_err(message)?;
        self.check_not_outdated().map_err(message)?;
        let _members = self.voter_change_lock.lock().await;
        let before = self.context.reader.with(StoreRow::of);
        if before.etcd == target {
            return Err(busy());
        }
        // Check before the writes pause, because a manager that is down causes a timeout.
        let managers = self.with_log(|log| log.map(voters::eligible_managers));
        self.check_all_managers(before.moves, target.as_ref())
            .await?;
        let is_same_store = match self.etcd().zip(target.as_ref()) {
            Some((log, target)) => log.is_at(target).await?,
            None => false,
        };
        let setup = &self.context.setup;
        let row = StoreRow {
            etcd: target,
            moves: before.moves + u32::from(!is_same_store),
            first_voter: raft_id(setup.index),
        };

        let _writes = self.write_gate.write().await;
        let mut state = self.context.reader.with(LogState::clone);
        let cluster = state.cluster().ok_or_else(busy)?;
        if managers != Some(voters::eligible_managers(cluster)) {
            return Err(busy());
        }
        let (version, at) = (cluster.version(), cluster.time());
        let command = row.to_command(cluster.rows());
        state.apply(at, command.clone()).map_err(message)?;
        match &row.etcd {
            Some(_) if is_same_store => {}
            Some(location) => {
                etcd::copy_state(setup, self.etcd(), location, state, recipient).await?
            }
            None => {
                let path = prepared_path(&setup.store);
                remove_store(&path).map_err(message)?;
                let address = setup.address().to_raft();
                let restored =
                    store::restore(&path, setup.seal.clone(), row.first_voter, address, &state);
                restored.await.map_err(message)?;
            }
        }
        // An earlier command may still commit after its timeout, and would be missing in the copy.
        let status = self.log.status();
        let is_unchanged = self.with_log(|log| log.map(|log| log.version())) == Some(version);
        if !is_unchanged || status.last_log != status.applied || !self.is_established_leader() {
            return Err(busy());
        }
        self.append(Proposal { at, command })
            .await
            .map_err(message)?;
        tracing::info!(
            moves = row.moves,
            "moved the cluster state to another store"
        );
        Ok(())
    }
}
