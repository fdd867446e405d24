//! The limits of a file.

use super::{assert_rejected, document, policy};
use crate::{MAX_DEPTH, MAX_FILE_BYTES, MAX_PEERS, MAX_POLICIES, MAX_PORTS, MAX_RULES, parse_file};

fn file_of(count: usize, spec: &str) -> String {
    Vec::from_iter((0..count).map(|it| document(&format!("p{it}"), spec))).join("---\n")
}

#[test]
fn file_with_5000_policies_is_accepted() {
    let spec = "
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}, {ipBlock: {cidr: 10.0.0.0/8}}]
    ports: [{protocol: TCP, port: 5432}]
  egress:
  - to: [{namespaceSelector: {matchLabels: {name: kube-system}}}]
    ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}]";
    assert_eq!(
        parse_file(file_of(5000, spec).as_bytes()).unwrap().len(),
        5000
    );
}

#[test]
fn files_that_are_too_large_are_rejected() {
    assert_rejected(
        &"#".repeat(MAX_FILE_BYTES + 1),
        "the file is larger than 16 MiB",
    );
    let line = MAX_POLICIES * 5 + 1;
    assert_rejected(
        &file_of(MAX_POLICIES + 1, "{}"),
        &format!("line {line}: the file has more than 10000 policies"),
    );
}

#[test]
fn rules_peers_and_ports_are_limited_per_policy() {
    let rules =
        |count: usize| format!("{{egress: [{{}}], ingress: [{}]}}", "{},".repeat(count - 1));
    let peers = |count: usize| {
        format!(
            "{{egress: [{{to: [{}]}}]}}",
            "{podSelector: {}},".repeat(count)
        )
    };
    let ports = |count: usize| format!("{{ingress: [{{ports: [{}]}}]}}", "{},".repeat(count));
    for (largest, too_large, expected) in [
        (
            rules(MAX_RULES),
            rules(MAX_RULES + 1),
            "spec has 1001 rules",
        ),
        (
            peers(MAX_PEERS),
            peers(MAX_PEERS + 1),
            "spec has 20001 peers",
        ),
        (
            ports(MAX_PORTS),
            ports(MAX_PORTS + 1),
            "spec has 10001 ports",
        ),
    ] {
        policy(&largest);
        assert_rejected(&document("a", &too_large), expected);
    }
}

#[test]
fn nesting_is_limited_also_through_aliases() {
    let nested =
        |depth: usize, inner: &str| format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth));
    let with_status = |status: &str| format!("{}status: {status}", document("a", "{}"));
    parse_file(with_status(&nested(MAX_DEPTH - 1, "")).as_bytes()).unwrap();
    for file in [
        with_status(&nested(MAX_DEPTH, "")),
        with_status(&format!("[&a {}, {}]", nested(20, ""), nested(20, "*a"))),
        "[".repeat(100_000),
        "- ".repeat(100_000),
    ] {
        assert_rejected(&file, "nested more than 32 levels deep");
    }
}

#[test]
fn expansion_of_aliases_is_limited() {
    let mut laughs = "a0: &a0 x\n".to_owned();
    for level in 1..10 {
        let aliases = format!("*a{}, ", level - 1).repeat(10);
        laughs += &format!("a{level}: &a{level} [{aliases}]\n");
    }
    assert_rejected(
        &laughs,
        "line 7: the file has more than 1000000 keys and values",
    );
    let long_text = format!("a: &a {}\nb: [{}]", "x".repeat(20_000), "*a, ".repeat(1000));
    assert_rejected(&long_text, "line 2: the file has more than 16 MiB of text");
}
