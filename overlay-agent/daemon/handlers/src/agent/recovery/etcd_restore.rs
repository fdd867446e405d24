//! The steps of a restore that concern etcd.

use overlay_api::{ApiError, Code, cluster::RestoreRequest};
use overlay_cluster::{
    id::NodeId,
    replicated::{
        command::Command,
        state::LogState,
        store::{
            EtcdLocation, StoreRow,
            key::{ClusterKey, Recipient},
        },
        view::ClusterView,
    },
};
use overlay_managers::etcd;

use super::{store::store_error, system::rng};

/// Reads the state to restore from etcd. `own` is this host's view, if it is in a cluster.
pub(super) async fn read_state(
    location: &EtcdLocation,
    request: &RestoreRequest,
    own: Option<&ClusterView>,
) -> Result<(LogState, Recipient), ApiError> {
    if !request.backup.0.is_empty() {
        return Err(ApiError::new(
            Code::BadRequest,
            "the request contains both a backup and an etcd store",
            "specify only one of them",
        ));
    }
    let key = request.key.expose().trim().parse::<ClusterKey>();
    let key = key.map_err(|error| ApiError::bad_request(&error))?;
    let state = etcd::read_state(location, &key)
        .await
        .map_err(store_error)?;
    let cluster = state.cluster().map(|log| log.id());
    if own.is_some_and(|own| Some(own.cluster) != cluster) {
        return Err(ApiError::new(
            Code::BadRequest,
            "the state in etcd belongs to another cluster than this host",
            "check `--store-prefix`, or leave this cluster first with `overlay leave --force`",
        ));
    }
    etcd::check_target(location, cluster)
        .await
        .map_err(store_error)?;
    Ok((state, key.recipient()))
}

/// Returns the members of `state` that the newer view `own` no longer contains. A view does not say
/// why a node is gone, so the restore evicts them all.
pub(super) fn departed_nodes(state: &LogState, own: &ClusterView) -> Vec<NodeId> {
    let log = state.cluster().filter(|log| log.version() < own.version);
    let members = log.into_iter().flat_map(|log| log.peers().keys());
    members
        .filter(|node| !own.peers.contains_key(*node))
        .copied()
        .collect()
}

/// Evicts those of `nodes` that `state` lists. The state must already have another manager.
pub(super) fn evict(state: &mut LogState, nodes: &[NodeId]) -> Result<(), ApiError> {
    let mut rng = rng()?;
    for node in nodes.iter().copied() {
        let log = state.cluster().ok_or_else(ApiError::not_member)?;
        if log.member_list().get(&node).is_none() {
            continue;
        }
        let at = log.time();
        let tokens = log.tokens().regenerate(at, &mut rng);
        // The record makes the leader replace the root CA, whose key a manager knows.
        let record = log.record_former_manager(&node);
        for command in record.into_iter().chain([Command::Evict { node, tokens }]) {
            state
                .apply(at, command)
                .map_err(|error| ApiError::conflict(&error))?;
        }
    }
    Ok(())
}

/// Makes `state` name the Raft log as its store, because every restore starts with that log.
pub(super) fn detach_from_etcd(state: &mut LogState) -> Result<(), ApiError> {
    let before = StoreRow::of(state);
    if let Some(log) = state.cluster().filter(|_| before.etcd.is_some()) {
        let row = StoreRow {
            moves: before.moves + 1,
            ..StoreRow::default()
        };
        let (at, command) = (log.time(), row.to_command(log.rows()));
        state
            .apply(at, command)
            .map_err(|error| ApiError::conflict(&error))?;
    }
    Ok(())
}
