//! Looks up networks and rows (extensible key-value entries) in the running node's copy of the
//! cluster state.

use std::{collections::BTreeMap, time::Duration};

use overlay_api::{ApiError, Code};
use overlay_cluster::{
    network::networks::ClusterNetwork,
    replicated::command::Command,
    rows::log::{RowWrite, Rows},
};
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::NodeRuntime;

/// Maximum time to wait for a committed change to reach this node.
const REPLICATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Polls `check` until a change that this node proposed is visible locally, so that the client's
/// next request can rely on the change. A Raft follower may apply it later than the leader.
///
/// Returns `None` after [`REPLICATION_TIMEOUT`].
pub(crate) async fn wait_until_visible<T>(
    runtime: &NodeRuntime,
    check: impl Fn() -> Option<T>,
) -> Option<T> {
    let started = tokio::time::Instant::now();
    loop {
        let _ignored = runtime.pull_view().await;
        let found = check();
        if found.is_some() || started.elapsed() > REPLICATION_TIMEOUT {
            return found;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// Commits `write`, and waits until the rows that `read` returns contain it. A timeout of the wait is
/// not reported.
pub async fn write_rows(
    runtime: &NodeRuntime,
    write: RowWrite,
    read: fn(&NodeRuntime) -> Rows,
) -> Result<(), ApiError> {
    let written = write.rows.clone();
    runtime.upstream.propose(Command::WriteRows(write)).await?;
    let is_visible = || {
        let rows = read(runtime);
        let is_written = written.iter().all(|(key, row)| {
            rows.get(key).map(|it| &it.fields) == row.as_ref().map(|(_, fields)| fields)
        });
        is_written.then_some(())
    };
    let _seen = wait_until_visible(runtime, is_visible).await;
    Ok(())
}

/// Returns all networks on a manager. On a worker, returns the networks that this node may host.
pub fn visible_networks(runtime: &NodeRuntime) -> BTreeMap<Vni, ClusterNetwork> {
    let all = runtime.manager.cluster_manager().and_then(|manager| {
        manager.with_log(|log| {
            let networks = log?.networks().iter();
            Some(
                networks
                    .map(|network| (network.vni, network.clone()))
                    .collect(),
            )
        })
    });
    all.unwrap_or_else(|| runtime.view().networks.clone())
}

/// Looks up a network among [`visible_networks`], without cloning the other networks.
fn find_visible(
    runtime: &NodeRuntime,
    is_match: impl Fn(&&ClusterNetwork) -> bool,
) -> Option<ClusterNetwork> {
    let in_log = runtime.manager.cluster_manager().and_then(|manager| {
        manager.with_log(|log| Some(log?.networks().iter().find(&is_match).cloned()))
    });
    in_log.unwrap_or_else(|| runtime.view().networks.values().find(&is_match).cloned())
}

pub fn by_name(runtime: &NodeRuntime, name: &str) -> Option<ClusterNetwork> {
    find_visible(runtime, |network| network.name.as_str() == name)
}

/// Returns the rows (extensible key-value entries) of the cluster state: all rows on a manager, and
/// only those in the node's cluster view on a worker.
pub fn visible_rows(runtime: &NodeRuntime) -> Rows {
    let all = runtime.manager.cluster_manager();
    let all = all.and_then(|manager| manager.with_log(|log| Some(log?.rows().clone())));
    all.unwrap_or_else(|| runtime.view().rows.clone())
}

/// Finds a network by name or, if no name matches, by VNI.
pub(crate) fn find_network(
    runtime: &NodeRuntime,
    name_or_vni: &str,
) -> Result<ClusterNetwork, ApiError> {
    let by_vni = || {
        let vni = Vni::new(name_or_vni.parse().ok()?).ok()?;
        find_visible(runtime, |network| network.vni == vni)
    };
    by_name(runtime, name_or_vni)
        .or_else(by_vni)
        .ok_or_else(|| not_found("network", name_or_vni))
}

pub(crate) fn not_found(kind: &str, name: &str) -> ApiError {
    let remedy = format!("run `overlay {kind} ls` to list the {kind}s");
    ApiError::new(
        Code::NotFound,
        format!("{kind} {name} does not exist"),
        remedy,
    )
}

pub fn network_name(runtime: &NodeRuntime, vni: Vni) -> String {
    let view = runtime.view();
    let network = view.networks.get(&vni);
    network.map_or_else(|| vni.to_string(), |network| network.name.to_string())
}

/// Waits briefly for a network that another node may have just created. The caller's lookup reports
/// a network that is still missing.
pub(crate) async fn wait_for_network(runtime: &NodeRuntime, name: &str) {
    /// The limit keeps the error for a misspelled name quick.
    const TIMEOUT: Duration = Duration::from_secs(1);
    let mut views = runtime.subscribe_views();
    let known = views.wait_for(|view| view.networks.values().any(|it| it.name.as_str() == name));
    drop(tokio::time::timeout(TIMEOUT, known).await);
}

pub(crate) fn vni_by_name(runtime: &NodeRuntime, name: &str) -> Result<Vni, ApiError> {
    let view = runtime.view();
    let found = view
        .networks
        .values()
        .find(|network| network.name.as_str() == name);
    found.map(|network| network.vni).ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            format!("network {name} does not exist or is not available on this node"),
            "run `overlay network ls` to list the networks",
        )
    })
}
