//! API types for routes, which send selected traffic through one of several routers.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use overlay_cluster::{id::NodeId, names::Labels};
use overlay_endpoint::route::{Route, RouteSelector};
use overlay_policy::LabelSelector;
use serde::{Deserialize, Serialize};

/// Request body of `POST /v1/routes`. The response is a [`RouteDetail`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RouteDefinition {
    pub name: String,
    /// The network's name.
    pub network: String,
    /// The destinations. An empty list means all addresses.
    #[serde(default)]
    pub to: Vec<IpNet>,
    /// The parts of the destinations to which the route does not lead.
    #[serde(default)]
    pub except: Vec<IpNet>,
    /// The routers, in the order of preference.
    pub via: Vec<RouterSpec>,
    /// The labels of the containers that use the route. If empty, a container can choose the route.
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub selector: Labels,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RouterSpec {
    /// The node's name or ID.
    pub node: String,
    /// The source address that the destinations see, at most one for each IP family. Without one, the
    /// router uses the address of its outgoing interface.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

impl RouterSpec {
    pub fn new(node: impl Into<String>, mut addresses: Vec<IpAddr>) -> Self {
        addresses.sort();
        let node = node.into();
        Self { node, addresses }
    }
}

/// Request body of `PATCH /v1/routes/{network}/{name}`. An omitted field keeps its value.
/// [`RouteDefinition`] describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteUpdate {
    pub to: Option<Vec<IpNet>>,
    pub except: Option<Vec<IpNet>>,
    pub via: Option<Vec<RouterSpec>>,
    #[serde(deserialize_with = "Labels::deserialize_new")]
    pub selector: Option<Labels>,
}

impl From<RouteDefinition> for RouteUpdate {
    fn from(it: RouteDefinition) -> Self {
        Self {
            to: Some(it.to),
            except: Some(it.except),
            via: Some(it.via),
            selector: Some(it.selector),
        }
    }
}

impl RouteUpdate {
    /// Changes `route`, except for its routers, whose names only the cluster state can resolve.
    pub fn apply_without_routers(&self, route: &mut Route) {
        if let Some(to) = &self.to {
            route.destinations.included = match to.is_empty() {
                true => [Ipv4Net::default().into(), Ipv6Net::default().into()].into(),
                false => to.iter().copied().collect(),
            };
        }
        if let Some(except) = &self.except {
            route.destinations.excluded = except.iter().copied().collect();
        }
        if let Some(labels) = &self.selector {
            route.selector = (!labels.is_empty()).then(|| RouteSelector {
                namespaces: LabelSelector::default(),
                endpoints: LabelSelector::from_labels(labels.iter()),
            });
        }
    }
}

/// Request body of `PUT /v1/routes`. The managers commit all changes or none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteChanges {
    /// The routes to create or replace.
    pub set: Vec<RouteDefinition>,
    /// The network's name and the name of each route to remove. The route need not exist.
    pub remove: Vec<(String, String)>,
}

string_enum! {
    #[derive(Default)]
    #[non_exhaustive]
    pub enum RouteKind {
        /// A route that a manager or an orchestrator has created.
        #[default]
        Route = "route",
        /// A subnet that attached hosts own. Its name is the subnet.
        Lan = "lan",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// A route or a LAN, as seen by the node that served the request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouteDetail {
    pub kind: RouteKind,
    pub name: String,
    pub network: String,
    pub to: Vec<IpNet>,
    pub except: Vec<IpNet>,
    /// The routers, in the order of preference.
    pub routers: Vec<RouterDetail>,
    /// Empty for an orchestrator's route, whose selector the orchestrator's object shows.
    pub selector: Labels,
    /// Whether an orchestrator maintains the route.
    pub orchestrated: bool,
    /// Whether the network was removed. The next network with its name gets the route.
    pub retained: bool,
    /// Whether this node's host or containers use the route.
    pub used: bool,
    /// The router to which this node sends. `None` if the node does not use the route, or drops its
    /// traffic.
    pub in_use: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouterDetail {
    /// The node's name, or the ID of a removed node.
    pub node: String,
    pub addresses: Vec<IpAddr>,
    pub state: RouterState,
}

string_enum! {
    #[derive(Default)]
    #[non_exhaustive]
    pub enum RouterState {
        /// The router responds to this node's probes, or is this node.
        Up = "up",
        /// This node does not probe the router, because it has no choice to make.
        #[default]
        Unprobed = "unprobed",
        Down = "down",
        /// The router lacks its fixed address, a link to that address or to the LAN, or a default route.
        Withdrawn = "withdrawn",
        /// The router has no gateway in the network that this node can reach.
        Unattached = "unattached",
        /// This node does not accept the router's LAN.
        Refused = "refused",
        /// The router's node is no longer a member.
        Removed = "removed",
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl RouteDetail {
    /// Describes a LAN with the names of its routers.
    pub fn lan(network: &str, subnet: IpNet, routers: impl Iterator<Item = String>) -> Self {
        let routers = routers.map(|node| RouterDetail {
            node,
            ..RouterDetail::default()
        });
        Self {
            kind: RouteKind::Lan,
            name: subnet.to_string(),
            network: network.to_owned(),
            to: vec![subnet],
            routers: routers.collect(),
            ..Self::default()
        }
    }

    /// Describes the stored part of `route`. `node_name` returns `None` for a removed node.
    pub fn new(
        network: &str,
        route: &Route,
        node_name: impl Fn(&NodeId) -> Option<String>,
    ) -> Self {
        let routers = route.routers.iter().map(|it| {
            let (node, state) = match node_name(&it.node) {
                Some(name) => (name, RouterState::Unprobed),
                None => (it.node.to_string(), RouterState::Removed),
            };
            RouterDetail {
                node,
                addresses: it.addresses.clone(),
                state,
            }
        });
        let selector = route.selector.iter().filter(|_| !route.is_orchestrated);
        let requirements = selector.flat_map(|it| &it.endpoints.0);
        let labels = requirements
            .filter_map(|it| Some((it.key.to_string(), it.values.first()?.to_string())));
        Self {
            name: route.name.clone(),
            network: network.to_owned(),
            to: route.destinations.included.iter().copied().collect(),
            except: route.destinations.excluded.iter().copied().collect(),
            routers: routers.collect(),
            selector: Labels::new(labels.collect()).unwrap_or_default(),
            orchestrated: route.is_orchestrated,
            ..Self::default()
        }
    }
}
