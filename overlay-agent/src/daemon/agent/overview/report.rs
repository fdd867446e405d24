//! What this host answers when it is asked about itself.

use std::collections::BTreeSet;

use overlay_core::{
    cluster::{control::handler::Caller, identity::Role, log::view::ClusterView},
    probe::{PathKind, cause::Protocol},
};
use overlay_protocols::overview::{FlowList, MOST_FLOWS, MOST_LISTED, Question};

use super::{
    Agent, check, errors, own_name, paths,
    sampler::{Sample, TrafficSample},
    status,
};
use crate::{
    api::{
        ApiError,
        event::Event,
        flow::{Flow, Verdict},
        overview::{HostReport, Link, Traffic},
        status::{Problem, Severity, Status},
    },
    daemon::node::Node,
};

/// Events, problems and flows with drops that a report has at most.
const FEW: usize = 20;

impl Agent {
    /// The answer to another node, or with `None` to this one, both as JSON.
    pub(super) async fn answer(
        &self,
        caller: Option<Caller>,
        question: &[u8],
    ) -> Result<Vec<u8>, ApiError> {
        let question = serde_json::from_slice(question).map_err(|it| ApiError::bad_request(&it))?;
        let running = self.running()?;
        let hidden = Hidden::from(caller, &running.view());
        let answer = match question {
            Question::Report { traffic, most } => {
                let sample = self.sampler.get(traffic).await?;
                let most = most.min(MOST_LISTED);
                let mut report = report(&running, &sample, &hidden, most.min(FEW));
                let counted = sample.traffic.as_ref().filter(|_| traffic);
                report.traffic = counted
                    .map(|counted| traffic_of(&running, &sample.status, counted, &hidden, most));
                serde_json::to_vec(&report)
            }
            Question::Flows { filters, most } => {
                check(&filters)?;
                let sample = self.sampler.get(true).await?;
                let all = sample.traffic.iter().flat_map(|counted| &counted.flows);
                let shown = all.filter(|flow| hidden.shows(&flow.network));
                let own = own_name(&running.view());
                let (flows, left_out) = filters.choose(shown, &own, most.min(MOST_FLOWS));
                serde_json::to_vec(&FlowList {
                    flows,
                    left_out,
                    missed_per_second: sample.traffic.as_ref().map_or(0, |it| it.missed_per_second),
                })
            }
        };
        answer.map_err(|error| errors::host(&error))
    }
}

/// The names of the networks of which the caller may know nothing: to a worker, those with rules in which it has no addresses.
pub struct Hidden(pub BTreeSet<String>);

impl Hidden {
    pub fn from(caller: Option<Caller>, view: &ClusterView) -> Self {
        let is_manager = |caller: &Caller| {
            let role = view.peers.get(&caller.node).map(|peer| peer.role);
            (caller.role, role) == (Role::Manager, Some(Role::Manager))
        };
        let Some(worker) = caller.filter(|caller| !is_manager(caller)) else {
            return Self(BTreeSet::new());
        };
        let leases = view.leases.get(&worker.node);
        let hidden = view.networks.values().filter(|network| {
            !network.rules.is_empty() && !leases.is_some_and(|it| it.contains_key(&network.vni))
        });
        Self(hidden.map(|network| network.name.to_string()).collect())
    }

    fn shows(&self, network: &str) -> bool {
        !self.0.contains(network)
    }

    fn is_named_in(&self, text: &str) -> bool {
        let mut words = text.split(|it: char| it.is_whitespace() || ",:;`()".contains(it));
        words.any(|word| self.0.contains(word))
    }
}

fn report(running: &Node, sample: &Sample, hidden: &Hidden, most: usize) -> HostReport {
    let Sample { status, load, .. } = sample;
    let problems = status.problems.iter().map(|problem| {
        if !hidden.is_named_in(&problem.message) {
            return problem.clone();
        }
        Problem {
            severity: problem.severity,
            message: "something is wrong in a network that is not for the node that asks".into(),
            remedy: "ask a manager".into(),
        }
    });
    let is_shown = |event: &Event| {
        let mut texts = event.attributes.values().chain([&event.name]);
        !texts.any(|text| hidden.is_named_in(text))
    };
    let events = running.events.newest(most).into_iter().map(status::event);

    HostReport {
        state: status.state,
        epoch: running.view().epochs.current.number,
        endpoints: status.endpoints.local,
        peers: status.encryption.peers,
        open: status.encryption.open,
        plain_networks: status.encryption.plain_networks.len(),
        problems: problems.take(FEW).collect(),
        events: events.filter(is_shown).collect(),
        load: load.clone(),
        traffic: None,
    }
}

fn traffic_of(
    running: &Node,
    status: &Status,
    counted: &TrafficSample,
    hidden: &Hidden,
    most: usize,
) -> Traffic {
    let containers = counted.containers.iter();
    let mut containers = containers.filter(|it| hidden.shows(&it.network));
    let has_drops = |flow: &&Flow| flow.verdict != Verdict::Forwarded;
    let dropped = counted.flows.iter().take_while(has_drops);
    let dropped = dropped.filter(|flow| hidden.shows(&flow.network));
    let mut links = links(running, status, counted);
    links.sort_by_key(|link| link.blocked.is_none());
    let other_links = links.len().saturating_sub(most);
    links.truncate(most);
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
fn links(running: &Node, status: &Status, counted: &TrafficSample) -> Vec<Link> {
    let (view, known) = (running.view(), running.paths_now());
    let own = own_name(&view);
    let link = |(path, peer, rates): &(overlay_core::probe::PathId, String, _)| {
        let report = known.get(path);
        let mut closed = status.encryption.closed.iter();
        let closed = closed.find(|it| path.kind == PathKind::Encrypted && it.name == *peer);
        let protocol = Protocol::of(path.kind, &view.settings);
        let blocked = match closed {
            Some(closed) => Some((
                format!("{own} has no keys for {peer}, and sends it nothing: {}", closed.why),
                "run `overlay keys status` and `overlay status` on both".to_owned(),
            )),
            None => report.filter(|it| it.answers == Some(false)).map(|_| {
                (
                    format!("{peer} does not answer {own} over {protocol}"),
                    format!("look at the links of both hosts, and open {protocol} between them in both directions"),
                )
            }),
        };
        Link {
            peer: peer.clone(),
            network: path.kind.into(),
            per_second: *rates,
            latency_microseconds: report.and_then(|it| paths::micros(it.latency?)),
            loss_percent: report.and_then(|report| report.loss),
            mtu: report.map(|report| report.mtu.unwrap_or(report.wanted)),
            closed: closed.is_some(),
            blocked: blocked.map(|(message, remedy)| Problem {
                severity: Severity::Error,
                message,
                remedy,
            }),
        }
    };
    counted.links.iter().map(link).collect()
}
