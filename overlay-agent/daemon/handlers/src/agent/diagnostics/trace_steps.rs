//! Performs the steps of a trace that concern an endpoint of this node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use overlay_api::{
    ApiError, Code,
    status::{NetworkKind, Problem},
    trace::{TracePort, TraceProtocol},
};
use overlay_dataplane::{desired::LocalEndpoint, endpoint_name::host_device_name};
use overlay_diagnostics::{
    overview::visibility::Visibility,
    trace::{SocketReport, SourceReport, TraceAction, TraceStep, TunnelReport},
};
use overlay_dns as dns;
use overlay_kernel::namespaces::{interception::may_intercept, listeners::Listeners, netns::Netns};
use overlay_node::routers::Sender;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::{
    address::port::Protocol,
    diagnostic::{ProblemCode, Subject},
};
use overlay_syscalls::host_sockets;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{probes, to_value};
use crate::agent::{
    cluster::lookup::vni_by_name,
    dns::resolvers::Resolvers,
    paths::PathApi,
    policy::parties::{PartyResolver, contains},
    route::diagnostics::trace_route,
    status::StatusReporter,
};

/// Maximum number of steps that run at the same time. Most need a thread.
const MAX_CONCURRENT_STEPS: usize = 8;
/// Maximum number of sockets in a [`SocketReport`].
const MAX_SOCKETS: usize = 16;

pub struct TraceSteps {
    status: Arc<StatusReporter>,
    resolvers: Arc<Resolvers>,
    permits: Semaphore,
}

impl TraceSteps {
    pub fn new(status: Arc<StatusReporter>, resolvers: Arc<Resolvers>) -> Self {
        Self {
            status,
            resolvers,
            permits: Semaphore::new(MAX_CONCURRENT_STEPS),
        }
    }

    pub async fn run(
        &self,
        runtime: &Arc<NodeRuntime>,
        caller: &Visibility,
        step: TraceStep,
    ) -> Result<Value, ApiError> {
        let _permit = self.permits.acquire().await;
        let endpoint = find_endpoint(runtime, caller, &step)?;
        let addresses = Vec::from_iter(endpoint.addresses.iter().map(|it| it.0));
        match step.action {
            TraceAction::Describe => to_value(self.describe(runtime, &endpoint)),
            // A host's resolver and sockets also serve its other interfaces.
            TraceAction::Resolve { .. } | TraceAction::Sockets { .. } if endpoint.is_gateway() => {
                Err(ApiError::new(
                    Code::Forbidden,
                    format!(
                        "a trace neither resolves names nor lists sockets on the host {}",
                        endpoint.name
                    ),
                    "specify the destination by its address",
                ))
            }
            TraceAction::Resolve { name, server } => {
                if let Some(server) = server {
                    check_destination(runtime, caller, &endpoint, server)?;
                }
                let server =
                    server.map_or(dns::ADDRESS.into(), |it| (it, dns::ADDRESS.port()).into());
                let lookup = async move || probes::resolve(server, &name, &addresses).await;
                to_value(enter(&endpoint, lookup).await?)
            }
            TraceAction::Probe { to, port } => {
                check_destination(runtime, caller, &endpoint, to)?;
                let mut from = None;
                if endpoint.is_gateway() {
                    if caller.is_restricted() {
                        from = Some(overlay_source(runtime, &endpoint, to).await?);
                    }
                    check_host_network(runtime, caller, &endpoint, to)?;
                }
                to_value(enter(&endpoint, move || probes::probe(from, to, port)).await?)
            }
            TraceAction::Tunnel { node } => {
                let view = runtime.view();
                let is_encrypted = view
                    .networks
                    .get(&endpoint.vni)
                    .is_some_and(|it| it.encrypted);
                to_value(inspect_tunnel(runtime, &self.status, node, is_encrypted).await?)
            }
            TraceAction::Route { to } => {
                check_destination(runtime, caller, &endpoint, to)?;
                let sender = if endpoint.is_gateway() {
                    Sender::Host
                } else {
                    Sender::Endpoint(endpoint.vni, step.address)
                };
                let outcome = runtime.outcomes().borrow().clone();
                to_value(runtime.read(|it| trace_route(it, sender, to, &outcome.guest_subnets)))
            }
            TraceAction::Names { to } => {
                check_destination(runtime, caller, &endpoint, to)?;
                let server = (endpoint.vni, endpoint.mac, to);
                let names = runtime.denials.dns_names([server].into()).remove(&server);
                to_value(names.unwrap_or_default().live)
            }
            TraceAction::Sockets { port } => {
                let interface = endpoint.interface.clone();
                let inspect = async move || inspect_sockets(&interface, step.address, port);
                to_value(
                    enter(&endpoint, inspect)
                        .await?
                        .map_err(|it| errors::internal(&it))?,
                )
            }
        }
    }

    fn describe(&self, runtime: &NodeRuntime, endpoint: &LocalEndpoint) -> SourceReport {
        let device = host_device_name(endpoint.vni, endpoint.mac);
        let problem = runtime.endpoint_problem(endpoint.vni, &device);
        SourceReport {
            problem: problem.map(|it| (it.description().to_owned(), it.remedy().to_owned())),
            has_resolver: !endpoint.is_gateway() && self.resolvers.is_dns_enabled(endpoint.vni),
        }
    }
}

/// Finds the step's container or attached host. A hidden network yields the same error as a
/// missing endpoint.
fn find_endpoint(
    runtime: &NodeRuntime,
    caller: &Visibility,
    step: &TraceStep,
) -> Result<LocalEndpoint, ApiError> {
    let TraceStep {
        network, address, ..
    } = step;
    let vni = vni_by_name(runtime, network)
        .ok()
        .filter(|_| caller.shows_network(network));
    let found = runtime.read(|machine| {
        let mac = machine.lookup().endpoint_by_address(vni?, *address)?.mac;
        let endpoints = machine.endpoints();
        let is_attached = endpoints.host_options(vni?).is_some();
        endpoints
            .iter()
            .filter(|it| !it.is_gateway() || is_attached)
            .find(|it| Some(it.vni) == vni && it.mac == mac)
            .cloned()
    });
    found.ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            format!("{} knows no container with the address {address} in a network {network} that this node may see", runtime.view().own_name()),
            "check that the container is running, or run the command on a manager",
        )
    })
}

/// Keeps a worker from using another node's endpoint to reach anything outside the network.
fn check_destination(
    runtime: &NodeRuntime,
    caller: &Visibility,
    from: &LocalEndpoint,
    to: IpAddr,
) -> Result<(), ApiError> {
    let is_in_network = runtime
        .view()
        .networks
        .get(&from.vni)
        .is_some_and(|it| contains(it, to));
    let is_service = || {
        let (services, _) = PartyResolver::new(runtime).find_owners(&to.to_string());
        services.iter().any(|it| it.vni == from.vni)
    };
    if !caller.is_restricted() || is_in_network {
        return Ok(());
    }
    // A host may reach a service's address outside the network through its uplink.
    if from.is_gateway() {
        return Err(host_probe_forbidden(runtime, to));
    }
    if is_service() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Forbidden,
        format!(
            "a worker may not probe {to} from another node's container, because the address is outside the container's network"
        ),
        format!(
            "run the command on a manager or on {}",
            runtime.view().own_name()
        ),
    ))
}

/// Returns the overlay address from which the host reaches `to`. Fails if the probe would use
/// another interface. That includes the loopback interface, which a firewall usually trusts.
async fn overlay_source(
    runtime: &NodeRuntime,
    host: &LocalEndpoint,
    to: IpAddr,
) -> Result<IpAddr, ApiError> {
    let select = async move || {
        // Connecting a UDP socket sends no packet.
        let socket = probes::connect_udp(SocketAddr::new(to, 0)).await.ok()?;
        socket.local_addr().ok().map(|it| it.ip())
    };
    let source = enter(host, select).await?;
    source
        .filter(|it| *it != to && host.addresses.iter().any(|(own, _)| own == it))
        .ok_or_else(|| host_probe_forbidden(runtime, to))
}

fn host_probe_forbidden(runtime: &NodeRuntime, to: IpAddr) -> ApiError {
    ApiError::new(
        Code::Forbidden,
        format!(
            "a worker may not probe {to} from another host, because the probe would not stay in the host's network"
        ),
        format!(
            "run the command on a manager or on {}",
            runtime.view().own_name()
        ),
    )
}

/// Fails if the host reaches `to` through another of its networks, which the hops would not describe.
fn check_host_network(
    runtime: &NodeRuntime,
    caller: &Visibility,
    host: &LocalEndpoint,
    to: IpAddr,
) -> Result<(), ApiError> {
    let view = runtime.view();
    let outcome = runtime.outcomes().borrow().clone();
    let used = runtime.read(|machine| {
        let gateways = machine.endpoints().iter();
        let mut gateways = gateways.filter(|it| it.is_gateway() && !it.is_ingress_only());
        let connected = gateways.find(|it| {
            view.networks
                .get(&it.vni)
                .is_some_and(|network| contains(network, to))
        });
        let routed = machine.router_group_for(Sender::Host, to, &outcome.guest_subnets);
        routed
            .map(|it| it.vni)
            .or_else(|| connected.map(|it| it.vni))
    });
    let other = used.filter(|it| *it != host.vni);
    let Some(network) = other.and_then(|it| view.networks.get(&it)) else {
        return Ok(());
    };
    if caller.is_restricted() {
        return Err(host_probe_forbidden(runtime, to));
    }
    Err(ApiError::new(
        Code::Conflict,
        format!(
            "{} reaches {to} through network {}",
            host.name, network.name
        ),
        "trace from the host's endpoint in that network, and select it with `--network`",
    ))
}

async fn enter<T: Send + 'static, F: Future<Output = T>>(
    endpoint: &LocalEndpoint,
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<T, ApiError> {
    let failed = |error| {
        let message = format!(
            "cannot enter the container of endpoint {}: {error}",
            endpoint.name
        );
        ApiError::new(
            Code::Conflict,
            message,
            "check that the container is running",
        )
    };
    Netns::open(&endpoint.netns)
        .map_err(failed)?
        .run(work)
        .await
        .map_err(failed)
}

/// Probes the tunnel to the node named `node`, and reports its keys and its route.
pub async fn inspect_tunnel(
    runtime: &Arc<NodeRuntime>,
    status: &StatusReporter,
    node: String,
    is_encrypted: bool,
) -> Result<TunnelReport, ApiError> {
    let kind = if is_encrypted {
        NetworkKind::Encrypted
    } else {
        NetworkKind::Plain
    };
    let paths = PathApi {
        runtime: runtime.clone(),
    };
    let ping = paths.ping(node.clone()).await?;
    let peer = status.peer(&node)?;
    Ok(TunnelReport {
        epoch: peer.as_ref().and_then(|it| it.epoch),
        closed: peer.and_then(|it| it.closed).filter(|_| is_encrypted),
        route: ping.route,
        ping: ping.paths.into_iter().find(|it| it.network == kind),
        mtu_problem: find_mtu_problem(runtime, &node),
    })
}

/// Returns the problem of a path to `node` that is too narrow for the network's MTU.
pub fn find_mtu_problem(runtime: &NodeRuntime, node: &str) -> Option<Problem> {
    let (mut problems, subject) = (runtime.probing.problems().into_iter(), Subject::node(node));
    let found = problems
        .find(|it| it.code == ProblemCode::PATH_MTU_TOO_SMALL && it.subjects.contains(&subject));
    found.map(Problem::from)
}

/// Must run in the container's network namespace.
fn inspect_sockets(interface: &str, address: IpAddr, port: TracePort) -> io::Result<SocketReport> {
    let protocol = match port.protocol {
        TraceProtocol::Udp => Protocol::Udp,
        TraceProtocol::Tcp | TraceProtocol::Icmp => Protocol::Tcp,
    };
    let mut listeners = Listeners::open(interface)?;
    let sockets = host_sockets::list()?.into_iter();
    let sockets = sockets.filter(|it| it.protocol() == protocol && !it.is_connected);
    let others = sockets.map(|it| SocketAddr::new(it.address, it.port));
    let mut others = Vec::from_iter(others.filter(|it| it.ip() != *dns::ADDRESS.ip()));
    others.sort_by_key(|it| (it.port() != port.number, *it));
    others.dedup();
    others.truncate(MAX_SOCKETS);
    Ok(SocketReport {
        accepts: listeners.accepts(address, protocol, port.number)?,
        may_intercept: may_intercept(listeners.interface, &[address]),
        others,
    })
}
