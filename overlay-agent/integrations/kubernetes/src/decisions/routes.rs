//! Converts the routes in the ConfigMap into the rows that the leader stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    replicated::row_error::MAX_ROUTES,
    rows::log::{RowWrite, Rows},
};
use overlay_dataplane::routing::routers::Destinations;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::route::{Route, RouteSelector, Router, admission};
use overlay_manifests::from_kubernetes_selector;
use overlay_primitives::text::subnet;
use serde::Deserialize;
use serde_json::Value;

/// Maximum number of routes that one write changes. That many rows fit in one Raft command.
const MAX_BATCH: usize = 32;
const ALL_DESTINATIONS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RouteFields {
    name: String,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    to: Vec<IpNet>,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    except: Vec<IpNet>,
    via: Vec<RouterNode>,
    namespace_selector: Option<Value>,
    pod_selector: Option<Value>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterNode {
    node: String,
    #[serde(default)]
    addresses: BTreeSet<IpAddr>,
}

/// A route whose routers are still the names of Nodes.
#[derive(Debug, Clone)]
pub struct ConfiguredRoute {
    route: Route,
    via: Vec<RouterNode>,
}

/// Parses the list of routes. An empty text has no routes.
pub fn parse_routes(text: &str) -> Result<Vec<ConfiguredRoute>> {
    let fields: Option<Vec<RouteFields>> = serde_saphyr::from_str(text)?;
    let fields = fields.unwrap_or_default();
    ensure!(
        fields.len() <= MAX_ROUTES,
        "the list has more than {MAX_ROUTES} routes"
    );
    let (mut names, mut routes) = (BTreeSet::new(), Vec::new());
    for it in fields {
        admission::check_name(&it.name)?;
        let name = it.name.clone();
        ensure!(names.insert(name.clone()), "two routes are named {name}");
        routes.push(convert(it).with_context(|| format!("route {name}"))?);
    }
    Ok(routes)
}

fn convert(fields: RouteFields) -> Result<ConfiguredRoute> {
    ensure!(!fields.via.is_empty(), "`via` lists no Node");
    let read = |value: &Option<Value>, key| {
        let selector = value.as_ref().map(|it| from_kubernetes_selector(it, key));
        selector.transpose()
    };
    let namespaces = read(&fields.namespace_selector, "namespaceSelector")?;
    let endpoints = read(&fields.pod_selector, "podSelector")?;
    let has_selector = namespaces.is_some() || endpoints.is_some();
    let route = Route {
        name: fields.name,
        destinations: Destinations {
            included: match fields.to.is_empty() {
                true => ALL_DESTINATIONS.into(),
                false => BTreeSet::from_iter(fields.to),
            },
            excluded: BTreeSet::from_iter(fields.except),
        },
        routers: Vec::new(),
        selector: has_selector.then(|| RouteSelector {
            namespaces: namespaces.unwrap_or_default(),
            endpoints: endpoints.unwrap_or_default(),
        }),
        is_orchestrated: true,
    };
    admission::check_form(&route)?;
    let via = fields.via;
    Ok(ConfiguredRoute { route, via })
}

/// The leader's next change to the routes of the pod network.
#[derive(Debug, Default)]
pub struct RoutePlan {
    pub write: RowWrite,
    /// The routers that are not members. Their routes use the other routers, or drop the traffic.
    pub missing_nodes: BTreeSet<String>,
    /// The configured names under which an administrator has created a route. Those routes stay.
    pub taken_names: Vec<String>,
}

/// `member_of` returns the member for the name of a Node.
pub fn plan(
    rows: &Rows,
    network: Vni,
    configured: &[ConfiguredRoute],
    member_of: impl Fn(&str) -> Option<NodeId>,
) -> RoutePlan {
    let stored = Route::in_network(rows, network).map(|it| (it.name.clone(), it));
    let mut stored = BTreeMap::from_iter(stored);
    let (mut plan, mut writes) = (RoutePlan::default(), Vec::new());
    for ConfiguredRoute { route, via } in configured {
        let mut route = route.clone();
        for it in via {
            let addresses = Vec::from_iter(it.addresses.iter().copied());
            match member_of(&it.node) {
                Some(node) => route.routers.push(Router { node, addresses }),
                None => drop(plan.missing_nodes.insert(it.node.clone())),
            }
        }
        match stored.remove(&route.name) {
            Some(old) if !old.is_orchestrated => plan.taken_names.push(route.name),
            Some(old) if old == route => {}
            _ => writes.push(route.to_row_write(rows, network)),
        }
    }
    // Removals come last, so that no traffic leaves by another way while a route is renamed.
    let unlisted = stored.values().filter(|it| it.is_orchestrated);
    writes.extend(unlisted.map(|it| Route::removal(rows, network, &it.name)));
    for write in writes.into_iter().take(MAX_BATCH) {
        (plan.write.expected_versions).extend(write.expected_versions);
        plan.write.rows.extend(write.rows);
    }
    plan
}

#[cfg(test)]
mod tests {
    use overlay_cluster::rows::log::Row;

    use super::*;

    const PARTNER: &str = "
        - name: partner
          to: [198.51.100.0/24]
          namespaceSelector: {matchLabels: {team: pay}}
          via: [{node: a, addresses: [203.0.113.7]}, {node: gone}]";
    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn pods() -> Vni {
        Vni::new(4097).unwrap()
    }

    fn apply(rows: &mut Rows, write: RowWrite) {
        for (key, row) in write.rows {
            match row {
                Some((readers, fields)) => {
                    let version = 1;
                    rows.insert(
                        key,
                        Row {
                            version,
                            readers,
                            fields,
                        },
                    );
                }
                None => drop(rows.remove(&key)),
            }
        }
    }

    fn planned(rows: &Rows, text: &str) -> RoutePlan {
        let routes = parse_routes(text).unwrap();
        plan(rows, pods(), &routes, |name| (name == "a").then_some(NODE))
    }

    #[test]
    fn rows_follow_the_list_and_skip_a_missing_node() {
        let mut rows = Rows::default();
        let first = planned(&rows, PARTNER);
        assert_eq!(Vec::from_iter(first.missing_nodes), ["gone"]);
        apply(&mut rows, first.write);
        let route = Route::by_name(&rows, pods(), "partner").unwrap();
        let addresses = vec![[203, 0, 113, 7].into()];
        assert_eq!(
            route.routers,
            [Router {
                node: NODE,
                addresses
            }]
        );
        assert_eq!(route.selector.unwrap().namespaces.0.len(), 1);
        assert!(planned(&rows, PARTNER).write.rows.is_empty());
        let emptied = planned(&rows, "");
        apply(&mut rows, emptied.write);
        assert_eq!(Route::in_network(&rows, pods()).count(), 0);
    }

    #[test]
    fn route_of_an_administrator_is_neither_replaced_nor_removed() {
        let (mut rows, name) = (Rows::default(), "partner".to_owned());
        let write = Route {
            name,
            ..Route::default()
        }
        .to_row_write(&rows, pods());
        apply(&mut rows, write);
        let taken = planned(&rows, PARTNER);
        assert_eq!(taken.taken_names, ["partner"]);
        assert!(taken.write.rows.is_empty() && planned(&rows, "[]").write.rows.is_empty());
    }

    #[test]
    fn invalid_routes_are_rejected_with_their_cause() {
        for (text, cause) in [
            ("[{name: a, via: []}]", "lists no Node"),
            ("[{name: a, via: [{node: n}], selector: {}}]", "selector"),
            (
                "[{name: a, via: [{node: n}], podSelector: {app: x}}]",
                "app",
            ),
            (
                "[{name: a, via: [{node: n}], to: [10.0.0.1/8]}]",
                "10.0.0.1/8",
            ),
            (
                "[{name: a, via: [{node: n}]}, {name: a, via: [{node: n}]}]",
                "two routes",
            ),
        ] {
            let error = format!("{:#}", parse_routes(text).unwrap_err());
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
