//! The API's calls about endpoints.

use std::sync::Arc;

use overlay_core::{dataplane::desired::LocalEndpoint, endpoint::attach, node};
use overlay_ebpf::abi::Vni;

use super::{
    current_node::CurrentNode,
    docker_range::check_addresses,
    endpoint_listing::{endpoints_of, local},
    errors::{self, attach_error},
    exposed::{self, SubnetGrants},
    gateways::{self, Gateways},
    lookup,
    resolvers::{Resolvers, publish_aliases},
};
use crate::{
    api::{
        ApiError, Code,
        endpoint::{Endpoint, EndpointAttach, EndpointQuery},
    },
    daemon::node::{DetachError, Node},
    kernel::netns,
};

/// Attaches and detaches endpoints, together with their gateways, subnets and resolvers.
pub struct EndpointApi {
    pub(super) current: Arc<CurrentNode>,
    pub(super) gateways: Arc<Gateways>,
    pub(super) grants: Arc<SubnetGrants>,
    pub(super) resolvers: Arc<Resolvers>,
}

impl EndpointApi {
    pub(super) fn endpoints(&self, query: EndpointQuery) -> Result<Vec<Endpoint>, ApiError> {
        let running = self.current.running()?;
        let network = match &query.network {
            None => None,
            Some(name) => Some(lookup::vni(&running, name)?),
        };
        Ok(endpoints_of(&running, network, query.all))
    }

    pub(super) async fn attach(&self, request: EndpointAttach) -> Result<Endpoint, ApiError> {
        let running = self.current.running_in_place().await?;
        let request = request.into_request()?;
        exposed::check_ports(&running, &request.exposed.ports, false)?;
        self.attach_container(&running, request).await
    }

    /// Attaches an endpoint with all that comes with it.
    pub(super) async fn attach_container(
        &self,
        running: &Arc<Node>,
        request: attach::EndpointRequest,
    ) -> Result<Endpoint, ApiError> {
        check_addresses(running, &request.network, request.addresses.iter().copied())?;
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
            .open_gateway(running, &request.network)
            .await?;
        let attached = self.attach_granted(running, request).await;
        if let (Err(_), Some(gateway)) = (&attached, &new_gateway) {
            self.gateways.take_gateway_back(running, gateway).await;
        }
        let endpoint = attached?;
        let mut answer = local(running, &endpoint);
        publish_aliases(running, &endpoint);
        self.resolvers.update_dns_names(running);
        if let Err(error) = self.resolvers.start_resolver(&endpoint).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
            answer.problem = Some(error);
        }
        Ok(answer)
    }

    /// Attaches an endpoint if the managers grant it the subnets that it asks for.
    async fn attach_granted(
        &self,
        running: &Arc<Node>,
        request: attach::EndpointRequest,
    ) -> Result<LocalEndpoint, ApiError> {
        let granting = match request.exposed.owns.is_empty() {
            true => None,
            false => Some(self.grants.lock().await),
        };
        let network = request.network.clone();
        let attached = running.attach(request).await;
        let endpoint = attached.map_err(|error| attach_error(&error))?;
        if granting.is_some()
            && let Err(error) = exposed::ask_for_grants(running).await
        {
            let _taken_back = running.detach(&network, &endpoint.name).await;
            return Err(error);
        }
        Ok(endpoint)
    }

    pub(super) fn endpoint(&self, network: String, name: String) -> Result<Endpoint, ApiError> {
        let running = self.current.running()?;
        let vni = lookup::vni(&running, &network)?;
        let endpoints = running.endpoints();
        let found = endpoints
            .iter()
            .find(|endpoint| endpoint.vni == vni && endpoint.name == name);
        found.map(|found| local(&running, found)).ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                format!("this node has no endpoint {name} in network {network}"),
                "run `overlay endpoint ls` to list the endpoints",
            )
        })
    }

    pub(super) async fn detach(&self, network: String, name: String) -> Result<(), ApiError> {
        let running = self.current.running()?;
        let gateway = lookup::vni(&running, &network)
            .ok()
            .and_then(|vni| gateways::present(&running, vni));
        if let Some(gateway) = gateway.filter(|gateway| gateway.name == name) {
            return self.gateways.detach_host(&running, &gateway).await;
        }
        let detached = running.detach(&network, &name).await;
        let endpoint = detached.map_err(|error| match error {
            DetachError::Member(node::NodeDetachError::Endpoint(_)) => ApiError::not_found(&error),
            error => errors::host(&error),
        })?;
        self.resolvers.close(endpoint.vni, &endpoint.name).await;
        self.resolvers.update_dns_names(&running);
        if !endpoint.exposed.owns.is_empty() && !running.is_abandoned() {
            // Another node may ask for them next.
            let _one = self.grants.lock().await;
            let _later = exposed::ask_for_grants(&running).await;
        }
        Ok(())
    }

    pub(in crate::daemon) async fn detach_for_engine(
        &self,
        vni: Vni,
        name: &str,
    ) -> Result<(), ApiError> {
        let network = lookup::network_name(&*self.current.running()?, vni);
        match self.detach(network, name.to_owned()).await {
            Err(error) if error.code == Code::NotFound => Ok(()),
            done => done,
        }
    }
}
