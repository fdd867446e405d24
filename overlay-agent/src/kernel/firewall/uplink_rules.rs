//! Renders the chains of the gateway table that mark published connections by their uplink.
//!
//! A forwarded packet has the mark only while the kernel routes it. A packet or a connection that
//! other software has marked keeps that mark.

use std::collections::BTreeSet;

use overlay_core::{
    address::family::Family,
    dataplane::objects::{GatewayTable, return_paths::UplinkMark},
};

const REQUEST: &str = "ct direction original ct status dnat";
const FIRST_PACKET: &str = "ct status & confirmed == 0";

/// Returns the name, the hook and the rules of each chain. `to_endpoints` are expressions that
/// together match the packets for the gateways' subnets.
pub(super) fn chains(
    table: &GatewayTable,
    to_endpoints: &[String],
) -> Vec<(&'static str, &'static str, Vec<String>)> {
    let uplinks = &table.uplink_marks;
    if uplinks.is_empty() {
        return Vec::new();
    }
    let marks: BTreeSet<_> = uplinks.iter().map(|it| it.mark.to_string()).collect();
    let marks = format!("{{ {} }}", Vec::from_iter(marks).join(", "));
    let set = |key: &str| {
        let rule = |it: &UplinkMark| format!("{} {key} set {} return", match_uplink(it), it.mark);
        uplinks.iter().map(rule).collect()
    };
    let mark_reply =
        format!("ct direction reply ct mark {marks} meta mark 0 meta mark set ct mark");
    let mut before_routing = vec![format!(r#"iifname "ovlg*" {mark_reply}"#)];
    for to in to_endpoints {
        before_routing.extend([
            // A request needs the mark only for the reverse-path check.
            format!("{to} {REQUEST} meta mark 0 jump mark_request"),
            // The first packet may already cause an ICMP error, before the forward hook.
            format!("{to} {REQUEST} {FIRST_PACKET} ct mark 0 jump mark_connection"),
        ]);
    }
    let after_routing = vec![
        format!(r#"meta mark {marks} oifname "ovlg*" {REQUEST} meta mark set 0"#),
        format!(r#"meta mark {marks} iifname "ovlg*" ct mark {marks} meta mark set 0"#),
        // Let the later chains of other software mark the connection first.
        format!(r#"ct mark {marks} oifname "ovlg*" {REQUEST} {FIRST_PACKET} ct mark set 0"#),
    ];
    // The IPv6 reverse-path filter of firewalld has priority 10. The mark is removed right after
    // it, so that later chains of other software still see an unmarked packet.
    let for_ipv6_requests = |action: &str| -> Vec<String> {
        let to_ipv6 = to_endpoints.iter().filter(|to| to.starts_with("ip6 "));
        to_ipv6
            .map(|to| format!("{to} {REQUEST} {action}"))
            .collect()
    };
    vec![
        ("mark_request", "", set("meta mark")),
        ("mark_connection", "", set("ct mark")),
        (
            "before_rp_filter",
            "type filter hook prerouting priority 9;",
            for_ipv6_requests("meta mark 0 jump mark_request"),
        ),
        (
            "after_rp_filter",
            "type filter hook prerouting priority 11;",
            for_ipv6_requests(&format!("meta mark {marks} meta mark set 0")),
        ),
        (
            "before_routing",
            "type filter hook prerouting priority 10000;",
            before_routing,
        ),
        (
            "after_routing",
            "type filter hook forward priority -410;",
            after_routing,
        ),
        (
            "record_uplink",
            "type filter hook postrouting priority 10000;",
            vec![format!(
                r#"oifname "ovlg*" {REQUEST} ct mark 0 jump mark_connection"#
            )],
        ),
        (
            "route_errors",
            "type route hook output priority 10000;",
            vec![format!("meta l4proto {{ 1, 58 }} {mark_reply}")],
        ),
    ]
}

fn match_uplink(uplink: &UplinkMark) -> String {
    let (family, ip) = match uplink.family {
        Family::V4 => ("ipv4", "ip"),
        Family::V6 => ("ipv6", "ip6"),
    };
    let addresses = uplink.addresses;
    let addresses = addresses.map(|it| format!(" ct original {ip} daddr {it}"));
    format!(
        "meta nfproto {family} iif {}{}",
        uplink.ifindex,
        addresses.unwrap_or_default()
    )
}
