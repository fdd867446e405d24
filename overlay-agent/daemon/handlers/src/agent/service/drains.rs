//! Turns requests to drain or activate a service's backends into row changes.

use overlay_api::{ApiError, Code, service::ServiceUpdate};
use overlay_cluster::rows::log::{RowWrite, Rows};
use overlay_endpoint::attach::to_dns_label;
use overlay_node_runtime::NodeRuntime;
use overlay_service::{
    backends::Backend,
    drain::{Drain, DrainKey, all_drains},
    row::ClusterService,
};

/// Maximum number of backends that an error lists.
const MAX_LISTED_BACKENDS: usize = 8;

/// Returns the row changes for the `drain` and `activate` fields of `update`.
pub(crate) fn drain_changes(
    runtime: &NodeRuntime,
    rows: &Rows,
    service: &ClusterService,
    update: &ServiceUpdate,
) -> Result<RowWrite, ApiError> {
    let mut write = RowWrite::default();
    let candidates = runtime.read(|machine| machine.backends().drain_candidates(service));
    for (names, is_drained) in [(&update.activate, false), (&update.drain, true)] {
        for name in names {
            let backend = find_backend(runtime, service, &candidates, name)?;
            let key = DrainKey {
                network: service.network,
                mac: backend.mac,
                service: service.name.clone(),
            };
            key.add_to_write(is_drained.then(|| Drain::of(backend)), rows, &mut write);
        }
    }
    Ok(write)
}

/// Returns the write that removes `service` and its drains.
pub(crate) fn removal_with_drains(rows: &Rows, service: &ClusterService) -> RowWrite {
    let mut write = service.to_row_removal(rows);
    for key in all_drains(rows).keys() {
        if (key.network, &key.service) == (service.network, &service.name) {
            key.add_to_write(None, rows, &mut write);
        }
    }
    write
}

/// Finds the backend whose endpoint name, container name or address is `name`.
fn find_backend<'a>(
    runtime: &NodeRuntime,
    service: &ClusterService,
    candidates: &'a [Backend],
    name: &str,
) -> Result<&'a Backend, ApiError> {
    let (address, label) = (name.parse().ok(), to_dns_label(name));
    let matches = |it: &&Backend| match address {
        Some(address) => it.addresses.contains(&address),
        None => !label.is_empty() && it.name.eq_ignore_ascii_case(&label),
    };
    match candidates.iter().filter(matches).collect::<Vec<_>>()[..] {
        [backend] => Ok(backend),
        [] => Err(ApiError::new(
            Code::NotFound,
            format!("service {} has no backend {name}", service.name),
            format!(
                "run `overlay service inspect --format table {}` to list the backends",
                service.name
            ),
        )),
        ref several => {
            let view = runtime.view();
            let listed = several.iter().take(MAX_LISTED_BACKENDS).filter_map(|it| {
                let node = &view.peers.get(&it.node)?.name;
                Some(format!("{} on {node}", it.addresses.first()?))
            });
            Err(ApiError::new(
                Code::Conflict,
                format!(
                    "service {} has {} backends named {name} ({})",
                    service.name,
                    several.len(),
                    listed.collect::<Vec<_>>().join(", ")
                ),
                "specify the backend by its address",
            ))
        }
    }
}
