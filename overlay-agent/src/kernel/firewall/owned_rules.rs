//! Renders the gateways' firewall rules for egress from owned subnets. The rules mark the packets
//! that need the [routes to those subnets](overlay_core::dataplane::compile::owned_egress).

use std::collections::BTreeSet;

use overlay_core::dataplane::{
    compile::owned_egress::{MARK, MARK_MASK},
    objects::GatewayTable,
};

use super::gateway_rules::{match_iif, match_subnets};

/// Renders the expressions that match the packets from the owned subnets that have egress.
fn match_sources(table: &GatewayTable) -> Vec<String> {
    let mut matches = Vec::new();
    for gateway in &table.gateways {
        let owned = table.owned_egress.iter();
        let owned = owned.filter(|(vni, _)| *vni == gateway.vni);
        let subnets: BTreeSet<_> = owned.map(|(_, subnet)| *subnet).collect();
        let from = match_iif(gateway);
        matches.extend(match_subnets("saddr", &subnets).map(|it| format!("{from} {it}")));
    }
    matches
}

/// Renders the exemptions from the gateways' reverse-path check.
pub(super) fn reverse_path_exemptions(table: &GatewayTable) -> impl Iterator<Item = String> {
    let sources = match_sources(table).into_iter();
    sources.map(|from| format!("{from} fib saddr type != local accept"))
}

/// Returns the name, hook and rules of each chain.
pub(super) fn chains(table: &GatewayTable) -> Vec<(&'static str, &'static str, Vec<String>)> {
    if table.owned_egress.is_empty() {
        return Vec::new();
    }
    let field = |key: &str| format!("{key} mark and {MARK_MASK:#x}");
    let (connection, packet) = (field("ct"), field("meta"));
    // A mark that other software has set in the same bits is never overwritten.
    let mark_packet = format!("{packet} == 0 meta mark set meta mark or {MARK:#x}");
    let reply = format!("{connection} == {MARK:#x} ct direction reply");
    let mark_reply = format!("{reply} {mark_packet}");
    // If the administrator routes the subnet through the gateway, its packets need no marks.
    let requests = match_sources(table).into_iter();
    let requests =
        requests.map(|from| format!("{from} fib saddr . iif oif missing goto from_owned"));
    vec![
        (
            "from_owned",
            "",
            vec![
                // The host may know these source addresses from elsewhere, so the packets must not
                // reach its services or enter connections that others have opened.
                "ct direction reply drop".into(),
                "fib daddr type { local, broadcast, anycast, multicast } drop".into(),
                format!("{connection} == 0 ct mark set ct mark or {MARK:#x}"),
                format!("{connection} != {MARK:#x} drop"),
                mark_packet,
            ],
        ),
        (
            "mark_owned",
            // After DNAT, and before the reverse-path check of firewalld.
            "type filter hook prerouting priority -90;",
            requests.chain([mark_reply.clone()]).collect(),
        ),
        (
            // The host's own ICMP errors count as replies. Path MTU discovery needs them.
            "mark_owned_errors",
            "type route hook output priority -90;",
            vec![mark_reply],
        ),
        (
            "unmark_owned",
            "type filter hook postrouting priority 90;",
            vec![
                // Without the gateway or its routes, a reply would follow the default route.
                format!(r#"{reply} oifname != "ovlg*" drop"#),
                format!(
                    "{connection} == {MARK:#x} {packet} == {MARK:#x} meta mark set meta mark and {:#x}",
                    !MARK_MASK
                ),
            ],
        ),
    ]
}
