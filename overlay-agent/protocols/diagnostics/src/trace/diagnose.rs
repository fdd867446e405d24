//! Derives the hops of a trace from the evidence.
//!
//! The probe's outcome has the last word: a hop that the probe has passed is never reported as
//! failed, and missing evidence is reported as unknown.

use std::net::SocketAddr;

use overlay_api::{
    ApiError,
    flow::{Flow, FlowDrop},
    policy::ExplainedSide,
    route::{RouteReason, Transport},
    service::Service,
    trace::{Hop, HopKind, HopResult, TraceProtocol},
};
use overlay_ebpf::abi::DropReason;
use overlay_node::denial::denying_direction;
use overlay_policy::PolicyMode;
use overlay_primitives::text::name_list;
use overlay_service::backends::BackendState;

use super::{
    Evidence, Origin, ProbeOutcome, Resolution, RouteChoice, RouteReport, SocketReport,
    SourceReport, Target, TraceEnd, TunnelReport,
};
use crate::{
    lookup::Lookup,
    policy_report::{decision::describe_side, explain::target_port},
};

/// Maximum number of ports, sockets or backends in a message.
const MAX_LISTED: usize = 4;

/// The reasons for which the load balancer drops a packet.
const SERVICE_DROPS: [DropReason; 6] = [
    DropReason::ServiceNoPort,
    DropReason::ServiceNoBackend,
    DropReason::ServiceNoConnection,
    DropReason::ServiceTableFull,
    DropReason::ServiceQuota,
    DropReason::ServicePortsExhausted,
];

/// A hop without its kind.
struct Finding(HopResult, String, String);

impl Finding {
    fn at(self, kind: HopKind) -> Hop {
        let Self(result, message, remedy) = self;
        Hop {
            kind,
            result,
            message,
            remedy,
        }
    }
}

fn passed(message: impl Into<String>) -> Finding {
    Finding(HopResult::Passed, message.into(), String::new())
}

fn skipped(message: impl Into<String>) -> Finding {
    Finding(HopResult::Skipped, message.into(), String::new())
}

fn failed(message: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding(HopResult::Failed, message.into(), remedy.into())
}

fn unknown(message: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding(HopResult::Unknown, message.into(), remedy.into())
}

fn not_queried(error: &ApiError) -> Finding {
    unknown(&error.message, &error.remedy)
}

/// Describes the source, which was chosen from `candidates` containers with the requested name.
pub fn source_hop(
    source: &TraceEnd,
    network: &str,
    candidates: usize,
    report: &SourceReport,
) -> Hop {
    let TraceEnd {
        name,
        node,
        address,
    } = source;
    let mut text = format!("{name} ({address}) on {node}, in network {network}");
    if candidates > 1 {
        text += &format!(", the first of {candidates} matching containers");
    }
    match &report.problem {
        Some((problem, remedy)) => failed(format!("{text}: {problem}"), remedy),
        None => passed(text),
    }
    .at(HopKind::Source)
}

/// Describes how `source` resolves `name`. `elsewhere` is a network that has the name, but to which
/// the source is not attached.
pub fn name_hop(source: &str, name: &str, resolution: &Resolution, elsewhere: Option<&str>) -> Hop {
    let finding = match (resolution, elsewhere) {
        (Resolution::Address, _) => skipped("the destination is an IP address"),
        (Resolution::ClusterState(Some(address)), _) => passed(format!(
            "{name} has the address {address} (not looked up in DNS)"
        )),
        (Resolution::Dns(server, Lookup::Found(addresses)), _) => {
            passed(format!("{server} resolves {name} to {}", list(addresses)))
        }
        (Resolution::LeftToHost, _) => Finding(
            HopResult::Skipped,
            format!(
                "the network has no endpoint or service {name}, and a trace does not query the resolver of the host {source}"
            ),
            "specify the destination by its address, or by its name without a domain".into(),
        ),
        (_, Some(network)) => failed(
            format!("{name} is in network {network}, and {source} is not"),
            format!("attach {source} to network {network}, or {name} to a network of {source}"),
        ),
        (Resolution::ClusterState(None) | Resolution::Dns(_, Lookup::NotFound), None) => failed(
            format!("{source} cannot resolve {name}: the name does not exist"),
            "check the name with `overlay endpoint ls --all` and `overlay service ls`",
        ),
        (Resolution::Dns(server, Lookup::Failed(code)), None) => failed(
            format!("{server} fails to resolve {name} ({code})"),
            "if the name belongs to a container, check its spelling; otherwise check the upstream \
             DNS servers",
        ),
        (Resolution::Dns(server, Lookup::NoResponse), None) => failed(
            format!("{server} does not respond to the query of {source} for {name}"),
            "check that the DNS server and its upstream servers are reachable, and that the \
             network policies allow UDP port 53",
        ),
    };
    finding.at(HopKind::Name)
}

/// Returns the hops that follow the name, up to the first one that failed.
pub fn diagnose(evidence: &Evidence) -> Vec<Hop> {
    type Rule = fn(&Evidence) -> Finding;
    let rules: [(HopKind, Rule); 7] = [
        (HopKind::Service, service),
        (HopKind::Policy, policy),
        (HopKind::Route, route),
        (HopKind::Encryption, encryption),
        (HopKind::Path, path),
        (HopKind::Delivery, delivery),
        (HopKind::Port, port),
    ];
    let mut hops = Vec::new();
    for (kind, rule) in rules {
        if kind == HopKind::Route && evidence.route.is_none() {
            continue;
        }
        let finding = rule(evidence);
        let has_failed = finding.0 == HopResult::Failed;
        hops.push(finding.at(kind));
        if has_failed {
            break;
        }
    }
    hops
}

impl Evidence {
    const fn is_answered(&self) -> bool {
        matches!(self.outcome, ProbeOutcome::Answered { .. })
    }

    /// Whether a packet came back from the target. This holds only once the service hop has
    /// passed, because a service also refuses connections.
    const fn has_response(&self) -> bool {
        self.is_answered() || matches!(self.outcome, ProbeOutcome::Refused)
    }

    const fn is_from_host(&self) -> bool {
        !matches!(self.origin, Origin::Container)
    }

    fn received_flow(&self) -> Option<&Flow> {
        self.received.as_ref()?.as_ref().ok()?.as_ref()
    }

    /// Returns the drop that stopped the probe, if its reason satisfies `selects`.
    fn drop(&self, selects: impl Fn(DropReason) -> bool) -> Option<&FlowDrop> {
        let flows = self.sent.iter().chain(self.received_flow());
        let mut drops = flows.filter_map(|it| it.drop.as_ref());
        let is_selected = |drop: &&FlowDrop| {
            (DropReason::ALL.iter()).any(|it| it.name() == drop.reason && selects(*it))
        };
        drops.find(is_selected).filter(|_| !self.is_answered())
    }

    fn router(&self) -> Option<&String> {
        self.route.as_ref()?.router()
    }

    /// Returns the target's node or the router, unless that is the source's node.
    fn remote_node(&self) -> Option<&String> {
        let node = match &self.target {
            Target::Endpoint(end) => Some(&end.node),
            _ => self.router(),
        };
        node.filter(|it| **it != self.source.node)
    }
}

fn dropped(drop: &FlowDrop) -> Finding {
    let FlowDrop { reason, text, node } = drop;
    failed(
        format!("{node} drops the probe: {text}"),
        format!("run `overlay status` on {node}, and see {reason} in the manual's drop reasons"),
    )
}

fn service(evidence: &Evidence) -> Finding {
    let Some(service) = &evidence.service else {
        return skipped("the destination is not a service");
    };
    let (name, port) = (&service.name, evidence.port);
    let is_forwarded = target_port(service, port.protocol.into(), port.number).is_some();
    if !is_forwarded && !evidence.is_answered() {
        let remedy = match service.ports[..] {
            [] => "specify a TCP or UDP port".to_owned(),
            _ => format!("use one of its ports: {}", list(&service.ports)),
        };
        return failed(format!("service {name} does not forward {port}"), remedy);
    }
    match evidence.drop(|it| SERVICE_DROPS.contains(&it)) {
        Some(drop) if drop.reason == DropReason::ServiceNoBackend.name() => {
            return no_backend(service);
        }
        Some(drop) => return dropped(drop),
        None if service.backends.is_empty() && !evidence.is_answered() => {
            return no_backend(service);
        }
        None => {}
    }
    let backends = service.backends.iter();
    let ready = backends
        .filter(|it| it.state == BackendState::Ready)
        .count();
    let ready = format!("{ready} of {} backends ready", service.backends.len());
    match &evidence.target {
        Target::Endpoint(TraceEnd {
            name: backend,
            node,
            address,
        }) => passed(format!(
            "{name} forwards {port} to {backend} ({address}) on {node}, port {}; {ready}",
            evidence.target_port.number
        )),
        _ if evidence.is_answered() => passed(format!("{name} accepts the probe; {ready}")),
        _ => unknown(
            format!("the backend that {name} chose is not known; {ready}"),
            "trace to a backend by its own name",
        ),
    }
}

fn no_backend(service: &Service) -> Finding {
    let name = &service.name;
    if service.backends.is_empty() {
        let remedy = match &service.kubernetes {
            Some(it) => format!(
                "check its selector and its pods with `kubectl -n {} describe service {}`",
                it.namespace, it.name
            ),
            None => {
                "start its containers, or correct its selector with `overlay service update`".into()
            }
        };
        return failed(format!("service {name} has no backend"), remedy);
    }
    let nodes = service.backends.iter();
    let backends = Vec::from_iter(nodes.map(|it| format!("{} on {}", it.endpoint, it.node)));
    failed(
        format!(
            "service {name} has no reachable backend among {}",
            list(&backends)
        ),
        "trace to a backend by its own name, or run `overlay ping` with its node",
    )
}

fn policy(evidence: &Evidence) -> Finding {
    const REMEDY: &str =
        "add a rule that allows the connection, and check it with `overlay policy explain`";
    if evidence.origin == Origin::HostOutsideNetwork {
        return skipped(format!(
            "no policy applies, because the probe does not enter network {}",
            evidence.network
        ));
    }
    let drop = evidence.drop(|it| denying_direction(it).is_some());
    let Some(pairs) = &evidence.policy else {
        return match drop {
            Some(drop) => failed(dropped(drop).1, REMEDY),
            None => skipped("no policy was evaluated, because the destination is not known"),
        };
    };
    let sides = [(&pairs.egress, "source"), (&pairs.ingress, "destination")];
    let denying = |mode| {
        sides
            .into_iter()
            .find(|(it, _)| !it.allowed && it.mode == mode)
    };
    // Only a ClusterNetworkPolicy has rules that deny.
    let remedy = |side: &ExplainedSide| match side.rule {
        Some(_) => {
            "change that rule, or add an `Accept` rule that precedes it, and check the result with \
             `overlay policy explain`"
        }
        None => REMEDY,
    };
    match (
        denying(PolicyMode::Enforce),
        drop,
        denying(PolicyMode::Audit),
    ) {
        (Some((side, end)), ..) if !evidence.has_response() => {
            failed(describe_side(side, end), remedy(side))
        }
        (Some((side, end)), ..) => Finding(
            HopResult::Warning,
            format!(
                "the probe passed, although it should be {}",
                describe_side(side, end)
            ),
            "run `overlay status` on both nodes".into(),
        ),
        (None, Some(drop), _) => failed(
            dropped(drop).1,
            "the policies may have just changed; repeat the trace",
        ),
        (None, None, Some((side, end))) => Finding(
            HopResult::Warning,
            describe_side(side, end),
            remedy(side).into(),
        ),
        (None, None, None) => {
            let rules = sides.into_iter().filter(|(it, _)| it.rule.is_some());
            let rules = Vec::from_iter(rules.map(|(side, end)| describe_side(side, end)));
            match rules[..] {
                [] => passed("no policy restricts the connection"),
                _ => passed(rules.join("; ")),
            }
        }
    }
}

fn route(evidence: &Evidence) -> Finding {
    let Some(RouteReport { name, choice }) = &evidence.route else {
        return skipped("no route applies");
    };
    let TraceEnd {
        name: source,
        node: own,
        ..
    } = &evidence.source;
    let has_response = evidence.has_response();
    let (why, remedy) = match choice {
        RouteChoice::Router {
            node,
            is_closed: true,
            ..
        } if !has_response && node != own => {
            return failed(
                format!(
                    "{name} leads to {node}, which opens a private address or its own IPv6 LAN only to a route that names the subnet"
                ),
                "name the subnet with `overlay route update --to`, or exclude it with `--except`",
            );
        }
        RouteChoice::Router { node, address, .. } => {
            let address = address.map(|it| format!(", which sends from {it}"));
            let address = address.unwrap_or_default();
            return passed(format!("{name} leads through router {node}{address}"));
        }
        RouteChoice::NoRouter(routers) => {
            let routers = routers.iter();
            let routers = routers.map(|(node, state)| format!("{node} is {}", state.name()));
            let states = match Vec::from_iter(routers) {
                routers if routers.is_empty() => String::new(),
                routers => format!(" ({})", list(&routers)),
            };
            (
                format!("{name} has no working router{states}"),
                "run `overlay status` on the routers, or add a router",
            )
        }
        RouteChoice::UnknownRoute if evidence.is_from_host() => (
            format!("{source} names a route that does not exist"),
            "compare the host's `--route` with `overlay route ls`",
        ),
        RouteChoice::UnknownRoute => (
            format!("{source} names a route that does not exist or does not select it"),
            "compare the container's label `overlay.route` with `overlay route ls`",
        ),
        RouteChoice::LabelsUnknown => (
            format!("the labels of {source} are not known yet"),
            "repeat the trace, or run `overlay status` on that node",
        ),
    };
    // A host that drops a packet with an ICMP error looks like a destination that refuses it.
    match evidence.is_answered() {
        true => Finding(
            HopResult::Warning,
            format!("the probe passed, although {why}"),
            "the route may have just changed; repeat the trace".into(),
        ),
        false => failed(format!("{own} drops the probe, because {why}"), remedy),
    }
}

fn encryption(evidence: &Evidence) -> Finding {
    let (own, network) = (&evidence.source.node, &evidence.network);
    let peer = match (&evidence.target, evidence.remote_node()) {
        (_, Some(node)) => node,
        (_, None) if evidence.router().is_some() => {
            return skipped(format!("{own} is itself the router"));
        }
        (Target::Endpoint(_), None) => return skipped(format!("the traffic stays on {own}")),
        (Target::Outside(_), None) => {
            return skipped("traffic that leaves the overlay is not encrypted");
        }
        _ => return skipped("the destination's node is not known"),
    };
    if !evidence.is_encrypted {
        return skipped(format!("network {network} is not encrypted"));
    }
    let no_keys = |why: &str| {
        failed(
            format!("{own} has no keys for {peer}, so it drops the traffic: {why}"),
            "run `overlay keys status` and `overlay status` on both nodes",
        )
    };
    match (
        &evidence.tunnel,
        evidence.drop(|it| it == DropReason::NoOutboundSa),
    ) {
        (
            Some(Ok(TunnelReport {
                closed: Some(why), ..
            })),
            _,
        ) if !evidence.has_response() => no_keys(why),
        (_, Some(drop)) => no_keys(&drop.text),
        (
            Some(Ok(TunnelReport {
                epoch: Some(epoch),
                route,
                ..
            })),
            None,
        ) => {
            let transport = match route.as_ref().map(|it| it.transport) {
                Some(Transport::Udp) => "ESP in UDP",
                _ => "ESP",
            };
            passed(format!(
                "{own} encrypts for {peer} with {transport}, key epoch {epoch}"
            ))
        }
        (Some(Err(error)), None) => not_queried(error),
        _ => unknown(
            format!("{own} reports no key for {peer}"),
            "run `overlay peers` on that node",
        ),
    }
}

fn path(evidence: &Evidence) -> Finding {
    let TraceEnd {
        name: source,
        node: own,
        ..
    } = &evidence.source;
    match (&evidence.outcome, &evidence.target) {
        (ProbeOutcome::NoRoute, _) if evidence.is_from_host() => {
            return failed(
                format!("{source} has no route to the destination"),
                format!(
                    "check `ip route` and `overlay status` on {own}, and the host's `--route` and `--accept-routes`"
                ),
            );
        }
        (ProbeOutcome::NoRoute, Target::Outside(address)) => {
            return failed(
                format!(
                    "{source} has no route to {address}, which is outside network {}",
                    evidence.network
                ),
                "attach the container to a network that has this address, or run `overlay network \
                 update --opt egress NETWORK` on a manager",
            );
        }
        (ProbeOutcome::NoRoute, _) => {
            return failed(
                format!("{source} has no route to the destination"),
                "check that the container's interface is up and still has its address and routes",
            );
        }
        (_, Target::Outside(address)) if evidence.remote_node().is_none() => {
            return skipped(format!("{address} is outside the overlay"));
        }
        (_, Target::Endpoint(end)) if end.node == *own => {
            let ends = if evidence.is_from_host() {
                "ends"
            } else {
                "containers"
            };
            return skipped(format!("both {ends} are on {own}"));
        }
        _ => {}
    }
    let Some(peer) = evidence.remote_node() else {
        return skipped("the probe uses no known tunnel");
    };
    let tunnel = match &evidence.tunnel {
        Some(Ok(tunnel)) => tunnel,
        Some(Err(error)) if !evidence.has_response() => return not_queried(error),
        _ => &TunnelReport::default(),
    };
    let address = tunnel.route.as_ref().and_then(|it| it.address);
    let mut text = format!("{own} reaches {peer}");
    let relayed = tunnel
        .route
        .as_ref()
        .filter(|it| it.reason == RouteReason::Relay);
    let preposition = relayed.map_or("at", |_| "through the relay at");
    text.extend(address.map(|it| format!(" {preposition} {}", it.ip())));
    let ping = tunnel.ping.as_ref();
    let latency = ping.and_then(|it| it.latency_microseconds);
    text.extend(latency.map(|it| format!(" in {}", milliseconds(it))));
    if latency.is_some() || evidence.has_response() {
        return match &tunnel.mtu_problem {
            Some(it) => Finding(
                HopResult::Warning,
                format!("{text}, but {}", it.message),
                it.remedy.clone(),
            ),
            None => passed(text),
        };
    }
    match (ping.and_then(|it| it.problem.as_ref()), &evidence.received) {
        // A stopped agent does not reply to tunnel probes, so the path may still work.
        (_, Some(Err(error))) => not_queried(error),
        (Some(problem), _) => failed(format!("on {own}: {}", problem.message), &problem.remedy),
        (None, _) => failed(
            format!("{peer} does not respond to {own} through the tunnel"),
            format!("run `overlay status` on {own} and on {peer}"),
        ),
    }
}

fn delivery(evidence: &Evidence) -> Finding {
    let (own, network) = (&evidence.source.node, &evidence.network);
    if let (Target::Unassigned(address), false) = (&evidence.target, evidence.has_response()) {
        return failed(
            format!("no endpoint in network {network} has the address {address}"),
            "check the address with `overlay endpoint ls --all`",
        );
    }
    if let Some(drop) = evidence.drop(|_| true) {
        return dropped(drop);
    }
    let Target::Endpoint(TraceEnd { name, node, .. }) = &evidence.target else {
        return skipped("the destination is not a known container");
    };
    let delivered = passed(format!("{node} delivers the probe to {name}"));
    match &evidence.received {
        _ if evidence.has_response() => delivered,
        Some(Ok(Some(_))) => delivered,
        Some(Err(_)) => unknown(
            format!("{node} did not report whether the probe arrived"),
            "",
        ),
        _ if evidence.is_flow_table_full => unknown(
            format!(
                "the flow table of {} is full, so the probe was not observed",
                if evidence.sent.is_none() { own } else { node }
            ),
            "repeat the trace when that node has fewer connections",
        ),
        _ if evidence.sent.is_none() => failed(
            format!(
                "the probe does not leave {}{}",
                evidence.source.name,
                error_suffix(evidence)
            ),
            if evidence.is_from_host() {
                "check the host's routes and firewall rules"
            } else {
                "check the routes and the firewall rules inside the container"
            },
        ),
        _ => failed(
            format!("the probe leaves {own}, but {node} does not receive it"),
            format!("run `overlay status` on {node}, and look at its dropped packets"),
        ),
    }
}

fn port(evidence: &Evidence) -> Finding {
    let port = evidence.target_port;
    let name = match &evidence.target {
        Target::Endpoint(end) => end.name.clone(),
        Target::Routed(it) | Target::Unassigned(it) | Target::Outside(it) => it.to_string(),
        Target::NoBackend => "the backend".to_owned(),
    };
    if let ProbeOutcome::Answered { microseconds } = evidence.outcome {
        let time = milliseconds(microseconds);
        return passed(match port.protocol {
            TraceProtocol::Tcp => format!("{name} accepts the connection on {port} in {time}"),
            _ => format!("{name} replies on {port} in {time}"),
        });
    }
    let symptom = match evidence.outcome {
        ProbeOutcome::Refused => format!("{name} refuses {port}"),
        _ => format!(
            "{name} does not respond on {port}{}",
            error_suffix(evidence)
        ),
    };
    let is_silent_udp =
        port.protocol == TraceProtocol::Udp && evidence.outcome == ProbeOutcome::NoResponse;
    let is_container = matches!(evidence.target, Target::Endpoint(_));
    match &evidence.sockets {
        Some(Ok(SocketReport { accepts: true, .. })) if is_silent_udp => passed(format!(
            "{name} has a socket on {port}; UDP does not confirm receipt"
        )),
        Some(Ok(SocketReport { accepts: true, .. })) => failed(
            format!("{symptom}, although a process listens there"),
            format!(
                "check the routes and firewall rules inside {name}, and whether the process accepts connections"
            ),
        ),
        Some(Ok(sockets)) => no_listener(&name, evidence, sockets),
        _ if is_silent_udp => unknown(
            format!("{symptom}, which is normal for most UDP servers"),
            "",
        ),
        _ if evidence.outcome == ProbeOutcome::Refused => {
            failed(symptom, "check that a process listens on the port")
        }
        _ if matches!(evidence.received, Some(Err(_))) => failed(
            symptom,
            "restore the node that did not respond, and repeat the trace",
        ),
        _ if is_container => failed(
            symptom,
            format!("check the routes and firewall rules inside {name}"),
        ),
        _ => {
            let remedy = match evidence.router() {
                Some(router) => format!(
                    "check that it is up and that router {router} can reach it, and run `overlay \
                     status` on that router"
                ),
                None => format!(
                    "check that it is up, and that {} itself can reach it",
                    evidence.source.node
                ),
            };
            failed(symptom, remedy)
        }
    }
}

fn no_listener(name: &str, evidence: &Evidence, sockets: &SocketReport) -> Finding {
    let port = evidence.target_port;
    let (same, others): (Vec<SocketAddr>, Vec<_>) = sockets
        .others
        .iter()
        .partition(|it| it.port() == port.number);
    if !same.is_empty() {
        return failed(
            format!("{name} listens on {port} only at {}", list(&same)),
            "configure the application to listen on all addresses (0.0.0.0 or ::)",
        );
    }
    let mut text = format!("no process in {name} listens on {port}");
    if !others.is_empty() {
        text += &format!("; it listens on {}", list(&others));
    }
    if sockets.may_intercept {
        text += "; rules inside the container may redirect the port";
    }
    failed(
        text,
        "start the application, or use the port on which it listens",
    )
}

fn error_suffix(evidence: &Evidence) -> String {
    match &evidence.outcome {
        ProbeOutcome::Error(error) => format!(": {error}"),
        _ => String::new(),
    }
}

fn milliseconds(microseconds: u64) -> String {
    format!("{:.2} ms", microseconds as f64 / 1000.0)
}

fn list(items: &[impl ToString]) -> String {
    let names = Vec::from_iter(items.iter().map(ToString::to_string));
    name_list::abbreviate(&names, MAX_LISTED)
}
