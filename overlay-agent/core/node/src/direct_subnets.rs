//! Tracks the subnets that the hosts reach without a router, which other nodes may not own.

use ipnet::IpNet;
use overlay_cluster::replicated::row_error::OwnedSubnetError;
use overlay_endpoint::{
    owned::SubnetGrant,
    owned_limits::{DirectSubnets, HostNetworks},
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;

impl NodeMachine {
    /// Like [`Self::set_direct_subnets`], but for use before [`Self::announce`]. The first data plane
    /// after an agent restart then omits the refused subnets.
    pub fn restore_direct_subnets(&mut self, direct: Vec<IpNet>) {
        let subnets = &mut self.planner.subnets;
        self.plan_changed |= subnets.filter.direct != direct && !subnets.grants.is_empty();
        subnets.filter.direct = direct;
    }

    /// Records and publishes the subnets that this host reaches without a router.
    pub fn set_direct_subnets(
        &mut self,
        direct: Vec<IpNet>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let own = self.view.peers.get(&self.view.node);
        let row = own.map(|own| DirectSubnets::new(&direct, &own.contact));
        self.restore_direct_subnets(direct);
        if let Some(row) = row
            && self.node_row::<DirectSubnets>(self.view.node).as_ref() != Some(&row)
        {
            // The agent repeats this call periodically.
            let _unpublished = self.publish_node_row(&row, now, rng);
        }
        self.recompute(now, rng);
    }

    pub fn host_networks(&self) -> HostNetworks {
        let nodes = self.view.peers.keys();
        HostNetworks {
            direct: nodes
                .filter_map(|node| Some((*node, self.node_row(*node)?)))
                .collect(),
            // This flag relaxes a check, so a route is not enough evidence: the route to a dead node
            // can stay `NoPath` after the last announced address has been withdrawn.
            spans_sites: self.traversal.has_address_rows(),
        }
    }

    /// Returns a grant in one of this node's networks that this node does not route, and the reason.
    pub fn refused_grant(&self) -> Option<(SubnetGrant, OwnedSubnetError)> {
        let subnets = &self.planner.subnets;
        subnets.grants.iter().find_map(|(holder, grant)| {
            let error = subnets
                .filter
                .check(&self.view, *holder, grant.subnet)
                .err()?;
            let is_hosted = self.endpoints.iter().any(|it| it.vni == grant.network);
            is_hosted.then(|| (grant.clone(), error))
        })
    }
}
