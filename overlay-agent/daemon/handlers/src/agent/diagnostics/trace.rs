//! The API handler for a trace. It has the source's node send a probe, and collects the
//! observations of the nodes at both ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{OptionFuture, join_all};
use overlay_api::{
    ApiError, Code,
    flow::{Flow, FlowFilters},
    policy::{ExplainQuery, ExplainedPairs},
    service::Service,
    trace::{HopResult, Trace, TracePort, TraceProtocol, TraceRequest},
};
use overlay_cluster::id::NodeId;
use overlay_diagnostics::{
    lookup::Lookup,
    overview::{DiagnosticRequest, flows::flow_id},
    policy_report::explain::target_port,
    trace::{
        Evidence, Origin, ProbeOutcome, ProbeReport, Resolution, RouteReport, SourceReport, Target,
        TraceAction, TraceEnd, TraceStep, diagnose, name_hop, source_hop,
    },
};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::address::port::Protocol;
use overlay_service::backends::BackendState;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{
    MAX_NAME_LEN,
    trace_ends::{Source, TraceEnds, unknown_source},
};
use crate::agent::{
    cluster::lookup::find_network, policy::parties::contains, status::overview::OverviewClient,
};

const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the probe to appear among a node's flows, which it reads once a second.
const FLOW_TIMEOUT: Duration = Duration::from_millis(1800);
const FLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of nodes with backends on which flow monitoring is turned on.
const MAX_WATCHED_NODES: usize = 64;
/// The Service that resolves names for pods.
const CLUSTER_DNS: &str = "kube-system/kube-dns";

pub struct TraceApi {
    pub(in crate::agent) cluster: OverviewClient,
    pub(in crate::agent) runtime: Arc<NodeRuntime>,
}

impl TraceApi {
    pub(in crate::agent) async fn trace(&self, request: TraceRequest) -> Result<Trace, ApiError> {
        check_request(&request)?;
        let (ends, name) = (TraceEnds::new(&self.runtime), request.destination.as_str());
        let only = request
            .network
            .as_ref()
            .map(|it| find_network(&self.runtime, it));
        let sources = ends.sources(&request.source, only.transpose()?.map(|it| it.vni))?;
        let containers = BTreeSet::from_iter(sources.iter().map(|it| (&it.end.node, &it.end.name)));

        let (mut source, report) = self.choose_source(&ends, &sources, &request).await?;
        let describe = |source: &Source| {
            let network = source.network.name.as_str();
            source_hop(&source.end, network, containers.len(), &report)
        };
        let mut hops = vec![describe(&source)];
        if report.problem.is_some() {
            return Ok(Trace {
                reached: false,
                hops,
            });
        }
        let resolution = self
            .resolve(&ends, &source, name, report.has_resolver)
            .await?;
        let elsewhere = ends.other_network(&source, name);
        hops.push(name_hop(
            &source.end.name,
            name,
            &resolution,
            elsewhere.as_deref(),
        ));
        let address = match resolution {
            Resolution::Address => name.parse().ok(),
            Resolution::ClusterState(address) => address,
            Resolution::Dns(_, Lookup::Found(addresses)) => addresses.first().copied(),
            Resolution::Dns(..) | Resolution::LeftToHost => None,
        };
        let Some(address) = address else {
            return Ok(Trace {
                reached: false,
                hops,
            });
        };
        let same_family = source
            .addresses
            .iter()
            .find(|it| it.is_ipv4() == address.is_ipv4());
        source.end.address = same_family.copied().unwrap_or(source.end.address);
        hops[0] = describe(&source);

        let service = ends.destination(&source, &address.to_string()).service;
        let port = request
            .port
            .map_or_else(|| default_port(service.as_ref()), Ok)?;
        let external =
            (ends.parties).external_service(address, port.protocol.into(), port.number)?;
        let service = service.or(external.filter(|it| it.vni == source.network.vni));
        hops.extend(diagnose(
            &self.observe(&ends, &source, address, port, service).await?,
        ));
        let reached = hops.last().is_some_and(|it| it.result == HopResult::Passed);
        Ok(Trace { reached, hops })
    }

    /// Prefers a source that shares a network with the destination, and skips each gateway that
    /// exists only for containers.
    async fn choose_source(
        &self,
        ends: &TraceEnds<'_>,
        sources: &[Source],
        request: &TraceRequest,
    ) -> Result<(Source, SourceReport), ApiError> {
        let (sharing, others): (Vec<&Source>, Vec<&Source>) = sources.iter().partition(|it| {
            !ends
                .destination(it, &request.destination)
                .addresses
                .is_empty()
        });
        let mut outdated = None;
        for source in sharing.into_iter().chain(others) {
            match self
                .at_source::<SourceReport>(source, TraceAction::Describe)
                .await
            {
                Err(error) if source.is_host && error.code == Code::NotFound => {
                    outdated = outdated.or_else(|| ends.outdated_host(source));
                }
                report => return Ok((source.clone(), report?)),
            }
        }
        Err(outdated.unwrap_or_else(|| unknown_source(&request.source, request.network.is_some())))
    }

    /// Resolves `name` with the DNS server that the container would use, if there is one for it.
    async fn resolve(
        &self,
        ends: &TraceEnds<'_>,
        source: &Source,
        name: &str,
        has_resolver: bool,
    ) -> Result<Resolution, ApiError> {
        if name.parse::<IpAddr>().is_ok() {
            return Ok(Resolution::Address);
        }
        let known = ends.destination(source, name);
        let from_state = Resolution::ClusterState(reachable_address(source, &known.addresses));
        if source.is_host {
            return Ok(if known.addresses.is_empty() {
                Resolution::LeftToHost
            } else {
                from_state
            });
        }
        let lookup = |name: String, server| {
            self.at_source::<Lookup>(source, TraceAction::Resolve { name, server })
        };
        if has_resolver && !name.contains('/') {
            let lookup = lookup(name.to_owned(), None).await?;
            return Ok(Resolution::Dns("the container's resolver".into(), lookup));
        }
        let cluster_dns =
            reachable_address(source, &ends.destination(source, CLUSTER_DNS).addresses);
        let query = match known.service.as_ref().and_then(|it| it.kubernetes.as_ref()) {
            Some(it) => Some(format!("{}.{}.svc.cluster.local", it.name, it.namespace)),
            None => (known.addresses.is_empty() && name.contains('.')).then(|| name.to_owned()),
        };
        let Some((query, server)) = query.zip(cluster_dns) else {
            return Ok(from_state);
        };
        Ok(match lookup(query, Some(server)).await? {
            // The cluster may have another domain than `cluster.local`.
            Lookup::NotFound | Lookup::Failed(_) if known.service.is_some() => from_state,
            lookup => Resolution::Dns(format!("{CLUSTER_DNS} ({server})"), lookup),
        })
    }

    /// Sends the probe while the nodes count flows, and then collects their observations.
    async fn observe(
        &self,
        ends: &TraceEnds<'_>,
        source: &Source,
        address: IpAddr,
        port: TracePort,
        service: Option<Service>,
    ) -> Result<Evidence, ApiError> {
        let network = &source.network;
        let backends = service.iter().flat_map(|it| &it.backends);
        let watched = backends.filter_map(|it| ends.parties.node_named(&it.node));
        let watched = BTreeSet::from_iter(watched.chain(ends.target(network, address).1));
        let watched = watched
            .into_iter()
            .filter(|it| *it != source.node)
            .take(MAX_WATCHED_NODES);
        let filters = flow_filters(source, None);
        let watch = async |node| {
            (
                node,
                self.cluster.flows_on(node, filters.clone()).await.map(drop),
            )
        };
        let mut watching =
            BTreeMap::from_iter(join_all(watched.chain([source.node]).map(watch)).await);
        watching.get(&source.node).cloned().transpose()?;

        let probe = TraceAction::Probe { to: address, port };
        let ProbeReport { local, outcome } = self.at_source(source, probe).await?;
        let is_answered = matches!(outcome, ProbeOutcome::Answered { .. });
        let mut sent = None;
        if let Some(local) = local.filter(|_| service.is_some() || !is_answered) {
            let is_probe = |flow: &Flow| is_probe(flow, local, address, port);
            sent = self
                .wait_for_flow(source.node, flow_filters(source, Some(local)), is_probe)
                .await?;
        }

        // The host's routing table has the last word, whatever the overlay's routes select.
        let is_bypassing =
            source.is_host && local.is_some_and(|it| !source.addresses.contains(&it.ip()));
        let mut target_port = port;
        let (target, node) = match &service {
            None if is_bypassing && !contains(network, address) => (Target::Outside(address), None),
            None => ends.target(network, address),
            Some(service) => match backend(service, sent.as_ref(), address, port) {
                Some(backend) => {
                    target_port.number = backend.port();
                    ends.target(network, backend.ip())
                }
                None => (Target::NoBackend, None),
            },
        };
        let end = match &target {
            Target::Endpoint(end) => node.map(|node| (end, node)),
            _ => None,
        };
        let route = self.find_route(source, &target).await;
        let route = route.filter(|it| !is_bypassing || it.router() == Some(&source.end.node));
        let stays_outside = is_bypassing
            || source.addresses.contains(&address)
            || (route.is_none() && matches!(target, Target::Outside(_)));
        let origin = match (source.is_host, stays_outside) {
            (false, _) => Origin::Container,
            (true, false) => Origin::Host,
            (true, true) => Origin::HostOutsideNetwork,
        };
        let peer = end.map(|(end, _)| &end.node);
        let peer = peer.or_else(|| route.as_ref()?.router());
        let tunnel = peer
            .filter(|it| **it != source.end.node)
            .map(|node| self.at_source(source, TraceAction::Tunnel { node: node.clone() }));
        let missed = end.filter(|_| !is_answered);
        let sockets = missed
            .filter(|_| port.protocol != TraceProtocol::Icmp)
            .map(|(end, node)| {
                self.step(
                    node,
                    source,
                    end,
                    TraceAction::Sockets { port: target_port },
                )
            });
        let is_watched = missed.map(|(_, node)| watching.remove(&node));
        let received = missed.zip(is_watched).map(async |((_, node), is_watched)| {
            is_watched.unwrap_or_else(|| {
                Err(ApiError::unavailable(
                    "the backend's node did not watch for the probe",
                ))
            })?;
            match &sent {
                Some(sent) if node != source.node => self.find_received(source, node, sent).await,
                own => Ok(own.clone()),
            }
        });
        let (policy, tunnel, sockets, received) = tokio::join!(
            self.explain(ends, source, &target, target_port),
            OptionFuture::from(tunnel),
            OptionFuture::from(sockets),
            OptionFuture::from(received)
        );
        let is_flow_table_full = match (node, &received) {
            (Some(node), Some(Ok(None))) => {
                let lacking = if sent.is_some() { node } else { source.node };
                self.has_full_flow_table(source, lacking).await
            }
            _ => false,
        };
        Ok(Evidence {
            policy,
            source: source.end.clone(),
            origin,
            network: network.name.to_string(),
            is_encrypted: network.encrypted,
            port,
            target_port,
            service,
            target,
            outcome,
            sent,
            received,
            is_flow_table_full,
            route,
            tunnel,
            sockets,
        })
    }

    async fn explain(
        &self,
        ends: &TraceEnds<'_>,
        source: &Source,
        target: &Target,
        port: TracePort,
    ) -> Option<ExplainedPairs> {
        let to = match target {
            Target::Endpoint(end) => end.address,
            Target::Routed(it) | Target::Unassigned(it) | Target::Outside(it) => *it,
            Target::NoBackend => return None,
        };
        let query = ExplainQuery {
            source: source.end.address.to_string(),
            destination: to.to_string(),
            protocol: port.protocol.into(),
            port: port.number,
            network: None,
        };
        let mut names = Vec::<String>::new();
        if self.runtime.read(|it| it.policies().set().has_name_rules()) {
            // A node of release 0.7 rejects the step, and has no rules for names.
            let response = self.at_source(source, TraceAction::Names { to });
            names = response.await.unwrap_or_default();
        }
        let explained = (ends.parties).explain_named(&query, Some(source.network.vni), &names);
        explained.ok()?.results.pop()
    }

    /// A node of release 0.7 rejects the step, and has no routes.
    async fn find_route(&self, source: &Source, target: &Target) -> Option<RouteReport> {
        let (&Target::Outside(to) | &Target::Routed(to)) = target else {
            return None;
        };
        let report = self.at_source::<Option<RouteReport>>(source, TraceAction::Route { to });
        report.await.ok().flatten()
    }

    async fn has_full_flow_table(&self, source: &Source, node: NodeId) -> bool {
        let list = self.cluster.flows_on(node, flow_filters(source, None));
        list.await.is_ok_and(|it| it.missed_per_second > 0)
    }

    async fn find_received(
        &self,
        source: &Source,
        node: NodeId,
        sent: &Flow,
    ) -> Result<Option<Flow>, ApiError> {
        let filters = flow_filters(
            source,
            Some(SocketAddr::new(sent.client.address, sent.client.port)),
        );
        self.wait_for_flow(node, filters, |it| flow_id(it) == flow_id(sent))
            .await
    }

    async fn wait_for_flow(
        &self,
        node: NodeId,
        filters: FlowFilters,
        is_probe: impl Fn(&Flow) -> bool,
    ) -> Result<Option<Flow>, ApiError> {
        let deadline = Instant::now() + FLOW_TIMEOUT;
        loop {
            let is_last = Instant::now() >= deadline;
            let list = self.cluster.flows_on(node, filters.clone()).await?;
            let found = list.flows.into_iter().find(&is_probe);
            if found.is_some() || is_last {
                return Ok(found);
            }
            sleep(FLOW_POLL_INTERVAL).await;
        }
    }

    async fn at_source<T: DeserializeOwned>(
        &self,
        source: &Source,
        action: TraceAction,
    ) -> Result<T, ApiError> {
        self.step(source.node, source, &source.end, action).await
    }

    async fn step<T: DeserializeOwned>(
        &self,
        node: NodeId,
        source: &Source,
        end: &TraceEnd,
        action: TraceAction,
    ) -> Result<T, ApiError> {
        let step = TraceStep {
            network: source.network.name.to_string(),
            address: end.address,
            action,
        };
        self.cluster
            .query_node(node, DiagnosticRequest::Trace(step), STEP_TIMEOUT)
            .await
    }
}

fn check_request(request: &TraceRequest) -> Result<(), ApiError> {
    let is_invalid =
        |it: &String| it.is_empty() || it.len() > MAX_NAME_LEN || it.contains(char::is_control);
    let is_special = |it: IpAddr| it.is_unspecified() || it.is_multicast() || it.is_loopback();
    let message = if is_invalid(&request.source) || is_invalid(&request.destination) {
        "`source` and `destination` must each be a name or an IP address"
    } else if request.destination.parse().is_ok_and(is_special) {
        "a trace cannot go to a loopback, multicast or unspecified address"
    } else if request
        .port
        .is_some_and(|it| (it.number == 0) != (it.protocol == TraceProtocol::Icmp))
    {
        "ICMP has no `port` number, and the other protocols need one"
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(&message))
}

/// Returns the first of `addresses` in an IP family that the source has.
fn reachable_address(source: &Source, addresses: &[IpAddr]) -> Option<IpAddr> {
    let has_family = |it: &&IpAddr| {
        source
            .addresses
            .iter()
            .any(|own| own.is_ipv4() == it.is_ipv4())
    };
    addresses
        .iter()
        .find(has_family)
        .or(addresses.first())
        .copied()
}

fn default_port(service: Option<&Service>) -> Result<TracePort, ApiError> {
    let (protocol, number) = match service.map(|it| (it, &it.ports[..])) {
        None => (TraceProtocol::Icmp, 0),
        Some((_, [only])) if only.protocol == Protocol::Udp => {
            (TraceProtocol::Udp, only.port.get())
        }
        Some((_, [only])) => (TraceProtocol::Tcp, only.port.get()),
        Some((service, _)) => {
            let message = format!("service {} does not have exactly one port", service.name);
            return Err(ApiError::new(
                Code::BadRequest,
                message,
                "add the port to the destination, as in NAME:80",
            ));
        }
    };
    Ok(TracePort { protocol, number })
}

fn flow_filters(source: &Source, client: Option<SocketAddr>) -> FlowFilters {
    FlowFilters {
        source: vec![client.map_or(source.end.address, |it| it.ip()).to_string()],
        network: vec![source.network.name.to_string()],
        port: client.iter().map(SocketAddr::port).collect(),
        ..FlowFilters::default()
    }
}

fn is_probe(flow: &Flow, local: SocketAddr, to: IpAddr, port: TracePort) -> bool {
    let ends = match &flow.service {
        Some(service) => [
            (flow.client.address, service.client_port),
            (service.address, service.port),
        ],
        None => [&flow.client, &flow.server].map(|it| (it.address, it.port)),
    };
    flow.protocol == port.protocol.name()
        && ends.contains(&(local.ip(), local.port()))
        && ends.contains(&(to, port.number))
}

/// Returns the backend to which the service sent the probe. The flow does not show it if the
/// backend is the client itself or if kube-proxy chose it, but there may be only one candidate.
fn backend(
    service: &Service,
    flow: Option<&Flow>,
    address: IpAddr,
    port: TracePort,
) -> Option<SocketAddr> {
    if let Some(flow) = flow.filter(|it| it.server.address != address && it.service.is_some()) {
        return Some(SocketAddr::new(flow.server.address, flow.server.port));
    }
    let ready = Vec::from_iter(
        service
            .backends
            .iter()
            .filter(|it| it.state == BackendState::Ready),
    );
    let only = match (&ready[..], &service.backends[..]) {
        (&[only], _) | ([], [only]) => only,
        _ => return None,
    };
    let own = only
        .addresses
        .iter()
        .find(|it| it.is_ipv4() == address.is_ipv4())?;
    Some(SocketAddr::new(
        *own,
        target_port(service, port.protocol.into(), port.number)?,
    ))
}
