//! Simulates the Raft log: hosts propose commands, the elected leader commits them, and the hosts
//! pull the resulting view.

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::{
    id::{EpochName, NodeId},
    key::{
        epochs::{NewEpoch, RotationPhase, RotationReason},
        schedule::EpochSecrets,
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
    },
};
use overlay_control::prepare::{GossipObservations, PreparedCommand, prepare};
use overlay_key_rotation::schedule;
use rand::RngExt as _;

use crate::{
    conditions::{ms, seconds},
    managers::ProposalError,
    simulation::{Continuation, Event, Proposal, Simulation},
};

/// Interval at which the managers catch up and the leader checks for the next rotation step.
pub(crate) const TICK_INTERVAL: Duration = ms(200);
/// Time after its agent starts during which the leader treats all members as alive, even if gossip
/// has not seen them yet.
const LEADER_GRACE_PERIOD: Duration = seconds(15);

impl Simulation {
    /// Commits a command as an operator would.
    ///
    /// # Panics
    ///
    /// Panics if the command is rejected.
    pub fn commit(&mut self, command: Command) -> CommandOutcome {
        let text = format!("{command:?}");
        let outcome = self.try_commit(command);
        outcome.unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    pub(crate) fn try_commit(
        &mut self,
        command: Command,
    ) -> Result<CommandOutcome, LogCommandError> {
        let outcome = self.managers.commit(self.clock(), command);
        self.notify_log_change();
        outcome
    }

    /// Schedules the managers to catch up with the Raft log, and all running agents to pull a new
    /// view.
    pub(crate) fn notify_log_change(&mut self) {
        for number in 0..self.hosts.len() {
            let id = self.hosts[number].id;
            if self.managers.state_of(&id).is_some() {
                let delay = self.conditions.sample_delay(&mut self.rng);
                self.schedule(delay, Event::CatchUp(number));
            }
            self.schedule_pull(number, Duration::ZERO);
        }
    }

    /// Schedules an agent to fetch the cluster view from a manager, with no delay beyond the
    /// network latency and the host's `log_delay`.
    pub fn pull_now(&mut self, number: usize) {
        self.schedule_pull(number, Duration::ZERO);
    }

    /// Schedules an agent to pull the cluster view, unless a pull is already pending.
    pub(crate) fn schedule_pull(&mut self, number: usize, after: Duration) {
        let host = &mut self.hosts[number];
        if host.machine.is_some() && !host.pulling && !host.ignores_log {
            host.pulling = true;
            let delay = host.log_delay + after;
            let delay = delay + self.conditions.sample_tcp_delay(300, &mut self.rng) * 2;
            self.schedule(delay, Event::PullView(number));
        }
    }

    /// Returns the host itself if it is a manager, and otherwise a random running manager that it
    /// can reach.
    pub(crate) fn reachable_manager(&mut self, number: usize) -> Option<NodeId> {
        let host = &self.hosts[number];
        if self.managers.state_of(&host.id).is_some() {
            return Some(host.id);
        }
        let managers = self.managers.ids().filter_map(|id| self.host_by_id(id));
        let reached = managers.filter(|manager| {
            self.hosts[*manager].machine.is_some() && self.can_reach(number, *manager)
        });
        let reached: Vec<_> = reached.collect();
        let any = (!reached.is_empty()).then(|| self.rng.random_range(0..reached.len()));
        any.map(|any| self.hosts[reached[any]].id)
    }

    pub(crate) fn pull_view(&mut self, number: usize) {
        self.hosts[number].pulling = false;
        if self.hosts[number].ignores_log || self.hosts[number].machine.is_none() {
            return;
        }
        let Some(manager) = self.reachable_manager(number) else {
            self.follow_later_epochs(number);
            return self.schedule_pull(number, seconds(1));
        };
        let (now, id) = (self.now, self.hosts[number].id);
        let (Some(machine), Some(state)) = (
            &self.hosts[number].machine,
            self.managers.state_of(&manager),
        ) else {
            return;
        };
        let current_version = machine.view().version;
        let mut update = state.view_update(&id, Some(current_version));
        if let Ok(update) = &mut update {
            let signer = &mut self.hosts[self.by_id[&manager]].signer;
            signer.sign(state, &id, Some(current_version), update);
        }
        let Some(machine) = &mut self.hosts[number].machine else {
            return;
        };
        let newest = self.managers.cluster().version();
        let seen = match update {
            Ok(update) => machine.update_view(update, now, &mut self.rng).is_ok(),
            Err(_) => {
                if state.version() >= current_version {
                    machine.handle_removal(now, &mut self.rng);
                }
                true
            }
        };
        let lags =
            !seen || machine.view().version < newest && machine.view().peers.contains_key(&id);
        self.process_actions(number);
        if !seen {
            self.examine_evidence(number);
        }
        if lags {
            self.schedule_pull(number, ms(100));
        }
    }

    pub(crate) fn pull_secrets(&mut self, number: usize, name: EpochName) {
        let manager = self.reachable_manager(number);
        let (now, id) = (self.now, self.hosts[number].id);
        let state = manager.and_then(|manager| self.managers.state_of(&manager));
        let secrets = state.and_then(|state| state.secrets(&id, name).ok().cloned());
        let host = &mut self.hosts[number];
        let Some(machine) = &mut host.machine else {
            return;
        };
        match secrets {
            Some(secrets) => {
                host.pending_secrets.remove(&name);
                let result = machine.handle_secrets(name, secrets, now, &mut self.rng);
                result.expect("the secrets match the epoch's name");
                self.process_actions(number);
            }
            None if machine.keys().epochs(machine.view()).live.contains(&name) => {
                self.schedule(seconds(1), Event::PullSecrets(number, name));
                if manager.is_none() {
                    self.fetch_secrets_from_members(number);
                }
            }
            None => {
                host.pending_secrets.remove(&name);
            }
        }
    }

    /// Returns the host number of the leader, and elects a new leader if the current one is
    /// unreachable. Returns `None` without a quorum.
    pub(crate) fn elect_leader(&mut self) -> Option<usize> {
        let managers: Vec<usize> = {
            let members = self.cluster().member_list().managers();
            members.filter_map(|(id, _)| self.host_by_id(id)).collect()
        };
        let votes = |this: &Self| {
            let up = managers.iter().copied().filter(|number| {
                let host = &this.hosts[*number];
                host.machine.is_some() && host.partition == 0
            });
            up.collect::<Vec<_>>()
        };
        let up = votes(self);
        if up.len() * 2 <= managers.len() {
            return None;
        }
        let leader_host = self
            .managers
            .leader
            .and_then(|leader| self.host_by_id(&leader));
        if let Some(leader) = leader_host.filter(|leader| up.contains(leader)) {
            return Some(leader);
        }
        let next = up[self.rng.random_range(0..up.len())];
        let id = self.hosts[next].id;
        self.managers.catch_up(&id);
        self.managers.leader = Some(id);
        // A new leader does not know the nodes' key rotation progress until they report it again.
        self.managers.digests.clear();
        Some(next)
    }

    pub(crate) fn tick(&mut self) {
        self.schedule(TICK_INTERVAL, Event::Tick);
        let managers: BTreeSet<NodeId> = self
            .cluster()
            .member_list()
            .managers()
            .map(|(id, _)| *id)
            .collect();
        for id in &managers {
            let up = self.host_by_id(id).filter(|number| {
                let host = &self.hosts[*number];
                host.machine.is_some() && host.partition == 0
            });
            if up.is_some() {
                self.managers.catch_up(id);
            }
        }
        self.managers.compact(|id| managers.contains(id));
        self.report_changes();
        if let Some(leader) = self.elect_leader() {
            if let Some(step) = self.next_rotation_step(leader) {
                self.apply_rotation_step(step);
            }
            self.drive_changes(leader);
        }
    }

    pub(crate) fn next_rotation_step(&self, leader: usize) -> Option<schedule::RotationStep> {
        let host = &self.hosts[leader];
        let member = host.machine.as_ref()?;
        let grace_elapsed = self.now.since(host.healthy_since) >= LEADER_GRACE_PERIOD;
        let up = member.gossip().membership();
        let members = self.cluster().member_list().iter();
        let present = members.filter(|(_, member)| member.is_present());
        let live = present.filter(|(id, _)| !grace_elapsed || **id == host.id || up.is_up(**id));
        let live = live.map(|(_, member)| member.index).collect();
        let step = schedule::next_step(&schedule::ScheduleInput {
            epochs: self.cluster().epochs(),
            now: self.cluster().now(self.clock()),
            live: &live,
            digests: &self.managers.digests,
        });
        (!matches!(step, schedule::RotationStep::Wait { .. })).then_some(step)
    }

    pub(crate) fn apply_rotation_step(&mut self, step: schedule::RotationStep) {
        if self.cluster().outdated().is_some() {
            return;
        }
        let command = match step {
            schedule::RotationStep::Stage(reason) => self.stage_epoch_command(reason),
            schedule::RotationStep::Activate(expected, readiness) => Command::ActivateEpoch {
                expected,
                readiness,
            },
            schedule::RotationStep::Retire(expected) => Command::RetireEpoch { expected },
            schedule::RotationStep::Wait { .. } => return,
        };
        self.rotation_steps.push((self.clock(), step));
        self.commit(command);
    }

    pub(crate) fn stage_epoch_command(&mut self, reason: RotationReason) -> Command {
        let expected = self.cluster().epochs().current();
        let secrets = EpochSecrets::random(&mut self.rng);
        let name = secrets.name(expected.incarnation, expected.number + 1);
        Command::StageEpoch {
            expected,
            next: NewEpoch { name, secrets },
            reason,
        }
    }

    /// Sends a proposal to the managers over a simulated TCP connection.
    pub(crate) fn propose(&mut self, from: usize, command: Command, continuation: Continuation) {
        let delay = self.conditions.sample_tcp_delay(300, &mut self.rng);
        let proposal = Box::new(Proposal {
            from,
            command,
            continuation,
        });
        self.schedule(delay, Event::Propose(proposal));
    }

    pub(crate) fn handle_proposal(
        &mut self,
        proposal: &Proposal,
    ) -> Result<CommandOutcome, ProposalError> {
        let reached = self.reachable_manager(proposal.from).is_some()
            && self.hosts[proposal.from].partition == 0
            && self.cluster().outdated().is_none();
        let Some(leader) = self.elect_leader().filter(|_| reached) else {
            return Err(ProposalError::Undecided);
        };
        let used_addresses = match (&proposal.command, &self.hosts[leader].machine) {
            (Command::LeaseBlock { network, .. }, Some(machine)) => machine
                .lookup()
                .address_use()
                .possibly_unleased(self.cluster(), *network),
            _ => BTreeSet::new(),
        };
        let observed = GossipObservations {
            used_addresses,
            ..GossipObservations::default()
        };
        let rejected = |error| Err(ProposalError::Rejected(Box::new(error)));
        let prepared = match prepare(self.cluster(), proposal.command.clone(), &observed) {
            Ok(prepared) => prepared,
            Err(unprepared) => {
                if unprepared.needs_rotation
                    && self.cluster().epochs().phase() == RotationPhase::Stable
                {
                    self.apply_rotation_step(schedule::RotationStep::Stage(
                        RotationReason::Operator,
                    ));
                }
                return rejected(unprepared.error);
            }
        };
        let commands = match prepared {
            PreparedCommand::AlreadyApplied(outcome) => return Ok(outcome),
            PreparedCommand::Write(commands) => commands,
        };
        let mut outcome = CommandOutcome::Done;
        let several = commands.len() > 1;
        for command in commands {
            if several && self.chance(self.conditions.loss / 10.0) {
                // Simulate a crash of the leader between two commands.
                self.kill(leader);
                return Err(ProposalError::Undecided);
            }
            outcome = match self.try_commit(command) {
                Ok(outcome) => outcome,
                Err(error) => return rejected(error),
            };
        }
        // Simulate the loss of the response.
        if self.chance(self.conditions.loss / 10.0) {
            return Err(ProposalError::Undecided);
        }
        Ok(outcome)
    }

    /// Starts a key rotation as an operator would, unless one is in progress.
    pub fn request_rotation(&mut self) {
        if self.cluster().epochs().phase() == RotationPhase::Stable {
            self.apply_rotation_step(schedule::RotationStep::Stage(RotationReason::Operator));
        }
    }

    /// Requests a key rotation and runs the simulation until the rotation has completed.
    /// A rotation that is already in progress completes first.
    pub fn rotate(&mut self) {
        let is_stable = |sim: &mut Self| sim.cluster().epochs().phase() == RotationPhase::Stable;
        assert!(is_stable(self) || self.run_until(seconds(600), ms(100), is_stable));
        let before = self.cluster().epochs().newest();
        self.request_rotation();
        let finished = self.run_until(seconds(600), ms(100), |sim| {
            let epochs = sim.cluster().epochs();
            epochs.phase() == RotationPhase::Stable && epochs.current().number > before
        });
        assert!(
            finished,
            "the rotation did not finish: {:?}",
            self.cluster().epochs().phase()
        );
    }

    /// Evicts a host. The host ignores the Raft log from then on, as if it tried to stay in the
    /// cluster.
    pub fn evict(&mut self, number: usize) {
        let clock = self.clock();
        let tokens = self
            .managers
            .cluster()
            .tokens()
            .regenerate(clock, &mut self.rng);
        self.hosts[number].ignores_log = true;
        let node = self.hosts[number].id;
        self.commit(Command::Evict { node, tokens });
    }
}
