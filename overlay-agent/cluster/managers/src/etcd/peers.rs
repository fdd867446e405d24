//! Exchanges versions and the store key with the other managers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::{
        store::{
            key::{StoreKey, WrappedKey},
            message::{StoreRequest, StoreResponse},
        },
        view::{ClusterView, ViewVersion},
    },
};
use overlay_control::raft::{RaftRequest, RaftRequestError, RaftResponse};
use tokio::time::{Instant, sleep, timeout};

use super::EtcdLog;
use crate::{
    address::{ManagerAddress, raft_id},
    voters,
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl EtcdLog {
    pub(super) fn view(&self) -> Arc<ClusterView> {
        (self.context.setup.liveness.view()).unwrap_or_else(|| self.first_view.clone())
    }

    /// Returns the newest version that this node has seen. Its view survives a restart.
    pub(super) fn own_version(&self) -> ViewVersion {
        let view = self.view().version;
        let state = self.context.with_log(|log| log.map(|log| log.version()));
        state.map_or(view, |state| state.max(view))
    }

    /// Returns all managers. They come from the view until the state is loaded.
    pub(super) fn managers(&self) -> BTreeMap<u64, ManagerAddress> {
        let listed = self
            .context
            .with_log(|log| log.map(voters::eligible_managers));
        listed.unwrap_or_else(|| {
            let view = self.view();
            let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
            managers
                .map(|(node, peer)| {
                    let (node, control) = (*node, peer.contact.control);
                    (raft_id(peer.index), ManagerAddress { node, control })
                })
                .collect()
        })
    }

    pub(super) fn name_in_view(&self, index: u64) -> String {
        let view = self.view();
        let peer = view.peers.values().find(|it| raft_id(it.index) == index);
        peer.map_or_else(|| format!("number {index}"), |it| it.name.to_string())
    }

    /// Records that `node` has a view at `version`.
    pub fn observe_view(&self, node: NodeId, version: ViewVersion) {
        if let Some(peer) = self.view().peers.get(&node) {
            self.witnesses
                .lock()
                .record_worker((version, raft_id(peer.index)));
        }
    }

    pub(super) fn other_managers(&self) -> BTreeMap<u64, ManagerAddress> {
        let mut managers = self.managers();
        managers.remove(&self.index());
        managers
    }

    pub(super) fn update_witnesses(&self) {
        let others: BTreeSet<u64> = self.other_managers().into_keys().collect();
        self.witnesses.lock().set_managers(&others);
    }

    async fn query_managers(&self, request: &StoreRequest) -> Vec<(u64, StoreResponse)> {
        let calls = self
            .other_managers()
            .into_iter()
            .map(|(manager, address)| async move {
                let call = self
                    .context
                    .call_store(manager, Some(address), request.clone());
                Some((manager, timeout(QUERY_TIMEOUT, call).await.ok()?.ok()?))
            });
        join_all(calls).await.into_iter().flatten().collect()
    }

    pub(super) async fn poll_versions(self: Arc<Self>) {
        loop {
            self.update_witnesses();
            for (manager, response) in self.query_managers(&StoreRequest::Version).await {
                if let StoreResponse::Version(version) = response {
                    self.witnesses
                        .lock()
                        .record_manager(manager, version, Instant::now());
                }
            }
            sleep(self.poll_interval()).await;
        }
    }

    pub(super) async fn fetch_key(&self, wanted: &WrappedKey) -> Option<StoreKey> {
        let mut responses = self.query_managers(&StoreRequest::Key).await.into_iter();
        responses.find_map(|(_, response)| match response {
            StoreResponse::Key(key) if key.wrapped() == wanted => Some(*key),
            _ => None,
        })
    }

    pub(super) fn serve(
        &self,
        caller: NodeId,
        request: &RaftRequest,
    ) -> Result<RaftResponse, RaftRequestError> {
        let response = match request {
            RaftRequest::Store { request, .. } => match **request {
                StoreRequest::Version => Some(StoreResponse::Version(self.own_version())),
                StoreRequest::Key => self
                    .key_for(caller)
                    .map(|key| StoreResponse::Key(key.into())),
                _ => None,
            },
            _ => None,
        };
        response
            .map(RaftResponse::Store)
            .ok_or(RaftRequestError::NoLog)
    }

    /// Returns the store key if the head lists `caller`. A manager that is about to be removed is
    /// still in the member list, but not in the head.
    fn key_for(&self, caller: NodeId) -> Option<StoreKey> {
        let index = self.context.with_log(|log| {
            let member = log?
                .member_list()
                .get(&caller)
                .filter(|it| it.is_manager())?;
            Some(raft_id(member.index))
        })?;
        let current = self.current()?;
        (current.head.key_holders.contains(&index)).then(|| current.key.clone())
    }
}
