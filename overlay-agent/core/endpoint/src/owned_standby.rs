//! Standby routers: several hosts that own the same LAN, in an order that the leader decides.
//!
//! Each router widens or narrows the LAN separately, so the grants can also be nested. Nested
//! grants have one order, and a narrower grant does not take traffic from a preferred router.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    id::NodeId,
    replicated::{
        row_error::{OwnedSubnetError, RowWriteError, check_min_release},
        state::ClusterState,
    },
    rows::{RowKey, log::Rows},
};
use overlay_primitives::address::family::nets_overlap;

use super::{
    host::HostAssignment,
    owned::{SubnetGrant, is_lan, lan_grants},
    owned_limits::HostNetworks,
};

/// The first release that understands several grants for one address.
pub const MIN_RELEASE: (u32, u32) = (0, 8);

/// Checks that `node` may hold `new` in addition to the `granted` subnets. Returns whether another
/// router has the same subnet.
pub(super) fn check_overlaps(
    log: &ClusterState,
    hosts: &HostNetworks,
    granted: &[(NodeId, SubnetGrant)],
    node: NodeId,
    new: &SubnetGrant,
) -> Result<bool, RowWriteError> {
    let overlaps = |it: &SubnetGrant| nets_overlap(&it.subnet, &new.subnet);
    let others = Vec::from_iter(granted.iter().filter(|(_, it)| overlaps(it)));
    if others.is_empty() {
        return Ok(false);
    }
    let members = log.member_list();
    let name =
        |id: &NodeId| (members.get(id)).map_or_else(|| id.to_string(), |it| it.name.to_string());
    let taken = |(holder, held): &(NodeId, SubnetGrant)| OwnedSubnetError::Taken {
        subnet: new.subnet,
        other: held.subnet,
        owner: format!("endpoint {} on {}", held.endpoint, name(holder)),
    };
    let can_share = |(holder, held): &(NodeId, SubnetGrant)| {
        *holder != node
            && held.network == new.network
            && is_lan(log, holder, held)
            && is_lan(log, &node, new)
    };
    if let Some(exclusive) = others.iter().find(|it| !can_share(it)) {
        return Err(taken(exclusive).into());
    }
    let routers = others.iter().filter(|(_, it)| it.subnet == new.subnet);
    let routers = Vec::from_iter(routers.map(|(holder, _)| *holder));
    let before =
        lan_grants(log, log.rows()).filter(|(_, holder, it)| *holder == node && overlaps(it));
    let before = Vec::from_iter(before.map(|(_, _, it)| it.subnet));
    let is_shared = |held: &SubnetGrant| before.iter().any(|it| nets_overlap(it, &held.subnet));
    let Some(unshared) = others.iter().find(|(_, held)| !is_shared(held)) else {
        // The node already shares the LAN with these routers.
        return Ok(!routers.is_empty());
    };
    let router = routers.first().ok_or_else(|| taken(unshared))?;
    let present = members.iter().filter(|(_, it)| it.is_present());
    let releases = present.map(|(_, it)| (&it.name, &it.contact.software));
    check_min_release(releases, MIN_RELEASE)?;
    let is_approved = members.get(&node).is_some_and(|it| it.is_manager())
        || HostAssignment::lists_grant(log, log.rows(), node, new);
    let is_in_lan = hosts.is_connected_to(log, &node, new.subnet)
        && (routers.iter()).any(|it| !hosts.are_at_different_sites(log, [&node, it]));
    match is_approved || is_in_lan {
        true => Ok(true),
        false => Err(OwnedSubnetError::NotInLan {
            subnet: new.subnet,
            router: name(router),
        }
        .into()),
    }
}

/// Whether any LAN has several routers, which a release before [`MIN_RELEASE`] would misread.
pub fn has_standby(log: &ClusterState) -> bool {
    let mut subnets = Vec::from_iter(lan_grants(log, log.rows()).map(|(_, _, it)| it.subnet));
    subnets.sort_unstable();
    subnets.array_windows().any(|[a, b]| a.contains(b))
}

/// Returns the grants in `after` whose rank must change, because the grants or assignments of `writers`
/// have changed.
///
/// The routers with an assigned rank come first. The unranked routers keep the previous order, and a new
/// router comes last. The rank that a node proposes has no effect.
pub(super) fn reranked(
    log: &ClusterState,
    after: &Rows,
    writers: &BTreeSet<NodeId>,
) -> Vec<(RowKey, SubnetGrant)> {
    let before = Vec::from_iter(lan_grants(log, log.rows()));
    let mut lans = Vec::from_iter(lan_grants(log, after));
    // A subnet precedes the subnets within it.
    lans.sort_by_key(|(_, _, it)| it.subnet);
    let (mut rest, mut changed) = (&lans[..], Vec::new());
    while let Some((_, _, widest)) = rest.first() {
        let nested = rest
            .iter()
            .take_while(|it| widest.subnet.contains(&it.2.subnet));
        let (group, later) = rest.split_at(nested.count());
        rest = later;
        let routers = BTreeSet::from_iter(group.iter().map(|(_, node, _)| *node));
        if routers.is_disjoint(writers) {
            continue;
        }
        let mut routers = Vec::from_iter(routers);
        routers.sort_by_cached_key(|node| {
            let assignment = HostAssignment::in_network(log, after, *node, widest.network);
            // A rank for one LAN must not put the node first in a LAN that it has claimed itself.
            let assignment = assignment.filter(|assigned| {
                let owns = &assigned.options.owns;
                (group.iter()).all(|it| owns.iter().any(|own| nets_overlap(own, &it.2.subnet)))
            });
            let stated = assignment.and_then(|it| it.options.router_rank);
            let held = (before.iter()).filter(|(_, holder, it)| {
                holder == node && nets_overlap(&it.subnet, &widest.subnet)
            });
            let held = held.map(|(_, _, it)| it.rank).max();
            let is_writer = writers.contains(node);
            (stated.is_none(), stated, held.is_none(), held, is_writer)
        });
        let ranks = BTreeMap::from_iter(routers.into_iter().zip(0..));
        for (key, node, grant) in group {
            let rank = ranks[node];
            if grant.rank != rank {
                let grant = grant.clone();
                changed.push(((*key).clone(), SubnetGrant { rank, ..grant }));
            }
        }
    }
    changed
}

/// Gives each router a copy of its grant for every narrower grant of another router. The routers for an
/// address are then those with the longest matching subnet.
pub fn with_nested(mut grants: Vec<(NodeId, SubnetGrant)>) -> Vec<(NodeId, SubnetGrant)> {
    let subnets = BTreeSet::from_iter(grants.iter().map(|(_, it)| (it.network, it.subnet)));
    let mut copies = Vec::new();
    for (node, grant) in &grants {
        let later = subnets.range((grant.network, grant.subnet)..).skip(1);
        let nested = later.take_while(|it| it.0 == grant.network && grant.subnet.contains(&it.1));
        copies.extend(nested.map(|&(_, subnet)| {
            let grant = grant.clone();
            (*node, SubnetGrant { subnet, ..grant })
        }));
    }
    grants.extend(copies);
    grants
}
