//! Implements openraft's network traits by sending its RPCs over the control channel.

use std::{sync::Arc, time::Duration};

use openraft::{
    BasicNode, LogId, RaftNetwork, RaftNetworkFactory, Vote,
    error::{InstallSnapshotError, PayloadTooLarge, RPCError, RaftError, RemoteError, Unreachable},
    network::{Backoff, RPCOption},
};
use overlay_control::raft::{RaftHeader, RaftPayload, RaftRequest, RaftResponse};
use overlay_ebpf::abi::PeerIndex;

use super::{
    address::{self, ManagerAddress},
    connections::{RaftCallError, RaftConnections},
    wire::{
        self, AppendRequest, AppendResponse, InboundMessage, RaftVoteRequest, RaftVoteResponse,
        SnapshotChunkRequest, SnapshotChunkResponse,
    },
};
use crate::store::RaftTypes;

type Error<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

fn unreachable<E: std::error::Error>(error: &(impl std::error::Error + 'static)) -> Error<E> {
    tracing::debug!(%error, "a Raft request to another manager failed");
    RPCError::Unreachable(Unreachable::new(error))
}

/// Creates a [`RaftPeerClient`] for each manager that openraft needs to contact.
pub struct RaftClientFactory(pub Arc<RaftConnections>);

impl RaftNetworkFactory<RaftTypes> for RaftClientFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> RaftPeerClient {
        RaftPeerClient {
            connections: self.0.clone(),
            target,
            address: ManagerAddress::from_raft(node).ok(),
            matched: None,
        }
    }
}

/// Sends openraft's RPCs to one other manager.
pub struct RaftPeerClient {
    connections: Arc<RaftConnections>,
    target: u64,
    address: Option<ManagerAddress>,
    /// The last log entry that the manager has acknowledged to this leader.
    matched: Option<LogId<u64>>,
}

impl RaftPeerClient {
    #[allow(clippy::result_large_err, reason = "the error is openraft's")]
    async fn call<T: InboundMessage, E: std::error::Error>(
        &self,
        request: impl FnOnce(RaftHeader) -> RaftRequest,
        body: impl FnOnce(RaftResponse) -> Option<RaftPayload>,
    ) -> Result<T, Error<E>> {
        let to = self.target;
        let index =
            address::peer_index(to).ok_or_else(|| unreachable(&RaftCallError::NoAddress { to }))?;
        let request = request(self.connections.header(index));
        let response = self
            .connections
            .call(to, self.address, request)
            .await
            .map_err(|error| unreachable(&error))?;
        let body = body(response).ok_or_else(|| unreachable(&RaftCallError::Unexpected { to }))?;
        self.decode(&body, index)
    }

    #[allow(clippy::result_large_err, reason = "the error is openraft's")]
    fn decode<T: InboundMessage, E: std::error::Error>(
        &self,
        body: &RaftPayload,
        from: PeerIndex,
    ) -> Result<T, Error<E>> {
        wire::decode(body, from).map_err(|rejection| {
            let to = self.target;
            unreachable(&RaftCallError::Rejected {
                to,
                refused: rejection,
            })
        })
    }
}

impl RaftNetwork<RaftTypes> for RaftPeerClient {
    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendResponse, Error> {
        let body = wire::encode(&request).map_err(|error| match request.entries.len() as u64 {
            0 | 1 => unreachable(&error),
            entries => RPCError::PayloadTooLarge(PayloadTooLarge::new_entries_hint(entries / 2)),
        })?;
        let (previous, term) = (request.prev_log_id, request.vote.leader_id.term);
        let last = request.entries.last().map(|it| it.log_id).or(previous);
        drop(request);
        let result: Result<AppendResponse, Error> = self
            .call(
                |head| RaftRequest::Append { head, body },
                |response| match response {
                    RaftResponse::Append(body) => Some(body),
                    _ => None,
                },
            )
            .await;
        match result {
            Ok(AppendResponse::Success) => self.matched = self.matched.max(last),
            // openraft never resends acknowledged entries within a term. Ending the term, as if the
            // follower had started an election, makes the next leader find the real end of its log.
            Ok(AppendResponse::Conflict) if previous <= self.matched => {
                tracing::warn!(
                    manager = self.target,
                    "a manager has lost Raft log entries, probably to a disk snapshot; electing a leader again to resend them"
                );
                let vote = Vote::new(term.saturating_add(1), self.target);
                return Ok(AppendResponse::HigherVote(vote));
            }
            _ => {}
        }
        result
    }

    async fn install_snapshot(
        &mut self,
        request: SnapshotChunkRequest,
        _: RPCOption,
    ) -> Result<openraft::raft::InstallSnapshotResponse<u64>, Error<InstallSnapshotError>> {
        let body = wire::encode(&request).map_err(|error| unreachable(&error))?;
        drop(request);
        let chunked: SnapshotChunkResponse = self
            .call(
                |head| RaftRequest::Snapshot { head, body },
                |response| match response {
                    RaftResponse::Snapshot(body) => Some(body),
                    _ => None,
                },
            )
            .await?;
        chunked.map_err(|error| {
            let error = RemoteError::new(self.target, RaftError::APIError(error));
            RPCError::RemoteError(error)
        })
    }

    async fn vote(
        &mut self,
        request: RaftVoteRequest,
        _: RPCOption,
    ) -> Result<RaftVoteResponse, Error> {
        let body = wire::encode(&request).map_err(|error| unreachable(&error))?;
        self.call(
            |head| RaftRequest::Vote { head, body },
            |response| match response {
                RaftResponse::Vote(body) => Some(body),
                _ => None,
            },
        )
        .await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(300)))
    }
}
