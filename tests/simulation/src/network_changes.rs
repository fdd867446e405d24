//! Runs the changes of networks: the nodes store their views and report, and the leader drives.

use std::collections::BTreeSet;

use overlay_cluster::{encryption::EncryptionStage, network_change::NetworkChange};
use overlay_control::prepare::{GossipObservations, PreparedCommand, prepare};
use overlay_ebpf::abi::Vni;
use overlay_node::network_change::{
    ChangeDriver, ChangeRequest, ChangeState, InstalledNetworks, LocalChanges,
};

use crate::simulation::Simulation;

#[derive(Debug, Default)]
pub struct NetworkChanges {
    /// The driver, with the number and the generation of the host whose agent runs it.
    driver: (ChangeDriver, Option<(usize, u64)>),
    /// The hosts whose firewalls drop ESP.
    pub without_esp: BTreeSet<usize>,
}

impl Simulation {
    /// Sends `request` to the leader, as an operator would. Returns `false` without a leader.
    pub fn request_change(&mut self, network: Vni, request: ChangeRequest) -> bool {
        let leader = self.elect_leader();
        let Some(machine) = leader.and_then(|it| self.hosts[it].machine.as_ref()) else {
            return false;
        };
        let state = ChangeState::read(self.cluster(), network).expect("the network exists");
        let proposal = state.request(request, machine).expect("a valid request");
        if let Some(command) = proposal.command {
            self.commit(command);
        }
        true
    }

    pub fn network_change(&self, network: Vni) -> NetworkChange {
        NetworkChange::from_rows(self.cluster().rows(), network)
    }

    /// Returns the stage of a network in a host's kernel, or `None` if the host lacks the network.
    pub fn kernel_stage(&self, host: usize, network: Vni) -> Option<EncryptionStage> {
        let plan = self.hosts[host].kernel.plan.as_ref()?;
        let network = plan.networks.get(&network)?;
        Some(match (network.encrypted, network.mixed) {
            (false, false) => EncryptionStage::Off,
            (false, true) => EncryptionStage::Accepting,
            (true, true) => EncryptionStage::Sending,
            (true, false) => EncryptionStage::On,
        })
    }

    /// Whether the kernel of host `to` can decrypt the ESP of host `from`.
    pub fn carries_esp(&self, from: usize, to: usize) -> bool {
        let (sender, receiver) = (&self.hosts[from], &self.hosts[to]);
        let keys = (receiver.index).and_then(|it| sender.kernel.peers.get(&it)?.tx_keys());
        let is_filtered = [from, to]
            .iter()
            .any(|it| self.changes.without_esp.contains(it));
        let keys = keys.zip(sender.index).filter(|_| !is_filtered);
        keys.is_some_and(|(keys, index)| receiver.kernel.can_decrypt(index, &keys))
    }

    /// Writes the view of a running agent to its disk.
    pub fn store_view(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.save_state();
        if let (Some(machine), Some(view)) = (&mut host.machine, &host.disk.view) {
            LocalChanges(machine).handle_stored_view(view, self.now, &mut self.rng);
        }
        self.process_actions(number);
    }

    /// Like [`Self::kill`], but the disk keeps the view of the last [`Self::store_view`].
    pub fn kill_before_storing(&mut self, number: usize) {
        let stored = self.hosts[number].disk.view.clone();
        self.kill(number);
        self.hosts[number].disk.view = stored;
    }

    pub(crate) fn report_changes(&mut self) {
        for number in 0..self.hosts.len() {
            let has_work = self.hosts[number].machine.as_ref();
            if !has_work.is_some_and(LocalChanges::need_reports) {
                continue;
            }
            self.store_view(number);
            let networks = self.cluster().networks().iter().map(|it| it.vni);
            let stages = networks.filter_map(|it| Some((it, self.kernel_stage(number, it)?)));
            let installed = InstalledNetworks {
                attempt: self.hosts[number].applied_attempt,
                stages: stages.collect(),
                ..InstalledNetworks::default()
            };
            let replies = |other: &usize| {
                self.hosts[*other].machine.is_some()
                    && self.can_reach(number, *other)
                    && self.carries_esp(number, *other)
                    && self.carries_esp(*other, number)
            };
            let reached = (0..self.hosts.len()).filter(replies);
            let reached = BTreeSet::from_iter(reached.filter_map(|it| self.hosts[it].index));
            if let Some(machine) = &mut self.hosts[number].machine {
                LocalChanges(machine).report(&installed, |it| reached.contains(&it), self.now);
            }
            self.process_actions(number);
        }
    }

    pub(crate) fn drive_changes(&mut self, leader: usize) {
        let (host, log) = (&self.hosts[leader], self.managers.cluster());
        let Some(machine) = host.machine.as_ref().filter(|_| log.outdated().is_none()) else {
            return;
        };
        let agent = Some((leader, host.generation));
        if self.changes.driver.1 != agent {
            self.changes.driver = (ChangeDriver::default(), agent);
        }
        let work = ChangeDriver::find_work(log, machine.view());
        for command in self.changes.driver.0.advance(&work, machine, self.now) {
            let prepared = prepare(self.cluster(), command, &GossipObservations::default());
            let Ok(PreparedCommand::Write(commands)) = prepared else {
                panic!("the leader has refused its own command: {prepared:?}");
            };
            for command in commands {
                self.commit(command);
            }
        }
    }
}
