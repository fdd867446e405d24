//! Decides the modes that the leader stores for the Kubernetes pod network. Every mode that an
//! administrator has stored takes precedence.

use overlay_cluster::{
    names::Labels,
    rows::log::{RowWrite, Rows},
};
use overlay_ebpf::abi::Vni;

use super::{
    PolicyMode,
    row::{PolicyWrite, is_automatic_mode, stored_mode},
};

/// Returns the write that ends the default audit mode, which applies while no mode is stored.
///
/// The mode is stored for all networks, because it must precede the pod network in the Raft log.
/// A leader that crashes in between then leaves no pod network without a mode.
pub fn enforce_by_default(rows: &Rows) -> RowWrite {
    let mut write = PolicyWrite::new(rows);
    if stored_mode(rows, None, None).is_none() {
        write.set_automatic_mode(None, PolicyMode::Enforce);
    }
    write.finish()
}

/// Returns the write that audits the network `pods` for the duration of a migration that starts
/// after [`enforce_by_default`]. No selector matches the pods of the former network, so enforcement
/// would cut them off.
pub fn audit_migration(rows: &Rows, pods: Vni, is_migrating: bool) -> RowWrite {
    let (mut write, pods) = (PolicyWrite::new(rows), Some(pods));
    let needs_audit = is_migrating && is_automatic_mode(rows, None, None);
    if needs_audit && stored_mode(rows, pods, None).is_none() {
        write.set_automatic_mode(pods, PolicyMode::Audit);
    } else if !needs_audit && is_automatic_mode(rows, pods, None) {
        write.set_mode(pods, None, None);
    }
    write.finish()
}

/// The label of a pod network that was created to replace another pod network.
pub const MIGRATION_LABEL: &str = "kubernetes.migration";

/// Whether the pod network with these labels was created to replace another pod network.
pub fn is_from_migration(labels: &Labels) -> bool {
    labels.get(MIGRATION_LABEL).is_some()
}

#[cfg(test)]
mod tests {
    use overlay_cluster::rows::log;

    use super::*;
    use crate::{row::StoredPolicies, testing::commit};

    fn pods() -> Vni {
        Vni::new(4096).unwrap()
    }

    /// Commits the leader's writes, and returns the mode of the pod network.
    fn sync(rows: &mut Rows, is_migrating: bool) -> PolicyMode {
        let write = enforce_by_default(rows);
        log::write(rows, 1, write, |_| true).unwrap();
        let write = audit_migration(rows, pods(), is_migrating);
        log::write(rows, 1, write, |_| true).unwrap();
        assert!(audit_migration(rows, pods(), is_migrating).rows.is_empty());
        let mut stored = StoredPolicies::default();
        stored.sync_with_rows(rows);
        stored.modes().of(pods(), Some("shop"))
    }

    #[test]
    fn migration_that_starts_after_the_installation_is_audited_until_it_ends() {
        let mut rows = Rows::new();
        assert_eq!(sync(&mut rows, false), PolicyMode::Enforce);
        assert_eq!(sync(&mut rows, true), PolicyMode::Audit);
        assert_eq!(sync(&mut rows, false), PolicyMode::Enforce);
    }

    #[test]
    fn migration_keeps_the_modes_of_an_administrator() {
        for network in [None, Some(pods())] {
            for mode in [PolicyMode::Enforce, PolicyMode::Audit] {
                let mut rows = Rows::new();
                sync(&mut rows, true);
                commit(&mut rows, |it| it.set_mode(network, None, Some(mode)));
                assert_eq!([true, false].map(|it| sync(&mut rows, it)), [mode; 2]);
            }
        }
    }
}
