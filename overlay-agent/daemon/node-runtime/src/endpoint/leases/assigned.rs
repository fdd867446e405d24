//! Attaches endpoints with [assigned](overlay_endpoint::assigned) addresses while no lease is
//! available, and obtains their leases afterwards.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use overlay_cluster::{
    network::blocks::BlockError,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
    },
};
use overlay_endpoint::assigned::all_members_accept_unleased;
use overlay_environment::ticks::until_tick;
use tokio::time::{sleep, timeout};

use super::{AddressLeaser, LEASE_POLL_INTERVAL, RETRY_BACKOFF, liveness::responds};
use crate::cluster::upstream::UpstreamError;

/// Time for which an assigned address waits for the managers. The agent answers Docker within 9
/// seconds, and the first task in a network can also need an address for the host's gateway.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an assigned address waits for the removal of its previous endpoint.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the connections to a node that may be absent.
const ABSENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes that are checked for absence at the same time.
const MAX_CONCURRENT_CHECKS: usize = 16;

impl AddressLeaser {
    /// Proposes the claim of an assigned address, and waits for at most [`CLAIM_TIMEOUT`].
    pub(super) async fn propose_briefly(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, UpstreamError> {
        let proposal = timeout(CLAIM_TIMEOUT, self.upstream.propose(command)).await;
        proposal.unwrap_or_else(|_| {
            let reason = format!("no manager responded within {CLAIM_TIMEOUT:?}");
            Err(UpstreamError::Undecided(reason))
        })
    }

    /// Whether a claim has failed only because the managers or the lease's holder are unavailable.
    pub(super) fn is_lease_unavailable(&self, error: &UpstreamError) -> bool {
        match error.command_error() {
            Some(LogCommandError::Block(BlockError::Taken { holder, .. })) => {
                // An older member would ignore the endpoint, and never moves a lease as the leader.
                all_members_accept_unleased(&self.machine.view())
                    && !self.machine.live_nodes().contains(holder)
            }
            Some(error) => matches!(error, LogCommandError::Restoring { .. }),
            None => !matches!(error, UpstreamError::Removed(_)),
        }
    }

    /// Periodically obtains the leases that other nodes hold for this node's assigned addresses.
    pub(super) async fn take_over_leases(&self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            sleep(until_tick(LEASE_POLL_INTERVAL)).await;
            if !self.has_managers() || self.try_take_over().await {
                backoff.reset();
            } else {
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Returns `false` if a lease has stayed with its holder.
    async fn try_take_over(&self) -> bool {
        let mut is_complete = true;
        let wanted = self.machine.read(|it| it.lookup().addresses_to_take_over());
        for (vni, address, holder) in wanted {
            // A holder that is up gives the address back. The leader takes it from any other.
            if self.machine.live_nodes().contains(&holder) && !self.reclaim(vni, address).await {
                is_complete = false;
                continue;
            }
            let command = Command::claim_address(vni, self.machine.view().node, address);
            if let Err(error) = self.propose_lease_change(&command).await {
                tracing::debug!(%error, %address, "failed to take over the lease of an address");
                is_complete = false;
            }
        }
        is_complete
    }

    /// Periodically connects to the nodes that may be [absent](overlay_endpoint::assigned::absence).
    pub(super) async fn detect_absences(&self) {
        loop {
            sleep(until_tick(ABSENCE_POLL_INTERVAL)).await;
            let now = self.machine.clock.now();
            let suspects = self.machine.read(|it| it.lookup().absence_suspects(now));
            stream::iter(suspects)
                .for_each_concurrent(MAX_CONCURRENT_CHECKS, |(node, at)| async move {
                    let has_answered = responds(self.upstream.client(), node, at).await;
                    self.machine.update(|machine, now, rng| {
                        machine.record_connection(node, has_answered, now, rng);
                    });
                })
                .await;
        }
    }
}
