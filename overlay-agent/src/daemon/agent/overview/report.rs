//! What this host answers when it is asked about itself.

use std::sync::Arc;

use overlay_core::{
    control::{handler::Caller, member::MAX_OVERVIEW_REQUEST_LEN},
    diagnostic::{ProblemCode, Subject},
    probe::{PathId, PathKind, cause::WireProtocol},
};
use overlay_protocols::overview::{
    FlowList, MAX_FLOWS, MAX_LIST_ITEMS, OverviewRequest, visibility::Visibility,
};

use super::sampler::{Sample, Sampler, TrafficSample};
use crate::{
    api::{
        ApiError, Code,
        event::Event,
        flow::{Flow, FlowFilters, Verdict},
        overview::{HostReport, Link, Traffic},
        status::{Problem, Severity, Status},
    },
    daemon::{
        agent::{current_node::CurrentNode, errors, event, paths},
        node::{Node, NodeEvent, What},
    },
};

/// Events, problems and flows with drops that a report has at most.
const FEW: usize = 20;

/// Answers the overview requests of all nodes, including this one.
pub struct OverviewResponder {
    current: Arc<CurrentNode>,
    sampler: Arc<Sampler>,
}

impl OverviewResponder {
    pub fn new(current: Arc<CurrentNode>, sampler: Arc<Sampler>) -> Self {
        Self { current, sampler }
    }

    /// Measures for who asks, and answers other nodes, as long as the node runs.
    pub fn follow_questions(self: &Arc<Self>, running: &Arc<Node>) {
        running.spawn(self.sampler.clone().sample(running.clone()));
        let responder = Arc::downgrade(self);
        running.survey.answer_by(Box::new(move |caller, question| {
            let responder = responder.upgrade();
            Box::pin(async move {
                let responder = responder.ok_or("its agent is shutting down")?;
                let answer = responder.answer(Some(caller), &question).await;
                answer.map_err(|error| error.message)
            })
        }));
    }

    /// The answer to another node, or with `None` to this one, both as JSON.
    pub(super) async fn answer(
        &self,
        caller: Option<Caller>,
        question: &[u8],
    ) -> Result<Vec<u8>, ApiError> {
        let question = serde_json::from_slice(question).map_err(|it| ApiError::bad_request(&it))?;
        let running = self.current.runtime()?;
        // Called after the sample is taken, so that it knows every network in the sample.
        let visibility = || Visibility::new(caller, &running.view());
        let answer = match question {
            OverviewRequest::Report {
                traffic,
                max_items: most,
            } => {
                let sample = self.sampler.get(traffic).await?;
                let visibility = visibility();
                let most = most.min(MAX_LIST_ITEMS);
                let mut report = report(&running, &sample, &visibility, most.min(FEW));
                let counted = sample.traffic.as_ref().filter(|_| traffic);
                report.traffic = counted.map(|counted| {
                    traffic_of(&running, &sample.status, counted, &visibility, most)
                });
                serde_json::to_vec(&report)
            }
            OverviewRequest::Flows {
                filters,
                max_items: most,
            } => {
                check(&filters)?;
                let sample = self.sampler.get(true).await?;
                let visibility = visibility();
                let all = sample.traffic.iter().flat_map(|counted| &counted.flows);
                let shown = all.filter(|flow| visibility.shows_network(&flow.network));
                let own = running.view().own_name();
                let (flows, left_out) = filters.choose(shown, &own, most.min(MAX_FLOWS));
                serde_json::to_vec(&FlowList {
                    flows,
                    left_out,
                    missed_per_second: sample.traffic.as_ref().map_or(0, |it| it.missed_per_second),
                })
            }
        };
        answer.map_err(|error| errors::internal(&error))
    }
}

pub(super) fn check(filters: &FlowFilters) -> Result<(), ApiError> {
    let length = serde_json::to_vec(filters).map_or(0, |json| json.len());
    if filters.values() <= FlowFilters::MOST && length <= MAX_OVERVIEW_REQUEST_LEN / 2 {
        return Ok(());
    }
    let (most, bytes) = (FlowFilters::MOST, MAX_OVERVIEW_REQUEST_LEN / 2);
    let message = format!("the filters exceed the limit of {most} values or {bytes} bytes");
    Err(ApiError::new(
        Code::BadRequest,
        message,
        "specify fewer filters",
    ))
}

fn report(running: &Node, sample: &Sample, visibility: &Visibility, most: usize) -> HostReport {
    let Sample { status, load, .. } = sample;
    let problems = status
        .problems
        .iter()
        .map(|problem| visibility.redact(problem));

    HostReport {
        state: status.state,
        epoch: running.view().epochs.current.number,
        endpoints: status.endpoints.local,
        peers: status.encryption.peers,
        open: status.encryption.open,
        plain_networks: status.encryption.plain_networks.len(),
        problems: problems.take(FEW).collect(),
        events: visible_events(running.events.newest(most), visibility.clone()),
        load: load.clone(),
        traffic: None,
    }
}

/// The events that the caller may see. `events` starts with the newest.
fn visible_events(events: Vec<NodeEvent>, mut visibility: Visibility) -> Vec<Event> {
    let visible = events.into_iter().filter_map(|event| {
        if let What::NetworkRemoved {
            name,
            constrained: true,
        } = &event.what
        {
            visibility.hide_removed(name);
        }
        Some(event::to_api(event)).filter(|event| visibility.shows_event(event))
    });
    visible.collect()
}

fn traffic_of(
    running: &Node,
    status: &Status,
    counted: &TrafficSample,
    visibility: &Visibility,
    most: usize,
) -> Traffic {
    let containers = counted.containers.iter();
    let mut containers = containers.filter(|it| visibility.shows_network(&it.network));
    let has_drops = |flow: &&Flow| flow.verdict != Verdict::Forwarded;
    let dropped = counted.flows.iter().take_while(has_drops);
    let dropped = dropped.filter(|flow| visibility.shows_network(&flow.network));
    let links = links(running, status, counted, most);
    let other_links = counted.links.len() - links.len();
    let sent = |kind| {
        let links = counted.links.iter().filter(|(path, ..)| path.kind == kind);
        links.map(|(.., rates)| rates.sent_bytes).sum()
    };
    let drops = status.drops.iter().filter(|drop| drop.lately != Some(0));
    Traffic {
        drops: drops.take(most.min(FEW)).cloned().collect(),
        encrypted_bytes_per_second: sent(PathKind::Encrypted),
        plain_bytes_per_second: sent(PathKind::Plain),
        links,
        containers: containers.by_ref().take(most).cloned().collect(),
        other_links,
        other_containers: containers.count(),
        dropped: dropped.take(most.min(FEW)).cloned().collect(),
        missed_per_second: counted.missed_per_second,
    }
}

/// With what the probes know at this moment.
fn links(running: &Node, status: &Status, counted: &TrafficSample, limit: usize) -> Vec<Link> {
    let (view, known) = (running.view(), running.paths_now());
    let own = view.own_name();
    let closed_peer = |path: &PathId, peer: &str| {
        let mut closed = status.encryption.closed.iter();
        closed.find(|it| path.kind == PathKind::Encrypted && it.name == peer)
    };
    let is_silent = |path: &PathId| {
        known
            .get(path)
            .is_some_and(|it| it.reachable == Some(false))
    };
    let link = |(path, peer, rates): &(PathId, String, _)| {
        let report = known.get(path);
        let closed = closed_peer(path, peer);
        let protocol = WireProtocol::for_path(path.kind, &view.settings);
        let blocked = match closed {
            Some(closed) => Some((
                ProblemCode::PATH_CLOSED,
                format!(
                    "{own} has no keys for {peer} and drops encrypted-network traffic to it: {}",
                    closed.why
                ),
                "run `overlay keys status` and `overlay status` on both nodes".to_owned(),
            )),
            None => is_silent(path).then(|| {
                (
                    ProblemCode::PATH_BLOCKED,
                    format!("{peer} does not respond to probes from {own} over {protocol}"),
                    format!(
                        "check the network links of both hosts, and allow {protocol} between \
                         them in both directions"
                    ),
                )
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
            blocked: blocked.map(|(code, message, remedy)| Problem {
                severity: Severity::Error,
                code,
                subjects: vec![Subject::node(peer)],
                message,
                remedy,
            }),
        }
    };
    // Blocked paths come first, so that the limit omits them last.
    let (blocked, working): (Vec<_>, Vec<_>) = counted
        .links
        .iter()
        .partition(|(path, peer, _)| is_silent(path) || closed_peer(path, peer).is_some());
    blocked
        .into_iter()
        .chain(working)
        .take(limit)
        .map(link)
        .collect()
}

#[cfg(test)]
mod tests {
    use overlay_core::{
        cluster::identity::Role,
        endpoint::claims::{RejectedEndpoint, RejectionReason},
        node::plan::testing::{self, BLUE, GREEN, id, vni},
        replicated::view::ClusterView,
    };
    use overlay_ebpf::abi::MacAddr;

    use super::*;
    use crate::finding::Finding;

    /// The numbers of the events that a worker sees. The first event has the number 0 and is the newest.
    fn seen_by_worker(view: &ClusterView, events: impl IntoIterator<Item = What>) -> Vec<u64> {
        let time = testing::TIME;
        let events = (0..)
            .zip(events)
            .map(|(number, what)| NodeEvent { number, time, what });
        let worker = Caller {
            node: id(2),
            role: Role::Worker,
        };
        let visible = visible_events(events.collect(), Visibility::new(Some(worker), view));
        visible.iter().map(|event| event.sequence).collect()
    }

    #[test]
    fn events_that_do_not_name_their_hidden_network_are_hidden() {
        let mut view = testing::view();
        let rule = "node.zone==a".parse().unwrap();
        view.networks.get_mut(&vni(BLUE)).unwrap().rules.push(rule);
        view.leases.remove(&id(2));
        // This message identifies the network by its VNI.
        let rejected = |network| {
            let rejected = RejectedEndpoint {
                owner: id(3),
                vni: vni(network),
                mac: MacAddr([2, 0, 0, 0, 0, 1]),
                reason: RejectionReason::NotLeased(testing::ip(network, 3, 9)),
            };
            What::Rejected(Finding::from_rejected_endpoint(&rejected, &view))
        };
        let text = || "10.0.3.9".to_owned();
        let events = [
            rejected(BLUE),
            rejected(GREEN),
            What::Repaired { text: text() },
            What::Tampered { text: text() },
            What::Underlay { text: text() },
        ];
        assert_eq!(seen_by_worker(&view, events), [1, 4]);
    }

    #[test]
    fn events_of_a_constrained_network_stay_hidden_after_its_removal() {
        let view = testing::view();
        // The first name belongs to a new network without constraints, and the second to no network.
        for network in ["net-4096", "removed"] {
            let history = |constrained| {
                let detached = || What::EndpointDetached {
                    network: network.into(),
                    name: "vault".into(),
                };
                [
                    detached(),
                    What::NetworkRemoved {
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
