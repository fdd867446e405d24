//! Decides when the leader moves the change of a network to its next phase.
//!
//! The driver keeps only timers. A new leader continues from the cluster state and the nodes' reports.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{
    network::edit::NetworkEdit,
    network_change::{ChangePhase, NetworkChange},
    replicated::{
        command::Command,
        state::ClusterState,
        view::{ClusterView, ViewVersion},
    },
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::time::Instant;

use super::state::{ChangeState, Obstacle, PendingNode};
use crate::NodeMachine;

/// The timeout for finding the encrypted paths, while all nodes are up. It includes
/// the fallback to UDP.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The additional time for each member, because a node probes its new paths sequentially.
const CHECK_TIME_PER_MEMBER: Duration = Duration::from_millis(100);
/// How long a new leader waits for gossip, which shows the running nodes and their endpoints.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the nodes keep accepting cleartext after the last one has stopped sending it.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How long a failed check waits for the reports of the other nodes, so that it lists all obstacles.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum total length of the failures in a row, in bytes.
const MAX_FAILURES_LEN: usize = 1200;

#[derive(Debug, Default)]
pub struct ChangeDriver {
    timers: BTreeMap<Vni, Timers>,
}

/// The times at which this leader first observed the conditions of one phase.
#[derive(Debug)]
struct Timers {
    phase: (Option<ViewVersion>, ChangePhase),
    started: Instant,
    all_up: Option<Instant>,
    all_ready: Option<Instant>,
    blocked: Option<Instant>,
}

/// Returns for how long `condition` has held without interruption.
fn held_for(since: &mut Option<Instant>, condition: bool, now: Instant) -> Option<Duration> {
    *since = condition.then(|| since.unwrap_or(now));
    since.map(|it| now.since(it))
}

impl ChangeDriver {
    /// Returns the changes that need a leader. `view` is the manager's own view.
    pub fn find_work(log: &ClusterState, view: &ClusterView) -> Vec<ChangeState> {
        let networks = log.networks().iter().filter(|network| {
            NetworkChange::active(log.rows(), network.vni).is_some()
                || view.has_lost_encryption(network)
        });
        let states = networks.filter_map(|it| ChangeState::read(log, it.vni));
        states.collect()
    }

    /// Returns the commands that are due for the result of [`Self::find_work`].
    pub fn advance(
        &mut self,
        work: &[ChangeState],
        machine: &NodeMachine,
        now: Instant,
    ) -> Vec<Command> {
        let mut known = std::mem::take(&mut self.timers);
        let commands = work.iter().filter_map(|state| {
            let (vni, phase) = (state.network.vni, (state.change.id, state.change.phase));
            let timers = known.remove(&vni).filter(|it| it.phase == phase);
            let timers = self.timers.entry(vni).or_insert(timers.unwrap_or(Timers {
                phase,
                started: now,
                all_up: None,
                all_ready: None,
                blocked: None,
            }));
            if machine.view().has_lost_encryption(&state.network) && !state.change.is_encrypting() {
                return Some(resume(state, machine.view()));
            }
            let has_gossip =
                machine.remote().is_synced() || now.since(timers.started) >= GOSSIP_TIMEOUT;
            has_gossip.then(|| timers.next_command(state, machine, now))?
        });
        commands.collect()
    }
}

/// Repeats an encryption that a restore has lost. This manager has seen the check pass, and the other
/// nodes that have seen it no longer accept cleartext. A worker's word would not be enough.
fn resume(state: &ChangeState, view: &ClusterView) -> Command {
    let change = NetworkChange {
        id: Some(state.version),
        phase: ChangePhase::Sending,
        edit: only_encryption(true),
        ..NetworkChange::default()
    };
    let running = view.as_running(&state.network);
    state.command(&change, NetworkEdit::between(&state.network, &running))
}

fn only_encryption(encrypts: bool) -> NetworkEdit {
    NetworkEdit {
        encrypts,
        ..NetworkEdit::default()
    }
}

impl Timers {
    fn next_command(
        &mut self,
        state: &ChangeState,
        machine: &NodeMachine,
        now: Instant,
    ) -> Option<Command> {
        let (change, pending) = (&state.change, state.pending_nodes(machine));
        let ready_for = held_for(&mut self.all_ready, pending.is_empty(), now);
        let next = |phase| NetworkChange {
            phase,
            edit: only_encryption(change.edit.encrypts),
            ..change.clone()
        };
        let fail = |failures| NetworkChange {
            failures,
            ..next(ChangePhase::Failed)
        };
        let (next, edit) = match change.phase {
            ChangePhase::Checking if state.conflict.is_some() => {
                let failures = Vec::from_iter(state.conflict.clone());
                (fail(failures), NetworkEdit::default())
            }
            ChangePhase::Checking if ready_for.is_none() => {
                let members = machine.view().peers.len();
                let failed = self.failed_nodes(pending, change, members, now)?;
                (fail(describe(&failed)), NetworkEdit::default())
            }
            ChangePhase::Checking => match change.edit.apply(&state.network) {
                Err(error) => (fail(vec![error.to_string()]), NetworkEdit::default()),
                Ok(_) if change.is_dry_run => (next(ChangePhase::Done), NetworkEdit::default()),
                Ok(_) if !change.edit.encrypts => (next(ChangePhase::Done), change.edit.clone()),
                Ok(_) => {
                    let others = NetworkEdit {
                        encrypts: false,
                        ..change.edit.clone()
                    };
                    (next(ChangePhase::Sending), others)
                }
            },
            ChangePhase::Sending if ready_for >= Some(DRAIN_TIME) => {
                (next(ChangePhase::Enforcing), NetworkEdit::default())
            }
            ChangePhase::Enforcing if ready_for.is_some() => {
                (next(ChangePhase::Done), only_encryption(true))
            }
            _ => return None,
        };
        Some(state.command(&next, edit))
    }

    /// Returns the nodes that fail the check, or `None` while it can still pass.
    fn failed_nodes(
        &mut self,
        mut pending: Vec<PendingNode>,
        change: &NetworkChange,
        members: usize,
        now: Instant,
    ) -> Option<Vec<PendingNode>> {
        let is_down = |it: &PendingNode| it.obstacle == Obstacle::Down;
        let is_final = |it: &PendingNode| {
            matches!(it.obstacle, Obstacle::Blocked(_)) || (change.is_dry_run && is_down(it))
        };
        // Only an encryption waits indefinitely, because only it can be cancelled.
        let is_paused = change.edit.encrypts && pending.iter().any(is_down);
        let up_for = held_for(&mut self.all_up, !is_paused, now);
        let blocked_for = held_for(&mut self.blocked, pending.iter().any(is_final), now);
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        if blocked_for >= Some(REPORT_TIMEOUT) {
            // The other nodes only lack their paths to these.
            pending.retain(is_final);
            return Some(pending);
        }
        (up_for >= Some(CHECK_TIMEOUT + CHECK_TIME_PER_MEMBER * members)).then_some(pending)
    }
}

/// Returns one line for each node, as far as the row has room.
fn describe(failed: &[PendingNode]) -> Vec<String> {
    let mut room = MAX_FAILURES_LEN;
    let lines = failed
        .iter()
        .map(|PendingNode { name, obstacle }| match obstacle {
            Obstacle::Down => format!("{name}: {obstacle}; start it, or use `overlay node rm`"),
            _ => format!("{name}: {obstacle}"),
        });
    let lines = lines.map_while(|line| {
        // JSON needs a second byte for each of these characters.
        room = room.checked_sub(line.len() + line.matches(['"', '\\']).count())?;
        Some(line)
    });
    let mut lines = Vec::from_iter(lines);
    let omitted = Vec::from_iter(failed[lines.len()..].iter().map(|it| it.name.as_str()));
    if !omitted.is_empty() {
        let names = overlay_primitives::text::name_list::abbreviate(&omitted, 5);
        lines.push(format!("{names}: see `overlay status` there"));
    }
    lines
}
