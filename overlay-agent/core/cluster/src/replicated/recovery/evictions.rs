//! Repeats the evictions that the recovering host has seen and the recovered state lacks.

use rand::CryptoRng;

use super::{RecoverySource, apply, cluster};
use crate::{
    id::NodeId,
    replicated::{
        command::Command,
        error::LogCommandError,
        state::{ClusterState, LogState},
        view::ClusterView,
    },
};

/// Returns the nodes that must not be members after the recovery of `log`.
///
/// After a restore from etcd, these include all members that the newer `view` lacks, because a view
/// does not say why a node is gone.
pub(super) fn lost_by(
    log: &ClusterState,
    source: RecoverySource,
    view: Option<&ClusterView>,
) -> Vec<NodeId> {
    let Some(view) = view else {
        return Vec::new();
    };
    let is_reverted_etcd = source == RecoverySource::Etcd && log.version() < view.version;
    let members = log.peers().keys().copied();
    let departed = members.filter(|node| is_reverted_etcd && !view.peers.contains_key(node));
    departed.chain(view.evicted_nodes()).collect()
}

/// Records in the state from a backup that the later managers of `view` know the CA's key, so that
/// their eviction replaces the root.
pub(super) fn record_later_managers(
    state: &mut LogState,
    view: &ClusterView,
) -> Result<(), LogCommandError> {
    for (node, name) in cluster(state)?.later_managers(view) {
        let record = cluster(state)?.record_key_holder(&node, &name);
        apply(state, record)?;
    }
    Ok(())
}

/// Evicts those of `nodes` that `state` lists. The state must already have another manager.
pub(super) fn repeat(
    state: &mut LogState,
    nodes: &[NodeId],
    rng: &mut impl CryptoRng,
) -> Result<(), LogCommandError> {
    for node in nodes.iter().copied() {
        let log = cluster(state)?;
        if log.member_list().get(&node).is_none() {
            continue;
        }
        let tokens = log.tokens().regenerate(log.time(), rng);
        // The record makes the leader replace the root CA, whose key a manager knows.
        let record = log.record_former_manager(&node);
        for command in record.into_iter().chain([Command::Evict { node, tokens }]) {
            apply(state, command)?;
        }
    }
    Ok(())
}
