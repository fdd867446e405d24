//! API handlers that list, attach and detach endpoints.

use std::sync::Arc;

use overlay_api::{
    ApiError, Code,
    endpoint::{Endpoint, EndpointAttach, EndpointQuery},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach;
use overlay_kernel::namespaces::netns;
use overlay_node as node;
use overlay_node_runtime::{
    DetachError, NodeRuntime,
    api_errors::{self as errors, attach_error},
};

use super::{
    engine_range::check_addresses,
    exposed::{self, SubnetGrants},
    gateways::{self, Gateways},
    host_ports,
    listing::{list_endpoints, to_api_endpoint},
};
use crate::agent::{
    cluster::lookup,
    dns::resolvers::{Resolvers, publish_aliases},
    node::current_node::CurrentNode,
};

/// Attaches and detaches endpoints, together with their gateways, subnets and resolvers.
pub struct EndpointApi {
    pub(crate) current: Arc<CurrentNode>,
    pub(crate) gateways: Arc<Gateways>,
    pub(crate) grants: Arc<SubnetGrants>,
    pub(crate) resolvers: Arc<Resolvers>,
}

impl EndpointApi {
    pub(crate) fn endpoints(&self, query: EndpointQuery) -> Result<Vec<Endpoint>, ApiError> {
        let runtime = self.current.runtime()?;
        let network = match &query.network {
            None => None,
            Some(name) => Some(lookup::vni_by_name(&runtime, name)?),
        };
        Ok(list_endpoints(&runtime, network, query.all))
    }

    pub(crate) async fn attach(&self, request: EndpointAttach) -> Result<Endpoint, ApiError> {
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        let request = request.into_request()?;
        lookup::wait_for_network(&runtime, &request.network).await;
        host_ports::check(&runtime, &request.exposed.ports, false).await?;
        self.attach_container(&runtime, request).await
    }

    /// Attaches a container's endpoint and sets up its gateway, subnet grants, aliases and DNS
    /// resolver.
    pub async fn attach_container(
        &self,
        runtime: &Arc<NodeRuntime>,
        request: attach::EndpointRequest,
    ) -> Result<Endpoint, ApiError> {
        check_addresses(runtime, &request.network, request.addresses.iter().copied())?;
        let netns =
            netns::Netns::open(&request.netns).map_err(|error| ApiError::bad_request(&error))?;
        if netns::Netns::current().is_ok_and(|own| own.id() == netns.id()) {
            return Err(ApiError::new(
                Code::BadRequest,
                "`netns` is the host's own network namespace",
                "specify the network namespace of a container",
            ));
        }
        let new_gateway = self
            .gateways
            .ensure_gateway(runtime, &request.network)
            .await?;
        let attached = self.attach_with_grants(runtime, request).await;
        if let (Err(_), Some(gateway)) = (&attached, &new_gateway) {
            self.gateways.roll_back_gateway(runtime, gateway).await;
        }
        let endpoint = attached?;
        let mut response = to_api_endpoint(runtime, &endpoint);
        publish_aliases(runtime, &endpoint);
        self.resolvers.update_dns_names(runtime);
        if let Err(error) = self.resolvers.start_resolver(&endpoint).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
            response.problem = Some(error);
        }
        Ok(response)
    }

    /// Attaches an endpoint, and requests the managers' permission to route the endpoint's own
    /// subnets to it. Detaches the endpoint again if that request fails.
    async fn attach_with_grants(
        &self,
        runtime: &Arc<NodeRuntime>,
        request: attach::EndpointRequest,
    ) -> Result<LocalEndpoint, ApiError> {
        let granting = match request.exposed.owns.is_empty() {
            true => None,
            false => Some(self.grants.grant_lock.lock().await),
        };
        let network = request.network.clone();
        let attached = runtime.attach(request).await;
        let endpoint = attached.map_err(|error| attach_error(&error))?;
        if granting.is_some()
            && let Err(error) = exposed::sync_subnet_grants(runtime).await
        {
            let _rolled_back = runtime.detach(&network, &endpoint.name).await;
            return Err(error);
        }
        Ok(endpoint)
    }

    pub(crate) fn endpoint(&self, network: String, name: String) -> Result<Endpoint, ApiError> {
        let runtime = self.current.runtime()?;
        let vni = lookup::vni_by_name(&runtime, &network)?;
        let endpoints = runtime.endpoints();
        let found = endpoints
            .iter()
            .find(|endpoint| endpoint.vni == vni && endpoint.name == name);
        found
            .map(|found| to_api_endpoint(&runtime, found))
            .ok_or_else(|| {
                ApiError::new(
                    Code::NotFound,
                    format!("this node has no endpoint {name} in network {network}"),
                    "run `overlay endpoint ls` to list the endpoints",
                )
            })
    }

    pub(crate) async fn detach(&self, network: String, name: String) -> Result<(), ApiError> {
        let _delay = self.current.runtime_for_request().await?;
        self.detach_now(network, name).await
    }

    /// Like [`Self::detach`], but fails during a restart of the node. A caller that holds the node
    /// must not wait, because the restart waits for that caller.
    pub(crate) async fn detach_now(&self, network: String, name: String) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let gateway = lookup::vni_by_name(&runtime, &network)
            .ok()
            .and_then(|vni| gateways::find_any_gateway(&runtime, vni));
        if let Some(gateway) = gateway.filter(|gateway| gateway.name == name) {
            super::host_endpoints::check_unassigned(&runtime, gateway.vni)?;
            return self.gateways.detach_host(&runtime, &gateway).await;
        }
        let detached = runtime.detach(&network, &name).await;
        let endpoint = detached.map_err(|error| match error {
            DetachError::Machine(node::NodeDetachError::Endpoint(_)) => ApiError::not_found(&error),
            error => errors::internal(&error),
        })?;
        self.resolvers.close(endpoint.vni, &endpoint.name).await;
        self.resolvers.update_dns_names(&runtime);
        if !endpoint.exposed.owns.is_empty() && !runtime.has_lost_managers() {
            // Release the subnets before returning, because another node may request them next.
            let _guard = self.grants.grant_lock.lock().await;
            let _ignored = exposed::sync_subnet_grants(&runtime).await;
        }
        Ok(())
    }

    pub async fn detach_if_present(&self, vni: Vni, name: &str) -> Result<(), ApiError> {
        let network = lookup::network_name(&*self.current.runtime()?, vni);
        match self.detach_now(network, name.to_owned()).await {
            Err(error) if error.code == Code::NotFound => Ok(()),
            result => result,
        }
    }
}
