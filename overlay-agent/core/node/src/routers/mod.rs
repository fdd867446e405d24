//! Chooses a router for each *router group*: a destination with an ordered list of routers, which
//! are hosts' gateways. The grants of one LAN form a group, and so does each route.
//!
//! Every node chooses for itself, from its own health checks of the data path. A failover thus needs
//! no manager, and all routers of a group forward at all times.
//!
//! - `candidates` builds the groups, and `users` finds the senders of each route.
//! - `selection` chooses the router, and `desired` writes the result into the data plane.
//! - `answers` lets a LAN connect to a host that does not route that LAN.
//! - `withdrawal` lets a router report that it cannot forward.

mod answers;
mod candidates;
mod desired;
mod group;
mod queries;
mod selection;
#[cfg(test)]
mod tests;
mod users;
mod withdrawal;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_dataplane::{
    desired::DataPlane,
    routing::{
        OwnedSubnet,
        routers::{NextHop, SteeredRoute},
    },
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::gateway::gateway_mac;
use overlay_gossip::record::RecordKey;
use overlay_paths::probe::{PathId, PathKind};
use overlay_primitives::time::Instant;

pub(crate) use self::candidates::GroupInputs;
pub use self::group::{
    GroupName, GroupRouter, GroupUsers, RouterChange, RouterGroup, RouterState, Sender,
};
pub use self::withdrawal::LinkNeeds;
use self::{
    candidates::MissingRoute,
    selection::{Choice, select},
    withdrawal::RouterFaults,
};
use crate::shared::SharedState;

/// Time for which a node keeps checking the routers of a group after its last sender has left.
/// Without the checks, each short-lived container would first try a dead router.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

type GroupKey = (Vni, GroupName);

/// The state of a group that this node uses.
#[derive(Debug)]
struct Usage {
    choice: Choice,
    /// The router in the last [`RouterChange`].
    in_use: Option<NodeId>,
    idle_since: Option<Instant>,
}

/// The router groups of this node's networks, as of the last data plane.
#[derive(Debug, Default)]
pub(crate) struct RouterGroups {
    groups: Vec<RouterGroup>,
    missing: Vec<MissingRoute>,
    usage: BTreeMap<GroupKey, Usage>,
    /// The gateways that the previous agent process used. The first update consumes them.
    restored: BTreeMap<GroupKey, MacAddr>,
    /// The paths that need a health check, each with the agent's port at the router's gateway.
    checked: BTreeMap<PathId, SocketAddr>,
    unreachable: BTreeSet<PathId>,
    /// The LANs of this host that have been on one of its links.
    linked_lans: BTreeSet<IpNet>,
    /// The fixed addresses that this host has only on devices without a carrier.
    unplugged: BTreeSet<IpAddr>,
    /// Whether this node's [`RouterFaults`] list anything.
    has_withdrawn: bool,
}

impl RouterGroups {
    /// Continues with the routers in the previous agent process's data plane.
    pub fn restore(&mut self, view: &ClusterView, owned: &[OwnedSubnet], steered: &[SteeredRoute]) {
        let lans = (owned.iter()).map(|it| ((it.vni, GroupName::Lan(it.subnet)), it.mac));
        let routes = steered.iter().filter_map(|route| {
            let mac = match route.next_hop {
                NextHop::Unavailable => return None,
                NextHop::Local => gateway_mac(view.peers.get(&view.node)?.index),
                NextHop::Remote { mac, .. } => mac,
            };
            Some(((route.vni, GroupName::Route(route.name.clone())), mac))
        });
        self.restored = lans.chain(routes).collect();
    }

    pub const fn checked_paths(&self) -> &BTreeMap<PathId, SocketAddr> {
        &self.checked
    }

    /// Sets the paths that fail their health checks. Returns whether that concerns a router.
    pub fn set_unreachable(&mut self, paths: &BTreeSet<PathId>) -> bool {
        let before = std::mem::replace(&mut self.unreachable, paths.clone());
        (before.symmetric_difference(paths)).any(|it| self.checked.contains_key(it))
    }

    pub fn is_router(&self, node: NodeId) -> bool {
        self.groups.iter().any(|it| it.router(node).is_some())
    }

    /// Whether a gossip record can change the state of a router.
    pub fn depends_on(&self, owner: NodeId, key: RecordKey) -> bool {
        self.is_router(owner) && key == RouterFaults::record_key(owner)
    }

    /// Whether the next update would stop the checks for a group without senders.
    pub fn has_expired(&self, now: Instant) -> bool {
        self.usage.values().any(|it| it.has_expired(now))
    }

    /// Selects the routers, and adds them to `plane`. Returns the changes of the routers in use.
    pub fn update(
        &mut self,
        inputs: GroupInputs<'_>,
        plane: &mut DataPlane,
        now: Instant,
    ) -> Vec<RouterChange> {
        let (mut groups, missing) = inputs.groups(plane);
        let (mut earlier, restored) = (take(&mut self.usage), take(&mut self.restored));
        let (view, mut changes) = (&inputs.shared.view, Vec::new());
        self.checked.clear();
        for group in &mut groups {
            let key = (group.vni, group.name.clone());
            if let Some(own) = own_lan_position(group, view.node) {
                group.next_hop = Some(own).filter(|at| group.routers[*at].state.is_addressable());
            } else {
                let previous = earlier.remove(&key);
                let previous = previous.or_else(|| Usage::restored(group, *restored.get(&key)?));
                let from = previous.as_ref().map(|it| it.in_use);
                if let Some(usage) = self.choose(inputs.shared, group, previous, now) {
                    if let Some(from) = from.filter(|it| *it != usage.in_use) {
                        changes.extend(describe(view, group, from, usage.in_use));
                    }
                    self.usage.insert(key, usage);
                }
            }
            desired::add(group, view.node, &mut plane.routing);
            answers::add(inputs, group, &mut plane.routing);
        }
        (self.groups, self.missing) = (groups, missing);
        changes
    }

    /// Sets the group's next hop. Returns `None` if there is nothing to remember about the group.
    fn choose(
        &mut self,
        shared: &SharedState,
        group: &mut RouterGroup,
        previous: Option<Usage>,
        now: Instant,
    ) -> Option<Usage> {
        let is_idle = !group.users.has_senders();
        let previous = previous.filter(|it| !(is_idle && it.has_expired(now)));
        if is_idle && previous.is_none() {
            // A host that does not route a LAN still accepts the packets of the LAN's router.
            if matches!(group.name, GroupName::Lan(_)) {
                group.next_hop = (group.routers.iter()).position(|it| it.state.is_addressable());
            }
            return None;
        }
        self.apply_health_checks(shared, group);
        let selected = select(&states(group), previous.as_ref().map(|it| &it.choice), now);
        let is_selected = |it: &GroupRouter| selected.as_ref().is_some_and(|s| s.router == it.node);
        group.next_hop = group.routers.iter().position(is_selected);
        let idle_since = previous.as_ref().and_then(|it| it.idle_since);
        Some(Usage {
            choice: selected.or_else(|| previous.map(|it| it.choice))?,
            in_use: group.in_use().map(|it| it.node),
            idle_since: is_idle.then(|| idle_since.unwrap_or(now)),
        })
    }

    /// Requests the health checks for a group, and applies their results. A group's only router is
    /// checked just while gossip misses it, so that the status reports a dead host but no stopped agent.
    fn apply_health_checks(&mut self, shared: &SharedState, group: &mut RouterGroup) {
        let view = &shared.view;
        let has_choice = group.routers.len() > 1;
        let kind = PathKind::from_encrypted(view.encryption(group.vni).sends_esp());
        for router in &mut group.routers {
            if router.node != view.node
                && router.state.is_addressable()
                && (has_choice || !shared.up_nodes.contains(&router.node))
                && let Some(member) = view.peers.get(&router.node)
                && let Some(address) = router.gateway_addresses.first()
            {
                let path = PathId {
                    peer: member.index,
                    kind,
                };
                let port = member.contact.control.port();
                self.checked.insert(path, SocketAddr::new(*address, port));
                if self.unreachable.contains(&path) {
                    router.state = RouterState::Unresponsive;
                } else if router.state == RouterState::Unprobed {
                    router.state = RouterState::Responding;
                }
            }
        }
    }
}

impl Usage {
    fn restored(group: &RouterGroup, gateway: MacAddr) -> Option<Self> {
        let at = group.routers.iter().position(|it| it.mac == gateway)?;
        let choice = Choice::at(&states(group), at);
        Some(Self {
            in_use: Some(choice.router),
            choice,
            idle_since: None,
        })
    }

    fn has_expired(&self, now: Instant) -> bool {
        (self.idle_since).is_some_and(|it| now.since(it) >= IDLE_TIMEOUT)
    }
}

fn states(group: &RouterGroup) -> Vec<(NodeId, RouterState)> {
    group.routers.iter().map(|it| (it.node, it.state)).collect()
}

/// Returns this node's position among the routers of a LAN. A router never sends its own LAN's
/// traffic through another router.
fn own_lan_position(group: &RouterGroup, own: NodeId) -> Option<usize> {
    let is_own = |it: &GroupRouter| it.node == own && it.state != RouterState::Refused;
    let at = group.routers.iter().position(is_own);
    at.filter(|_| matches!(group.name, GroupName::Lan(_)))
}

fn describe(
    view: &ClusterView,
    group: &RouterGroup,
    from: Option<NodeId>,
    to: Option<NodeId>,
) -> Option<RouterChange> {
    Some(RouterChange {
        network: view.networks.get(&group.vni)?.name.to_string(),
        group: group.name.clone(),
        from: from.map(|it| node_name(view, it)),
        to: to.map(|it| node_name(view, it)),
    })
}

fn node_name(view: &ClusterView, node: NodeId) -> String {
    let member = view.peers.get(&node);
    member.map_or_else(|| node.to_string(), |it| it.name.to_string())
}
