//! Builds this node's responses to overview requests.

use std::sync::Arc;

use overlay_api::{
    ApiError, Code,
    event::Event,
    flow::{Flow, FlowFilters, Verdict},
    overview::{HostReport, Link, Traffic},
    route::Route,
    status::{DetailedStatus, Problem},
};
use overlay_control::{handler::Caller, member::MAX_OVERVIEW_REQUEST_LEN};
use overlay_diagnostics::overview::{
    FlowList, MAX_FLOWS, MAX_LIST_ITEMS, OverviewRequest, visibility::Visibility,
};
use overlay_node_runtime::{
    NodeEvent, NodeEventKind, NodeRuntime, api_errors as errors, cluster::call_back,
};
use overlay_paths::probe::{
    PathId, PathKind,
    cause::{WireProtocol, inconclusive_remedy},
};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY, Subject};

use super::sampler::{HostSample, OverviewSampler, TrafficSample};
use crate::agent::{
    diagnostics::DiagnosticResponder, node::current_node::CurrentNode, paths, status::event,
};

/// Maximum length of each of a report's lists of events, problems, drop reasons and dropped flows.
const MAX_REPORT_ITEMS: usize = 20;

/// Responds to overview requests from all nodes, including this one.
pub struct OverviewResponder {
    pub current: Arc<CurrentNode>,
    pub sampler: Arc<OverviewSampler>,
    pub diagnostics: DiagnosticResponder,
}

impl OverviewResponder {
    /// Spawns the sampler on `runtime` and registers the handler for other nodes' overview
    /// requests.
    pub fn start_overview_responder(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        runtime.spawn(self.sampler.clone().run_sampler(runtime.clone()));
        self.diagnostics.start(runtime);
        let responder = Arc::downgrade(self);
        runtime
            .overview
            .set_handler(Box::new(move |caller, request| {
                let responder = responder.upgrade();
                Box::pin(async move {
                    let responder = responder.ok_or("its agent is shutting down")?;
                    let response = responder
                        .handle_overview_request(Some(caller), &request)
                        .await;
                    response.map_err(|error| error.message)
                })
            }));
    }

    /// Handles a JSON-encoded overview request and returns the JSON-encoded response. `caller` is
    /// `None` if the request comes from this node.
    pub(super) async fn handle_overview_request(
        &self,
        caller: Option<Caller>,
        request: &[u8],
    ) -> Result<Vec<u8>, ApiError> {
        let request = serde_json::from_slice(request).map_err(|it| ApiError::bad_request(&it))?;
        let runtime = self.current.runtime()?;
        // Determine which networks the caller may see only after taking the sample, so that the
        // decision covers every network in the sample.
        let visibility = || Visibility::new(caller, &runtime.view());
        let response = match request {
            OverviewRequest::Report {
                traffic,
                max_items: limit,
            } => {
                let sample = self.sampler.get(traffic).await?;
                let visibility = visibility();
                let limit = limit.min(MAX_LIST_ITEMS);
                let mut report =
                    build_report(&runtime, &sample, &visibility, limit.min(MAX_REPORT_ITEMS));
                let sampled = sample.traffic.as_ref().filter(|_| traffic);
                report.traffic = sampled.map(|sampled| {
                    build_traffic(&runtime, &sample.status, sampled, &visibility, limit)
                });
                serde_json::to_vec(&report)
            }
            OverviewRequest::Flows {
                filters,
                max_items: limit,
            } => {
                check_filters(&filters)?;
                let sample = self.sampler.get(true).await?;
                let visibility = visibility();
                let all = sample.traffic.iter().flat_map(|sampled| &sampled.flows);
                let shown = all.filter(|flow| visibility.shows_network(&flow.network));
                let own = runtime.view().own_name();
                let (flows, left_out) = filters.select(shown, &own, limit.min(MAX_FLOWS));
                serde_json::to_vec(&FlowList {
                    flows,
                    left_out,
                    missed_per_second: sample.traffic.as_ref().map_or(0, |it| it.missed_per_second),
                })
            }
            OverviewRequest::CallBack => serde_json::to_vec(&match caller {
                Some(caller) => call_back::respond(&runtime, caller.node).await,
                None => None,
            }),
            OverviewRequest::Diagnostic(request) => {
                self.diagnostics
                    .respond(&runtime, visibility(), request)
                    .await
            }
        };
        response.map_err(|error| errors::internal(&error))
    }
}

pub(super) fn check_filters(filters: &FlowFilters) -> Result<(), ApiError> {
    let length = serde_json::to_vec(filters).map_or(0, |json| json.len());
    if filters.values() <= FlowFilters::MAX_VALUES && length <= MAX_OVERVIEW_REQUEST_LEN / 2 {
        return Ok(());
    }
    let (limit, bytes) = (FlowFilters::MAX_VALUES, MAX_OVERVIEW_REQUEST_LEN / 2);
    let message = format!("the filters exceed the limit of {limit} values or {bytes} bytes");
    Err(ApiError::new(
        Code::BadRequest,
        message,
        "specify fewer filters",
    ))
}

fn build_report(
    runtime: &NodeRuntime,
    sample: &HostSample,
    visibility: &Visibility,
    limit: usize,
) -> HostReport {
    let HostSample { status, load, .. } = sample;
    let problems = status
        .problems
        .iter()
        .filter(|problem| visibility.mentions(problem))
        .map(|problem| visibility.redact(problem));

    HostReport {
        state: status.state,
        epoch: runtime.view().epochs.current.number,
        endpoints: status.endpoints.local,
        peers: status.encryption.peers,
        open: status.encryption.open,
        plain_networks: status.encryption.plain_networks.len(),
        problems: problems.take(MAX_REPORT_ITEMS).collect(),
        events: visible_events(runtime.events.newest(limit), visibility.clone()),
        load: load.clone(),
        traffic: None,
    }
}

/// Returns the events that the caller may see. `events` must be ordered newest first.
fn visible_events(events: Vec<NodeEvent>, mut visibility: Visibility) -> Vec<Event> {
    let visible = events.into_iter().filter_map(|event| {
        if let NodeEventKind::NetworkRemoved {
            name,
            constrained: true,
        } = &event.kind
        {
            visibility.hide_removed(name);
        }
        Some(event::to_api(event)).filter(|event| visibility.shows_event(event))
    });
    visible.collect()
}

fn build_traffic(
    runtime: &NodeRuntime,
    status: &DetailedStatus,
    sampled: &TrafficSample,
    visibility: &Visibility,
    limit: usize,
) -> Traffic {
    let containers = sampled.containers.iter();
    let mut containers = containers.filter(|it| visibility.shows_network(&it.network));
    let has_drops = |flow: &&Flow| flow.verdict != Verdict::Forwarded;
    let dropped = sampled.flows.iter().take_while(has_drops);
    let dropped = dropped.filter(|flow| visibility.shows_network(&flow.network));
    let audited = sampled.flows.iter().skip_while(has_drops);
    let audited = audited.take_while(|flow| flow.denial.is_some());
    let audited = audited.filter(|flow| visibility.shows_network(&flow.network));
    let links = build_links(runtime, status, sampled, limit);
    let other_links = sampled.links.len() - links.len();
    let sent = |kind| {
        let links = sampled.links.iter().filter(|(path, ..)| path.kind == kind);
        links.map(|(.., rates)| rates.sent_bytes).sum()
    };
    let drops = status.drops.iter().filter(|drop| drop.is_notable());
    Traffic {
        drops: drops.take(limit.min(MAX_REPORT_ITEMS)).cloned().collect(),
        encrypted_bytes_per_second: sent(PathKind::Encrypted),
        plain_bytes_per_second: sent(PathKind::Plain),
        links,
        containers: containers.by_ref().take(limit).cloned().collect(),
        other_links,
        other_containers: containers.count(),
        dropped: dropped.take(limit.min(MAX_REPORT_ITEMS)).cloned().collect(),
        audited: audited.take(limit.min(MAX_REPORT_ITEMS)).cloned().collect(),
        missed_per_second: sampled.missed_per_second,
    }
}

/// Describes up to `limit` paths to peers, combining sampled rates with the latest probe results.
fn build_links(
    runtime: &NodeRuntime,
    status: &DetailedStatus,
    sampled: &TrafficSample,
    limit: usize,
) -> Vec<Link> {
    let (view, reports) = (runtime.view(), runtime.probing.live_reports());
    let own = view.own_name();
    let closed_peer = |path: &PathId, peer: &str| {
        let mut closed = status.encryption.closed.iter();
        closed.find(|it| path.kind == PathKind::Encrypted && it.name == peer)
    };
    let routes = paths::routes(runtime, &view);
    let has_no_path = |path: &PathId| routes.get(&path.peer).is_some_and(Route::has_no_path);
    let is_unreachable = |path: &PathId| {
        has_no_path(path)
            || reports
                .get(path)
                .is_some_and(|it| it.reachable == Some(false))
    };
    let link = |(path, peer, rates): &(PathId, String, _)| {
        let report = reports.get(path);
        let closed = closed_peer(path, peer);
        let route = routes.get(&path.peer);
        let blocked = match closed {
            _ if has_no_path(path) => Some(paths::no_path_problem(&own, peer)),
            Some(closed) => {
                let text = format_args!(
                    "{own} has no keys for {peer} and drops encrypted-network traffic to it: \
                     {}{REMEDY}run `overlay keys status` and `overlay status` on both nodes",
                    closed.why
                );
                Some(
                    Problem::of(ProblemCode::PATH_CLOSED, text)
                        .with_subjects([Subject::node(peer)]),
                )
            }
            None => is_unreachable(path).then(|| {
                let member = view.member_at(path.peer);
                let protocol = match member {
                    Some((node, _)) => {
                        runtime.read(|it| it.reachability().wire_protocol(node, path.kind))
                    }
                    None => WireProtocol::for_path(path.kind, &view.settings),
                };
                let address = route.and_then(|it| it.address);
                let at = address.map_or(String::new(), |it| format!(" at {}", it.ip()));
                let is_rejected = runtime.read(|it| it.is_rejected_on(*path));
                let text =
                    format!("{peer} does not respond to probes from {own} over {protocol}{at}");
                Problem::of(ProblemCode::PATH_BLOCKED, text)
                    .with_remedy(lost_probes_remedy(&own, protocol, is_rejected))
                    .with_subjects([Subject::node(peer)])
            }),
        };
        Link {
            peer: peer.clone(),
            network: path.kind.into(),
            per_second: *rates,
            latency_microseconds: report.and_then(|it| paths::micros(it.latency?)),
            loss_percent: report.and_then(|report| report.loss),
            mtu: report.map(|report| report.mtu.unwrap_or(report.endpoint_mtu)),
            closed: closed.is_some(),
            blocked,
            route: route.cloned(),
        }
    };
    // Blocked paths come first, so that the limit omits them last.
    let (blocked, working): (Vec<_>, Vec<_>) = sampled
        .links
        .iter()
        .partition(|(path, peer, _)| is_unreachable(path) || closed_peer(path, peer).is_some());
    blocked
        .into_iter()
        .chain(working)
        .take(limit)
        .map(link)
        .collect()
}

/// Returns the remedy for the lost probes of node `own`. `is_rejected` says whether the peer rejects
/// all endpoints of that node.
fn lost_probes_remedy(own: &str, protocol: WireProtocol, is_rejected: bool) -> String {
    match is_rejected {
        true => format!(
            "run `overlay status` on {own}, and follow the remedy for the address that is not \
             leased to that node"
        ),
        false => inconclusive_remedy(protocol),
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        identity::Role,
        replicated::view::ClusterView,
        testing::{self, BLUE, GREEN, id, vni},
    };
    use overlay_diagnostics::finding;
    use overlay_ebpf::abi::MacAddr;
    use overlay_endpoint::claims::{RejectedEndpoint, RejectionReason};

    use super::*;

    /// Returns the sequence numbers of the `events` that a worker may see. The first event is
    /// numbered 0 and is the newest.
    fn seen_by_worker(
        view: &ClusterView,
        events: impl IntoIterator<Item = NodeEventKind>,
    ) -> Vec<u64> {
        let time = testing::TIME;
        let events = (0..)
            .zip(events)
            .map(|(number, kind)| NodeEvent { number, time, kind });
        let worker = Caller {
            node: id(2),
            role: Role::Worker,
        };
        let visible = visible_events(events.collect(), Visibility::new(Some(worker), view));
        visible.iter().map(|event| event.sequence).collect()
    }

    #[test]
    fn worker_sees_no_event_that_may_reveal_a_hidden_network_without_naming_it() {
        let mut view = testing::view();
        let rule = "node.zone==a".parse().unwrap();
        view.networks.get_mut(&vni(BLUE)).unwrap().rules.push(rule);
        view.leases.remove(&id(2));
        // The message of a rejected-endpoint event identifies the network by VNI, not by name.
        let rejected = |network| {
            let rejected = RejectedEndpoint {
                owner: id(3),
                vni: vni(network),
                mac: MacAddr([2, 0, 0, 0, 0, 1]),
                reason: RejectionReason::NotLeased(testing::ip(network, 3, 9)),
            };
            NodeEventKind::Rejected(finding::from_rejected_endpoint(&rejected, &view))
        };
        let text = || "10.0.3.9".to_owned();
        let events = [
            rejected(BLUE),
            rejected(GREEN),
            NodeEventKind::Repaired { text: text() },
            NodeEventKind::Tampered { text: text() },
            NodeEventKind::Underlay { text: text() },
        ];
        assert_eq!(seen_by_worker(&view, events), [1, 4]);
    }

    #[test]
    fn worker_sees_denials_only_in_networks_that_are_not_hidden() {
        let denied = || NodeEventKind::Denied {
            denial: Box::new(overlay_node::denial::testing::denial()),
            count: 1,
        };
        for (constrained, expected) in [(BLUE, 0), (GREEN, 1)] {
            let mut view = testing::view();
            let network = view.networks.get_mut(&vni(constrained)).unwrap();
            network.rules.push("node.zone==a".parse().unwrap());
            view.leases.remove(&id(2));
            assert_eq!(seen_by_worker(&view, [denied()]).len(), expected);
        }
    }

    #[test]
    fn path_of_a_node_without_leased_addresses_does_not_blame_the_network() {
        let remedy = |is_rejected| lost_probes_remedy("node-1", WireProtocol::Esp, is_rejected);
        assert!(remedy(false).contains("ESP"));
        assert!(remedy(true).contains("on node-1") && !remedy(true).contains("ESP"));
    }

    #[test]
    fn events_of_a_constrained_network_stay_hidden_after_its_removal() {
        let view = testing::view();
        // Two cases: the name `net-4096` has been reused by a new network without constraints, and
        // the name `removed` has not been reused.
        for network in ["net-4096", "removed"] {
            let history = |constrained| {
                let detached = || NodeEventKind::EndpointDetached {
                    network: network.into(),
                    name: "vault".into(),
                };
                [
                    detached(),
                    NodeEventKind::NetworkRemoved {
                        name: network.into(),
                        constrained,
                    },
                    detached(),
                ]
            };
            assert_eq!(seen_by_worker(&view, history(true)), [0]);
            assert_eq!(seen_by_worker(&view, history(false)), [0, 1, 2]);
        }
    }
}
