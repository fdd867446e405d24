//! Answers the messages of other managers.

use openraft::error::RaftError;
use overlay_core::{
    cluster::id::NodeId,
    control::raft::{
        self, RaftHeader, RaftPayload, RaftRequest, RaftRequestError, RaftResponse, ReportedDigest,
    },
};
use serde::Serialize;

use super::{
    Inner, Managers,
    address::raft_id,
    wire::{self, AppendRequest, RaftVoteRequest, SnapshotChunkRequest},
};

impl Managers {
    /// Answers another manager. TLS has checked that it is one.
    pub async fn raft(&self, from: NodeId, request: RaftRequest) -> RaftResponse {
        self.0
            .answer(from, request)
            .await
            .unwrap_or_else(|refused| {
                tracing::debug!(%from, %refused, "rejected a Raft request from another manager");
                RaftResponse::Rejected(refused)
            })
    }
}

fn stopped(error: impl std::fmt::Display) -> RaftRequestError {
    RaftRequestError::Stopped(error.to_string())
}

fn body(answer: &impl Serialize) -> Result<RaftPayload, RaftRequestError> {
    wire::encode(answer).map_err(stopped)
}

impl Inner {
    async fn answer(
        &self,
        caller: NodeId,
        request: RaftRequest,
    ) -> Result<RaftResponse, RaftRequestError> {
        let head: RaftHeader = *request.header();
        self.with_log(|log| raft::check(&head, caller, self.setup.index, log))?;
        self.links.hear(raft_id(head.from));
        match request {
            RaftRequest::Append { body: sent, .. } => {
                let request: AppendRequest = wire::decode(&sent, head.from)?;
                let answer = self.raft.append_entries(request).await;
                Ok(RaftResponse::Append(body(&answer.map_err(stopped)?)?))
            }
            RaftRequest::Vote { body: sent, .. } => {
                let request: RaftVoteRequest = wire::decode(&sent, head.from)?;
                let answer = self.raft.vote(request).await;
                Ok(RaftResponse::Vote(body(&answer.map_err(stopped)?)?))
            }
            RaftRequest::Snapshot { body: sent, .. } => {
                let request: SnapshotChunkRequest = wire::decode(&sent, head.from)?;
                let answer = match self.raft.install_snapshot(request).await {
                    Ok(answer) => Ok(answer),
                    Err(RaftError::APIError(error)) => Err(error),
                    Err(RaftError::Fatal(error)) => return Err(stopped(error)),
                };
                Ok(RaftResponse::Snapshot(body(&answer)?))
            }
            RaftRequest::Clock { .. } => {
                let now = self.setup.clock.now();
                let now = now.ok_or_else(|| stopped("cannot read its clock"))?;
                Ok(RaftResponse::Clock(now))
            }
            RaftRequest::Digests { digests, .. } => self.with_log(|log| {
                let log = log.ok_or(RaftRequestError::NoLog)?;
                for ReportedDigest { node, digest } in digests {
                    self.reports.take(log, node, digest, false);
                }
                Ok(RaftResponse::Accepted)
            }),
        }
    }
}
