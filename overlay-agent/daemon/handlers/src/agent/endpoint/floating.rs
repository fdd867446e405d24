//! API handlers that list, create and remove floating addresses.

use std::sync::Arc;

use overlay_api::{
    ApiError, Code,
    floating::{FloatingAddress, FloatingAddressClaim, FloatingCreate},
};
use overlay_cluster::{
    network::{
        floating::{ClusterFloating, FloatingAttributes, all_floating},
        networks::ClusterNetwork,
    },
    replicated::{command::Command, row_error::RowWriteError},
};
use overlay_control::member::CommandProposalError;
use overlay_dataplane::routing::{FloatingClaim, floating_holders};
use overlay_endpoint::floating::admission;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_service::admission::allocate_addresses;

use super::engine_range::check_outside_engine_range;
use crate::agent::{
    cluster::{
        lookup::{find_network, visible_networks, visible_rows, wait_until_visible},
        manager_access::require_manager,
    },
    service::api::address_to_avoid,
};

/// Handles the API calls for floating addresses.
pub struct FloatingApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl FloatingApi {
    pub(crate) fn floating_addresses(&self) -> Result<Vec<FloatingAddress>, ApiError> {
        let (rows, networks) = (visible_rows(&self.runtime), visible_networks(&self.runtime));
        let claims = self.runtime.read(|it| it.lookup().floating_claims());
        let describe = |it: ClusterFloating| {
            let network = networks.get(&it.network)?;
            Some(self.describe(it, network, &claims))
        };
        let mut all: Vec<_> = all_floating(&rows).filter_map(describe).collect();
        all.sort_by(|a, b| (&a.name, &a.network).cmp(&(&b.name, &b.network)));
        Ok(all)
    }

    pub(crate) async fn create_floating_address(
        &self,
        request: FloatingCreate,
    ) -> Result<FloatingAddress, ApiError> {
        let runtime = &self.runtime;
        let manager = require_manager(runtime)?;
        let network = find_network(runtime, &request.network)?;
        for address in &request.addresses {
            check_outside_engine_range(&network, *address)?;
        }
        let mut floating = ClusterFloating {
            network: network.vni,
            name: admission::normalize_name(&request.name).map_err(|it| row_error(it.into()))?,
            attributes: FloatingAttributes {
                addresses: Vec::new(),
                endpoints: request.endpoints.into_iter().collect(),
                selector: request.selector,
            },
        };
        let mut used = runtime.read(|machine| machine.lookup().used_addresses(network.vni));
        for attempt in 1.. {
            let write = manager.with_log(|log| {
                let log = log.ok_or_else(ApiError::not_member)?;
                if ClusterFloating::by_name(log.rows(), network.vni, &floating.name).is_some() {
                    return Err(ApiError::new(
                        Code::Conflict,
                        format!(
                            "network {} already has a floating address named {}",
                            network.name, floating.name
                        ),
                        "choose another name, or remove it with `overlay floating rm`",
                    ));
                }
                let services = manager.service_index(log);
                let addresses =
                    allocate_addresses(log, &services, &network, &request.addresses, used.clone());
                floating.attributes.addresses =
                    addresses.map_err(|it| row_error(admission::floating_error(it)))?;
                Ok(floating.to_row_write(log.rows()))
            })?;
            let Err(error) = runtime.upstream.propose(Command::WriteRows(write)).await else {
                break;
            };
            used.insert(address_to_avoid(error, attempt, &request.addresses)?);
        }
        self.wait_until_applied(&floating, true).await;
        Ok(self.describe(floating, &network, &[]))
    }

    pub(crate) async fn remove_floating_address(
        &self,
        network: String,
        name: String,
    ) -> Result<(), ApiError> {
        require_manager(&self.runtime)?;
        let network = find_network(&self.runtime, &network)?;
        let rows = visible_rows(&self.runtime);
        let found = ClusterFloating::by_name(&rows, network.vni, &name.to_ascii_lowercase());
        let floating = found.ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                format!("network {} has no floating address {name}", network.name),
                "run `overlay floating ls` to list the floating addresses",
            )
        })?;
        let removal = Command::WriteRows(floating.to_row_removal(&rows));
        self.runtime.upstream.propose(removal).await?;
        self.wait_until_applied(&floating, false).await;
        Ok(())
    }

    /// Waits until this node's cluster state and kernel reflect a change. A timeout is not reported.
    async fn wait_until_applied(&self, floating: &ClusterFloating, should_exist: bool) {
        let is_visible = || {
            let rows = visible_rows(&self.runtime);
            let found = ClusterFloating::by_name(&rows, floating.network, &floating.name);
            (found.is_some() == should_exist).then_some(())
        };
        let _seen = wait_until_visible(&self.runtime, is_visible).await;
        self.runtime.wait_until_applied().await;
    }

    fn describe(
        &self,
        floating: ClusterFloating,
        network: &ClusterNetwork,
        claims: &[FloatingClaim],
    ) -> FloatingAddress {
        let attributes = floating.attributes;
        let own = claims.iter().copied();
        let own: Vec<_> = own
            .filter(|it| it.vni == network.vni && attributes.addresses.contains(&it.address))
            .collect();
        let claims = self.runtime.read(|machine| {
            let describe = |claim: &FloatingClaim| {
                let key = (claim.vni, claim.mac);
                let endpoint = match machine.remote().accepted().get(&claim.node, key) {
                    Some(remote) => remote.name.to_string(),
                    None => {
                        let mut local = machine.endpoints().iter();
                        local.find(|it| (it.vni, it.mac) == key)?.name.clone()
                    }
                };
                Some(FloatingAddressClaim {
                    address: claim.address,
                    endpoint,
                    node: machine.view().peers.get(&claim.node)?.name.to_string(),
                    holder: floating_holders(&own).any(|holder| holder == claim),
                })
            };
            own.iter().filter_map(describe).collect()
        });
        FloatingAddress {
            name: floating.name,
            network: network.name.to_string(),
            vni: network.vni,
            addresses: attributes.addresses,
            endpoints: attributes.endpoints.into_iter().collect(),
            selector: attributes.selector,
            multicast: network.replicate,
            claims,
        }
    }
}

fn row_error(error: RowWriteError) -> ApiError {
    errors::from_proposal(&CommandProposalError::Log(error.into()))
}
