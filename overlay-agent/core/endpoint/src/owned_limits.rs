//! Limits on the subnets that a node may own.
//!
//! An owner receives the traffic that other nodes' endpoints send to its subnet, including traffic
//! that would otherwise leave as egress. The leader checks each new grant. Every node also checks the
//! workers' grants before it routes them, because the limits can change after a grant.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    member::{Contact, Role},
    names::NodeName,
    replicated::{row_error::OwnedSubnetError, state::ClusterState, view::ClusterView},
    rows::{
        ManagerRowValue, NodeRowValue, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use overlay_primitives::address::{family::nets_overlap, scope::is_public, subnet::special_use};
use serde::{Deserialize, Serialize};

use super::{
    gateway::is_gateway_of,
    host::HostAssignment,
    owned::{SubnetGrant, is_lan},
};

/// The ranges of RFC 1918, RFC 6598 and RFC 4193.
const PRIVATE_RANGES: [&str; 5] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
];

/// The row in which the managers restrict the subnets that workers may own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerSubnets {
    /// The ranges that must contain a worker's subnet. `None` allows any subnet.
    pub allowed: Option<Vec<IpNet>>,
    /// Whether a host may also own the subnets in its [`HostAssignment`]. A cluster that an earlier release
    /// has created does not allow that.
    pub trusts_assignments: bool,
}

impl RowValue for WorkerSubnets {
    const KIND: &'static str = "worker subnets";
}

impl ManagerRowValue for WorkerSubnets {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl WorkerSubnets {
    /// The first release that enforces this row.
    pub const MIN_RELEASE: (u32, u32) = (0, 6);

    /// Returns the limits of a new cluster, in which a public range needs a manager's approval.
    pub fn for_new_cluster() -> Self {
        let ranges = PRIVATE_RANGES.map(|it| it.parse().expect("a valid subnet"));
        Self {
            allowed: Some(ranges.into()),
            trusts_assignments: true,
        }
    }

    pub fn from_rows(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn to_row_write(&self, rows: &Rows) -> RowWrite {
        RowWrite::set(rows, RowSubject::Cluster, "", self)
    }

    /// Whether attached hosts route `subnet` to any worker. A worker must not divert their internet
    /// traffic, unless the managers have listed the range.
    pub fn may_divert_hosts(&self, subnet: IpNet) -> bool {
        self.check(subnet).is_ok() && (self.allowed.is_some() || is_private(subnet))
    }

    fn check(&self, subnet: IpNet) -> Result<(), OwnedSubnetError> {
        match &self.allowed {
            Some(ranges) if !ranges.iter().any(|it| it.contains(&subnet)) => {
                Err(OwnedSubnetError::NotAllowed(subnet))
            }
            _ => Ok(()),
        }
    }
}

/// The gossip row in which a node lists the subnets that its host reaches without a router.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectSubnets {
    pub subnets: Vec<IpNet>,
}

impl RowValue for DirectSubnets {
    const KIND: &'static str = "direct subnets";
}

impl NodeRowValue for DirectSubnets {}

impl DirectSubnets {
    /// The number of IPv6 subnets that always fit into a gossip record.
    const MAX_PUBLISHED: usize = 16;

    /// Selects the subnets to publish: those with an address of `contact`, and then the largest.
    pub fn new(all: &[IpNet], contact: &Contact) -> Self {
        let mut subnets = all.to_vec();
        subnets.retain(|it| special_use(it).is_none());
        subnets.sort_by_key(|it| {
            (
                !is_underlay(it, contact),
                it.prefix_len() == it.max_prefix_len(),
                it.prefix_len(),
            )
        });
        subnets.truncate(Self::MAX_PUBLISHED);
        Self { subnets }
    }
}

fn is_underlay(subnet: &IpNet, contact: &Contact) -> bool {
    contact.addresses().any(|it| subnet.contains(&it))
}

/// No prefix that starts and ends in a private range contains a public address, unless it also
/// contains a special-use range, which no endpoint can own.
fn is_private(subnet: IpNet) -> bool {
    !is_public(subnet.network()) && !is_public(subnet.broadcast())
}

/// The leader's knowledge of the hosts' networks, from gossip.
#[derive(Debug, Clone, Default)]
pub struct HostNetworks {
    pub direct: BTreeMap<NodeId, DirectSubnets>,
    /// Whether a member is behind NAT, so that the other members may not reach its LAN.
    pub spans_sites: bool,
    /// The address at which the leader reaches each member, if it knows one.
    pub reached_at: BTreeMap<NodeId, IpAddr>,
}

impl HostNetworks {
    fn direct_subnets(&self, node: &NodeId) -> impl Iterator<Item = IpNet> {
        let published = self.direct.get(node).into_iter();
        published.flat_map(|it| it.subnets.iter().copied())
    }

    /// Whether `node` reports a link to `lan`, or has its underlay within that private range.
    pub(super) fn is_connected_to(&self, log: &ClusterState, node: &NodeId, lan: IpNet) -> bool {
        let contact = log.member_list().get(node).map(|it| &it.contact);
        self.direct_subnets(node).any(|own| {
            let is_own_underlay = contact.is_some_and(|it| is_underlay(&own, it));
            own.contains(&lan) || (is_own_underlay && is_private(lan) && lan.contains(&own))
        })
    }

    /// Whether the leader reaches one of the nodes through NAT, and the other at a different address.
    /// Many sites use the same private subnet, so that subnet does not identify a LAN.
    pub(super) fn are_at_different_sites(&self, log: &ClusterState, nodes: [&NodeId; 2]) -> bool {
        let [Some(&first), Some(&second)] = nodes.map(|it| self.reached_at.get(it)) else {
            return false;
        };
        let is_translated = |node: &NodeId, address: IpAddr| {
            let member = log.member_list().get(node);
            is_public(address)
                && !member.is_some_and(|it| it.contact.addresses().any(|own| own == address))
                && !self.direct_subnets(node).any(|it| it.contains(&address))
        };
        first != second
            && first.is_ipv4() == second.is_ipv4()
            && (is_translated(nodes[0], first) || is_translated(nodes[1], second))
    }
}

fn check_direct(
    subnet: IpNet,
    node: &NodeName,
    mut direct: impl Iterator<Item = IpNet>,
) -> Result<(), OwnedSubnetError> {
    match direct.find(|it| nets_overlap(it, &subnet)) {
        Some(other) => Err(OwnedSubnetError::Taken {
            subnet,
            other,
            owner: format!("a network that node {node} reaches directly"),
        }),
        None => Ok(()),
    }
}

/// Checks on the leader that `claimant` may get `grant`.
///
/// A node may be the gateway to a LAN that only its own host reaches. A worker's underlay is no such
/// LAN, unless NAT separates the members. If the owner is the host itself and is in that
/// LAN, other members may be in the LAN too. They keep their own route. The same holds for a
/// private range around that LAN, such as a VPC, and for a LAN that already has a router
/// (`is_standby`).
pub(super) fn check_claim(
    log: &ClusterState,
    hosts: &HostNetworks,
    claimant: NodeId,
    grant: &SubnetGrant,
    is_standby: bool,
) -> Result<(), OwnedSubnetError> {
    let (members, subnet) = (log.member_list(), grant.subnet);
    let is_host = is_lan(log, &claimant, grant);
    let is_worker = !members.get(&claimant).is_some_and(|it| it.is_manager());
    let limits = WorkerSubnets::from_rows(log.rows());
    let is_assigned = limits.trusts_assignments
        && is_host
        && HostAssignment::lists_grant(log, log.rows(), claimant, grant);
    if is_worker && !is_assigned {
        limits.check(subnet)?;
    }
    let is_own = |it: IpNet| it.contains(&subnet) || (is_private(subnet) && subnet.contains(&it));
    let is_in_lan = is_standby || (is_host && hosts.direct_subnets(&claimant).any(is_own));
    for (node, member) in members.iter().filter(|(_, it)| it.is_present()) {
        let published = hosts.direct_subnets(node);
        let direct = published.chain(member.contact.addresses().map(IpNet::from));
        let is_protected = |it: &IpNet| {
            let is_underlay = !hosts.spans_sites && is_underlay(it, &member.contact);
            match *node == claimant {
                true => is_worker && is_underlay,
                false => !is_in_lan || is_underlay,
            }
        };
        check_direct(subnet, &member.name, direct.filter(is_protected))?;
    }
    Ok(())
}

/// Decides which grants one node routes.
///
/// The decision ignores the addresses and subnets that other nodes announce. A worker could otherwise
/// cut off any other worker's subnet.
#[derive(Debug, Default)]
pub struct GrantFilter {
    pub worker_subnets: WorkerSubnets,
    /// All subnets that this host reaches without a router.
    pub direct: Vec<IpNet>,
}

impl GrantFilter {
    pub fn check(
        &self,
        view: &ClusterView,
        holder: NodeId,
        subnet: IpNet,
    ) -> Result<(), OwnedSubnetError> {
        if view
            .peers
            .get(&holder)
            .is_some_and(|it| it.role == Role::Manager)
        {
            return Ok(());
        }
        let limited = self.worker_subnets.check(subnet);
        if limited.is_err() && !self.is_assigned(view, holder, subnet) {
            return limited;
        }
        match view.peers.get(&view.node).filter(|_| holder != view.node) {
            Some(own) => check_direct(subnet, &own.name, self.direct.iter().copied()),
            None => Ok(()),
        }
    }

    fn is_assigned(&self, view: &ClusterView, holder: NodeId, subnet: IpNet) -> bool {
        let mut assigned =
            HostAssignment::of_node(&view.rows, holder).flat_map(|it| it.options.owns);
        self.worker_subnets.trusts_assignments && assigned.any(|it| it.contains(&subnet))
    }

    /// Whether the managers let `holder` receive the attached hosts' own traffic for `subnet`.
    pub fn may_divert_hosts(&self, view: &ClusterView, holder: NodeId, subnet: IpNet) -> bool {
        (view.peers.get(&holder)).is_some_and(|it| it.role == Role::Manager)
            || self.worker_subnets.may_divert_hosts(subnet)
            || self.is_assigned(view, holder, subnet)
    }

    /// Whether this host refuses the LAN of another host only because it reaches a part of that LAN
    /// directly.
    pub fn shares_lan(&self, view: &ClusterView, holder: NodeId, grant: &SubnetGrant) -> bool {
        let checked = self.check(view, holder, grant.subnet);
        is_gateway_of(view, &holder, grant.mac)
            && matches!(checked, Err(OwnedSubnetError::Taken { .. }))
    }

    /// Whether this host reaches all of a [shared LAN](Self::shares_lan) directly. The grant then has
    /// no effect on this node.
    pub fn is_inside_lan(&self, view: &ClusterView, holder: NodeId, grant: &SubnetGrant) -> bool {
        self.direct.iter().any(|it| it.contains(&grant.subnet))
            && self.shares_lan(view, holder, grant)
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::replicated::fixtures::{contact, initial_state, join, node};

    use super::*;
    use crate::owned_tests::grant;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn node_may_own_only_a_lan_that_no_other_member_reaches() {
        let mut state = initial_state();
        join(&mut state, 2);
        let direct = [
            (1, vec![net("10.1.0.0/24")]),
            (2, vec![net("192.0.2.2/31"), net("10.2.0.0/24")]),
        ];
        let mut hosts = HostNetworks {
            direct: direct
                .map(|(n, subnets)| (node(n), DirectSubnets { subnets }))
                .into(),
            ..HostNetworks::default()
        };
        for (claimant, subnet, spans_sites, expected) in [
            (2, "10.2.0.0/24", false, true),
            (1, "10.2.0.0/25", false, false),
            (2, "10.1.0.128/25", true, false),
            (2, "10.0.0.0/8", false, false),
            (2, "192.0.2.1/32", true, false),
            (2, "192.0.2.3/32", false, false),
            (2, "192.0.2.2/31", true, true),
        ] {
            hosts.spans_sites = spans_sites;
            let log = state.cluster().unwrap();
            let claimed = grant(log, claimant, subnet, false);
            let result = check_claim(log, &hosts, node(claimant), &claimed, false);
            assert_eq!(result.is_ok(), expected, "{subnet} for node {claimant}");
        }

        let lan = net("10.2.0.0/24");
        let claim = |hosts: &HostNetworks, claimant, is_host| {
            let log = state.cluster().unwrap();
            let claimed = grant(log, claimant, "10.2.0.0/24", is_host);
            check_claim(log, hosts, node(claimant), &claimed, false).is_ok()
        };
        assert!(!claim(&hosts, 1, true), "node 1 is not in the LAN");
        (hosts.direct.entry(node(1)).or_default().subnets).push(lan);
        assert!(claim(&hosts, 2, true) && !claim(&hosts, 2, false));
    }

    #[test]
    fn host_with_many_subnets_publishes_its_underlay() {
        let mut all = Vec::from_iter((0..99).map(|n| net(&format!("10.{n}.0.0/16"))));
        all.push(net("192.0.2.0/24"));
        let subnets = DirectSubnets::new(&all, &contact(1)).subnets;
        assert_eq!(
            (subnets[0], subnets.len()),
            (all[99], DirectSubnets::MAX_PUBLISHED)
        );
    }
}
