//! Lists and changes the assignments with which the managers attach hosts to networks.

use std::sync::Arc;

use overlay_api::{ApiError, Code, Empty, host::AssignedHost};
use overlay_cluster::{
    names::{NodeName, SoftwareVersion},
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::row_error::check_min_release,
    rows::log::Rows,
};
use overlay_control::member::CommandProposalError;
use overlay_endpoint::{
    attach::{EndpointError, exposed::ExposureError},
    host::HostAssignment,
    owned,
    route::Route,
};
use overlay_gossip::record::is_dns_label;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};

use crate::agent::cluster::{
    lookup::{visible_networks, visible_rows, write_rows},
    nodes::find_node,
};
use crate::agent::route::changes::unknown_route;

/// The first release that follows the options that an assignment omits while they have their defaults.
const NEWER_OPTIONS_RELEASE: (u32, u32) = (0, 8);

/// Handles one API call about the assignments.
pub struct HostAssignmentApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl HostAssignmentApi {
    pub(crate) fn assigned_hosts(&self) -> Result<Vec<AssignedHost>, ApiError> {
        let (view, rows) = (self.runtime.view(), visible_rows(&self.runtime));
        let all = view.peers.iter().flat_map(|(id, member)| {
            HostAssignment::of_node(&rows, *id)
                .map(|it| AssignedHost::new(member.name.as_str(), it))
        });
        Ok(all.collect())
    }

    pub(crate) async fn assign_host(&self, request: AssignedHost) -> Result<Empty, ApiError> {
        let runtime = &self.runtime;
        let node = find_node(runtime, &request.node)?.id;
        let networks = visible_networks(runtime);
        let view = runtime.view();
        let member = view.peers.get(&node).ok_or_else(ApiError::not_member)?;
        check(
            &request,
            (&member.name, &member.contact.software),
            networks.values(),
            &visible_rows(runtime),
        )?;
        let write = request
            .into_assignment()
            .to_row_write(&visible_rows(runtime), node);
        write_rows(runtime, write, visible_rows).await?;
        Ok(Empty {})
    }

    pub(crate) async fn unassign_host(
        &self,
        node: String,
        network: String,
    ) -> Result<Empty, ApiError> {
        let runtime = &self.runtime;
        let node = find_node(runtime, &node)?.id;
        let write = HostAssignment::removal(&visible_rows(runtime), node, &network);
        write_rows(runtime, write, visible_rows).await?;
        Ok(Empty {})
    }
}

/// Checks everything that does not depend on the host's own state.
pub(crate) fn check<'a>(
    request: &AssignedHost,
    member: (&NodeName, &SoftwareVersion),
    networks: impl Iterator<Item = &'a ClusterNetwork> + Clone,
    rows: &Rows,
) -> Result<(), ApiError> {
    check_min_release([member], HostAssignment::MIN_RELEASE)
        .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))?;
    let has_router_options = request.no_snat || request.router_rank.is_some();
    if has_router_options
        || request.accept_routes.is_some()
        || request.forward_bridges
        || request.dns_search
    {
        check_min_release([member], NEWER_OPTIONS_RELEASE)
            .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))?;
    }
    let name = &request.network;
    let network = networks.clone().find(|it| it.name.as_str() == name);
    let network =
        network.ok_or_else(|| ApiError::not_found(&EndpointError::UnknownNetwork(name.clone())))?;
    if !ConnectivityOptions::from_labels(&network.labels).gateway {
        return Err(ApiError::conflict(&ExposureError::NoGateway(name.clone())));
    }
    if let Some(name) = request.name.as_ref().filter(|it| !is_dns_label(it, b"-")) {
        return Err(ApiError::bad_request(&EndpointError::InvalidName(
            name.clone(),
        )));
    }
    let mut routes = request.routes.iter();
    if let Some(route) = routes.find(|it| Route::by_name(rows, network.vni, it).is_none()) {
        return Err(unknown_route(name, route));
    }
    let mut subnets = Vec::from_iter(network.families());
    for &address in &request.addresses {
        let Some(position) = subnets.iter().position(|it| it.is_usable(address)) else {
            return Err(ApiError::new(
                Code::BadRequest,
                format!("the host cannot have the address {address} in network {name}"),
                "specify at most one usable address of each IP family in the network's subnets",
            ));
        };
        subnets.remove(position);
    }
    for &subnet in &request.owns {
        owned::check_subnet(subnet, networks.clone())
            .map_err(|error| ApiError::bad_request(&error))?;
    }
    Ok(())
}
