//! Carries out the leader's duties. Each task looks for what is due after every change and at every
//! tick, and does nothing on a manager that does not lead.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::ChangeMembers;
use overlay_core::{
    control::{
        member::CommandProposalError,
        raft::{RaftRequest, RaftResponse},
    },
    key::{
        epochs::{NewEpoch, RotationReason},
        rotation::schedule::{self, RotationStep, ScheduleInput},
    },
    replicated::{command::Command, state::ClusterState},
};
use overlay_ebpf::abi::PeerIndex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Inner,
    address::{self, raft_id},
    duties::{self, VoterStep, Voting},
};

/// How long the leader collects digests before it looks at them.
const GATHER: Duration = Duration::from_millis(50);

impl Inner {
    /// Returns when this manager stops.
    pub(super) async fn stopped(&self) {
        let mut stop = self.stop.subscribe();
        // An error means that the sender is gone, which also stops the manager.
        let _ = stop.wait_for(|stop| *stop).await;
    }

    /// Waits for a change of the log, for `other`, or a tick.
    async fn wake(&self, changes: &mut watch::Receiver<u64>, other: impl Future<Output = ()>) {
        tokio::select! {
            _ = changes.changed() => {}
            () = other => {}
            () = sleep(self.setup.timing.tick) => {}
        }
    }

    /// Stages, activates and retires epochs.
    pub(super) async fn keep_epochs(self: Arc<Self>) {
        let mut changes = self.reader.changes();
        // The last error of a step that fails, so that the log gets it once.
        let mut said = String::new();
        loop {
            self.wake(&mut changes, async {
                self.reports.heard.notified().await;
                sleep(GATHER).await;
            })
            .await;
            if self.leads_for_sure() {
                self.compare_clocks().await;
            }
            while self.leads_for_sure()
                && let Some(command) = self.due_epoch()
            {
                if matches!(command, Command::StageEpoch { .. })
                    && self.evicting.try_lock().is_err()
                {
                    break;
                }
                let what = describe(&command);
                match self.write(command).await {
                    Ok(_) => {
                        said.clear();
                        tracing::info!("{what}");
                    }
                    Err(error) => {
                        let error = error.to_string();
                        if error != said {
                            tracing::warn!(%error, "failed to commit the key rotation step `{what}`");
                            said = error;
                        }
                        sleep(self.setup.timing.tick).await;
                        break;
                    }
                }
            }
        }
    }

    fn due_epoch(&self) -> Option<Command> {
        let clock = self.now()?;
        let alive = self.setup.liveness.alive();
        let step = self.with_log(|log| {
            let log = log?;
            let live = live(log, alive.as_ref(), self.setup.index);
            let now = log.now(clock);
            Some(self.reports.with(log, |digests| {
                schedule::next_step(&ScheduleInput {
                    epochs: log.epochs(),
                    now,
                    live: &live,
                    digests,
                })
            }))
        })?;
        match step {
            RotationStep::Stage(reason) => match self.next_epoch(reason) {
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

    /// The command that stages the epoch after the current one, with fresh secrets.
    pub(super) fn next_epoch(
        &self,
        reason: RotationReason,
    ) -> Result<Command, CommandProposalError> {
        let current = self.with_log(|log| log.map(|log| log.epochs().current()));
        let expected = current.ok_or_else(|| {
            CommandProposalError::NoLeader("this manager has no cluster state yet".into())
        })?;
        let mut rng = self.setup.random.rng().map_err(|error| {
            CommandProposalError::NoLeader(format!("failed to get random numbers: {error}"))
        })?;
        let number = expected.number.saturating_add(1);
        Ok(Command::StageEpoch {
            expected,
            next: NewEpoch::random(expected.incarnation, number, &mut rng),
            reason,
        })
    }

    /// Keeps the voters equal to the managers of the roster.
    pub(super) async fn keep_voters(self: Arc<Self>) {
        let mut changes = self.reader.changes();
        loop {
            self.wake(&mut changes, std::future::pending()).await;
            while self.leads_for_sure() {
                let changing = self.changing.lock().await;
                let Some(voting) = self.voting() else { break };
                let step = duties::voters(&voting);
                if let VoterStep::Nothing | VoterStep::Hold(_) = step {
                    if let VoterStep::Hold(held) = step {
                        tracing::debug!(
                            ?held,
                            "a change to the set of managers is waiting for a quorum"
                        );
                    }
                    break;
                }
                tracing::info!(?step, "changing the set of managers");
                let changed = self.change_voters(&step, &voting).await;
                drop(changing);
                if let Err(error) = changed {
                    tracing::warn!(%error, ?step, "failed to change the set of managers");
                    break;
                }
            }
        }
    }

    /// Carries out one change of voters. The caller holds [`Inner::changing`].
    pub(super) async fn change_voters(
        &self,
        step: &VoterStep,
        voting: &Voting,
    ) -> Result<(), String> {
        let (changes, retain) = match step {
            VoterStep::Nothing | VoterStep::Hold(_) => return Ok(()),
            VoterStep::FinishChange => {
                let last = self.last_voters();
                (ChangeMembers::ReplaceAllVoters(last), true)
            }
            VoterStep::AddLearner(id, address) => {
                let nodes = [(*id, address.to_raft())].into();
                (ChangeMembers::AddNodes(nodes), true)
            }
            VoterStep::Promote(id) => (ChangeMembers::AddVoterIds([*id].into()), true),
            // A leader that loses its vote stays a learner, so that it learns who leads next.
            VoterStep::TakeOut(id) => {
                (ChangeMembers::RemoveVoters([*id].into()), *id == voting.own)
            }
            VoterStep::Forget(id) => (ChangeMembers::RemoveNodes([*id].into()), true),
        };
        let time = self.setup.timing.change;
        match timeout(time, self.raft.change_membership(changes, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!(
                "the managers did not commit the membership change within {time:?}: {}",
                self.silent()
            )),
        }
    }

    /// The voters after the change that is under way.
    fn last_voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.last().cloned().unwrap_or_default()
    }

    /// Passes the digests that nodes report to this manager on to the leader.
    pub(super) async fn pass_on(self: Arc<Self>) {
        let mut leader = None;
        loop {
            tokio::select! {
                () = self.reports.fresh.notified() => sleep(GATHER).await,
                () = sleep(self.setup.timing.tick) => {}
            }
            let now = self.raft.metrics().borrow().current_leader;
            if now != leader {
                leader = now;
                self.reports.all_fresh();
            }
            let own = raft_id(self.setup.index);
            let Some(to) = leader.filter(|leader| *leader != own) else {
                continue;
            };
            let Some(index) = address::peer_index(to) else {
                continue;
            };
            loop {
                let digests = self.reports.take_fresh();
                if digests.is_empty() {
                    break;
                }
                let request = RaftRequest::Digests {
                    head: self.links.head(index),
                    digests: digests.clone(),
                };
                match self.links.call(to, self.known_address(to), request).await {
                    Ok(RaftResponse::Accepted) => {}
                    Ok(_) => break,
                    Err(error) => {
                        tracing::debug!(%error, "failed to forward key digests to the leader; retrying");
                        self.reports.put_back(&digests);
                        break;
                    }
                }
            }
        }
    }

    /// Replaces the log by a snapshot after each rotation, on every manager, because the log still
    /// contains the secrets of the epoch that was retired.
    pub(super) async fn forget_secrets(self: Arc<Self>) {
        let mut changes = self.reader.changes();
        let mut oldest = self.oldest_epoch();
        while changes.changed().await.is_ok() {
            let now = self.oldest_epoch();
            if now != oldest {
                oldest = now;
                if let Err(error) = self.raft.trigger().snapshot().await {
                    tracing::warn!(%error, "failed to trigger a Raft snapshot; the secrets of a retired epoch \
                         remain in the Raft log");
                }
            }
        }
    }

    fn oldest_epoch(&self) -> Option<u32> {
        self.with_log(|log| log.map(|log| log.epochs().oldest()))
    }
}

/// The members that are alive, as [`super::Liveness`] says. This node always is.
pub(super) fn live(
    log: &ClusterState,
    alive: Option<&BTreeSet<overlay_core::cluster::id::NodeId>>,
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
