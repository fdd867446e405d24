//! Background tasks of a manager. The leader drives key rotation and changes the set of Raft
//! voters. Followers forward the nodes' key rotation progress reports (digests) to the leader.
//!
//! The leader's tasks check for work after each change of the cluster state and on each tick.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_cluster::{
    key::epochs::{NewEpoch, RotationReason},
    network::edit::LastNetworkEdit,
    replicated::{
        command::Command,
        rejoin::{self, RejoinWait},
        state::ClusterState,
    },
};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftResponse},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::schedule::{self, RotationStep, ScheduleInput};
use overlay_primitives::diagnostic::{Finding, ProblemCode};
use tokio::{sync::watch, time::sleep};

use super::{
    Inner,
    address::{self, raft_id},
};

/// How long to batch incoming key rotation digests before evaluating or forwarding them.
const DIGEST_DEBOUNCE: Duration = Duration::from_millis(50);

impl Inner {
    /// Waits until the cluster state changes, `other` completes, or one tick has passed. Returns
    /// `false` in the last case.
    async fn wait_for_work(
        &self,
        changes: &mut watch::Receiver<u64>,
        other: impl Future<Output = ()>,
    ) -> bool {
        tokio::select! {
            _ = changes.changed() => true,
            () = other => true,
            () = sleep(self.context.setup.timing.tick) => false,
        }
    }

    /// Leader task that advances key rotation by staging, activating and retiring epochs.
    pub(super) async fn drive_key_rotation(self: Arc<Self>) {
        let mut changes = self.context.reader.changes();
        // The most recent error, kept so that a repeated failure is logged only once.
        let mut last_error = String::new();
        // Whether the last decision was to wait, and the state and digests are unchanged since.
        let mut is_waiting = false;
        let mut rejoins = RejoinWait::default();
        loop {
            let digest = self.digests.received.notified();
            if self.wait_for_work(&mut changes, digest).await {
                is_waiting = false;
                // A decision visits every member, so it must not follow each command of a burst.
                sleep(DIGEST_DEBOUNCE).await;
            }
            if self.is_established_leader() {
                self.compare_clocks().await;
            }
            while self.is_established_leader()
                && let Some(command) = self.next_rotation_command(&mut is_waiting, &mut rejoins)
            {
                if matches!(command, Command::StageEpoch { .. })
                    && self.eviction_lock.try_lock().is_err()
                {
                    break;
                }
                let description = describe(&command);
                match self.write(command).await {
                    Ok(_) => {
                        last_error.clear();
                        tracing::info!("{description}");
                    }
                    Err(error) => {
                        let error = error.to_string();
                        if error != last_error {
                            tracing::warn!(%error, "failed to commit the key rotation step `{description}`");
                            last_error = error;
                        }
                        sleep(self.context.setup.timing.tick).await;
                        break;
                    }
                }
            }
        }
    }

    fn next_rotation_command(
        &self,
        is_waiting: &mut bool,
        rejoins: &mut RejoinWait,
    ) -> Option<Command> {
        // The nodes that have seen the lost changes would not follow a rotation.
        self.check_not_outdated().ok()?;
        let clock = self.now()?;
        // Liveness changes without a notification, but matters only during a rotation.
        let is_idle =
            |log: &ClusterState| schedule::is_between_rotations(log.epochs(), log.now(clock));
        if *is_waiting && self.with_log(|log| log.is_some_and(is_idle)) {
            return None;
        }
        let alive = self.context.setup.liveness.alive();
        let step = self.with_log(|log| {
            let log = log?;
            let live = live_peers(log, alive.as_ref(), self.context.setup.index);
            let mut awaiting = self.awaiting_addresses.lock();
            awaiting.retain(|_, epoch| *epoch >= log.epochs().oldest());
            let unpaired = (awaiting.keys()).filter_map(|node| Some(log.peers().get(node)?.index));
            let now = log.now(clock);
            self.digests.with_digests(log, |digests| {
                let input = ScheduleInput {
                    epochs: log.epochs(),
                    now,
                    live: &live,
                    digests: &schedule::ignore_pairs_of(digests, unpaired),
                };
                let is_delayed = rejoins.delays_retirement(log, digests, now);
                (!is_delayed).then(|| schedule::next_step(&input))
            })
        })?;
        *is_waiting = matches!(step, RotationStep::Wait { .. });
        match step {
            RotationStep::Stage(reason) => match self.stage_epoch_command(reason) {
                Ok(command) => Some(command),
                Err(error) => {
                    tracing::error!(%error, "failed to create the next key epoch");
                    None
                }
            },
            RotationStep::Activate(expected, readiness) => Some(Command::ActivateEpoch {
                expected,
                readiness,
            }),
            RotationStep::Retire(expected) => Some(Command::RetireEpoch { expected }),
            RotationStep::Wait { .. } => None,
        }
    }

    /// Reports the nodes that the leader waits for after a restore.
    pub(super) fn rejoin_finding(&self) -> Option<Finding> {
        let clock = self.now()?;
        let message = self.with_log(|log| {
            let log = log.filter(|it| it.epochs().restoring().is_some())?;
            let now = log.now(clock);
            (self.digests).with_digests(log, |digests| rejoin::wait_message(log, digests, now))
        })?;
        Some(Finding::new(ProblemCode::REJOIN_PENDING, message))
    }

    /// Builds the command that stages the next key epoch, with newly generated secrets.
    pub(super) fn stage_epoch_command(
        &self,
        reason: RotationReason,
    ) -> Result<Command, CommandProposalError> {
        let current = self.with_log(|log| log.map(|log| log.epochs().current()));
        let expected = current.ok_or_else(|| {
            CommandProposalError::NoLeader("this manager has no cluster state yet".into())
        })?;
        let mut rng = self.rng()?;
        let number = expected.number.saturating_add(1);
        Ok(Command::StageEpoch {
            expected,
            next: NewEpoch::random(expected.incarnation, number, &mut rng),
            reason,
        })
    }

    /// Builds a snapshot whenever a key epoch is retired or a network is edited. The snapshot purges
    /// the log, whose entries still contain that epoch's secrets or a command that release 0.6 cannot
    /// decode. This task runs on every manager.
    pub(super) async fn purge_log(self: Arc<Self>) {
        let mut changes = self.context.reader.changes();
        let read = || {
            self.with_log(|log| {
                log.map(|log| (log.epochs().oldest(), LastNetworkEdit::revision(log.rows())))
            })
        };
        let mut purged = read();
        while changes.changed().await.is_ok() {
            let now = read();
            if now != purged {
                purged = now;
                if let Err(error) = self.log.purge().await {
                    tracing::warn!(%error, "failed to compact the log, so the secrets of a retired \
                         epoch may remain in it until the next snapshot");
                }
            }
        }
    }

    /// Leader task that keeps the members of the log equal to the managers in the member list.
    pub(super) async fn sync_voters(self: Arc<Self>) {
        let mut changes = self.context.reader.changes();
        loop {
            self.wait_for_work(&mut changes, std::future::pending())
                .await;
            while self.is_established_leader() {
                let _guard = self.voter_change_lock.lock().await;
                if !self.log.update_members().await {
                    break;
                }
            }
        }
    }

    /// Follower task that passes on to the leader the key rotation digests that nodes report to
    /// this manager.
    pub(super) async fn forward_digests(self: Arc<Self>) {
        let mut leader = None;
        loop {
            tokio::select! {
                () = self.digests.forward_needed.notified() => sleep(DIGEST_DEBOUNCE).await,
                () = sleep(self.context.setup.timing.tick) => {}
            }
            let now = self.log.leadership().leader;
            if now != leader {
                leader = now;
                self.digests.requeue_all();
            }
            let own = raft_id(self.context.setup.index);
            let Some(to) = leader.filter(|leader| *leader != own) else {
                continue;
            };
            let Some(index) = address::peer_index(to) else {
                continue;
            };
            loop {
                let digests = self.digests.take_unforwarded();
                if digests.is_empty() {
                    break;
                }
                let request = RaftRequest::Digests {
                    head: self.context.connections.header(index),
                    digests: digests.clone(),
                };
                match self
                    .context
                    .connections
                    .call(to, self.log.address_of(to), request)
                    .await
                {
                    Ok(RaftResponse::Accepted) => {}
                    Ok(_) => break,
                    Err(error) => {
                        tracing::debug!(%error, "failed to forward key digests to the leader; retrying");
                        self.digests.requeue(&digests);
                        break;
                    }
                }
            }
        }
    }
}

/// Returns the indexes of the members in `alive` (see [`super::Liveness`]), or of all members if
/// `alive` is `None`. The local node `own` always counts as alive.
pub(super) fn live_peers(
    log: &ClusterState,
    alive: Option<&BTreeSet<overlay_cluster::id::NodeId>>,
    own: PeerIndex,
) -> BTreeSet<PeerIndex> {
    let is_alive = |node| alive.is_none_or(|alive| alive.contains(node));
    log.member_list()
        .iter()
        .filter(|(node, member)| member.is_present() && (is_alive(node) || member.index == own))
        .map(|(_, member)| member.index)
        .collect()
}

fn describe(command: &Command) -> String {
    match command {
        Command::StageEpoch { next, reason, .. } => {
            format!("epoch {} is staged ({reason})", next.name)
        }
        Command::ActivateEpoch {
            expected,
            readiness,
        } => format!("epoch {expected} is activated ({readiness:?})"),
        Command::RetireEpoch { expected } => format!("epoch {expected} is retired"),
        _ => "another command".into(),
    }
}
