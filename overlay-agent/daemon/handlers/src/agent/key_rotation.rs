//! API handlers for key status, key rotation and the rotation policy.

use std::{sync::Arc, time::Duration};

use overlay_api::{
    ApiError,
    keys::{ClusterKeys, KeysStatus, PeerKeys, Policy, PolicyRequest, RotationBegun},
};
use overlay_cluster::{key::epochs::RotationReason, replicated::command::Command};
use overlay_ebpf::abi::PeerIndex;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};

use super::cluster::manager_access::{no_cluster_state, require_manager};

/// Handles one API call about key epochs.
pub struct KeyApi {
    pub(super) runtime: Arc<NodeRuntime>,
}

impl KeyApi {
    pub(super) fn keys(&self) -> Result<KeysStatus, ApiError> {
        let runtime = &self.runtime;
        let status = runtime.status();
        let interval = status.epochs.policy.interval.as_secs();
        let name = |index| peer_name(runtime, index);
        let cluster = runtime
            .manager
            .cluster_manager()
            .and_then(|manager| manager.rotation_status())
            .map(|status| ClusterKeys::new(&status, interval, name));
        Ok(KeysStatus {
            cluster,
            peers: status
                .peers
                .iter()
                .map(|peer| PeerKeys::new(peer, name))
                .collect(),
        })
    }

    pub(super) async fn rotate_keys(&self) -> Result<RotationBegun, ApiError> {
        let runtime = &self.runtime;
        let manager = require_manager(runtime)?;
        let command = manager
            .stage_epoch_command(RotationReason::Operator)
            .map_err(|rejection| errors::from_proposal(&rejection))?;
        let Command::StageEpoch { next, .. } = &command else {
            return Err(ApiError::unavailable("cannot start a key rotation"));
        };
        let epoch = next.name.into();
        runtime.upstream.propose(command).await?;
        Ok(RotationBegun { epoch })
    }

    pub(super) async fn set_key_policy(&self, request: PolicyRequest) -> Result<Policy, ApiError> {
        let runtime = &self.runtime;
        let manager = require_manager(runtime)?;
        let policy = manager.with_log(|log| log.map(|log| *log.epochs().policy()));
        let mut policy = policy.ok_or_else(no_cluster_state)?;
        for (setting, requested) in [
            (&mut policy.interval, request.interval_seconds),
            (&mut policy.deadline, request.deadline_seconds),
            (&mut policy.grace, request.grace_seconds),
        ] {
            *setting = requested.map_or(*setting, Duration::from_secs);
        }
        // The urgent rotation that follows an eviction must not be slower than a regular rotation.
        policy.urgent_deadline = policy.urgent_deadline.min(policy.deadline);
        policy.urgent_grace = policy.urgent_grace.min(policy.grace);
        policy
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
        runtime
            .upstream
            .propose(Command::SetRotationPolicy(policy))
            .await?;
        Ok(Policy {
            interval_seconds: policy.interval.as_secs(),
            deadline_seconds: policy.deadline.as_secs(),
            grace_seconds: policy.grace.as_secs(),
        })
    }
}

/// Returns the name of the node with this peer index, or `node <index>` if the index is unknown.
pub(super) fn peer_name(runtime: &NodeRuntime, index: PeerIndex) -> String {
    let view = runtime.view();
    let peer = view.member_at(index).map(|(_, peer)| peer);
    peer.map_or_else(|| format!("node {index}"), |peer| peer.name.to_string())
}
