//! Stores, lists and forgets the [`RetainedEncryption`] of removed Swarm networks.

use std::sync::Arc;

use overlay_api::{ApiError, Code, network_change::RetainedNetworks};
use overlay_cluster::network::{networks::ClusterNetwork, retained_encryption::RetainedEncryption};
use overlay_node_runtime::NodeRuntime;

use crate::agent::cluster::{
    lookup::{by_name, visible_rows, write_rows},
    manager_access::require_manager,
};

pub struct RetainedEncryptionApi {
    pub runtime: Arc<NodeRuntime>,
}

impl RetainedEncryptionApi {
    pub(crate) fn retained_encryption(&self) -> Result<RetainedNetworks, ApiError> {
        let mut retained = RetainedNetworks::default();
        let all = RetainedEncryption::all(&visible_rows(&self.runtime));
        retained.networks = all.into_keys().collect();
        Ok(retained)
    }

    pub(crate) async fn forget_encryption(&self, name: String) -> Result<(), ApiError> {
        let runtime = &self.runtime;
        require_manager(runtime)?;
        // The network's removal would store the row again.
        if by_name(runtime, &name).is_some_and(|it| needed_row(runtime, &it).is_some()) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("network {name} still exists, and its encryption cannot be turned off"),
                "remove its stack, and wait until `overlay network ls` no longer lists the network",
            ));
        }
        let rows = visible_rows(runtime);
        if RetainedEncryption::read(&rows, &name).is_none() {
            return Err(ApiError::new(
                Code::NotFound,
                format!("the cluster retains no encryption for network {name}"),
                "run `overlay network forget-encryption` without a name to list the networks",
            ));
        }
        let write = RetainedEncryption::change(&rows, &name, None);
        write_rows(runtime, write, visible_rows).await
    }
}

fn needed_row(runtime: &NodeRuntime, network: &ClusterNetwork) -> Option<RetainedEncryption> {
    let view = runtime.view();
    RetainedEncryption::of(&view.as_running(network), view.encryption(network.vni))
}

/// Stores the row that must outlive `network`, unless the Swarm controller has done so. Must precede
/// the network's removal.
pub(super) async fn retain(
    runtime: &NodeRuntime,
    network: &ClusterNetwork,
) -> Result<(), ApiError> {
    let (rows, name) = (visible_rows(runtime), network.name.as_str());
    let needed = needed_row(runtime, network);
    if needed.is_none() || RetainedEncryption::read(&rows, name).is_some() {
        return Ok(());
    }
    let write = RetainedEncryption::change(&rows, name, needed);
    write_rows(runtime, write, visible_rows).await
}
