//! Policy routing on the host, which sends the replies from published ports through the uplink on
//! which the requests arrived.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use ipnet::IpNet;
use overlay_primitives::address::family::Family;
use serde::{Deserialize, Serialize};

use super::{
    Change, Drift,
    routing_rule::{DeviceRoute, RoutingRule},
};

/// The overlay's routing rules and routing tables on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReturnPaths {
    /// The rules, grouped by the packets that they select. The order matters only within a group.
    pub rules: Vec<Vec<RoutingRule>>,
    pub routes: BTreeSet<DeviceRoute>,
}

impl ReturnPaths {
    /// Groups `rules` and drops duplicates. Returns `None` if there are no rules.
    pub fn new(rules: Vec<RoutingRule>, routes: BTreeSet<DeviceRoute>) -> Option<Self> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for rule in rules {
            let selected = match (rule.mark, rule.destination) {
                (Some(mark), None) => (Some(mark), rule.input_device.clone(), None, None),
                (None, None) => (None, None, rule.source, None),
                (_, destination) => (None, None, None, destination),
            };
            let group = groups.entry((rule.family, rule.priority, selected));
            let group = group.or_default();
            if !group.contains(&rule) {
                group.push(rule);
            }
        }
        let rules: Vec<_> = groups.into_values().collect();
        (!rules.is_empty()).then_some(Self { rules, routes })
    }
}

/// The mark that the gateway table gives to the connections that arrive on an uplink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkMark {
    pub family: Family,
    /// Empty in a record of release 0.6.
    #[serde(default)]
    pub device: String,
    /// The host addresses that the clients connect to. `None` matches all of them.
    pub addresses: Option<IpNet>,
    pub mark: u32,
}

impl fmt::Display for Change<(), ReturnPaths> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "set");
        write!(f, "{verb} the routing rules for gateways")
    }
}

pub fn alarm((): &(), drift: Drift<'_, ReturnPaths>) -> Option<String> {
    match drift {
        // The kernel deletes a route when its uplink goes down.
        Drift::Changed(was, now) if was.rules == now.rules => None,
        _ => Some(format!("the set of routing rules for gateways {drift}")),
    }
}
