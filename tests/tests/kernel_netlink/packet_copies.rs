//! Tests that the agent finds each kind of rule that copies packets.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use overlay_firewall::{
    FirewallView,
    packet_copies::{CopySource, find},
};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use tokio::time::{sleep, timeout};

use super::{
    firewall::nft,
    namespace::{command, in_new_netns},
};
use crate::plain_manual::procedure;

/// Shorter than the interval at which the agent reads the rules without a detected change.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

const NETDEV_RULE: &str = "table netdev ids { chain out { \
    type filter hook egress device lo priority 0; dup to lo; }; }";

/// Runs a shell command, and returns whether it succeeded.
fn shell(line: &str) -> bool {
    let status = Command::new("sh").args(["-c", line]).status();
    status.expect("sh").success()
}

fn rule_in(place: &str) -> Option<CopySource> {
    Some(CopySource::Rule(place.to_owned()))
}

/// Waits for a result, because the agent pauses between two scans of the ruleset.
async fn expect_soon(view: &FirewallView, expected: Option<CopySource>, context: &str) {
    let started = Instant::now();
    while find(view, true).await != expected && started.elapsed() < REMOVAL_TIMEOUT {
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(find(view, true).await, expected, "{context}");
}

/// Returns the commands that add and remove each kind of rule, and the place of that rule.
fn firewall_cases() -> Vec<(String, String, String)> {
    let mut cases = Vec::new();
    for (family, hook, statement) in [
        ("netdev", "egress device lo", "dup to lo"),
        ("netdev", "ingress device lo", "dup to lo"),
        ("ip", "postrouting", "dup to 192.0.2.9 device lo"),
        (
            "ip",
            "output",
            "dup to ip daddr map { 192.0.2.1 : 192.0.2.9 }",
        ),
        ("ip6", "prerouting", "dup to 2001:db8::9"),
        ("inet", "output", "queue num 1 bypass"),
    ] {
        let base = format!("type filter hook {hook} priority 0; meta mark vmap {{ 1 : jump c }}");
        cases.push((
            format!(
                "nft 'table {family} t {{ chain c {{ {statement}; }}; chain b {{ {base}; }}; }}'"
            ),
            format!("nft delete table {family} t"),
            format!("chain c of table {family} t"),
        ));
    }
    for (program, place, gateway) in [
        (
            "iptables-nft",
            "chain OUTPUT of table ip mangle",
            "192.0.2.9",
        ),
        (
            "ip6tables-nft",
            "chain OUTPUT of table ip6 mangle",
            "2001:db8::9",
        ),
        (
            "iptables-legacy",
            "iptables-legacy table mangle",
            "192.0.2.9",
        ),
        (
            "ip6tables-legacy",
            "ip6tables-legacy table mangle",
            "2001:db8::9",
        ),
    ] {
        for target in [format!("TEE --gateway {gateway}"), "NFQUEUE".to_owned()] {
            let [add, remove] =
                ["A", "D"].map(|it| format!("{program} -w -t mangle -{it} OUTPUT -j {target}"));
            cases.push((add, remove, place.to_owned()));
        }
    }
    cases
}

#[test]
fn copying_firewall_rules_are_found_at_the_start_and_later_until_they_are_removed() {
    in_new_netns(|| async {
        for program in ["iptables-nft", "iptables-legacy", "ip6tables-legacy"] {
            command(&format!(
                "{program} -w -t mangle -A OUTPUT -m comment --comment TEE -j MARK --set-mark 1"
            ));
        }
        nft("table netdev other { chain c { fwd to lo comment \"dup\"; }; }");
        let running = FirewallView::default();
        assert_eq!(find(&running, true).await, None);
        let searches: [_; 2] = procedure("../CHANGELOG.md", "Repeated nonces", &[]).unwrap();
        for (add, remove, place) in firewall_cases() {
            // Discard the announcement of the previous change.
            let _none = timeout(Duration::from_millis(20), running.changed()).await;
            if !shell(&add) {
                // Every test kernel has `dup` for the family netdev. The other kinds are optional.
                assert!(!add.contains("netdev"), "{add}");
                println!("this kernel does not support `{add}`");
                continue;
            }
            let is_printed = searches.iter().any(|it| shell(&it.line));
            assert_eq!(
                is_printed,
                add.contains("dup to") || add.contains("TEE"),
                "{add}"
            );
            let announced = timeout(NOTIFICATION_TIMEOUT, running.changed()).await;
            assert!(announced.is_ok(), "not announced: {add}");
            for view in [&running, &FirewallView::default()] {
                assert_eq!(find(view, true).await, rule_in(&place), "{add}");
            }
            assert!(shell(&remove), "{remove}");
            expect_soon(&running, None, &remove).await;
        }
    });
}

#[test]
fn copying_rule_stays_known_after_a_rename_or_the_removal_of_another() {
    in_new_netns(|| async {
        let view = FirewallView::default();
        assert_eq!(find(&view, true).await, None);
        nft(NETDEV_RULE);
        nft("table netdev ids { chain second { dup to lo; }; }");
        assert_eq!(
            find(&view, true).await,
            rule_in("chain out of table netdev ids")
        );
        for (change, chain) in [
            ("flush chain netdev ids out", "second"),
            ("rename chain netdev ids second third", "third"),
        ] {
            nft(change);
            assert_ne!(find(&view, true).await, None, "{change}");
            let place = format!("chain {chain} of table netdev ids");
            expect_soon(&view, rule_in(&place), change).await;
        }
        nft("flush ruleset");
        expect_soon(&view, None, "flush ruleset").await;
    });
}

#[test]
fn unreadable_firewall_counts_as_copying() {
    in_new_netns(|| async {
        // Only this thread and its children lose the capability.
        let mut sets = capabilities(None).unwrap();
        sets.effective.remove(CapabilitySet::NET_ADMIN);
        set_capabilities(None, sets).unwrap();
        let found = find(&FirewallView::default(), true).await;
        assert!(
            matches!(found, Some(CopySource::Unreadable(_))),
            "{found:?}"
        );
    });
}

#[test]
fn tc_mirrors_count_as_copying_but_redirections_do_not() {
    in_new_netns(|| async {
        let view = FirewallView::default();
        for (action, is_copying) in [
            ("egress mirror", true),
            ("ingress mirror", true),
            ("egress redirect", false),
            ("ingress redirect", false),
        ] {
            command(&format!("tc actions add action mirred {action} dev lo"));
            let expected = is_copying.then_some(CopySource::TrafficControl);
            assert_eq!(find(&view, true).await, expected, "{action}");
            command("tc actions flush action mirred");
        }
    });
}
