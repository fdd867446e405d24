//! Passes the other managers' Raft RPCs to openraft.

use openraft::error::RaftError;
use overlay_control::raft::{RaftPayload, RaftRequest, RaftRequestError, RaftResponse};
use serde::Serialize;

use super::{RaftLog, elections};
use crate::{
    serve::stopped_error,
    wire::{self, AppendRequest, RaftVoteRequest, SnapshotChunkRequest},
};

fn encode_body(response: &impl Serialize) -> Result<RaftPayload, RaftRequestError> {
    wire::encode(response).map_err(stopped_error)
}

impl RaftLog {
    pub(super) async fn serve(
        &self,
        request: RaftRequest,
    ) -> Result<RaftResponse, RaftRequestError> {
        let head = *request.header();
        match request {
            RaftRequest::Append { body: sent, .. } => {
                let request: AppendRequest = wire::decode(&sent, head.from)?;
                let completes_log = elections::completes_log(&request);
                let response = self.raft.append_entries(request).await;
                let response = response.map_err(stopped_error)?;
                if completes_log && response.is_success() {
                    self.finish_catch_up().await.map_err(stopped_error)?;
                }
                Ok(RaftResponse::Append(encode_body(&response)?))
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
            _ => Err(RaftRequestError::NoLog),
        }
    }
}
