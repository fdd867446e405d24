//! Handles incoming Raft RPCs from other managers.

use openraft::error::RaftError;
use overlay_core::{
    cluster::id::NodeId,
    control::raft::{
        self, RaftHeader, RaftPayload, RaftRequest, RaftRequestError, RaftResponse, ReportedDigest,
    },
};
use serde::Serialize;

use super::{
    Inner, RaftManager,
    address::raft_id,
    wire::{self, AppendRequest, RaftVoteRequest, SnapshotChunkRequest},
};

impl RaftManager {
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

fn stopped_error(error: impl std::fmt::Display) -> RaftRequestError {
    RaftRequestError::Stopped(error.to_string())
}

fn encode_body(response: &impl Serialize) -> Result<RaftPayload, RaftRequestError> {
    wire::encode(response).map_err(stopped_error)
}

impl Inner {
    async fn handle_request(
        &self,
        caller: NodeId,
        request: RaftRequest,
    ) -> Result<RaftResponse, RaftRequestError> {
        let head: RaftHeader = *request.header();
        self.with_log(|log| raft::check(&head, caller, self.setup.index, log))?;
        self.connections.mark_seen(raft_id(head.from));
        match request {
            RaftRequest::Append { body: sent, .. } => {
                let request: AppendRequest = wire::decode(&sent, head.from)?;
                let response = self.raft.append_entries(request).await;
                Ok(RaftResponse::Append(encode_body(
                    &response.map_err(stopped_error)?,
                )?))
            }
            RaftRequest::Vote { body: sent, .. } => {
                let request: RaftVoteRequest = wire::decode(&sent, head.from)?;
                let response = self.raft.vote(request).await;
                Ok(RaftResponse::Vote(encode_body(
                    &response.map_err(stopped_error)?,
                )?))
            }
            RaftRequest::Snapshot { body: sent, .. } => {
                let request: SnapshotChunkRequest = wire::decode(&sent, head.from)?;
                let response = match self.raft.install_snapshot(request).await {
                    Ok(response) => Ok(response),
                    Err(RaftError::APIError(error)) => Err(error),
                    Err(RaftError::Fatal(error)) => return Err(stopped_error(error)),
                };
                Ok(RaftResponse::Snapshot(encode_body(&response)?))
            }
            RaftRequest::Clock { .. } => {
                let now = self.setup.clock.now();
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
