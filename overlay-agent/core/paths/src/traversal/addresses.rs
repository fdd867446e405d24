//! The addresses at which a node may be reachable, besides the one in the member list.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use overlay_cluster::{
    id::NodeId,
    rows::{NodeRowValue, RowValue},
};
use overlay_primitives::{address::subnet::special_use, shared_map::SharedMap, time::Instant};
use serde::{Deserialize, Serialize};

/// Maximum number of public addresses that a node announces, and that its peers try.
pub const MAX_PUBLIC_ADDRESSES: usize = 8;
const MAX_OBSERVED: usize = 4;
/// A peer's report can be withdrawn after this time. A peer in the same site can see this node both
/// directly and through hairpin NAT, and the two replies must not cancel each other.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);

/// The gossip row in which a node announces its addresses. A node without NAT publishes none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAddresses {
    /// The host's own address, if the member list has a different one.
    pub private: Option<SocketAddr>,
    pub public: Vec<SocketAddr>,
}

impl RowValue for NodeAddresses {
    const KIND: &'static str = "addresses";
}

impl NodeRowValue for NodeAddresses {}

impl NodeAddresses {
    pub const fn is_empty(&self) -> bool {
        self.private.is_none() && self.public.is_empty()
    }
}

/// Whether another node can be at `address`.
pub(super) fn is_usable(address: SocketAddr, vxlan_port: u16) -> bool {
    let ip = address.ip();
    ![0, vxlan_port].contains(&address.port())
        && ip.to_canonical() == ip
        && special_use(&ip.into()).is_none()
}

/// The IP addresses at which peers have seen this node. Each peer has one vote, so no worker can
/// displace the reports of the others.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses {
    pub reports: SharedMap<NodeId, IpAddr>,
    /// The weight of each report, and until when it cannot be withdrawn.
    details: BTreeMap<NodeId, (u32, Instant)>,
    weights: BTreeMap<IpAddr, u32>,
    /// The addresses with the highest weights, in ascending order of address.
    pub best: Vec<IpAddr>,
}

impl ObservedAddresses {
    /// Records a report. `now` is `None` for a report from the previous agent process. Returns
    /// whether the reports have changed.
    pub fn insert(
        &mut self,
        reporter: NodeId,
        is_manager: bool,
        address: IpAddr,
        now: Option<Instant>,
    ) -> bool {
        let until = now.map_or(Instant::default(), |now| now + REPORT_LIFETIME);
        if let Some((_, valid_until)) = self.details.get_mut(&reporter)
            && self.reports.get(&reporter) == Some(&address)
        {
            *valid_until = until;
            return false;
        }
        self.remove(reporter);
        let weight = if is_manager { 1 << 20 } else { 1 };
        self.reports.insert(reporter, address);
        self.details.insert(reporter, (weight, until));
        *self.weights.entry(address).or_default() += weight;
        self.rank();
        true
    }

    /// Removes the report of a peer that now sees this node without NAT, unless it is recent.
    pub fn withdraw(&mut self, reporter: NodeId, now: Instant) -> bool {
        let is_old = (self.details.get(&reporter)).is_some_and(|(_, until)| *until <= now);
        is_old && self.remove(reporter)
    }

    /// Returns whether the peer had a report.
    pub fn remove(&mut self, reporter: NodeId) -> bool {
        let Some((weight, _)) = self.details.remove(&reporter) else {
            return false;
        };
        if let Some(address) = self.reports.remove(&reporter) {
            *self.weights.entry(address).or_insert(weight) -= weight;
            self.weights.retain(|_, weight| *weight > 0);
        }
        self.rank();
        true
    }

    fn rank(&mut self) {
        self.best = self.weights.keys().copied().collect();
        self.best.sort_by_key(|it| Reverse(self.weights[it]));
        self.best.truncate(MAX_OBSERVED);
        self.best.sort_unstable();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn address(host: u8) -> IpAddr {
        [203, 0, 113, host].into()
    }

    #[test]
    fn workers_cannot_displace_the_report_of_a_manager() {
        let mut observed = ObservedAddresses::default();
        observed.insert(node(1), true, address(99), None);
        for host in 1..10 {
            observed.insert(node(2), false, address(host), None);
        }
        assert_eq!(observed.best, [9, 99].map(address));
        for n in 3..10 {
            observed.insert(node(n), false, address(n), None);
        }
        assert_eq!(observed.best, [3, 4, 9, 99].map(address));
    }

    #[test]
    fn report_is_withdrawn_only_when_it_is_old() {
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        let mut observed = ObservedAddresses::default();
        observed.insert(node(1), false, address(1), Some(at(0)));
        assert!(!observed.withdraw(node(1), at(59)));
        assert!(observed.withdraw(node(1), at(60)));
        assert!(observed.best.is_empty() && observed.reports.is_empty());
    }
}
