use overlay_api::{
    Code,
    trace::{HopKind, HopResult, TraceProtocol},
};
use serde_json::{from_value, json};

use super::*;

fn end(name: &str, node: &str, host: u8) -> TraceEnd {
    TraceEnd {
        name: name.into(),
        node: node.into(),
        address: [10, 0, 0, host].into(),
    }
}

fn flow(drop: Option<(&str, &str)>) -> Flow {
    let party = json!({
        "address": "10.0.0.2", "port": 1, "packets": 1, "bytes": 1, "dropped": 0,
        "bytes_per_second": 0, "dropped_per_second": 0,
    });
    let drop = drop.map(|(reason, node)| json!({"reason": reason, "text": reason, "node": node}));
    from_value(json!({
        "network": "blue", "protocol": "tcp", "client": party, "server": party, "guessed": false,
        "encryption": "encrypted", "closed": false, "verdict": "forwarded", "drop": drop,
    }))
    .unwrap()
}

fn policy(is_allowed: bool, mode: &str) -> Option<ExplainedPairs> {
    let side = |allowed: bool| {
        let reason = if allowed { "not_isolated" } else { "isolated" };
        json!({"allowed": allowed, "reason": reason, "policies": ["shop/db"], "mode": mode})
    };
    from_value(json!({
        "network": "blue", "sources": [], "destinations": [], "port": 5432,
        "egress": side(true), "ingress": side(is_allowed),
    }))
    .unwrap()
}

fn service(port: &str, backends: usize) -> Option<Service> {
    let backend = json!({
        "endpoint": "db", "node": "n2", "addresses": [], "state": "ready",
        "connections": {"open": 0, "total": 0},
    });
    from_value(json!({
        "name": "sql", "network": "blue", "vni": 4096, "addresses": [], "ports": [port],
        "selector": {}, "affinity": "none", "backends": vec![backend; backends],
    }))
    .unwrap()
}

fn tunnel(evidence: &mut Evidence) -> &mut TunnelReport {
    evidence.tunnel.as_mut().unwrap().as_mut().unwrap()
}

fn sockets(accepts: bool, other: &str) -> Option<Result<SocketReport, ApiError>> {
    Some(Ok(SocketReport {
        accepts,
        may_intercept: false,
        others: other.parse().into_iter().collect(),
    }))
}

fn agent_down<T>() -> Option<Result<T, ApiError>> {
    Some(Err(ApiError::new(Code::Unavailable, "no agent", "")))
}

/// Returns the evidence of an unanswered probe for which nothing else is wrong.
fn unanswered() -> Evidence {
    let port = TracePort {
        protocol: TraceProtocol::Tcp,
        number: 5432,
    };
    let ping = json!({"network": "encrypted", "latency_microseconds": 300});
    Evidence {
        source: end("web", "n1", 2),
        origin: Origin::Container,
        network: "blue".into(),
        is_encrypted: true,
        port,
        target_port: port,
        service: None,
        target: Target::Endpoint(end("db", "n2", 3)),
        outcome: ProbeOutcome::NoResponse,
        sent: Some(flow(None)),
        received: Some(Ok(Some(flow(None)))),
        is_flow_table_full: false,
        policy: policy(true, "enforce"),
        route: None,
        tunnel: Some(Ok(TunnelReport {
            epoch: Some(3),
            ping: from_value(ping).unwrap(),
            ..TunnelReport::default()
        })),
        sockets: sockets(true, ""),
    }
}

type Fault = fn(&mut Evidence);

/// Each fault with the hop at which the trace must stop, and a part of that hop's message.
const FAULTS: [(Fault, HopKind, &str); 15] = [
    (
        |it| it.service = service("80", 1),
        HopKind::Service,
        "does not forward 5432/tcp",
    ),
    (
        |it| it.service = service("5432", 0),
        HopKind::Service,
        "has no backend",
    ),
    (
        |it| (it.service, it.sent) = (service("5432", 1), Some(flow(Some(("ServiceQuota", "n1"))))),
        HopKind::Service,
        "n1 drops the probe",
    ),
    (
        |it| it.policy = policy(false, "enforce"),
        HopKind::Policy,
        "isolated by shop/db",
    ),
    (
        |it| tunnel(it).closed = Some("no epoch".into()),
        HopKind::Encryption,
        "no keys for n2",
    ),
    (
        |it| tunnel(it).ping = None,
        HopKind::Path,
        "n2 does not respond to n1",
    ),
    (
        |it| {
            (it.target, it.outcome) = (
                Target::Outside([192, 0, 2, 1].into()),
                ProbeOutcome::NoRoute,
            )
        },
        HopKind::Path,
        "outside network blue",
    ),
    (
        |it| it.target = Target::Unassigned([10, 0, 0, 9].into()),
        HopKind::Delivery,
        "no endpoint",
    ),
    (
        |it| it.received = Some(Ok(None)),
        HopKind::Delivery,
        "n2 does not receive it",
    ),
    (
        |it| (it.sent, it.received) = (None, Some(Ok(None))),
        HopKind::Delivery,
        "does not leave web",
    ),
    (
        |it| it.received = Some(Ok(Some(flow(Some(("SourceNotOwned", "n2")))))),
        HopKind::Delivery,
        "n2 drops the probe",
    ),
    (
        |it| it.sockets = sockets(false, "127.0.0.1:5432"),
        HopKind::Port,
        "only at 127.0.0.1:5432",
    ),
    (
        |it| it.sockets = sockets(false, "0.0.0.0:3306"),
        HopKind::Port,
        "it listens on 0.0.0.0:3306",
    ),
    (|_| {}, HopKind::Port, "although a process listens"),
    (
        |it| (tunnel(it).ping, it.received, it.sockets) = (None, agent_down(), agent_down()),
        HopKind::Port,
        "db does not respond",
    ),
];

#[test]
fn trace_stops_at_the_hop_of_each_fault() {
    for (fault, kind, text) in FAULTS {
        let mut evidence = unanswered();
        fault(&mut evidence);
        let hops = diagnose(&evidence);
        let last = hops.last().unwrap();
        assert_eq!(
            (last.kind, last.result),
            (kind, HopResult::Failed),
            "{hops:#?}"
        );
        assert!(
            last.message.contains(text) && !last.remedy.is_empty(),
            "{last:?}"
        );
    }
}

#[test]
fn answered_probe_fails_no_hop_whatever_the_other_evidence_says() {
    for (fault, ..) in FAULTS {
        let mut evidence = unanswered();
        fault(&mut evidence);
        evidence.outcome = ProbeOutcome::Answered { microseconds: 9 };
        let hops = diagnose(&evidence);
        assert!(
            hops.iter().all(|it| it.result != HopResult::Failed),
            "{hops:#?}"
        );
        assert_eq!(hops.last().unwrap().result, HopResult::Passed);
    }
}

#[test]
fn audit_mode_warns_and_silent_udp_passes_only_with_a_socket() {
    let mut evidence = unanswered();
    evidence.policy = policy(false, "audit");
    evidence.target_port.protocol = TraceProtocol::Udp;
    let results = |evidence: &Evidence| {
        let hops = diagnose(evidence);
        (hops[1].result, hops[5].result)
    };
    assert_eq!(results(&evidence), (HopResult::Warning, HopResult::Passed));
    evidence.sockets = agent_down();
    assert_eq!(results(&evidence).1, HopResult::Unknown);
}

#[test]
fn probe_that_a_full_flow_table_hides_is_unobserved() {
    for (sent, node) in [(None, "n1"), (Some(flow(None)), "n2")] {
        let evidence = Evidence {
            sent,
            received: Some(Ok(None)),
            is_flow_table_full: true,
            ..unanswered()
        };
        let hops = diagnose(&evidence);
        assert_eq!(
            (hops[4].kind, hops[4].result),
            (HopKind::Delivery, HopResult::Unknown)
        );
        assert!(hops[4].message.contains(node), "{hops:#?}");
    }
}

fn routed(choice: RouteChoice) -> Evidence {
    let name = "route exit".to_owned();
    Evidence {
        target: Target::Outside([203, 0, 113, 9].into()),
        route: Some(RouteReport { name, choice }),
        received: None,
        sockets: None,
        ..unanswered()
    }
}

fn through_n2(is_closed: bool) -> RouteChoice {
    RouteChoice::Router {
        node: "n2".into(),
        address: Some([192, 0, 2, 7].into()),
        is_closed,
    }
}

#[test]
fn trace_follows_the_tunnel_to_the_router() {
    let hops = diagnose(&routed(through_n2(false)));
    let text = |kind| {
        let hop = hops.iter().find(|it| it.kind == kind).unwrap();
        format!("{} {}", hop.message, hop.remedy)
    };
    for (kind, expected) in [
        (HopKind::Route, "router n2, which sends from 192.0.2.7"),
        (HopKind::Encryption, "n1 encrypts for n2"),
        (HopKind::Path, "n1 reaches n2"),
        (HopKind::Port, "router n2 can reach it"),
    ] {
        assert!(text(kind).contains(expected), "{hops:#?}");
    }
}

#[test]
fn trace_from_a_host_skips_the_hops_that_do_not_apply() {
    let name = name_hop("nas", "example.com", &Resolution::LeftToHost, None);
    assert_eq!(name.result, HopResult::Skipped);

    let mut evidence = routed(RouteChoice::UnknownRoute);
    evidence.origin = Origin::Host;
    let last = diagnose(&evidence).pop().unwrap();
    assert!(last.remedy.contains("`--route`"), "{last:?}");

    evidence.policy = policy(false, "enforce");
    assert_eq!(diagnose(&evidence)[1].result, HopResult::Failed);
    evidence.origin = Origin::HostOutsideNetwork;
    assert_eq!(diagnose(&evidence)[1].result, HopResult::Skipped);
}

#[test]
fn trace_stops_at_a_route_that_drops_the_probe() {
    let down = vec![("n2".to_owned(), RouterState::Down)];
    for (choice, expected) in [
        (
            RouteChoice::NoRouter(down),
            "no working router (n2 is down)",
        ),
        (RouteChoice::UnknownRoute, "does not exist"),
        (RouteChoice::LabelsUnknown, "not known yet"),
        (through_n2(true), "private address or its own IPv6 LAN"),
    ] {
        let mut evidence = routed(choice);
        let last = diagnose(&evidence).pop().unwrap();
        assert_eq!(
            (last.kind, last.result),
            (HopKind::Route, HopResult::Failed)
        );
        assert!(last.message.contains(expected), "{last:?}");
        evidence.outcome = ProbeOutcome::Answered { microseconds: 1 };
        let last = diagnose(&evidence).pop().unwrap();
        assert_eq!((last.kind, last.result), (HopKind::Port, HopResult::Passed));
    }
}
