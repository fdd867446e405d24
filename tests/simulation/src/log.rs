//! Hosts propose, their managers elect a leader and decide, and all hear of it.

use std::{collections::BTreeSet, time::Duration};

use overlay_core::{
    cluster::id::{EpochName, NodeId},
    control::prepare::{GossipObservations, PreparedCommand, prepare},
    key::{
        epochs::{NewEpoch, RotationPhase, RotationReason},
        rotation::schedule,
        schedule::EpochSecrets,
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::ViewUpdateError,
    },
};
use rand::RngExt as _;

use crate::{
    managers::Unheard,
    weather::{ms, seconds},
    world::{Event, Proposal, Then, World},
};

/// The time between two looks of the managers at what is due.
pub(crate) const TICK: Duration = ms(200);
/// How long after its start a leader counts silent nodes as alive.
const UNHEARD: Duration = seconds(15);

impl World {
    /// An operator's command, which must be carried out.
    pub fn decide(&mut self, command: Command) -> CommandOutcome {
        let text = format!("{command:?}");
        let outcome = self.write(command);
        outcome.unwrap_or_else(|refusal| panic!("{text}: {refusal}"))
    }

    pub(crate) fn write(&mut self, command: Command) -> Result<CommandOutcome, LogCommandError> {
        let outcome = self.managers.decide(self.clock(), command);
        self.announce();
        outcome
    }

    /// All that are up hear of a change of the log soon.
    pub(crate) fn announce(&mut self) {
        for number in 0..self.hosts.len() {
            let id = self.hosts[number].id;
            if self.managers.state_of(&id).is_some() {
                let delay = self.weather.delay(&mut self.rng);
                self.push(delay, Event::CatchUp(number));
            }
            self.pull(number, Duration::ZERO);
        }
    }

    /// Lets an agent look at the log.
    pub fn pull_now(&mut self, number: usize) {
        self.pull(number, Duration::ZERO);
    }

    /// An agent looks at the log soon, unless it does already.
    pub(crate) fn pull(&mut self, number: usize, after: Duration) {
        let host = &mut self.hosts[number];
        if host.member.is_some() && !host.pulling && !host.deaf {
            host.pulling = true;
            let delay = host.log_delay + after;
            let delay = delay + self.weather.carry(300, &mut self.rng) * 2;
            self.push(delay, Event::Pull(number));
        }
    }

    /// A manager that this host reaches: itself if it is one, else any.
    pub(crate) fn manager_for(&mut self, number: usize) -> Option<NodeId> {
        let host = &self.hosts[number];
        if self.managers.state_of(&host.id).is_some() {
            return Some(host.id);
        }
        let managers = self.managers.all().filter_map(|id| self.number_of(id));
        let reached = managers.filter(|manager| {
            self.hosts[*manager].member.is_some() && self.reach(number, *manager)
        });
        let reached: Vec<_> = reached.collect();
        let any = (!reached.is_empty()).then(|| self.rng.random_range(0..reached.len()));
        any.map(|any| self.hosts[reached[any]].id)
    }

    pub(crate) fn see_log(&mut self, number: usize) {
        self.hosts[number].pulling = false;
        if self.hosts[number].deaf || self.hosts[number].member.is_none() {
            return;
        }
        let Some(manager) = self.manager_for(number) else {
            return self.pull(number, seconds(1));
        };
        let (now, id) = (self.now, self.hosts[number].id);
        let Some(member) = &mut self.hosts[number].member else {
            return;
        };
        let have = member.view().version;
        let Some(state) = self.managers.state_of(&manager) else {
            return;
        };
        let newest = self.managers.cluster().version();
        let seen = match state.view_update(&id, Some(have)) {
            Ok(update) => match member.update_view(update, now, &mut self.rng) {
                Err(ViewUpdateError::Gap { .. }) => {
                    let whole = state.view_update(&id, None).expect("it takes part");
                    member.update_view(whole, now, &mut self.rng).is_ok()
                }
                taken => taken.is_ok(),
            },
            Err(_) => {
                if state.version() >= have {
                    member.handle_removal(now, &mut self.rng);
                }
                true
            }
        };
        let lags = !seen || member.view().version < newest && member.view().peers.contains_key(&id);
        self.act(number);
        if lags {
            self.pull(number, ms(100));
        }
    }

    pub(crate) fn see_secrets(&mut self, number: usize, name: EpochName) {
        let manager = self.manager_for(number);
        let (now, id) = (self.now, self.hosts[number].id);
        let state = manager.and_then(|manager| self.managers.state_of(&manager));
        let secrets = state.and_then(|state| state.secrets(&id, name).ok().cloned());
        let host = &mut self.hosts[number];
        let Some(member) = &mut host.member else {
            return;
        };
        match secrets {
            Some(secrets) => {
                host.secrets.remove(&name);
                let taken = member.handle_secrets(name, secrets, now, &mut self.rng);
                taken.expect("the managers give the secrets that they name");
                self.act(number);
            }
            None if member.view().epochs.live.contains(&name) => {
                self.push(seconds(1), Event::Secrets(number, name));
            }
            None => {
                host.secrets.remove(&name);
            }
        }
    }

    /// Whether more than half of the managers reach each other, and who leads them.
    pub(crate) fn elect(&mut self) -> Option<usize> {
        let managers: Vec<usize> = {
            let roster = self.cluster().member_list().managers();
            roster.filter_map(|(id, _)| self.number_of(id)).collect()
        };
        let votes = |this: &Self| {
            let up = managers.iter().copied().filter(|number| {
                let host = &this.hosts[*number];
                host.member.is_some() && host.side == 0
            });
            up.collect::<Vec<_>>()
        };
        let up = votes(self);
        if up.len() * 2 <= managers.len() {
            return None;
        }
        let leads = self
            .managers
            .leader
            .and_then(|leader| self.number_of(&leader));
        if let Some(leader) = leads.filter(|leader| up.contains(leader)) {
            return Some(leader);
        }
        let next = up[self.rng.random_range(0..up.len())];
        let id = self.hosts[next].id;
        self.managers.catch_up(&id);
        self.managers.leader = Some(id);
        // Nodes report to the new leader anew.
        self.managers.digests.clear();
        Some(next)
    }

    pub(crate) fn tick(&mut self) {
        self.push(TICK, Event::Tick);
        let managers: BTreeSet<NodeId> = self
            .cluster()
            .member_list()
            .managers()
            .map(|(id, _)| *id)
            .collect();
        for id in &managers {
            let up = self.number_of(id).filter(|number| {
                let host = &self.hosts[*number];
                host.member.is_some() && host.side == 0
            });
            if up.is_some() {
                self.managers.catch_up(id);
            }
        }
        self.managers.tidy(|id| managers.contains(id));
        if let Some(leader) = self.elect()
            && let Some(step) = self.due_rotation(leader)
        {
            self.rotate_by(step);
        }
    }

    pub(crate) fn due_rotation(&self, leader: usize) -> Option<schedule::RotationStep> {
        let host = &self.hosts[leader];
        let member = host.member.as_ref()?;
        let heard = self.now.since(host.well_since) >= UNHEARD;
        let up = member.gossip().membership();
        let roster = self.cluster().member_list().iter();
        let present = roster.filter(|(_, member)| member.is_present());
        let live = present.filter(|(id, _)| !heard || **id == host.id || up.is_up(**id));
        let live = live.map(|(_, member)| member.index).collect();
        let step = schedule::next_step(&schedule::ScheduleInput {
            epochs: self.cluster().epochs(),
            now: self.cluster().now(self.clock()),
            live: &live,
            digests: &self.managers.digests,
        });
        (!matches!(step, schedule::RotationStep::Wait { .. })).then_some(step)
    }

    pub(crate) fn rotate_by(&mut self, step: schedule::RotationStep) {
        let command = match step {
            schedule::RotationStep::Stage(reason) => self.next_epoch(reason),
            schedule::RotationStep::Activate(expected, readiness) => Command::ActivateEpoch {
                expected,
                readiness,
            },
            schedule::RotationStep::Retire(expected) => Command::RetireEpoch { expected },
            schedule::RotationStep::Wait { .. } => return,
        };
        self.steps.push((self.clock(), step));
        self.decide(command);
    }

    pub(crate) fn next_epoch(&mut self, reason: RotationReason) -> Command {
        let expected = self.cluster().epochs().current();
        let secrets = EpochSecrets::random(&mut self.rng);
        let name = secrets.name(expected.incarnation, expected.number + 1);
        Command::StageEpoch {
            expected,
            next: NewEpoch { name, secrets },
            reason,
        }
    }

    /// Sends a proposal to the managers.
    pub(crate) fn propose(&mut self, from: usize, command: Command, then: Then) {
        let delay = self.weather.carry(300, &mut self.rng);
        let proposal = Box::new(Proposal {
            from,
            command,
            then,
        });
        self.push(delay, Event::Propose(proposal));
    }

    pub(crate) fn propose_now(&mut self, proposal: &Proposal) -> Result<CommandOutcome, Unheard> {
        let reached =
            self.manager_for(proposal.from).is_some() && self.hosts[proposal.from].side == 0;
        let Some(leader) = self.elect().filter(|_| reached) else {
            return Err(Unheard::Undecided);
        };
        let used = match (&proposal.command, &self.hosts[leader].member) {
            (Command::LeaseBlock { network, .. }, Some(member)) => member.used_addresses(*network),
            _ => BTreeSet::new(),
        };
        let heard = GossipObservations {
            used_addresses: used,
            live_nodes: None,
        };
        let refused = |refusal| Err(Unheard::Refused(Box::new(refusal)));
        let prepared = match prepare(self.cluster(), proposal.command.clone(), &heard) {
            Ok(prepared) => prepared,
            Err(unprepared) => {
                if unprepared.needs_rotation
                    && self.cluster().epochs().phase() == RotationPhase::Stable
                {
                    self.rotate_by(schedule::RotationStep::Stage(RotationReason::Operator));
                }
                return refused(unprepared.error);
            }
        };
        let commands = match prepared {
            PreparedCommand::AlreadyApplied(outcome) => return Ok(outcome),
            PreparedCommand::Write(commands) => commands,
        };
        let mut outcome = CommandOutcome::Done;
        let several = commands.len() > 1;
        for command in commands {
            if several && self.chance(self.weather.loss / 10.0) {
                // The leader dies between two commands.
                self.kill(leader);
                return Err(Unheard::Undecided);
            }
            outcome = match self.write(command) {
                Ok(outcome) => outcome,
                Err(refusal) => return refused(refusal),
            };
        }
        // The answer may not come back.
        if self.chance(self.weather.loss / 10.0) {
            return Err(Unheard::Undecided);
        }
        Ok(outcome)
    }

    /// Begins a rotation, as an operator does.
    pub fn request_rotation(&mut self) {
        if self.cluster().epochs().phase() == RotationPhase::Stable {
            self.rotate_by(schedule::RotationStep::Stage(RotationReason::Operator));
        }
    }

    /// One rotation from request to end.
    pub fn rotate(&mut self) {
        let before = self.cluster().epochs().newest();
        self.request_rotation();
        let ended = self.run_until(seconds(600), ms(100), |world| {
            let epochs = world.cluster().epochs();
            epochs.phase() == RotationPhase::Stable && epochs.current().number > before
        });
        assert!(
            ended,
            "a rotation ends: {:?}",
            self.cluster().epochs().phase()
        );
    }

    /// Puts a host out of the cluster that does all to stay.
    pub fn evict(&mut self, number: usize) {
        let clock = self.clock();
        let tokens = self
            .managers
            .cluster()
            .tokens()
            .regenerate(clock, &mut self.rng);
        self.hosts[number].deaf = true;
        let node = self.hosts[number].id;
        self.decide(Command::Evict { node, tokens });
    }
}
