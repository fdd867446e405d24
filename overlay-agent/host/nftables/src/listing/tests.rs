//! Tests the iptables parser together with the rule placement and drop detection that use its
//! output.

use overlay_dataplane::{
    firewall::{
        egress::{EgressPath, find_drop},
        placement::{is_in_place, position},
        *,
    },
    objects::AcceptedTraffic::{Esp, FromGateway, Reentered, ReplyFromGateway, ToGateway},
};

use super::iptables;

/// Builds a filter table whose `FORWARD` chain has the given policy. Each rule is
/// `CHAIN ARGUMENTS`. The name of an `AcceptedTraffic` variant expands to the arguments of the
/// agent's accept rule.
fn table(policy: &str, rules: &[&str]) -> Table {
    let mut listing = format!("*filter\n:FORWARD {policy} [0:0]\n");
    for rule in rules {
        let mut rule = (*rule).to_owned();
        for traffic in [ReplyFromGateway, FromGateway, ToGateway, Reentered, Esp] {
            let arguments = iptables::accept_arguments(traffic).into_iter();
            let quoted: Vec<_> = arguments.map(|word| format!("\"{word}\"")).collect();
            rule = rule.replace(&format!("{traffic:?}"), &quoted.join(" "));
        }
        listing += &format!("-A {rule}\n");
    }
    iptables::parse(&listing)
}

fn positions(table: &Table) -> [Option<usize>; 3] {
    [FromGateway, ToGateway, ReplyFromGateway].map(|it| position(table, "FORWARD", it).unwrap())
}

fn path() -> EgressPath {
    EgressPath {
        gateway: "ovlg7".into(),
        subnet: "10.7.0.0/24".parse().unwrap(),
        uplink: Some("eth0".into()),
    }
}

fn blocking_chain(table: &Table) -> Option<String> {
    let dropped = find_drop(table, "FORWARD", &path(), true).unwrap();
    dropped.map(|dropped| dropped.chain)
}

#[test]
fn chain_that_accepts_by_default_gets_no_rule_for_gateways() {
    let table = table("ACCEPT", &["FORWARD -d 192.0.2.9/32 -j DROP"]);
    assert_eq!(positions(&table), [None; 3]);
}

#[test]
fn accept_rule_goes_last_in_a_chain_with_drop_policy() {
    let rules = ["FORWARD -j DOCKER-USER", "FORWARD -d 192.0.2.9/32 -j DROP"];
    assert_eq!(positions(&table("DROP", &rules)), [Some(2), Some(2), None]);
    let returns = [rules[0], "FORWARD -j RETURN", rules[1]];
    assert_eq!(
        positions(&table("DROP", &returns)),
        [Some(1), Some(1), None]
    );
}

#[test]
fn catch_all_reject_rule_is_overridden_for_published_ports_only() {
    let specific = "FORWARD -s 192.0.2.9/32 -j DROP";
    for rules in [
        &[
            specific,
            "FORWARD -j REJECT --reject-with icmp-host-prohibited",
        ][..],
        &[specific, "FORWARD -j last", "last -j REJECT"],
    ] {
        assert_eq!(positions(&table("DROP", rules)), [None, Some(1), Some(1)]);
    }
}

#[test]
fn accept_rule_is_never_placed_before_docker_user_chain() {
    let inside = ["FORWARD -j DOCKER-USER", "DOCKER-USER -j DROP"];
    assert_eq!(positions(&table("DROP", &inside)), [Some(1), Some(1), None]);
    let before = ["FORWARD -j DROP", "FORWARD -j DOCKER-USER"];
    assert_eq!(positions(&table("ACCEPT", &before)), [None; 3]);
}

#[test]
fn accept_rule_is_out_of_place_if_it_shadows_a_rule_that_may_drop() {
    let (own, drop) = ("FORWARD FromGateway", "FORWARD -d 192.0.2.9/32 -j DROP");
    for (policy, rules, in_place) in [
        ("DROP", &[drop, own][..], true),
        ("DROP", &[own, "FORWARD -m mark --mark 0x1 -j ACCEPT"], true),
        ("DROP", &[own, drop], false),
        ("DROP", &[own, "FORWARD -j other"], false),
        ("DROP", &[own, "FORWARD -j DROP"], false),
        ("DROP", &[own, own], false),
        ("ACCEPT", &[own], false),
    ] {
        let found = is_in_place(&table(policy, rules), "FORWARD", FromGateway);
        assert_eq!(found, Ok(in_place), "{policy} {rules:?}");
    }
}

#[test]
fn accept_rule_for_tunnel_traffic_must_come_first_in_the_chain() {
    for traffic in [Reentered, Esp] {
        let (own, other) = (format!("FORWARD {traffic:?}"), "FORWARD -j other");
        let in_place = |rules: &[&str]| is_in_place(&table("DROP", rules), "FORWARD", traffic);
        assert_eq!(in_place(&[&own, other]), Ok(true));
        assert_eq!(in_place(&[other, &own]), Ok(false));
        assert_eq!(in_place(&[other]), Ok(false));
    }
}

#[test]
fn administrator_rules_are_not_mistaken_for_agent_rules() {
    let table = table(
        "DROP",
        &[
            "FORWARD -i ovlg+ -j ACCEPT",
            "FORWARD -i ovlg+ -m comment --comment \"mine \\\" -j DROP\n-A x\" -j ACCEPT",
            "FORWARD -p tcp FromGateway",
        ],
    );
    let rules = &table.chains["FORWARD"].rules;
    assert_eq!(rules.len(), 3);
    for rule in rules {
        assert_eq!(
            (rule.as_agent_rule(), &rule.verdict),
            (None, &Verdict::Accept)
        );
    }
}

#[test]
fn rule_that_drops_a_whole_network_is_found() {
    for condition in [
        "",
        "-s 10.7.0.0/24",
        "-s 10.0.0.0/8 -o eth0",
        "-i ovlg+ ! -o docker0",
        "! -s 192.0.2.0/24",
        "-i ovlg7 -m conntrack --ctstate NEW -m comment --comment \"no egress\"",
        "-d 10.7.0.0/24",
    ] {
        let rule = format!("DOCKER-USER {condition} -j REJECT");
        let rules = ["FORWARD FromGateway", "FORWARD -j DOCKER-USER", &rule];
        let found = blocking_chain(&table("DROP", &rules));
        assert_eq!(found.as_deref(), Some("DOCKER-USER"), "{condition}");
    }
}

#[test]
fn rule_that_drops_only_some_egress_is_not_reported() {
    for rules in [
        &[][..],
        &["FORWARD -d 192.0.2.9/32 -j DROP"],
        &["FORWARD -s 10.7.0.2/32 -j DROP"],
        &["FORWARD -s 10.8.0.0/24 -j DROP"],
        &["FORWARD -i ovlg70 -j DROP"],
        &["FORWARD ! -i docker0 -o docker0 -j DROP"],
        &["FORWARD -p tcp -m tcp --dport 25 -j DROP"],
        &["FORWARD -m conntrack --ctstate INVALID -j DROP"],
        &["FORWARD -m set --match-set bad src -j DROP"],
        &["FORWARD -i ovlg+ -j ACCEPT", "FORWARD -j REJECT"],
        &["FORWARD -j a", "a -i ovlg7 -j RETURN", "a -i ovlg+ -j DROP"],
        &[
            "FORWARD -i ovlg7 -j a",
            "a -p tcp -m tcp --dport 443 -j ACCEPT",
            "a -j DROP",
        ],
        &[
            "FORWARD -m state --state RELATED,ESTABLISHED -j ACCEPT",
            "FORWARD -o ovlg+ -j DROP",
        ],
        &["FORWARD -j a", "a -j a"],
    ] {
        assert_eq!(blocking_chain(&table("DROP", rules)), None, "{rules:?}");
    }
}

#[test]
fn catch_all_reject_is_found_behind_icmp_and_log_rules() {
    let rules = [
        "FORWARD -p icmp -j ACCEPT",
        "FORWARD -j LOG",
        "FORWARD -j ufw-reject-forward",
        "ufw-reject-forward -j REJECT",
    ];
    let found = blocking_chain(&table("DROP", &rules));
    assert_eq!(found.as_deref(), Some("ufw-reject-forward"));
}

#[test]
fn drop_policy_is_reported_if_no_accept_rule_can_override_it() {
    for (rules, writable) in [(&[][..], false), (&["FORWARD -g a"], true)] {
        let dropped = find_drop(&table("DROP", rules), "FORWARD", &path(), writable);
        assert!(dropped.unwrap().unwrap().by_policy, "{rules:?}");
    }
}

#[test]
fn search_for_firewall_drop_rule_needs_only_chains_on_the_egress_path() {
    let rules = [
        "FORWARD -j KUBE-SERVICES",
        "FORWARD -i cali+ -j cali-from",
        "FORWARD -i ovlg+ -j needed",
    ];
    let mut table = table("DROP", &rules);
    table.complete = false;
    let found = find_drop(&table, "FORWARD", &path(), true);
    assert_eq!(found, Err(UnlistedChain("needed".into())));
}
