//! Proposes commands to the log, including the voter changes that must precede some of them.

use futures_util::future::join_all;
use overlay_cluster::{
    key::epochs::{RotationPhase, RotationReason},
    network::blocks::BlockError,
    replicated::{
        command::{Command, CommandOutcome},
        demotions::Demotions,
        error::LogCommandError,
        state::{ClusterState, LogState},
    },
    rows::log::RowWrite,
};
use overlay_control::{
    member::CommandProposalError,
    prepare::{
        self, GossipObservations, PrepareError, PreparedCommand, prepare, retained_policies,
    },
};
use overlay_endpoint::owned;
use overlay_primitives::diagnostic::{Message, REMEDY};
use overlay_transport::control::request_handler::forward_to_leader;
use tokio::{
    sync::MutexGuard,
    time::{sleep, timeout},
};

use super::{ClusterManager, Inner, log::Exclusion, voters};
use crate::store::Proposal;

/// Maximum number of attempts to lease an address block if the chosen block is already taken.
const MAX_LEASE_ATTEMPTS: u32 = 5;
/// Maximum number of commands proposed concurrently. Must not exceed 30, because `join_all` polls
/// its futures in order only if there are at most 30.
const MAX_PIPELINED: usize = 24;

impl ClusterManager {
    /// Appends `command` to the Raft log and returns its outcome. If another manager is the leader,
    /// the error names that manager.
    ///
    /// The call takes at most the sum of [`super::Timing::leader_timeout`],
    /// [`super::Timing::membership_timeout`] and [`super::Timing::propose_timeout`].
    pub async fn propose(&self, command: Command) -> Result<CommandOutcome, CommandProposalError> {
        self.0.wait_for_leader().await?;
        self.0.check_not_outdated()?;
        self.0.propose_as_leader(command).await
    }

    /// Prevents this manager from starting a key rotation until the guard is dropped, so that a
    /// batch of evictions causes only one rotation.
    pub async fn defer_rotation(&self) -> MutexGuard<'_, ()> {
        self.0.eviction_lock.lock().await
    }

    /// Builds the command that starts a key rotation, with newly generated secrets.
    pub fn stage_epoch_command(
        &self,
        reason: RotationReason,
    ) -> Result<Command, CommandProposalError> {
        self.0.stage_epoch_command(reason)
    }
}

impl Inner {
    /// Commits `command`, after the voter change that it may need.
    pub(super) async fn propose_as_leader(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let removed = self.with_log(|log| voters::manager_to_remove(log?, &command));
        match removed {
            Some((_, manager)) => self.remove_manager(manager, command).await,
            None => self.prepare_and_write(command).await,
        }
    }

    /// Translates `command` into the commands that this release writes for it, based on the current
    /// cluster state (see [`prepare()`]), and appends them to the Raft log.
    async fn prepare_and_write(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        if !prepare::depends_on_log(&command) {
            return self.write(command).await;
        }
        let _guard = self.prepare_lock.lock().await;
        // A full table fails a network's removal here, because the removal would lose its policies.
        self.write_planned(|log| retained_policies::writes_before(log, &command))
            .await?;
        let liveness = &self.context.setup.liveness;
        let mut observed = match &command {
            Command::LeaseBlock { network, .. } => GossipObservations {
                used_addresses: (liveness.address_use())
                    .and_then(|used| {
                        self.with_log(|log| Some(used.possibly_unleased(log?, *network)))
                    })
                    .unwrap_or_default(),
                ..GossipObservations::default()
            },
            Command::ClaimBlock {
                network,
                node,
                block,
            } => GossipObservations {
                absent_nodes: (liveness.address_use())
                    .map(|used| used.absent_nodes_for(*node, *network, block.addr()))
                    .unwrap_or_default(),
                ..GossipObservations::default()
            },
            Command::SetContact { .. } => GossipObservations {
                live_nodes: liveness.alive(),
                ..GossipObservations::default()
            },
            Command::WriteRows(write) if owned::affected_node(write).is_some() => {
                GossipObservations {
                    hosts: liveness.host_networks(),
                    ..GossipObservations::default()
                }
            }
            _ => GossipObservations::default(),
        };
        let mut attempts = 0;
        loop {
            attempts += 1;
            let prepared = self.with_log(|log| {
                observed.services = self.service_index(log?);
                Some(prepare(log?, command.clone(), &observed))
            });
            let written = match prepared {
                None => return self.write(command).await,
                Some(Ok(PreparedCommand::AlreadyApplied(outcome))) => return Ok(outcome),
                Some(Ok(PreparedCommand::Write(commands))) => self.write_all(commands).await,
                Some(Err(PrepareError {
                    error,
                    needs_rotation,
                })) => {
                    if needs_rotation {
                        self.rotate_for_addresses().await;
                    }
                    return Err(error.into());
                }
            };
            match written {
                // Retry, because a newly elected leader may have chosen the address block before it
                // had applied all earlier leases.
                Err(CommandProposalError::Log(LogCommandError::Block(BlockError::Taken {
                    ..
                }))) if attempts < MAX_LEASE_ATTEMPTS
                    && matches!(command, Command::LeaseBlock { .. }) =>
                {
                    sleep(self.context.setup.timing.heartbeat).await;
                }
                // A node needs an address of a removed node. It may be the same host, with its old
                // containers, and with either its old or a new node ID.
                Err(CommandProposalError::Log(LogCommandError::Block(BlockError::Closing {
                    epoch,
                    ..
                }))) if let Command::ClaimBlock { node, .. } = command => {
                    self.awaiting_addresses.lock().insert(node, epoch);
                    self.rotate_for_addresses().await;
                    return written;
                }
                Ok(CommandOutcome::Created { vni }) => {
                    let restoring = self.write_planned(|log| retained_policies::restore(log, vni));
                    if let Err(error) = restoring.await {
                        tracing::warn!(%vni, %error, "failed to restore the policies of a recreated network; the leader \
                         tries again before the first endpoint attaches");
                    }
                    return Ok(CommandOutcome::Created { vni });
                }
                result => return result,
            }
        }
    }

    /// Commits the writes that `plan` returns for the current cluster state.
    async fn write_planned(
        &self,
        plan: impl FnOnce(&ClusterState) -> Vec<RowWrite>,
    ) -> Result<(), CommandProposalError> {
        let writes = self.with_log(|log| log.map(plan)).unwrap_or_default();
        self.write_rows(writes).await
    }

    /// Appends `commands` in order without waiting for each commit, and returns the last outcome.
    async fn write_all(
        &self,
        commands: Vec<Command>,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let mut outcome = CommandOutcome::Done;
        for batch in commands.chunks(MAX_PIPELINED) {
            // The commands enter the Raft log in order, because each is submitted when it is first
            // polled.
            let written = batch.iter().map(|command| self.write(command.clone()));
            for written in join_all(written).await {
                outcome = written?;
            }
        }
        Ok(outcome)
    }

    /// Starts a key rotation, unless one is in progress. The addresses of removed nodes become
    /// available again when a rotation completes.
    async fn rotate_for_addresses(&self) {
        let stable = self.with_log(|log| log.map(|log| log.epochs().phase()));
        if stable != Some(RotationPhase::Stable) {
            return;
        }
        let result = match self.stage_epoch_command(RotationReason::Operator) {
            Ok(command) => self.write(command).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(_) => {
                tracing::info!("started a key rotation to release the addresses of removed nodes")
            }
            Err(error) => {
                tracing::warn!(%error, "failed to start a key rotation; the addresses of removed nodes remain \
                 unavailable")
            }
        }
    }

    /// Timestamps `command`, appends it to the Raft log and waits until it is applied. Does not
    /// wait for a leader election.
    pub(super) async fn write(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let len = command.encode().len();
        if len > Command::MAX_LEN {
            return Err(CommandProposalError::Majority(Message::from_display(
                &format_args!(
                    "the command is {len} bytes long, which exceeds the limit of {} \
                     bytes{REMEDY}split the change into smaller requests",
                    Command::MAX_LEN
                ),
            )));
        }
        let Some(at) = self.timestamp_for(&command).await else {
            let reason = "cannot read the leader's clock";
            return Err(CommandProposalError::NoLeader(reason.into()));
        };
        let _guard = self.write_gate.read().await;
        self.ensure_own_branch(at).await?;
        self.save_and_append(Proposal { at, command }).await
    }

    /// Appends to the log. The caller must hold [`Inner::write_gate`].
    pub(super) async fn append(
        &self,
        proposal: Proposal,
    ) -> Result<CommandOutcome, CommandProposalError> {
        match self.log.append(proposal).await {
            Err(CommandProposalError::NotLeader { .. }) => {
                let leader = self.other_leader();
                Err(CommandProposalError::NotLeader { leader })
            }
            result => result,
        }
    }

    /// Waits until this manager is the leader and has a quorum. Fails with `NotLeader` as soon as
    /// another reachable manager is the leader, or with the log's explanation after the timeout.
    pub(super) async fn wait_for_leader(&self) -> Result<(), CommandProposalError> {
        let timing = self.context.setup.timing;
        let settled = timeout(timing.leader_timeout, async {
            loop {
                let changed = self.log.changed();
                let now = self.log.leadership();
                if let Some(error) = now.refusal {
                    return Err(error);
                }
                if now.has_quorum && now.is_leader {
                    return Ok(());
                }
                if now.has_quorum && now.leader.is_some() {
                    let leader = self.leader();
                    return Err(CommandProposalError::NotLeader { leader });
                }
                // The log does not signal that a manager became reachable or unreachable.
                let _ = timeout(timing.heartbeat, changed).await;
            }
        });
        settled
            .await
            .unwrap_or_else(|_| Err(self.log.no_leader_error()))
    }

    /// Executes a command that demotes, removes or evicts `manager`, after that manager has lost
    /// its access to the log.
    async fn remove_manager(
        &self,
        manager: u64,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        self.dry_run(&command).await?;
        let guard = self.voter_change_lock.lock().await;
        match self.log.exclude(manager).await? {
            Exclusion::Done => {
                if let Command::SetRole { node, .. } = &command {
                    let count = |log: &ClusterState| vec![Demotions::increment(log.rows(), *node)];
                    match self.write_planned(count).await {
                        // A full table of rows must not prevent the demotion.
                        Ok(()) | Err(CommandProposalError::Log(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
                self.prepare_and_write(command).await
            }
            Exclusion::MustResign => {
                drop(guard);
                self.transfer_leadership(command).await
            }
        }
    }

    /// Hands leadership to another manager and forwards `command` to it.
    async fn transfer_leadership(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let exclusive = self.write_gate.write().await;
        self.log.resign().await;
        drop(exclusive);
        match self.other_leader() {
            Some((leader, address)) => {
                forward_to_leader(&self.context.setup.client, leader, address, command).await
            }
            None => Err(CommandProposalError::NoLeader(
                "this manager must step down as leader, but no other manager took over".into(),
            )),
        }
    }

    /// Checks that `command` would succeed by applying it to a copy of the current cluster state.
    async fn dry_run(&self, command: &Command) -> Result<(), CommandProposalError> {
        let Some(at) = self.timestamp_for(command).await else {
            return Ok(());
        };
        let mut state = self.context.reader.with(LogState::clone);
        state.apply(at, command.clone())?;
        Ok(())
    }
}
