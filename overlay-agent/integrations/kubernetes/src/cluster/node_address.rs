//! Chooses the addresses that this host advertises.
//!
//! With an external cloud controller, a Node has no address until that controller has run, and the
//! controller may need the pod network. The agent then starts with a provisional address from the
//! routing table, and changes to the Node's addresses when they appear.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::Result;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::{Api, api::ListParams};
use overlay_api::node::NodeUpdate;
use overlay_api_server::Backend as _;
use overlay_handlers::agent::node::host_addresses;
use overlay_node_runtime::api_errors as errors;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use overlay_storage::provisional_address;

use super::{leader_tasks::LeaderTasks, membership::Membership};
use crate::{
    api_request,
    kube_api::objects::{self, LocalKubernetesNode},
    problem_error, problem_warning,
};

impl Membership {
    /// Returns the addresses for a join request. Without any, the agent advertises its source
    /// address toward the manager, and proves its Node with an identity token.
    pub(crate) fn joining_addresses(&self, own: &LocalKubernetesNode) -> Result<Vec<IpAddr>> {
        let is_provisional = own.addresses.is_empty();
        provisional_address::set(&self.context.agent.directories().state, is_provisional)?;
        Ok(own.addresses.clone())
    }

    pub(crate) async fn first_manager_addresses(
        &self,
        own: &LocalKubernetesNode,
    ) -> Result<Vec<IpAddr>> {
        let addresses = self.joining_addresses(own)?;
        if !addresses.is_empty() {
            return Ok(addresses);
        }
        // Every Node has the IP family of the API server's address.
        let server = std::env::var("KUBERNETES_SERVICE_HOST").unwrap_or_default();
        let found = host_addresses::default_addresses().await;
        let candidates = found.map_err(|error| errors::internal(&error))?.iter();
        let chosen = candidates.min_by_key(|it| it.is_ipv6() != server.contains(':'));
        chosen.map(|it| vec![it]).ok_or_else(|| {
            problem_error(
                ProblemCode::KUBERNETES_NODE_ADDRESS_MISSING,
                format!(
                    "Kubernetes Node {} has no IP address, and this host has no default route",
                    self.context.node_name
                ),
            )
        })
    }

    /// Replaces a provisional address with the Node's addresses. This happens only once, so that a
    /// later `overlay node update --advertise` stays in effect.
    pub(crate) async fn adopt_node_addresses(&self, own: &LocalKubernetesNode) -> Result<()> {
        let state = &self.context.agent.directories().state;
        if own.addresses.is_empty() || !provisional_address::is_set(state) {
            return Ok(());
        }
        let advertised = BTreeSet::from_iter(self.context.agent.advertised_addresses());
        // A member in another site has the Node's address, so the member list must keep the placeholder.
        let has_placeholder =
            (self.context.agent.private_address()).is_some_and(|it| own.addresses.contains(&it));
        if !has_placeholder && advertised != BTreeSet::from_iter(own.addresses.clone()) {
            let update = NodeUpdate {
                advertise: own.addresses.clone(),
                ..NodeUpdate::default()
            };
            let updated = self
                .context
                .agent
                .api
                .update_node("self".into(), update)
                .await;
            updated.map_err(|error| {
                problem_warning(
                    ProblemCode::KUBERNETES_NODE_ADDRESS_MISSING,
                    format_args!(
                        "this node keeps its provisional address instead of the address of its \
                         Kubernetes Node ({}){REMEDY}if this persists, set kubelet's `--node-ip` \
                         option to an address of this host",
                        error.message
                    ),
                )
            })?;
        }
        Ok(provisional_address::set(state, false)?)
    }
}

impl LeaderTasks {
    /// Returns one sample address for each IP family that pods must have.
    pub(crate) async fn pod_families(&self, own: &LocalKubernetesNode) -> Result<Vec<IpAddr>> {
        if !own.families.is_empty() {
            return Ok(own.families.clone());
        }
        let subnets = self.list_service_subnets().await?;
        Ok(match subnets.is_empty() {
            true => self.context.agent.advertised_addresses(),
            false => subnets.iter().map(IpNet::addr).collect(),
        })
    }

    /// Returns the subnets of the ServiceCIDR objects, which an API server before 1.33 lacks.
    pub(crate) async fn list_service_subnets(&self) -> Result<Vec<IpNet>> {
        let ranges = Api::<ServiceCIDR>::all(self.context.client.clone());
        let ranges = api_request(ranges.list(&ListParams::default().match_any())).await?;
        let ranges = ranges.into_iter().flat_map(|it| it.items);
        Ok(ranges
            .filter_map(objects::service_subnets)
            .flatten()
            .collect())
    }
}
