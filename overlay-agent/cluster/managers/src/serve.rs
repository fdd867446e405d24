//! Handles requests from other managers.

use overlay_cluster::{
    id::NodeId,
    replicated::store::message::{StoreRequest, StoreResponse},
};
use overlay_control::raft::{
    self, RaftHeader, RaftRequest, RaftRequestError, RaftResponse, ReportedDigest,
};
use overlay_primitives::diagnostic::Message;

use super::{ClusterManager, Inner, address::raft_id};

impl ClusterManager {
    /// Handles a Raft RPC. The TLS layer has already verified that `from` is a manager.
    pub async fn handle_raft(&self, from: NodeId, request: RaftRequest) -> RaftResponse {
        self.0
            .handle_request(from, request)
            .await
            .unwrap_or_else(|rejection| {
                tracing::debug!(%from, refused = %rejection, "rejected a Raft request from another manager");
                RaftResponse::Rejected(rejection)
            })
    }
}

pub(super) fn stopped_error(error: impl std::fmt::Display) -> RaftRequestError {
    RaftRequestError::Stopped(error.to_string())
}

fn store_response(result: Result<(), Message>) -> RaftResponse {
    RaftResponse::Store(result.map_or_else(StoreResponse::Failed, |()| StoreResponse::Done))
}

impl Inner {
    async fn handle_request(
        &self,
        caller: NodeId,
        request: RaftRequest,
    ) -> Result<RaftResponse, RaftRequestError> {
        let head: RaftHeader = *request.header();
        self.with_log(|log| raft::check(&head, caller, self.context.setup.index, log))?;
        self.context.connections.mark_seen(raft_id(head.from));
        match request {
            RaftRequest::Append { .. }
            | RaftRequest::Vote { .. }
            | RaftRequest::Snapshot { .. } => self.log.handle(caller, request).await,
            RaftRequest::Store { request: store, .. } => match *store {
                StoreRequest::CheckMove { moves, target } => Ok(store_response(
                    self.check_move(moves, target.as_ref()).await,
                )),
                StoreRequest::Move { target, recipient } => {
                    Ok(store_response(self.move_as_leader(target, recipient).await))
                }
                StoreRequest::Version | StoreRequest::Key => {
                    let request = RaftRequest::Store {
                        head,
                        request: store,
                    };
                    self.log.handle(caller, request).await
                }
            },
            RaftRequest::Clock { .. } => {
                let now = self.context.setup.clock.now();
                let now = now.ok_or_else(|| stopped_error("cannot read its clock"))?;
                Ok(RaftResponse::Clock(now))
            }
            RaftRequest::Digests { digests, .. } => self.with_log(|log| {
                let log = log.ok_or(RaftRequestError::NoLog)?;
                for ReportedDigest { node, digest } in digests {
                    self.digests.record(log, node, digest, false);
                }
                Ok(RaftResponse::Accepted)
            }),
        }
    }
}
