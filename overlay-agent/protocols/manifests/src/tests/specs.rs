//! The defaults and the validation of `spec`.

use overlay_policy::{
    IpBlock, LabelSelector, NetworkPolicy, PolicyPeer, PolicyPort, PolicyProtocol, PolicyRule,
    PortMatch,
};
use serde_json::json;

use super::{assert_rejected, document, policy};
use crate::from_kubernetes_spec;

#[track_caller]
fn rule(rule: &str) -> PolicyRule {
    policy(&format!("{{ingress: [{rule}]}}"))
        .ingress
        .unwrap()
        .remove(0)
}

#[test]
fn policy_types_default_as_in_kubernetes() {
    for (spec, ingress, egress) in [
        ("{}", Some(0), None),
        (
            "{podSelector: , ingress: , egress: , policyTypes: }",
            Some(0),
            None,
        ),
        ("{egress: []}", Some(0), None),
        ("{egress: [{}]}", Some(0), Some(1)),
        (
            "{policyTypes: [], ingress: [{}], egress: [{}]}",
            Some(1),
            Some(1),
        ),
        ("{policyTypes: [Egress], ingress: [{}]}", None, Some(0)),
        ("{policyTypes: [Ingress], egress: [{}]}", Some(0), None),
        ("{policyTypes: [Egress, Ingress]}", Some(0), Some(0)),
    ] {
        let policy = policy(spec);
        let counts = [policy.ingress, policy.egress].map(|rules| rules.map(|it| it.len()));
        assert_eq!(counts, [ingress, egress], "{spec}");
    }
}

#[test]
fn rule_without_peers_and_ports_allows_everything() {
    for text in ["{}", "{from: [], ports: []}", "{from: null, ports: ~}"] {
        assert_eq!(rule(text), PolicyRule::default(), "{text}");
    }
}

#[test]
fn empty_namespace_selector_differs_from_a_missing_one() {
    let all = LabelSelector::default;
    for (peer, namespaces) in [
        ("{podSelector: {}}", None),
        (
            "{podSelector: {matchLabels: null}, namespaceSelector: null}",
            None,
        ),
        ("{namespaceSelector: {}}", Some(all())),
        ("{namespaceSelector: {}, podSelector: null}", Some(all())),
    ] {
        let expected = PolicyPeer::Endpoints {
            namespaces,
            endpoints: all(),
        };
        assert_eq!(
            rule(&format!("{{from: [{peer}]}}")).peers,
            [expected],
            "{peer}"
        );
    }
}

#[test]
fn ports_default_to_all_ports_of_tcp() {
    let ports = "{ports: [{}, {protocol: UDP}, {port: 65535}, {port: 1, endPort: 9, protocol: SCTP}, {port: 2nd-http}]}";
    let expected = [
        (PolicyProtocol::Tcp, PortMatch::All),
        (PolicyProtocol::Udp, PortMatch::All),
        (PolicyProtocol::Tcp, PortMatch::Range(65535, 65535)),
        (PolicyProtocol::Sctp, PortMatch::Range(1, 9)),
        (PolicyProtocol::Tcp, PortMatch::Named("2nd-http".into())),
    ];
    assert_eq!(
        rule(ports).ports,
        expected.map(|(protocol, port)| PolicyPort { protocol, port })
    );
}

#[test]
fn host_bits_of_a_cidr_are_cleared() {
    let expected = PolicyPeer::Block(IpBlock {
        cidr: "10.0.0.0/8".parse().unwrap(),
        except: vec!["10.1.0.0/16".parse().unwrap()],
    });
    assert_eq!(
        rule("{from: [{ipBlock: {cidr: 10.9.9.9/8, except: [10.1.2.3/16]}}]}").peers,
        [expected]
    );
}

#[test]
fn invalid_specs_are_rejected() {
    for (spec, expected) in [
        ("[]", "line 4: spec must be a mapping, but is a list"),
        ("{podselector: {}}", "did you mean \"podSelector\"?"),
        (
            "{podSelector: {app: web}}",
            "the fields here are matchLabels, matchExpressions",
        ),
        (
            "{podSelector: {matchLabel: {a: b}}}",
            "did you mean \"matchLabels\"?",
        ),
        (
            "{podSelector: {matchLabels: [a]}}",
            "matchLabels must be a mapping",
        ),
        (
            "{podSelector: {matchLabels: {'': a}}}",
            "has an empty label key",
        ),
        ("{policyTypes: [ingress]}", "did you mean \"Ingress\"?"),
        ("{policyTypes: Ingress}", "policyTypes must be a list"),
        (
            "{policyTypes: [Ingress, Egress, Egress]}",
            "is a third policy type",
        ),
        ("{ingress: {}}", "spec.ingress must be a list"),
        ("\n  ingress:\n  -", "spec.ingress[0] is empty"),
        ("{ingress: [{to: []}]}", "the fields here are from, ports"),
        ("{egress: [{from: []}]}", "the fields here are to, ports"),
        (
            "{policyTypes: [Ingress], egress: [{port: []}]}",
            "did you mean \"ports\"?",
        ),
    ] {
        assert_rejected(&document("a", spec), expected);
    }
}

#[test]
fn invalid_expressions_are_rejected() {
    for (expression, expected) in [
        (
            "{key: a, operator: In}",
            "has the operator In without values",
        ),
        (
            "{key: a, operator: NotIn, values: []}",
            "has the operator NotIn without values",
        ),
        (
            "{key: a, operator: Exists, values: [b]}",
            "has the operator Exists with values",
        ),
        (
            "{key: a, operator: DoesNotExist, values: [b]}",
            "DoesNotExist with values",
        ),
        (
            "{key: a, operator: notin, values: [b]}",
            "did you mean \"NotIn\"?",
        ),
        (
            "{key: a, operator: Equals}",
            "use one of In, NotIn, Exists, DoesNotExist",
        ),
        (
            "{key: a, operator: In, value: [b]}",
            "did you mean \"values\"?",
        ),
        ("{key: a, operator: In, values: b}", "values must be a list"),
        ("{key: a}", "has no operator"),
        ("{operator: Exists}", "has no key"),
    ] {
        let spec = format!("{{podSelector: {{matchExpressions: [{expression}]}}}}");
        assert_rejected(&document("a", &spec), expected);
    }
}

#[test]
fn invalid_peers_are_rejected() {
    for (peer, expected) in [
        ("{}", "has no podSelector, namespaceSelector or ipBlock"),
        (
            "{podSelector: null}",
            "has no podSelector, namespaceSelector or ipBlock",
        ),
        (
            "{namespaceSelector: {}, podSelecter: {}}",
            "did you mean \"podSelector\"?",
        ),
        (
            "{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}",
            "is combined with a selector",
        ),
        ("{ipBlock: {}}", "has no cidr"),
        ("{ipBlock: {cidr: 10.0.0.1}}", "10.0.9.5/32 for one address"),
        ("{ipBlock: {cidr: 10.0.0.0/33}}", "not a valid CIDR"),
        ("{ipBlock: {cidr: 010.0.0.0/8}}", "has a leading zero"),
        (
            "{ipBlock: {cidr: '::ffff:10.0.0.0/104'}}",
            "is an IPv4-mapped IPv6 prefix",
        ),
        (
            "{ipBlock: {cidr: '::/0', except: ['::ffff:0:0/96']}}",
            "is an IPv4-mapped IPv6 prefix",
        ),
        (
            "{ipBlock: {cidr: 10.0.0.0/8, exept: []}}",
            "did you mean \"except\"?",
        ),
        (
            "{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/16]}}",
            "not a part of 10.0.0.0/8",
        ),
        (
            "{ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.1/8]}}",
            "not a part of 10.0.0.0/8",
        ),
        (
            "{ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/7]}}",
            "not a part of 10.0.0.0/8",
        ),
        (
            "{ipBlock: {cidr: 0.0.0.0/0, except: ['fd00::/8']}}",
            "not a part of 0.0.0.0/0",
        ),
    ] {
        assert_rejected(
            &document("a", &format!("{{egress: [{{to: [{peer}]}}]}}")),
            expected,
        );
    }
}

#[test]
fn invalid_ports_are_rejected() {
    for (port, expected) in [
        ("80", "ports[0] must be a mapping, but is \"80\""),
        ("{port: 0}", "from 1 to 65535"),
        ("{port: -1}", "from 1 to 65535"),
        ("{port: 65536}", "from 1 to 65535"),
        ("{port: 010}", "without leading zeros"),
        ("{port: 0x50}", "use a decimal number"),
        ("{port: '80'}", "is a number in quotes: remove the quotes"),
        ("{port: 80-90}", "write a range as port and endPort"),
        ("{port: 53/udp}", "write the protocol in the field protocol"),
        ("{port: HTTP}", "not a port number or name"),
        ("{port: a--b}", "not a port number or name"),
        ("{port: sixteen-letters-}", "not a port number or name"),
        ("{port: abcdefghijklmnop}", "not a port number or name"),
        ("{port: ''}", "not a port number or name"),
        ("{port: [80]}", "must be a single value"),
        ("{prot: 80}", "did you mean \"port\"?"),
        (
            "{port: 80, endPort: 79}",
            "endPort is 79, which is below port 80",
        ),
        ("{port: 80, endPort: 65536}", "from 1 to 65535"),
        ("{port: 80, endPort: http}", "not a valid port"),
        (
            "{port: http, endPort: 90}",
            "requires a port that is a number",
        ),
        ("{endPort: 90}", "requires a port that is a number"),
        ("{protocol: tcp}", "did you mean \"TCP\"?"),
        ("{protocol: ICMP}", "use one of TCP, UDP, SCTP"),
    ] {
        assert_rejected(
            &document("a", &format!("{{ingress: [{{ports: [{port}]}}]}}")),
            expected,
        );
    }
}

#[test]
fn unknown_peers_ports_and_rules_from_the_api_server_allow_nothing() {
    let (read, warnings) = from_kubernetes_spec(&json!({ "ingress": [
        { "from": [{ "serviceAccount": "a" }] },
        { "ports": [{ "protocol": "ICMP" }] },
        { "from": [{ "podSelector": {}, "serviceAccount": "a" }, { "namespaceSelector": {} }] },
        { "ports": [{ "port": 0 }, { "port": 80 }] },
        { "http": "GET" },
        { "from": "all" },
    ]}));
    assert_eq!(
        read,
        policy("{ingress: [{from: [{namespaceSelector: {}}]}, {ports: [{port: 80}]}]}")
    );
    assert_eq!(warnings.len(), 6);
    assert_eq!(
        warnings[0],
        "spec.ingress[0].from[0] has the unknown field \"serviceAccount\", so this part of the policy allows nothing"
    );
}

#[test]
fn unknown_spec_from_the_api_server_still_isolates() {
    let web = json!({ "matchLabels": { "app": "web" } });
    let unknown = json!({ "matchExpressions": [{ "key": "a", "operator": "Gt" }] });
    for (spec, expected) in [
        (json!({ "podSelector": unknown, "ingress": [{}] }), "{}"),
        (
            json!({ "podSelector": web, "ingress": [{}], "tier": 1 }),
            "{podSelector: {matchLabels: {app: web}}}",
        ),
        (
            json!({ "policyTypes": ["Both"], "ingress": [{}] }),
            "{policyTypes: [Ingress, Egress]}",
        ),
        (json!({ "egress": 1 }), "{policyTypes: [Ingress, Egress]}"),
        (json!("text"), "{policyTypes: [Ingress, Egress]}"),
    ] {
        let (read, warnings) = from_kubernetes_spec(&spec);
        assert_eq!(read, policy(expected), "{spec}");
        assert!(!warnings.is_empty(), "{spec}");
    }
    let deny_ingress = NetworkPolicy {
        ingress: Some(Vec::new()),
        ..NetworkPolicy::default()
    };
    assert_eq!(
        from_kubernetes_spec(&json!(null)),
        (deny_ingress, Vec::new())
    );
}
