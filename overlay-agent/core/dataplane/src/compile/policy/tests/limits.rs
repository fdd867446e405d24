//! Tests of policies that exceed a limit of the BPF maps.

use overlay_policy::{LabelSelector, Operator, PolicyPeer, Requirement};
use overlay_primitives::diagnostic::ProblemCode;

use super::*;
use crate::problem::ProblemSubject;

#[track_caller]
fn assert_only_problem(problems: &[Problem], code: &ProblemCode, text: &str) {
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert_eq!(problems[0].code, *code);
    assert!(problems[0].to_string().contains(text), "{}", problems[0]);
}

#[test]
fn largest_rule_set_is_denied_until_it_fits() {
    let mut desired = with_ingress(vec![tcp_rule([app_peer("web")], [1, 3, 5])]);
    let small = Pod::new(3);
    small.add_local(&mut desired, Some(app("shop", "cache")));
    isolate(
        &mut desired,
        ("shop", "cache"),
        Some(vec![tcp_rule([app_peer("web")], [7])]),
        None,
    );
    let (limits, web) = (
        Limits {
            rules: 3,
            ..Limits::default()
        },
        Pod::new(WEB).ipv4(),
    );
    let mut compiler = compiler_with(limits);
    let (entries, problems) = run(&mut compiler, &desired);
    assert_eq!(
        entries.targets[&Pod::new(DB).key()].ingress,
        PolicyTarget::DENY_ALL
    );
    assert!(entries.allows(small.key(), Ingress, web, TCP, 7));
    assert_only_problem(
        &problems,
        &ProblemCode::POLICY_RULES_FULL,
        "endpoint pod1: closed",
    );

    small.remove(&mut desired);
    let (entries, problems) = run(&mut compiler, &desired);
    assert!(allows(&entries, Ingress, web, 5) && problems.is_empty());
    assert_eq!(entries.rules.len(), 3);
}

#[test]
fn huge_product_of_peers_and_ports_is_rejected_without_expansion() {
    let peers = (0..10_000).map(|it| app_peer(&format!("app{it}")));
    let mut desired = with_egress(vec![tcp_rule(peers, 1..=60_000)]);
    (desired.policies.modes.scopes).insert((None, None), PolicyMode::Audit);
    let (entries, problems) = run(&mut PolicyCompiler::default(), &desired);
    assert!(entries.rules.is_empty());
    assert_eq!(
        entries.targets[&Pod::new(DB).key()].egress,
        PolicyTarget::DENY_ALL
    );
    assert_only_problem(
        &problems,
        &ProblemCode::POLICY_RULES_FULL,
        "egress rules need 600000000 entries",
    );
    assert!(!problems[0].closes);
}

#[test]
fn published_ranges_of_a_cloud_provider_fit_with_30_ports() {
    let range = |it: u32| block(&format!("52.{}.{}.0/24", it / 100, it % 100 * 2), &[]);
    // The exception narrows only its own block, although all blocks share a selector.
    let narrowed = block("52.0.0.0/22", &["52.0.2.0/23"]);
    let ranges = (0..10_000).map(range).chain([narrowed]);
    let desired = with_egress(vec![tcp_rule(ranges, (1..=30).map(|it| it * 2))]);
    let (entries, problems) = run(&mut PolicyCompiler::default(), &desired);
    assert_eq!((entries.rules.len(), problems.len()), (30, 0));
    let addresses = [
        "52.0.1.1",
        "52.0.2.1",
        "52.0.3.1",
        "52.99.198.1",
        "52.99.199.1",
    ];
    assert_eq!(
        addresses.map(|it| allows(&entries, Egress, ip(it), 60)),
        [true, true, false, true, false]
    );
    assert!(!allows(&entries, Egress, ip("52.0.1.1"), 59));
}

#[test]
fn block_whose_exceptions_do_not_fit_matches_nothing() {
    let large = block("10.0.0.0/8", &["10.1.0.0/16", "10.2.0.0/16"]);
    let mut desired = with_ingress(vec![tcp_rule([large], [80])]);
    let small = Pod::new(3);
    small.add_local(&mut desired, Some(app("shop", "web")));
    isolate(
        &mut desired,
        ("shop", "web"),
        Some(vec![tcp_rule([block("10.0.0.0/9", &[])], [80])]),
        None,
    );
    let with_room = |blocks: usize| {
        run(
            &mut compiler_with(Limits {
                blocks,
                ..Limits::default()
            }),
            &desired,
        )
    };
    let verdicts = |entries: &PolicyEntries| {
        ["10.0.0.9", "10.1.0.9", "10.2.0.9"].map(|it| allows(entries, Ingress, ip(it), 80))
    };
    // The subnet's broadcast address is one more exception.
    let (entries, problems) = with_room(4);
    assert_eq!(verdicts(&entries), [false; 3]);
    assert!(entries.allows(small.key(), Ingress, ip("10.1.0.9"), TCP, 80));
    assert_only_problem(
        &problems,
        &ProblemCode::POLICY_BLOCKS_FULL,
        "policy shop/db allow",
    );
    assert!(matches!(problems[0].subject, ProblemSubject::Network(..)));
    let (entries, problems) = with_room(5);
    assert_eq!(verdicts(&entries), [true, false, false]);
    assert!(problems.is_empty());
}

#[test]
fn class_of_an_address_is_truncated_and_reported() {
    let rule = |port: u16| {
        let requirement = Requirement {
            key: format!("absent{port}").into(),
            operator: Operator::DoesNotExist,
            values: BTreeSet::new(),
        };
        let endpoints = LabelSelector([requirement].into());
        tcp_rule(
            [PolicyPeer::Endpoints {
                namespaces: None,
                endpoints,
            }],
            [port],
        )
    };
    let mut compiler = PolicyCompiler::default();
    let (entries, problems) = run(&mut compiler, &with_ingress((1..=513).map(rule).collect()));
    assert_eq!(entries.classes.len(), 512);
    assert_only_problem(
        &problems,
        &ProblemCode::POLICY_SELECTORS_FULL,
        "10.0.0.1/32 and 5 more",
    );
    let (entries, problems) = run(&mut compiler, &with_ingress((1..=512).map(rule).collect()));
    assert_eq!((entries.classes.len(), problems.len()), (512, 0));
}

#[test]
fn class_of_a_prefix_is_truncated_and_reported() {
    let rules = [(8, 80), (9, 81), (10, 82)]
        .map(|(length, port)| tcp_rule([block(&format!("10.0.0.0/{length}"), &[])], [port]));
    let limits = Limits {
        selectors: 2,
        ..Limits::default()
    };
    let (entries, problems) = run(&mut compiler_with(limits), &with_ingress(rules.into()));
    let allowed = (80..=82).filter(|port| allows(&entries, Ingress, ip("10.0.0.9"), *port));
    assert_eq!(allowed.count(), 2);
    assert_only_problem(
        &problems,
        &ProblemCode::POLICY_SELECTORS_FULL,
        "10.0.0.0/10,",
    );
}

#[test]
fn problem_names_the_policy_that_exceeds_each_limit() {
    let ranges = (0..100).map(|it| block(&format!("52.{it}.0.0/16"), &[]));
    let mut desired = with_ingress(vec![tcp_rule(ranges, [1, 3])]);
    let in_every_namespace = PolicyPeer::Endpoints {
        namespaces: Some(LabelSelector::default()),
        endpoints: LabelSelector::from_labels([("app", "web")]),
    };
    // This policy has fewer peers, but needs more rules, because its peers are not merged.
    let policy = overlay_policy::NetworkPolicy {
        ingress: Some(vec![tcp_rule(
            [app_peer("web"), in_every_namespace],
            [1, 3],
        )]),
        ..Default::default()
    };
    (desired.policies.policies).insert(policy_id("shop", "apps"), policy.into());
    let ample = Limits::default();
    for (limits, expected) in [
        (Limits { rules: 5, ..ample }, "shop/apps"),
        (
            Limits {
                blocks: 99,
                ..ample
            },
            "shop/db",
        ),
        (
            Limits {
                selectors: 1,
                ..ample
            },
            "shop/apps",
        ),
    ] {
        let (_, problems) = run(&mut compiler_with(limits), &desired);
        let named = problems.iter().flat_map(|it| &it.policies);
        assert_eq!(Vec::from_iter(named.map(ToString::to_string)), [expected]);
        assert!(problems[0].to_string().contains(expected), "{problems:?}");
    }
}
