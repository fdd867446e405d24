//! Chooses among the endpoints of different nodes that have the same assigned address.
//!
//! The first of these rules that separates two endpoints decides:
//!
//! 1. An endpoint of an [absent](super::absence) node loses, unless it is that node's gateway.
//! 2. The node that holds the lease wins.
//! 3. The endpoint that already had the address wins.
//! 4. The node with the lower peer index wins.

use std::net::IpAddr;

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_gossip::record::EndpointRecord;

use super::{absence::Absences, has_assigned_addresses};
use crate::{
    claims::{AcceptedEndpoints, RejectionReason},
    gateway::is_gateway_of,
};

pub(crate) struct Contest<'a> {
    pub view: &'a ClusterView,
    pub absences: &'a Absences,
    /// The endpoints that were accepted before this validation.
    pub previous: &'a AcceptedEndpoints,
}

impl Contest<'_> {
    /// Returns the reason to reject `endpoint`, if another of the `candidates` wins one of its
    /// addresses.
    pub(crate) fn defeat(
        &self,
        candidates: &AcceptedEndpoints,
        owner: NodeId,
        endpoint: &EndpointRecord,
    ) -> Option<RejectionReason> {
        if !has_assigned_addresses(self.view, endpoint.vni) {
            return None;
        }
        endpoint.ips.iter().find_map(|&address| {
            let rivals = candidates.rivals(owner, endpoint.vni, address);
            let ranks = rivals.map(|(node, it)| (self.rank(node, it, address), node));
            let (rank, winner) = ranks.min()?;
            let has_lost = (rank, winner) < (self.rank(owner, endpoint, address), owner);
            has_lost.then(|| self.reason(owner, address, winner))
        })
    }

    /// Returns the reason to reject an endpoint of `loser`, because `winner` has its address.
    pub(crate) fn reason(&self, loser: NodeId, address: IpAddr, winner: NodeId) -> RejectionReason {
        match self.absences.is_absent(&loser) {
            true => RejectionReason::Replaced(address),
            false => RejectionReason::AddressUsed(address, winner),
        }
    }

    /// The lowest rank wins.
    fn rank(&self, node: NodeId, endpoint: &EndpointRecord, address: IpAddr) -> ([bool; 4], u32) {
        let (view, key) = (self.view, (endpoint.vni, endpoint.mac));
        let is_absent = self.absences.is_absent(&node) && !is_gateway_of(view, &node, endpoint.mac);
        let is_leased = view.is_leased_to(&node, endpoint.vni, address);
        let is_verified = is_leased && !self.absences.is_unverified(&node);
        let previous = self.previous.get(&node, key);
        let is_held = previous.is_some_and(|it| it.ips.contains(&address));
        let index = view.peers.get(&node).map_or(u32::MAX, |it| it.index.get());
        ([is_absent, !is_verified, !is_held, !is_leased], index)
    }
}
