use std::net::IpAddr;

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use super::*;
use crate::{
    objects::routing_rule::{MAIN_TABLE, RouteHop, TABLE_BASE},
    uplinks::{LanRoute, Uplinks},
};

const LAN: &str = "10.1.2.0/24";

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

/// Returns a host whose uplink 1 has the address 10.1.1.3. A route with the ifindex 0 rejects packets.
fn uplinks(routes: &[(&str, u32, u32)]) -> Uplinks {
    let route = |&(to, metric, ifindex): &(&str, u32, u32)| LanRoute {
        to: net(to),
        metric,
        hops: Vec::from_iter((ifindex > 0).then_some(RouteHop { ifindex, via: None })),
    };
    Uplinks {
        lan_routes: routes.iter().map(route).collect(),
        addresses: [(1, [IpAddr::from([10, 1, 1, 3])].into())].into(),
        ..Uplinks::default()
    }
}

fn to_main(priority: u32) -> RoutingRule {
    RoutingRule::lookup(Family::V4, priority, MAIN_TABLE)
}

/// Describes the priority, selector and action of each rule.
fn describe(uplinks: &Uplinks, subnet_rules: &[RoutingRule]) -> String {
    let bypass = LanBypass {
        sources: [net("10.1.1.3/32")].into(),
        lans: [net(LAN)].into(),
        ..LanBypass::default()
    };
    let mut routes = BTreeSet::new();
    let rules = detour(&bypass, (Family::V4, uplinks), subnet_rules, &mut routes);
    let texts = rules.iter().map(|rule| {
        assert_eq!(rule.destination, Some(net(LAN)));
        let action = rule.goto.map(|it| format!("goto {it}")).unwrap_or_else(|| {
            let ifindex = rule.table - TABLE_BASE;
            assert!(routes.iter().any(|it| it.hop.ifindex == ifindex));
            format!("dev {ifindex}")
        });
        let selector = rule.mark.map_or("source", |_| "mark");
        format!("{} {selector} {action}", rule.priority)
    });
    Vec::from_iter(texts).join(", ")
}

#[test]
fn bypass_follows_the_route_that_applied_before_the_announcement() {
    let (all, rejected) = ("0.0.0.0/0", None);
    for (routes, expected) in [
        (vec![(all, 100, 1)], Some((1, 1))),
        (vec![(all, 100, 1), (all, 50, 2)], Some((2, 2))),
        (vec![(all, 100, 1), ("0.0.0.0/1", 200, 3)], Some((3, 3))),
        (vec![(all, 100, 1), ("10.0.0.0/8", 0, 0)], rejected),
        (vec![(all, 100, 1), ("10.1.2.9/32", 0, 0)], rejected),
        (vec![(all, 100, 1), (all, 900, 0)], Some((1, 1))),
        (vec![], rejected),
    ] {
        let expected = expected
            .map(|(mark, source)| format!("32765 mark dev {mark}, 32765 source dev {source}"));
        let found = describe(&uplinks(&routes), &[]);
        assert_eq!(found, expected.unwrap_or_default(), "{routes:?}");
    }
}

#[test]
fn bypass_meets_the_rules_of_other_software_but_not_the_route_in_the_main_table() {
    let mut host = uplinks(&[]);
    let before_vpn = [to_main(5269).only_within(net(LAN))];
    let expected = "5269 mark goto 5270, 5269 source goto 5270";
    assert_eq!(describe(&host, &before_vpn), expected);

    // These are wg-quick's first rule, and two rules that exempt a source from the VPN.
    host = uplinks(&[("0.0.0.0/0", 0, 1)]);
    let specific_routes = RoutingRule {
        suppress_prefix_length: Some(0),
        goto: Some(32_765),
        ..to_main(32_764)
    };
    let exempt = |priority, source| RoutingRule {
        source: Some(net(source)),
        goto: Some(32_764),
        ..to_main(priority)
    };
    host.main_rules = vec![
        exempt(10, "10.1.1.0/24"),
        exempt(20, "172.17.0.0/16"),
        specific_routes,
    ];
    assert_eq!(
        describe(&host, &[]),
        "9 mark dev 1, 19 mark dev 1, 32763 mark goto 32765, 32765 mark dev 1, \
         9 source dev 1, 32763 source goto 32765, 32765 source dev 1"
    );
}

#[test]
fn route_on_the_link_takes_precedence_over_a_wider_rejection() {
    let bogons = ("10.0.0.0/8", 0, 0);
    assert!(uplinks(&[bogons]).overrides(net(LAN)));
    assert!(!uplinks(&[bogons, (LAN, 100, 1)]).overrides(net(LAN)));
}
