//! The interface between a manager and the log that orders its commands.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use overlay_cluster::{id::NodeId, replicated::command::CommandOutcome};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftRequestError, RaftResponse},
};

use super::{address::ManagerAddress, status::RaftStatus};
use crate::store::Proposal;

/// Which manager may append to the log, as this manager sees it.
#[derive(Debug, Clone)]
pub(super) struct Leadership {
    pub leader: Option<u64>,
    pub is_leader: bool,
    /// The Raft term, or 0 with etcd.
    pub term: u64,
    /// Whether this manager is the leader and has applied all commands of earlier leaders.
    pub is_established: bool,
    /// Whether this manager receives the commands that are committed now.
    pub has_quorum: bool,
    /// The error for all commands, if waiting for a leader cannot help.
    pub refusal: Option<CommandProposalError>,
}

/// The result of [`Log::exclude`].
pub(super) enum Exclusion {
    Done,
    /// The manager is the leader itself, so only its successor can exclude it.
    MustResign,
}

/// A durable, ordered log of commands. It applies each committed command to the manager's
/// [`crate::store::StateReader`], and elects one manager as the leader.
///
/// Managers are identified by their node index.
pub(super) trait Log: Send + Sync {
    fn leadership(&self) -> Leadership;

    /// Returns a future that completes when the leadership may have changed since this call.
    fn changed(&self) -> BoxFuture<'static, ()>;

    /// On the leader, returns whether a majority still follows it. A log without votes has nothing
    /// to add to [`Leadership::has_quorum`].
    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }

    /// Explains why no leader was found.
    fn no_leader_error(&self) -> CommandProposalError;

    /// Commits and applies a command. Concurrent calls enter the log in the order in which they are
    /// first polled.
    fn append(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>>;

    /// Replaces the committed entries, which may contain retired secrets, with a snapshot.
    fn purge(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Returns the managers that can become the leader.
    fn members(&self) -> BTreeSet<u64>;

    fn address_of(&self, manager: u64) -> Option<ManagerAddress>;

    /// Brings [`Self::members`] one step closer to the managers in the member list. Returns whether
    /// it changed anything.
    fn update_members(&self) -> BoxFuture<'_, bool>;

    /// Ensures that `manager` cannot read later commands.
    fn exclude(&self, manager: u64) -> BoxFuture<'_, Result<Exclusion, CommandProposalError>>;

    /// Gives up the leadership, and waits a limited time for another manager to take it.
    fn resign(&self) -> BoxFuture<'_, ()>;

    /// Sets whether this manager may start an election. A log without elections ignores it.
    fn allow_elections(&self, _is_allowed: bool) {}

    /// Handles a request from the log of manager `caller`.
    fn handle(
        &self,
        caller: NodeId,
        request: RaftRequest,
    ) -> BoxFuture<'_, Result<RaftResponse, RaftRequestError>>;

    fn status(&self) -> RaftStatus;

    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

/// Returns the error for a command that arrives after the log's last command. Callers retry it.
pub(super) fn moved_error() -> CommandProposalError {
    CommandProposalError::NoLeader("the cluster state is moving to another store".into())
}
