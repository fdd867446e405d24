//! Passes a node's secrets to its successor when the node restarts within the agent's process.

use overlay_cluster::{
    id::EpochName, identity::unlock::DataKey, key::schedule::EpochSecrets,
    replicated::view::ViewVersion,
};

use crate::{ManagerStart, NodeRuntime};

/// The secrets of a stopped node. They exist only in memory, and are zeroized when dropped.
pub struct Handover {
    /// The key of the manager state, if that state was unlocked.
    data_key: Option<DataKey>,
    epoch_secrets: Vec<(EpochName, EpochSecrets)>,
    /// The version of the stopped node's view. The stored view is older if its last write failed.
    view_version: ViewVersion,
}

impl Handover {
    /// Returns the start that keeps an unlocked manager unlocked.
    pub fn manager_start(&self) -> ManagerStart {
        ManagerStart::Restarted(self.data_key.clone(), self.view_version)
    }

    /// Gives the epoch secrets to the new node, which then exchanges keys without fetching them.
    pub fn restore_secrets(&self, node: &NodeRuntime) {
        // An older view may still list an evicted node.
        if node.view().version < self.view_version {
            return;
        }
        for (name, secrets) in &self.epoch_secrets {
            let result = node.update(|machine, now, rng| {
                machine.handle_secrets(*name, secrets.clone(), now, rng)
            });
            if let Err(error) = result {
                tracing::warn!(%name, %error, "failed to reuse the secrets of an epoch; fetching them again");
            }
        }
    }
}

impl NodeRuntime {
    /// Like [`Self::stop`], but returns the secrets for the next start of the node.
    pub async fn stop_for_restart(&self) -> Handover {
        self.shutdown().await;
        let data_key = self.manager.stop_and_take_key().await;
        let epoch_secrets = self.read(|machine| {
            let all = machine.keys().rotation().secrets();
            Vec::from_iter(all.filter_map(|(name, secrets)| Some((name, secrets?.clone()))))
        });
        Handover {
            data_key,
            epoch_secrets,
            view_version: self.view().version,
        }
    }
}
