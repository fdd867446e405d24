//! Reverts hosts to snapshots of their disks, and detects managers that are outdated afterwards.

use overlay_cluster::replicated::history::BranchId;

use crate::{host::Disk, managers::Managers, simulation::Simulation};

/// A copy of one host's disk.
pub struct DiskSnapshot {
    host: usize,
    disk: Disk,
    /// The log, if the host is the only manager. One of several managers gets it from the others.
    managers: Option<Managers>,
}

impl Simulation {
    pub fn snapshot_disk(&mut self, host: usize) -> DiskSnapshot {
        self.hosts[host].save_state();
        let is_sole_manager = self.managers.ids().eq([&self.hosts[host].id]);
        DiskSnapshot {
            host,
            disk: self.hosts[host].disk.clone(),
            managers: is_sole_manager.then(|| self.managers.clone()),
        }
    }

    /// Powers a host off and reverts its disk. The agent stays down until [`Self::start`].
    pub fn revert_disk(&mut self, snapshot: &DiskSnapshot) {
        self.lose_power(snapshot.host);
        self.hosts[snapshot.host].was_reverted = true;
        self.hosts[snapshot.host].disk = Disk {
            endpoints: Vec::new(),
            ..snapshot.disk.clone()
        };
        if let Some(managers) = &snapshot.managers {
            self.managers = managers.clone();
            self.managers.digests.clear();
            let branch = BranchId::random(&mut self.rng);
            let start = self.cluster().start_branch_command(branch);
            self.commit(start);
        }
    }

    /// Lets the leader examine the evidence of a host that has rejected a view update.
    pub(crate) fn examine_evidence(&mut self, host: usize) {
        let Some(view) = self.hosts[host]
            .machine
            .as_ref()
            .map(|it| it.view().clone())
        else {
            return;
        };
        for signed in view.signed_positions() {
            let log = self.cluster();
            let seen = signed.verify(log);
            if let Some(command) = seen.and_then(|it| log.mark_outdated_command(&view.node, it)) {
                self.commit(command);
            }
        }
        for notice in view
            .evicted_nodes()
            .filter_map(|it| view.eviction_notice(&it))
        {
            let lost = notice.lost_by(self.cluster(), self.cluster().time());
            if let Some(evicted) = lost.and_then(|it| self.host_by_id(&it)) {
                self.evict(evicted);
            }
        }
    }
}
