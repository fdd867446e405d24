//! Reads the state for a restore from etcd.

use overlay_api::{ApiError, Code, cluster::RestoreRequest};
use overlay_cluster::replicated::{
    state::LogState,
    store::{
        EtcdLocation,
        key::{ClusterKey, Recipient},
    },
    view::ClusterView,
};
use overlay_managers::etcd;

use crate::agent::cluster::store::store_error;

/// Reads the state to restore from etcd. `own` is this host's view, if it is in a cluster.
pub(crate) async fn read_state(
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
