//! Describes how far each node of the swarm has come, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::orchestrator::Following;
use overlay_cluster::id::NodeId;

use super::{
    plan::{self, Cluster, Swarm},
    rows::Announcement,
};

pub fn describe(
    cluster: &Cluster,
    swarm: &Swarm,
    announcement_of: impl Fn(NodeId) -> Announcement,
) -> Following {
    let mut following = Following::new(cluster.id);
    let addresses = BTreeSet::from_iter(plan::expected_nodes(swarm).filter_map(|it| it.address));
    let bound = cluster.bound_nodes();
    // The nodes that a running member claims, and whether their own member has the plugin.
    let (mut claimed, mut disabled) = (BTreeMap::new(), BTreeSet::new());
    // A member that is still joining is not up either, but it has announced nothing.
    let mut stopped = BTreeSet::new();
    for (id, member) in &cluster.members {
        let announced = announcement_of(*id);
        let is_claimed = member.is_up
            && swarm.nodes.contains_key(&announced.node)
            && !bound.contains_key(announced.node.as_str());
        match cluster.node_of(*id) {
            Some(_) => following.members.push(member.name.clone()),
            // This member is listed as pending until it has proven its node.
            None if is_claimed || member.addresses.iter().any(|it| addresses.contains(it)) => {}
            None => following.outside.push(member.name.clone()),
        }
        let is_proven = cluster.node_of(*id) == Some(&announced.node);
        if member.is_up {
            if is_proven && announced.is_plugin_disabled {
                disabled.insert(announced.node.clone());
            }
            *claimed.entry(announced.node).or_insert(false) |= is_proven && announced.has_plugin;
        } else if is_proven {
            stopped.insert(announced.node);
        }
    }
    let down = swarm
        .nodes
        .values()
        .filter(|it| !it.is_ready && !it.is_ignored);
    following.down.extend(down.map(|it| it.hostname.clone()));
    for node in plan::expected_nodes(swarm) {
        let has_running_member =
            bound.get(node.id.as_str()) == Some(&true) || claimed.contains_key(&node.id);
        if stopped.contains(&node.id) && !has_running_member {
            following.down.push(node.hostname.clone());
            continue;
        }
        let is_bound = bound.contains_key(node.id.as_str());
        let is_disabled = disabled.contains(&node.id);
        if is_bound && node.has_plugin && !is_disabled {
            continue;
        }
        following.pending.push(node.hostname.clone());
        match claimed.get(&node.id) {
            _ if is_disabled => following.disabled.push(node.hostname.clone()),
            Some(true) => following.installed.push(node.hostname.clone()),
            None if !is_bound => {}
            _ => following.joined.push(node.hostname.clone()),
        }
    }
    following.members.sort();
    following.outside.sort();
    following.pending.sort();
    following.joined.sort();
    following.installed.sort();
    following.disabled.sort();
    following.down.sort();
    following
}
