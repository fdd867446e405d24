//! Compiles the [`ReturnPaths`] of a host that has several uplinks or source rules.
//!
//! The kernel routes a reply while it still has the endpoint's address, so the administrator's
//! source rules do not match it. The gateway table therefore marks each connection by the uplink on
//! which it arrived, and the rules here select the same tables by that mark.
//!
//! The address that a client connects to does not identify the uplink, because Linux accepts a
//! packet for any local address on any interface. A connection is not marked if other software has
//! set its mark. Connection labels would avoid this exception, but a kernel without them would
//! reject the whole table. The agent copies the administrator's source rules instead of their
//! tables, so route changes apply immediately, also while the agent is down.

use std::{cmp::Reverse, collections::BTreeSet};

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use super::{lan_replies, subnet_rules};
use crate::{
    endpoint_name::gateway_name,
    objects::{
        Objects,
        return_paths::{ReturnPaths, UplinkMark},
        routing_rule::{DeviceRoute, MAIN_PRIORITY, MAIN_TABLE, RoutingRule, table_of},
        subnet_filter::LanBypass,
    },
    routing::Routing,
    underlay::UnderlayState,
    uplinks::Uplinks,
};

/// The candidates for marks. They use none of the bits that kube-proxy, Calico, Cilium, Tailscale
/// and the CNI plugin `portmap` test, and lie below the mark of the gateways' accept rules.
const MARKS: std::ops::Range<u32> = 0x41..0x64;

/// Adds the rules, routes and sysctls to `objects`, together with the other `rules` of the host.
/// Returns the marks for the gateway table, in the order in which it must test them.
pub(super) fn compile(
    routing: &Routing,
    underlay: &UnderlayState,
    bypass: &LanBypass,
    mut rules: Vec<RoutingRule>,
    objects: &mut Objects,
) -> Vec<UplinkMark> {
    let (mut routes, mut marks) = (BTreeSet::<DeviceRoute>::new(), Vec::new());
    for (&family, uplinks) in &underlay.uplinks {
        let mut to_main = subnet_rules::compile(routing, &underlay.fallbacks, family, uplinks);
        // The kernel takes a rule without a source for a duplicate of an earlier one with a source.
        to_main.sort_by_key(|it| it.source);
        rules.extend(lan_replies::detour(
            bypass,
            (family, uplinks),
            &to_main,
            &mut routes,
        ));
        rules.extend(to_main);
        let publishing = routing.gateways.iter().filter(|gateway| {
            let mut targets = gateway.ports.iter();
            targets.any(|(_, to)| Family::from_address(*to) == family)
        });
        let mut devices: Vec<_> = publishing.map(|it| gateway_name(it.vni)).collect();
        if devices.is_empty() || !uplinks.has_several() {
            continue;
        }
        // The host itself sends ICMP errors about requests, such as "packet too big".
        devices.push("lo".into());
        let mut free: Vec<_> = MARKS.filter(|it| uplinks.ignores_mark(*it)).collect();
        for path in paths(routing, family, uplinks) {
            let Some(mark) = take_mark(&mut free, path.seed) else {
                break;
            };
            for device in &devices {
                rules.extend(path.rules.iter().map(|rule| RoutingRule {
                    source: None,
                    input_device: Some(device.clone()),
                    mark: Some(mark),
                    ..rule.clone()
                }));
            }
            if let Some(route) = path.route {
                // A device's table has a single route.
                routes.retain(|it| it.family != family || it.hop.ifindex != route.hop.ifindex);
                routes.insert(route);
            }
            for ifindex in path.devices {
                let Some(device) = uplinks.device_names.get(&ifindex) else {
                    continue;
                };
                marks.push(UplinkMark {
                    family,
                    device: device.clone(),
                    addresses: path.addresses,
                    mark,
                });
                // Make the reverse-path check of a request use its mark. That would also change
                // the check for packets that the administrator marks for routing.
                if uplinks.filtering_devices.contains(&ifindex) && uplinks.tested_marks.is_empty() {
                    let sysctl = format!("net/ipv4/conf/{device}/src_valid_mark");
                    objects.sysctls.insert(sysctl, "1".into());
                }
            }
        }
    }
    objects.return_paths = ReturnPaths::new(rules, routes);
    marks
}

/// The connections that share a mark, and the rules for their replies.
struct Path {
    /// The ifindexes of the devices on which the connections arrive.
    devices: BTreeSet<u32>,
    addresses: Option<IpNet>,
    rules: Vec<RoutingRule>,
    route: Option<DeviceRoute>,
    /// Selects the mark. It depends only on this path, so established connections usually keep a
    /// valid mark when other uplinks come and go.
    seed: u32,
}

/// Returns one path per source prefix, the most specific first, and then one per default route.
fn paths(routing: &Routing, family: Family, uplinks: &Uplinks) -> Vec<Path> {
    let sources = uplinks.source_rules.iter().filter_map(|rule| rule.source);
    let sources: BTreeSet<_> = sources
        .filter(|source| !(routing.cluster_subnets.iter()).any(|it| it.contains(source)))
        .map(|source| (Reverse(source.prefix_len()), source))
        .collect();
    let by_source = sources.into_iter().map(|(_, source)| {
        let rules = uplinks.source_rules.iter();
        let rules = rules.filter(|rule| rule.source.is_some_and(|it| it.contains(&source)));
        let hops = rules
            .clone()
            .filter_map(|it| uplinks.table_hops.get(&it.table));
        let text = source.to_string();
        Path {
            devices: hops.flatten().map(|hop| hop.ifindex).collect(),
            addresses: Some(source),
            rules: rules.cloned().collect(),
            route: None,
            seed: (text.bytes()).fold(0, |sum: u32, it| sum.wrapping_mul(31) ^ u32::from(it)),
        }
    });
    let by_default_route = uplinks.secondary_hops().into_iter().map(|hop| {
        let lookup = |table| RoutingRule::lookup(family, MAIN_PRIORITY - 1, table);
        let specific_routes = RoutingRule {
            suppress_prefix_length: Some(0),
            ..lookup(MAIN_TABLE)
        };
        Path {
            devices: [hop.ifindex].into(),
            addresses: None,
            rules: vec![specific_routes, lookup(table_of(hop.ifindex))],
            route: Some(DeviceRoute { family, hop }),
            seed: hop.ifindex,
        }
    });
    let all = by_source.chain(by_default_route);
    all.filter(|path| !path.devices.is_empty()).collect()
}

/// Takes the mark that `seed` selects from `free`, or else the next free one.
fn take_mark(free: &mut Vec<u32>, seed: u32) -> Option<u32> {
    let preferred = MARKS.start + seed % (MARKS.end - MARKS.start);
    let position = free.iter().position(|mark| *mark >= preferred);
    (!free.is_empty()).then(|| free.remove(position.unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::MacAddr;

    use super::*;
    use crate::{objects::routing_rule::RouteHop, routing::Gateway, testing};

    fn marks(metrics: &[u32], tested_marks: &[(u32, u32)]) -> Vec<(u32, u32)> {
        let routing = Routing {
            gateways: vec![Gateway {
                lans: Default::default(),
                resolves_names: false,
                has_routes: false,
                vni: testing::vni(4096),
                mac: MacAddr([2; 6]),
                addresses: vec![[10, 0, 9, 1].into()],
                egress: false,
                ports: vec![("8080:80".parse().unwrap(), [10, 0, 9, 2].into())],
                host_forwarding: Default::default(),
                granted: BTreeSet::new(),
                kept_sockets: BTreeSet::new(),
                ingress: Default::default(),
            }],
            ..Routing::default()
        };
        let hops = (1..).map(|ifindex| RouteHop { ifindex, via: None });
        let uplinks = Uplinks {
            default_routes: metrics.iter().copied().zip(hops).collect(),
            device_names: (1..3).map(|it| (it, it.to_string())).collect(),
            tested_marks: tested_marks.iter().copied().collect(),
            ..Uplinks::default()
        };
        let underlay = UnderlayState {
            uplinks: [(Family::V4, uplinks)].into(),
            ..UnderlayState::default()
        };
        let mut objects = Objects::default();
        let marks = compile(
            &routing,
            &underlay,
            &LanBypass::default(),
            Vec::new(),
            &mut objects,
        );
        assert_eq!(marks.is_empty(), objects == Objects::default());
        marks
            .iter()
            .map(|it| (it.device.parse().unwrap(), it.mark))
            .collect()
    }

    #[test]
    fn only_uplinks_that_the_kernel_may_not_choose_are_marked() {
        assert_eq!(marks(&[100], &[]), []);
        assert_eq!(marks(&[100, 200], &[]), [(2, 0x43)]);
        assert_eq!(marks(&[100, 100], &[]), [(1, 0x42), (2, 0x43)]);
    }

    #[test]
    fn marks_that_other_rules_test_are_avoided() {
        assert_eq!(marks(&[100, 200], &[(1, 1), (0x44, !0)]), [(2, 0x46)]);
        assert_eq!(marks(&[100, 200], &[(0x40, 0x40)]), []);
    }
}
