//! The API's calls about endpoints, and the endpoints' names in DNS.

use std::{collections::BTreeMap, net::IpAddr, path::Path, sync::Arc};

use overlay_core::{
    dataplane::{
        desired::{LocalEndpoint, NetnsRef},
        endpoint_name::host_device_name,
    },
    endpoint::{attach, gateway, owned, row::EndpointFacts},
    network::ways::Ways,
    node,
};
use overlay_ebpf::abi::Vni;
use tokio::runtime::Handle;

use super::{Agent, Node, errors, exposed, gateways};
use crate::{
    api::{
        ApiError, Code,
        endpoint::{Endpoint, EndpointAttach, EndpointQuery, Netns},
    },
    daemon::{
        dns::ResolverPlace,
        docker::check_beside_engine,
        node::{AttachError, DetachError},
    },
    kernel::{netns, query_redirect},
};

impl Agent {
    pub(super) fn endpoints(&self, query: EndpointQuery) -> Result<Vec<Endpoint>, ApiError> {
        let running = self.running()?;
        let network = match &query.network {
            None => None,
            Some(name) => Some(vni(&running, name)?),
        };
        Ok(self.endpoints_of(&running, network, query.all))
    }

    /// The endpoints of this node, or with `all` those of every node, as far as this one knows
    /// them.
    pub(super) fn endpoints_of(
        &self,
        running: &Node,
        network: Option<Vni>,
        all: bool,
    ) -> Vec<Endpoint> {
        let is_meant = |vni: Vni| network.is_none_or(|network| network == vni);
        let locals = running.endpoints();
        let mut endpoints: Vec<_> = locals
            .iter()
            .filter(|endpoint| is_meant(endpoint.vni))
            .map(|endpoint| local(running, endpoint))
            .collect();
        if all {
            let view = running.view();
            let facts = running.look(|member| member.endpoint_facts(network));
            let mut owned: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (node, grant) in owned::grants(&view.rows) {
                owned
                    .entry((node, grant.network, grant.mac))
                    .or_default()
                    .push(grant.subnet);
            }
            for (node, endpoint) in running.everybody() {
                if node == view.node || !is_meant(endpoint.vni) {
                    continue;
                }
                let peer = view.peers.get(&node);
                let facts = facts.get(&(node, endpoint.vni, endpoint.mac));
                endpoints.push(Endpoint {
                    network: network_name(running, endpoint.vni),
                    vni: endpoint.vni,
                    name: endpoint.name.into(),
                    node: peer.map_or_else(|| node.to_string(), |peer| peer.name.to_string()),
                    local: false,
                    mac: endpoint.mac,
                    addresses: endpoint.ips.into_vec(),
                    netns: None,
                    interface: None,
                    labels: facts.map(EndpointFacts::labels).unwrap_or_default(),
                    gateway: gateway::is_of(&view, &node, endpoint.mac),
                    published: Vec::new(),
                    owns: owned
                        .remove(&(node, endpoint.vni, endpoint.mac))
                        .unwrap_or_default(),
                    problem: None,
                });
            }
        }
        endpoints
    }

    pub(super) async fn attach(&self, request: EndpointAttach) -> Result<Endpoint, ApiError> {
        let running = self.running_in_place().await?;
        let request = request.into_request()?;
        exposed::check_ports(&running, &request.exposed.ports, false)?;
        self.attach_container(&running, request).await
    }

    /// Attaches an endpoint with all that comes with it.
    pub(super) async fn attach_container(
        &self,
        running: &Arc<Node>,
        request: attach::Request,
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
        let new_gateway = self.open_gateway(running, &request.network).await?;
        let attached = self.attach_granted(running, request).await;
        if let (Err(_), Some(gateway)) = (&attached, &new_gateway) {
            self.take_gateway_back(running, gateway).await;
        }
        let endpoint = attached?;
        let mut answer = local(running, &endpoint);
        tell_aliases(running, &endpoint);
        self.update_names(running);
        if let Err(error) = self.give_resolver(&endpoint).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
            answer.problem = Some(error);
        }
        Ok(answer)
    }

    /// Attaches an endpoint if the managers grant it the subnets that it asks for.
    async fn attach_granted(
        &self,
        running: &Arc<Node>,
        request: attach::Request,
    ) -> Result<LocalEndpoint, ApiError> {
        let granting = match request.exposed.owns.is_empty() {
            true => None,
            false => Some(self.granting.lock().await),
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
        let running = self.running()?;
        let vni = vni(&running, &network)?;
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
        let running = self.running()?;
        let gateway = vni(&running, &network)
            .ok()
            .and_then(|vni| gateways::present(&running, vni));
        if let Some(gateway) = gateway.filter(|gateway| gateway.name == name) {
            return self.detach_host(&running, &gateway).await;
        }
        let detached = running.detach(&network, &name).await;
        let endpoint = detached.map_err(|error| match error {
            DetachError::Member(node::MemberDetachError::Endpoint(_)) => {
                ApiError::not_found(&error)
            }
            error => errors::host(&error),
        })?;
        if let Some(dns) = &self.dns {
            dns.detach(endpoint.vni, &endpoint.name).await;
            self.update_names(&running);
        }
        if !endpoint.exposed.owns.is_empty() && !running.is_abandoned() {
            // Another node may ask for them next.
            let _one = self.granting.lock().await;
            let _later = exposed::ask_for_grants(&running).await;
        }
        Ok(())
    }

    /// Opens the resolvers for endpoints that an earlier agent attached, and keeps the names equal
    /// to what gossip says.
    pub(super) fn follow_names(self: &Arc<Self>, running: &Arc<Node>) {
        let (agent, running) = (self.clone(), running.clone());
        running.clone().spawn(async move {
            for endpoint in running.endpoints() {
                tell_aliases(&running, &endpoint);
            }
            agent.update_names(&running);
            for endpoint in running.endpoints() {
                agent.adopt_name(&endpoint).await;
            }
            if agent.dns.is_some() {
                agent.keep_names(&running).await;
            }
        });
    }

    /// Opens the resolver of an endpoint that is there already.
    pub(super) async fn adopt_name(&self, endpoint: &LocalEndpoint) {
        if let Err(error) = self.give_resolver(endpoint).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
        }
    }

    /// Whether containers of a network get a resolver.
    pub(super) fn resolves_in(&self, vni: Vni) -> bool {
        let ways = self
            .running()
            .ok()
            .and_then(|running| Some(Ways::of(&running.view().networks.get(&vni)?.labels)));
        self.dns.is_some() && !ways.unwrap_or_default().without_dns
    }

    /// Opens the sockets of a container's resolver, in the container's namespace.
    async fn give_resolver(&self, endpoint: &LocalEndpoint) -> Result<(), String> {
        let Some(dns) = self.dns.clone().filter(|_| self.resolves_in(endpoint.vni)) else {
            // An earlier agent may have had one there.
            if let (NetnsRef::Path(path), Ok(netns)) =
                (&endpoint.netns, netns::Netns::open(&endpoint.netns))
                && is_of_docker(path)
            {
                let _absent = netns.run(async || query_redirect::believe_here()).await;
            }
            return Ok(());
        };
        let place = match &endpoint.netns {
            // The container has not started: its resolver comes with its interface.
            NetnsRef::Engine(_) => return Ok(()),
            NetnsRef::Host => return Ok(()),
            NetnsRef::Path(path) if is_of_docker(path) => ResolverPlace::BesideEngine,
            _ => ResolverPlace::Alone,
        };
        let endpoint = endpoint.clone();
        // Network namespaces belong to threads, and a future may move between threads.
        let given = tokio::task::spawn_blocking(move || {
            let attached = dns.attach(&endpoint.netns, endpoint.vni, &endpoint.name, place);
            Handle::current().block_on(attached)
        });
        match given.await {
            Ok(attached) => attached.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn keep_names(&self, running: &Node) {
        let mut told = running.outcomes();
        let mut reached = running.reached();
        loop {
            tokio::select! {
                changed = told.changed() => if changed.is_err() { return },
                // The endpoints of a node that is reached no longer are answered last.
                () = tokio::time::sleep(HEARD) => {
                    let now = running.reached();
                    if now == reached {
                        continue;
                    }
                    reached = now;
                }
            }
            let begun = std::time::Instant::now();
            self.update_names(running);
            // One look covers a burst of changes, the more of them the longer it takes.
            tokio::time::sleep(NAMES.min(begun.elapsed() * 20)).await;
        }
    }

    pub(super) fn update_names(&self, running: &Node) {
        if let Some(dns) = &self.dns {
            dns.update(running.names());
        }
    }

    /// Closes the resolvers of all containers.
    pub(super) async fn drop_names(&self) {
        let (Some(dns), Ok(running)) = (&self.dns, self.running()) else {
            return;
        };
        for endpoint in running.endpoints() {
            dns.detach(endpoint.vni, &endpoint.name).await;
        }
    }
}

fn tell_aliases(running: &Node, endpoint: &LocalEndpoint) {
    if !endpoint.exposed.aliases.is_empty() {
        running.set_aliases(endpoint.vni, &endpoint.name, &endpoint.exposed.aliases);
    }
}

/// Whether a Docker engine made the namespace, and serves DNS in it.
fn is_of_docker(netns: &Path) -> bool {
    ["/run/docker/netns", "/var/run/docker/netns"]
        .iter()
        .any(|directory| netns.starts_with(directory))
}

/// The time between two looks at which nodes are reached.
const HEARD: std::time::Duration = std::time::Duration::from_secs(1);

/// The longest time from a change to the next look at the names.
const NAMES: std::time::Duration = std::time::Duration::from_millis(100);

pub(super) fn attach_error(error: &AttachError) -> ApiError {
    let code = match error {
        AttachError::Member(node::MemberAttachError::Endpoint(error)) => return error.into(),
        AttachError::Lease { error, reason } => {
            let mut answer = errors::upstream(error);
            answer.message = format!(
                "{reason}; failed to lease an address block from the managers: {}",
                answer.message
            );
            return answer;
        }
        AttachError::Stopped => Code::Unavailable,
        AttachError::Slow { .. } => Code::Timeout,
        // An interface or a route of the container is in the way.
        AttachError::Kernel { .. } => Code::Conflict,
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

pub(super) fn local(running: &Node, endpoint: &LocalEndpoint) -> Endpoint {
    let view = running.view();
    let device = host_device_name(endpoint.vni, endpoint.mac);
    Endpoint {
        network: network_name(running, endpoint.vni),
        vni: endpoint.vni,
        name: endpoint.name.clone(),
        node: view
            .peers
            .get(&view.node)
            .map(|own| own.name.to_string())
            .unwrap_or_default(),
        local: true,
        mac: endpoint.mac,
        addresses: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
        netns: Netns::of(endpoint.netns.clone()),
        interface: Some(endpoint.interface.clone()),
        labels: endpoint.labels.clone(),
        gateway: endpoint.is_gateway(),
        published: endpoint.exposed.ports.clone(),
        owns: endpoint.exposed.owns.clone(),
        problem: running
            .problem_of(endpoint.vni, &device)
            .map(|why| why.to_string()),
    }
}

/// Refuses addresses that a container engine gives by itself.
pub(super) fn check_addresses(
    running: &Node,
    network: &str,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Result<(), ApiError> {
    let view = running.view();
    let mut networks = view.networks.values();
    let Some(network) = networks.find(|known| known.name.as_str() == network) else {
        return Ok(());
    };
    let mut addresses = addresses.into_iter();
    addresses.try_for_each(|address| check_beside_engine(network, address))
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
