//! Restores and takeovers, with the plan that the agent executes.
//!
//! The recovering host must be a member in the recovered state. The other nodes follow it without a
//! rejoin, because the simulation has no TLS.

use overlay_cluster::{
    identity::Role,
    replicated::{
        command::Command,
        recovery::{Activation, Recovery, RecoverySource, RestoreCommit},
        state::LogState,
        view::ViewUpdate,
    },
};

use crate::{managers::Managers, simulation::Simulation};

impl Simulation {
    /// Restores a [snapshot](Managers::snapshot) on a host, as `overlay restore` does.
    pub fn restore(&mut self, host: usize, backup: &[u8]) {
        let state = LogState::decode(backup).expect("a snapshot");
        self.recover(host, RecoverySource::Backup, state);
    }

    /// Lets a host take over a [snapshot](Managers::snapshot), as a Kubernetes Node does.
    pub fn take_over(&mut self, host: usize, saved: &[u8]) {
        let state = LogState::decode(saved).expect("a snapshot");
        let head = state.cluster().expect("a cluster").version();
        self.recover(host, RecoverySource::Saved { head }, state);
    }

    /// Restarts the agent of a host as the only manager of `state`.
    fn recover(&mut self, number: usize, source: RecoverySource, state: LogState) {
        self.kill(number);
        let (host, clock) = (&self.hosts[number], self.clock());
        let id = host.id;
        let outdated = self.managers.state_of(&id).and_then(|it| it.outdated());
        let recovery = Recovery {
            source,
            state,
            host: host.applicant(number),
            view: host.disk.view.as_ref(),
            proven_incarnation: outdated.map(|it| it.incarnation),
        };
        let plan = recovery.plan(clock, &mut self.rng).expect("a plan");
        assert_eq!(
            Some(plan.view.peers[&id].index),
            host.index,
            "host {number} is not a member in the recovered state"
        );

        self.managers = Managers::recovered(id, plan.state);
        if let Activation::Commit(basis) = plan.activation {
            let commit = RestoreCommit::new(self.managers.cluster(), id, basis, &mut self.rng);
            self.commit(commit.command);
            for node in commit.former_managers {
                if let Some(record) = self.cluster().record_former_manager(&node) {
                    self.commit(record);
                }
                let role = Role::Worker;
                self.commit(Command::SetRole { node, role });
            }
        }
        let Ok(ViewUpdate::Full(mut view)) = self.cluster().view_update(&id, None) else {
            panic!("host {number} has no view");
        };
        view.inherit_irreversible(&plan.view);
        self.hosts[number].disk.view = Some(*view);
        self.start(number);
        self.notify_log_change();
    }
}
