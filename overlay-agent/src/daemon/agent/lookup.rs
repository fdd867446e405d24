//! Looks up networks and rows in the cluster state that the running node has.

use std::collections::BTreeMap;

use overlay_core::{
    cluster::rows::log::Rows, control::member::CommandProposalError,
    network::networks::ClusterNetwork, replicated::row_error::check_releases,
};
use overlay_ebpf::abi::Vni;

use super::errors;
use crate::{
    api::{ApiError, Code},
    daemon::node::Node,
};

/// How long a manager that does not lead may take to get a change.
const SEEN: std::time::Duration = std::time::Duration::from_secs(5);

/// Waits until this node sees a change that it has made, because the next request builds on it. A manager that does not lead
/// may get the change a moment later; `None` if it does not.
pub(super) async fn seen<T>(running: &Node, look: impl Fn() -> Option<T>) -> Option<T> {
    let begun = std::time::Instant::now();
    loop {
        let _later = running.pull_view().await;
        let found = look();
        if found.is_some() || begun.elapsed() > SEEN {
            return found;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// All networks on a manager; on other nodes those that the node may host.
pub(super) fn known(running: &Node) -> BTreeMap<Vni, ClusterNetwork> {
    let all = running.manager.managers().and_then(|managers| {
        managers.with_log(|log| {
            let networks = log?.networks().iter();
            Some(
                networks
                    .map(|network| (network.vni, network.clone()))
                    .collect(),
            )
        })
    });
    all.unwrap_or_else(|| running.view().networks.clone())
}

/// One network of [`known`] by name, without copying the others.
pub(super) fn by_name(running: &Node, name: &str) -> Option<ClusterNetwork> {
    let is_named = |network: &&ClusterNetwork| network.name.as_str() == name;
    let in_log = running.manager.managers().and_then(|managers| {
        managers.with_log(|log| Some(log?.networks().iter().find(is_named).cloned()))
    });
    in_log.unwrap_or_else(|| running.view().networks.values().find(is_named).cloned())
}

/// The rows that this node may read: as a manager all.
pub(super) fn rows(running: &Node) -> Rows {
    let all = running.manager.managers();
    let all = all.and_then(|managers| managers.with_log(|log| Some(log?.rows().clone())));
    all.unwrap_or_else(|| running.view().rows.clone())
}

/// A leader of the release before could not read a command that writes rows.
pub(super) fn check_rows_are_read(running: &Node) -> Result<(), ApiError> {
    let view = running.view();
    let peers = view.peers.values();
    check_releases(peers.map(|peer| (&peer.name, &peer.contact.software)))
        .map_err(|refusal| errors::propose(&CommandProposalError::Log(refusal.into())))
}

/// A network by name, or else by VNI.
pub(super) fn find(running: &Node, wanted: &str) -> Result<ClusterNetwork, ApiError> {
    let mut known = known(running);
    let by_name = known
        .values()
        .find(|network| network.name.as_str() == wanted);
    let vni = by_name.map(|network| network.vni).or_else(|| {
        let vni = Vni::new(wanted.parse().ok()?).ok()?;
        known.contains_key(&vni).then_some(vni)
    });
    vni.and_then(|vni| known.remove(&vni)).ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            format!("network {wanted} does not exist"),
            "run `overlay network ls` to list the networks",
        )
    })
}

pub(super) fn network_name(running: &Node, vni: Vni) -> String {
    let view = running.view();
    let network = view.networks.get(&vni);
    network.map_or_else(|| vni.to_string(), |network| network.name.to_string())
}

pub(super) fn vni(running: &Node, wanted: &str) -> Result<Vni, ApiError> {
    let view = running.view();
    let found = view
        .networks
        .values()
        .find(|network| network.name.as_str() == wanted);
    found.map(|network| network.vni).ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            format!("network {wanted} does not exist or is not available on this node"),
            "run `overlay network ls` to list the networks",
        )
    })
}
