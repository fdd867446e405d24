//! API handlers for the overview and the flow list, which query every node in the cluster.
//!
//! On each node, [`sampler`] measures the host while requests keep arriving, and [`report`] builds
//! responses from the samples.

mod report;
mod sampler;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_cluster::{id::NodeId, network::egress_default::EgressSetting};
use overlay_control::handler::Caller;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::visible,
};
use serde::de::DeserializeOwned;

use self::report::check_filters;
pub(crate) use self::{report::OverviewResponder, sampler::OverviewSampler};
use overlay_api::{
    ApiError, Code,
    flow::{FlowFilters, Flows},
    load,
    node::{Node as ListedNode, NodeStatus},
    overview::{Host, HostReport, Link, NetworkNames, Overview, OverviewQuery},
    status::Problem,
};
use overlay_diagnostics::overview::{
    self as rules, DiagnosticRequest, FlowList, MAX_LIST_ITEMS, OverviewRequest, flows,
    visibility::Visibility,
};
use overlay_node_runtime::{NodeRuntime, OverviewError, status::overview_fanout::QUERY_TIMEOUT};

use crate::agent::{
    cluster::{lookup, nodes},
    node::current_node::CurrentNode,
    status,
};

/// Sends an overview request to every node, and merges the responses.
#[derive(Clone)]
pub struct OverviewClient {
    pub(crate) current: Arc<CurrentNode>,
    pub(crate) responder: Arc<OverviewResponder>,
}

impl OverviewClient {
    pub(crate) async fn overview(&self, query: OverviewQuery) -> Result<Overview, ApiError> {
        let runtime = self.current.runtime()?;
        let view = runtime.view();
        let limit = rules::list_limit(view.peers.len());
        let mut peers = view.peers.iter();
        let focus = peers.find(|(_, peer)| query.focus.as_deref() == Some(peer.name.as_str()));
        let (own, focus) = (view.node, focus.map(|(node, _)| *node));
        let request = |node: &NodeId| OverviewRequest::Report {
            traffic: query.traffic,
            max_items: match [Some(own), focus].contains(&Some(*node)) {
                true => MAX_LIST_ITEMS,
                false => limit,
            },
        };
        let responses = self
            .query_all_nodes::<HostReport>(&runtime, query.live, |node| Some(request(node)))
            .await?;
        let is_absent = |it: &Result<_, _>| matches!(it, Err(OverviewError::ConnectionRefused));
        let absent = responses.iter().filter(|(_, response)| is_absent(response));
        let absent: BTreeSet<_> = absent.map(|(node, _)| node.name.to_string()).collect();
        let silent = responses.iter().filter(|(_, response)| response.is_err());
        let silent: BTreeSet<_> = silent.map(|(node, _)| node.name.to_string()).collect();
        // The overview reports each silent host itself.
        let repeats_silence = |problem: &Problem| {
            problem.code == ProblemCode::NODE_UNREACHABLE
                && problem.subjects.iter().all(|it| silent.contains(&it.name))
        };
        let now = overlay_environment::clock::now();
        let hosts = responses.into_iter().map(|(node, mut response)| {
            if let Ok(report) = &mut response {
                report.problems.retain(|it| !repeats_silence(it));
            }
            let traffic = response.iter_mut().filter_map(|it| it.traffic.as_mut());
            let links = traffic.flat_map(|traffic| &mut traffic.links);
            links
                .filter(|link| absent.contains(&link.peer))
                .for_each(adjust_for_stopped_agent);
            Host {
                last_seen: match response {
                    Ok(_) => Some(now),
                    Err(_) => runtime.overview.last_seen(&node.id).map(Into::into),
                },
                silence: response
                    .as_ref()
                    .err()
                    .map(|error| query_problem(&runtime, &node, error)),
                report: response.ok(),
                name: node.name.to_string(),
                role: node.role,
                availability: node.availability,
                status: node.status,
                software: node.software,
                address: node.control.ip(),
                labels: node.labels,
            }
        });
        let hosts: Vec<Host> = hosts.collect();
        let view = runtime.view();
        Ok(Overview {
            node: view.own_name(),
            time: now,
            epoch: status::epoch_status(&view),
            networks: network_names(&runtime),
            bottleneck: load::find_bottleneck(&hosts).map(|host| host.name.clone()),
            hosts,
        })
    }

    pub(crate) async fn flows(&self, filters: FlowFilters) -> Result<Flows, ApiError> {
        let runtime = self.current.runtime()?;
        let limit = rules::flow_limit(runtime.view().peers.len());
        let request = OverviewRequest::Flows {
            filters: Box::new(filters.clone()),
            max_items: limit,
        };
        check_filters(&filters)?;
        let mut responses = self
            .query_all_nodes::<FlowList>(&runtime, false, |_| Some(request.clone()))
            .await?;
        let (mut counted, mut problems) = (Vec::new(), Vec::new());
        for (node, response) in &mut responses {
            let list = match response {
                Ok(list) => list,
                Err(error) => {
                    problems.push(query_problem(&runtime, node, error));
                    continue;
                }
            };
            let name = node.name.as_str();
            counted.extend(
                list.flows
                    .drain(..)
                    .filter_map(|flow| Some((name, flows::validate_reported_flow(name, flow)?))),
            );
            problems.extend(flow_list_problems(name, list));
        }
        problems.extend(rules::hidden_networks_warning(&network_names(&runtime)));
        let mut flows = flows::merge(counted);
        flows.retain(|flow| filters.matches(flow));
        Ok(Flows { flows, problems })
    }

    /// Sends `request` to one node, which may be this one, and waits up to `limit` for the response.
    pub(crate) async fn query_node<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: DiagnosticRequest,
        limit: Duration,
    ) -> Result<T, ApiError> {
        self.exchange(node, &OverviewRequest::Diagnostic(request), limit)
            .await?
    }

    /// Returns the flows that one node has counted. The request turns on flow monitoring there.
    pub(crate) async fn flows_on(
        &self,
        node: NodeId,
        filters: FlowFilters,
    ) -> Result<FlowList, ApiError> {
        let request = OverviewRequest::Flows {
            filters: Box::new(filters),
            max_items: MAX_LIST_ITEMS,
        };
        self.exchange(node, &request, QUERY_TIMEOUT * 2).await
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &OverviewRequest,
        limit: Duration,
    ) -> Result<T, ApiError> {
        let runtime = self.current.runtime()?;
        let view = runtime.view();
        let response = if node == view.node {
            self.query_self(request).await
        } else {
            runtime
                .overview
                .query_one(node, encode(request), limit)
                .await
        };
        response.and_then(|bytes| decode(&bytes)).or_else(|error| {
            let node = nodes::find_node(&runtime, &node.to_string())?;
            let problem = query_problem(&runtime, &node, &error);
            Err(ApiError::new(
                Code::Unavailable,
                problem.message,
                problem.remedy,
            ))
        })
    }

    async fn query_self(&self, request: &OverviewRequest) -> Result<Vec<u8>, OverviewError> {
        let request = encode(request);
        let response = self.responder.handle_overview_request(None, &request).await;
        response.map_err(|error| OverviewError::Failed(error.message))
    }

    /// Sends `request` to all nodes for which it is `Some`, including this one. Returns each node's
    /// response or error, omitting the nodes that have left the cluster in the meantime.
    pub(crate) async fn query_all_nodes<T: DeserializeOwned>(
        &self,
        runtime: &Arc<NodeRuntime>,
        live: bool,
        request: impl Fn(&NodeId) -> Option<OverviewRequest>,
    ) -> Result<Vec<(ListedNode, Result<T, OverviewError>)>, ApiError> {
        let view = runtime.view();
        let others = runtime
            .overview
            .query_overview(live, |node| Some(encode(&request(node)?)));
        let local = async { Some(self.query_self(&request(&view.node)?).await) };
        let (local, mut responses) = tokio::join!(local, others);
        responses.extend(local.map(|it| (view.node, it)));
        let nodes = nodes::list(&*self.current.runtime()?).into_iter();
        let results = nodes
            .filter(|node| node.status != NodeStatus::Left)
            .filter_map(|node| {
                let response = responses.remove(&node.id)?;
                Some((node, response.and_then(|bytes| decode(&bytes))))
            });
        Ok(results.collect())
    }
}

/// Adds a caveat to the `blocked` problem of a link to a peer whose agent appears to be stopped.
/// Such a peer does not reply to probes, but its containers can still communicate. The problem is
/// cleared if traffic is arriving from the peer.
fn adjust_for_stopped_agent(link: &mut Link) {
    let Some(blocked) = link.blocked.as_mut().filter(|_| !link.closed) else {
        return;
    };
    blocked.message += ", and no container traffic arrives from that node";
    blocked.remedy = format!(
        "if that node's agent is stopped, the path may still work; otherwise {}",
        blocked.remedy
    );
    if link.per_second.received_bytes > 0 {
        (link.blocked, link.loss_percent) = (None, None);
    }
}

pub(crate) fn network_names(runtime: &NodeRuntime) -> NetworkNames {
    let view = runtime.view();
    let own = view.peers.get(&view.node).map(|own| Caller {
        node: view.node,
        role: own.role,
    });
    let mut names = NetworkNames {
        hidden: Visibility::new(own, &view).hidden().cloned().collect(),
        ..NetworkNames::default()
    };
    let egress = EgressSetting::from_rows(&view.rows);
    for network in lookup::visible_networks(runtime).values() {
        if !network.encrypted {
            names.plain.push(network.name.to_string());
        } else if egress.allows(network) {
            names.egress.push(network.name.to_string());
        }
    }
    names
}

fn encode(request: &OverviewRequest) -> Vec<u8> {
    serde_json::to_vec(request).unwrap_or_default()
}

fn decode<T: DeserializeOwned>(response: &[u8]) -> Result<T, OverviewError> {
    serde_json::from_slice(response)
        .map_err(|error| OverviewError::Failed(format!("its response cannot be parsed ({error})")))
}

pub(crate) fn query_problem(
    runtime: &NodeRuntime,
    node: &ListedNode,
    error: &OverviewError,
) -> Problem {
    let name = &node.name;
    let routed = runtime.read(|machine| machine.reachability().gossip_address(&node.id));
    let control = routed.unwrap_or(node.control);
    let problem = match error {
        OverviewError::ConnectionRefused => Problem::of(
            ProblemCode::HOST_REFUSED,
            format!("cannot reach the agent on {name}: connections to {control} are refused"),
        ),
        OverviewError::Timeout => Problem::of(
            ProblemCode::HOST_SLOW,
            format!("{name} is reachable but responds too slowly"),
        ),
        OverviewError::Unreachable => {
            // Gossip is independent evidence, so only its verdict justifies an eviction.
            let remedy = match node.status {
                NodeStatus::Down => format!(
                    "check that the host is running and connected, and that the address is current; \
                     if the host is permanently lost, run `overlay node rm --force {name}`"
                ),
                _ => format!(
                    "check that the host is connected, that port {} is reachable, and that all devices \
                     on the path have the same MTU",
                    control.port()
                ),
            };
            let text = format!("{name} does not respond at {control}");
            Problem::of(ProblemCode::HOST_UNREACHABLE, text).with_remedy(remedy)
        }
        OverviewError::Failed(why) => Problem::of(
            ProblemCode::HOST_QUERY_FAILED,
            format!("failed to query {name}: {}", visible::escape_line(why)),
        ),
    };
    problem.with_subjects([Subject::node(name)])
}

/// Returns warnings if the flow list from the node `name` is truncated or missed some packets.
fn flow_list_problems(name: &str, list: &FlowList) -> impl Iterator<Item = Problem> {
    let left_out = (list.left_out > 0).then(|| {
        Problem::of(
            ProblemCode::FLOWS_TRUNCATED,
            format!("{name} has {} more flows that are not shown", list.left_out),
        )
        .with_subjects([Subject::node(name)])
    });
    left_out.into_iter().chain(rules::uncounted_packets_warning(
        name,
        list.missed_per_second,
    ))
}
