//! API handlers that change the settings of a network, and that require encryption.

mod edit;
mod problems;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use overlay_api::{
    ApiError, Code,
    network_change::{
        ChangePhase, DelayedNode, NetworkChangePreview, NetworkChangeRequest, NetworkChangeStatus,
        RequireEncryption,
    },
};
use overlay_cluster::{
    encryption::EncryptionRequirement,
    id::NodeId,
    network::{
        connectivity::ConnectivityOptions,
        edit::{MIN_RELEASE, NetworkEdit},
        egress_default::EgressSetting,
        growth::is_subnet_label,
        networks::ClusterNetwork,
    },
    replicated::{error::LogCommandError, row_error::RowWriteError},
};
use overlay_control::member::CommandProposalError;
use overlay_endpoint::{gateway::is_gateway_of, growth, route};
use overlay_node::network_change::{ChangeRequest, ChangeState, Obstacle};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::text::name_list::{self, MAX_LISTED_NODES};

pub use self::edit::to_edit;
pub(crate) use self::problems::problems;
use super::{
    network_use::NetworkUse,
    route_conflicts::{check_routes, host_routes},
};
use crate::agent::cluster::{
    lookup::{find_network, not_found, visible_rows, wait_until_visible, write_rows},
    manager_access::{no_cluster_state, require_manager},
    nodes::find_node,
};

/// Maximum number of proposals for one request. The leader writes the same row in each phase.
const MAX_ATTEMPTS: u32 = 4;

pub struct NetworkChangeApi {
    pub runtime: Arc<NodeRuntime>,
}

impl NetworkChangeApi {
    pub(crate) async fn preview_network_change(
        &self,
        network: String,
        request: NetworkChangeRequest,
    ) -> Result<NetworkChangePreview, ApiError> {
        let state = self.read_state(&network)?;
        let edit = self.check_request(&state, &request)?;
        self.check_not_pod_network(&state, &edit, &request)?;
        let edited = edit.apply(&state.network);
        let edited = edited.map_err(|error| ApiError::bad_request(&error))?;
        let egress = EgressSetting::from_rows(&visible_rows(&self.runtime));
        let mut preview = NetworkChangePreview::default();
        preview.closed = self.closed_by(&state.network, &edited);
        preview.notes = edit::notes(&state.network, &edited, egress);
        Ok(preview)
    }

    pub(crate) async fn change_network(
        &self,
        network: String,
        request: NetworkChangeRequest,
    ) -> Result<NetworkChangeStatus, ApiError> {
        let preview = self.preview_network_change(network.clone(), request.clone());
        let closed = preview.await?.closed;
        if !(closed.is_empty() || request.force || request.dry_run) {
            let closed = name_list::abbreviate(&closed, MAX_LISTED_NODES);
            return Err(ApiError::new(
                Code::Conflict,
                format!("the change of network {network} would close {closed}"),
                "confirm the change with `--yes`, or with `force` in the API",
            ));
        }
        self.start_change(&network, &request).await
    }

    /// Starts a change without asking for confirmation, also for an orchestrator's network.
    pub async fn start_change(
        &self,
        network: &str,
        request: &NetworkChangeRequest,
    ) -> Result<NetworkChangeStatus, ApiError> {
        let runtime = &self.runtime;
        if request.encrypted == Some(false) && !request.dry_run {
            self.cancel_encryption(network).await?;
        }
        if !request.subnets_add.is_empty() {
            let edit = self.check_request(&self.read_state(network)?, request)?;
            let routes = host_routes().await?;
            (edit.added_subnets()).try_for_each(|it| check_routes(it.net(), &routes))?;
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut state = self.read_state(network)?;
            let change = ChangeRequest {
                edit: self.check_request(&state, request)?,
                cut_off: self.find_nodes(&request.cut_off)?,
                is_dry_run: request.dry_run,
            };
            let proposal = runtime.read(|machine| state.request(change, machine));
            let proposal = proposal.map_err(|error| ApiError::conflict(&error))?;
            if let Some(command) = proposal.command {
                let result = runtime.upstream.propose(command).await;
                let is_conflict = matches!(
                    result.as_ref().err().and_then(|it| it.command_error()),
                    Some(LogCommandError::Row(RowWriteError::Changed(_)))
                );
                if !is_conflict || attempts == MAX_ATTEMPTS {
                    result?;
                }
                let is_newer =
                    |it: &ChangeState| (&it.network, &it.change) != (&state.network, &state.change);
                wait_until_visible(runtime, || self.read_state(network).ok().filter(is_newer))
                    .await;
                if is_conflict {
                    continue;
                }
            }
            return Ok(match proposal.change {
                Some(change) => {
                    state.change = change;
                    self.describe(&state)
                }
                None => {
                    let mut status = NetworkChangeStatus::default();
                    let cut_off = runtime.read(|machine| state.still_cut_off(machine));
                    status.cut_off = state.names(&cut_off).map(ToString::to_string).collect();
                    status.dry_run = request.dry_run;
                    status
                }
            });
        }
    }

    /// Ends an encryption that is still in its check.
    pub async fn cancel_encryption(&self, network: &str) -> Result<(), ApiError> {
        if let Some(command) = self.read_state(network)?.cancellation() {
            self.runtime.upstream.propose(command).await?;
            let has_ended = |it: &ChangeState| it.cancellation().is_none();
            wait_until_visible(&self.runtime, || {
                self.read_state(network).ok().filter(has_ended)
            })
            .await;
        }
        Ok(())
    }

    pub fn network_change(&self, network: String) -> Result<NetworkChangeStatus, ApiError> {
        Ok(self.describe(&self.read_state(&network)?))
    }

    pub(crate) fn require_encryption(&self) -> Result<RequireEncryption, ApiError> {
        let setting = EncryptionRequirement::from_rows(&visible_rows(&self.runtime));
        Ok(RequireEncryption::new(setting.enabled))
    }

    pub(crate) async fn update_require_encryption(
        &self,
        update: RequireEncryption,
    ) -> Result<RequireEncryption, ApiError> {
        require_manager(&self.runtime)?;
        let enabled = update.enabled;
        if enabled {
            self.check_releases()?;
        }
        let write = EncryptionRequirement { enabled }.to_row_write(&visible_rows(&self.runtime));
        write_rows(&self.runtime, write, |it| it.view().rows.clone()).await?;
        Ok(update)
    }

    fn read_state(&self, network: &str) -> Result<ChangeState, ApiError> {
        let manager = require_manager(&self.runtime)?;
        let vni = find_network(&self.runtime, network)?.vni;
        let state = manager.with_log(|log| ChangeState::read(log?, vni));
        state.ok_or_else(|| not_found("network", network))
    }

    fn check_releases(&self) -> Result<(), ApiError> {
        let manager = require_manager(&self.runtime)?;
        let checked = manager.with_log(|log| Some(log?.check_min_release(MIN_RELEASE)));
        (checked.ok_or_else(no_cluster_state)?)
            .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))
    }

    fn check_request(
        &self,
        state: &ChangeState,
        request: &NetworkChangeRequest,
    ) -> Result<NetworkEdit, ApiError> {
        let edit = to_edit(&state.network, request)?;
        self.find_nodes(&request.cut_off)?;
        let is_too_late = state.change.is_encrypting() && state.cancellation().is_none();
        if request.encrypted == Some(false) && is_too_late {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "network {} is being encrypted, and encryption can never be turned off",
                    state.network.name
                ),
                "create another network for unencrypted traffic",
            ));
        }
        if !edit.is_empty() {
            self.check_releases()?;
            let manager = require_manager(&self.runtime)?;
            let checked =
                manager.with_log(|it| Some(growth::check_edit(it?, &state.network, &edit)));
            (checked.ok_or_else(no_cluster_state)?)
                .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error)))?;
            route::admission::check_edit(&visible_rows(&self.runtime), &state.network, &edit)
                .map_err(|error| ApiError::from(&LogCommandError::from(error)))?;
        }
        Ok(edit)
    }

    fn find_nodes(&self, names: &[String]) -> Result<BTreeSet<NodeId>, ApiError> {
        let nodes = names.iter().map(|name| find_node(&self.runtime, name));
        nodes.map(|node| Ok(node?.id)).collect()
    }

    /// Refuses a change that would contradict the settings in Kubernetes. Joining an encryption that
    /// those settings have started is allowed.
    fn check_not_pod_network(
        &self,
        state: &ChangeState,
        edit: &NetworkEdit,
        request: &NetworkChangeRequest,
    ) -> Result<(), ApiError> {
        let is_pod_network = self.runtime.read(|it| it.pod_network()) == Some(state.network.vni);
        let mut unmanaged = NetworkEdit {
            encrypts: edit.encrypts && !state.change.is_encrypting(),
            replicate: None,
            ..edit.clone()
        };
        (unmanaged.labels)
            .retain(|key, _| ConnectivityOptions::is_option_label(key) || is_subnet_label(key));
        match is_pod_network && !request.dry_run && !unmanaged.is_empty() {
            true => Err(ApiError::new(
                Code::Conflict,
                format!(
                    "network {} is the pod network, whose settings come from Kubernetes",
                    state.network.name
                ),
                "change `encrypted`, `mtu` or `subnets` with `helm upgrade`, or in the ConfigMap `overlay`",
            )),
            false => Ok(()),
        }
    }

    /// Lists the published ports and the attached hosts that need the gateways which `new` lacks.
    fn closed_by(&self, old: &ClusterNetwork, new: &ClusterNetwork) -> Vec<String> {
        let has_gateways =
            |it: &ClusterNetwork| ConnectivityOptions::from_labels(&it.labels).gateway;
        if !has_gateways(old) || has_gateways(new) {
            return Vec::new();
        }
        let unknown = NetworkUse::observe(&self.runtime, old.vni).unknown_nodes;
        let mut closed =
            self.runtime.read(|machine| {
                let (view, lookup) = (machine.view(), machine.lookup());
                let attributes = lookup.endpoint_attributes(Some(old.vni));
                let mut closed = Vec::new();
                for (node, peer) in &view.peers {
                    let endpoints = lookup.known_endpoints_of(*node);
                    for endpoint in endpoints.iter().filter(|it| it.vni == old.vni) {
                        if is_gateway_of(view, node, endpoint.mac) {
                            closed.push(format!("the attachment of host {}", peer.name));
                        }
                        let known = attributes.get(&(*node, old.vni, endpoint.mac));
                        let ports = known.into_iter().flat_map(|it| &it.ports);
                        closed.extend(ports.map(|port| {
                            format!("port {port} of {} on {}", endpoint.name, peer.name)
                        }));
                    }
                }
                closed
            });
        closed.sort();
        closed.dedup();
        closed.extend((unknown.iter()).map(|node| format!("any ports on {node}, which is down")));
        closed
    }

    fn describe(&self, state: &ChangeState) -> NetworkChangeStatus {
        let change = &state.change;
        let pending = self.runtime.read(|machine| state.pending_nodes(machine));
        let mut delayed = Vec::from_iter(&pending);
        // These nodes are about to fail the check.
        delayed.retain(|it| {
            !(change.phase == ChangePhase::Checking && matches!(it.obstacle, Obstacle::Blocked(_)))
        });
        delayed.sort_by_key(|it| {
            (
                it.obstacle != Obstacle::Down,
                it.obstacle == Obstacle::Unreported,
            )
        });
        let delayed = delayed.into_iter().take(MAX_LISTED_NODES).map(|node| {
            let mut delayed = DelayedNode::default();
            delayed.name = node.name.to_string();
            delayed.down = node.obstacle == Obstacle::Down;
            delayed.reason = node.obstacle.to_string();
            delayed
        });
        let mut status = NetworkChangeStatus::default();
        status.id = change.id.map(|id| id.to_string());
        status.phase = change.phase;
        status.encrypts = change.edit.encrypts;
        status.dry_run = change.is_dry_run;
        status.pending = pending.len();
        status.delayed = delayed.collect();
        status.cut_off = state
            .names(&change.cut_off)
            .map(ToString::to_string)
            .collect();
        status.failures.clone_from(&change.failures);
        status
    }
}
