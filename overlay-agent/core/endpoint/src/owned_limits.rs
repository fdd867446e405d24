//! Limits on the subnets that a node may own.
//!
//! An owner receives the traffic that other nodes' endpoints send to its subnet, including traffic
//! that would otherwise leave as egress. The leader checks each new grant. Every node also checks the
//! workers' grants before it routes them, because the limits can change after a grant.

use std::collections::BTreeMap;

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

use super::{gateway::is_gateway_of, owned::SubnetGrant};

/// The row in which the managers restrict the subnets that workers may own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerSubnets {
    /// The ranges that must contain a worker's subnet. `None` allows any subnet.
    pub allowed: Option<Vec<IpNet>>,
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

    pub fn from_rows(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn to_row_write(&self, rows: &Rows) -> RowWrite {
        RowWrite::set(rows, RowSubject::Cluster, "", self)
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

/// The leader's knowledge of the hosts' networks, from gossip.
#[derive(Debug, Clone, Default)]
pub struct HostNetworks {
    pub direct: BTreeMap<NodeId, DirectSubnets>,
    /// Whether a member is behind NAT, so that the other members may not reach its LAN.
    pub spans_sites: bool,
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

/// Checks on the leader that `claimant` may get a grant for `subnet`.
///
/// A node may be the gateway to a LAN that only its own host reaches. A worker's underlay is no such
/// LAN, unless NAT separates the members. If the owner is the host itself (`is_host`) and is in that
/// LAN, other members may be in the LAN too. They keep their own route. The same holds for a
/// private range around that LAN, such as a VPC.
pub(super) fn check_claim(
    log: &ClusterState,
    hosts: &HostNetworks,
    claimant: NodeId,
    subnet: IpNet,
    is_host: bool,
) -> Result<(), OwnedSubnetError> {
    let members = log.member_list();
    let is_worker = !members.get(&claimant).is_some_and(|it| it.is_manager());
    if is_worker {
        WorkerSubnets::from_rows(log.rows()).check(subnet)?;
    }
    let mut own = hosts
        .direct
        .get(&claimant)
        .into_iter()
        .flat_map(|it| &it.subnets);
    let is_private = !is_public(subnet.network()) && !is_public(subnet.broadcast());
    let is_in_lan =
        is_host && own.any(|it| it.contains(&subnet) || (is_private && subnet.contains(it)));
    for (node, member) in members.iter().filter(|(_, it)| it.is_present()) {
        let published = hosts
            .direct
            .get(node)
            .into_iter()
            .flat_map(|it| it.subnets.iter().copied());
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
        self.worker_subnets.check(subnet)?;
        match view.peers.get(&view.node).filter(|_| holder != view.node) {
            Some(own) => check_direct(subnet, &own.name, self.direct.iter().copied()),
            None => Ok(()),
        }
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
            spans_sites: false,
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
            let result = check_claim(
                state.cluster().unwrap(),
                &hosts,
                node(claimant),
                net(subnet),
                false,
            );
            assert_eq!(result.is_ok(), expected, "{subnet} for node {claimant}");
        }

        let lan = net("10.2.0.0/24");
        let claim = |hosts: &HostNetworks, claimant, is_host| {
            check_claim(
                state.cluster().unwrap(),
                hosts,
                node(claimant),
                lan,
                is_host,
            )
            .is_ok()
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
