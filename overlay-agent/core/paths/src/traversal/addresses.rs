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

use super::HostPort;

/// Maximum number of public addresses that a node announces, and that its peers try.
const MAX_PUBLIC_ADDRESSES: usize = 8;
const MAX_OBSERVED: usize = 4;
const MAX_MAPPINGS: usize = 2;
const MAX_NAMES: usize = 4;
/// A peer's report can be withdrawn after this time. A peer in the same site can see this node both
/// directly and through hairpin NAT, and so can a peer behind a VPN. The replies must not cancel each
/// other, so the time spans several rechecks.
const REPORT_LIFETIME: Duration = Duration::from_secs(300);

/// The gossip row in which a node announces its addresses. A node without NAT publishes none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAddresses {
    /// The host's own address, if the member list has a different one.
    pub private: Option<SocketAddr>,
    pub public: Vec<SocketAddr>,
    /// The configured DNS names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<HostPort>,
    /// The addresses with another port than the control port at which peers see this node. Many
    /// routers use the same port for further peers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mappings: Vec<SocketAddr>,
    /// Whether no peer has reached this node with an unsolicited datagram.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_hidden: bool,
}

impl RowValue for NodeAddresses {
    const KIND: &'static str = "addresses";
}

impl NodeRowValue for NodeAddresses {}

impl NodeAddresses {
    pub const fn is_empty(&self) -> bool {
        self.private.is_none() && self.public.is_empty() && self.names.is_empty()
    }

    /// Removes the entries of a peer's row that are unusable or exceed a limit.
    pub(super) fn sanitize(&mut self, vxlan_port: u16) {
        self.private = self.private.filter(|it| is_usable(*it, vxlan_port));
        for (list, limit) in [
            (&mut self.public, MAX_PUBLIC_ADDRESSES),
            (&mut self.mappings, MAX_MAPPINGS),
        ] {
            list.retain(|it| is_usable(*it, vxlan_port));
            list.truncate(limit);
        }
        self.names.retain(|it| it.name().is_some());
        self.names.truncate(MAX_NAMES);
    }
}

/// Whether another node can be at `address`.
pub(super) fn is_usable(address: SocketAddr, vxlan_port: u16) -> bool {
    let ip = address.ip();
    ![0, vxlan_port].contains(&address.port())
        && ip.to_canonical() == ip
        && special_use(&ip.into()).is_none()
}

/// The addresses at which peers have seen this node. Each peer has one vote, so no worker can
/// displace the reports of the others.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses {
    /// The IP address of each report.
    pub ips: SharedMap<NodeId, IpAddr>,
    reports: BTreeMap<NodeId, Report>,
    /// The IP addresses with the highest weights, in ascending order.
    pub best: Vec<IpAddr>,
    /// The best addresses whose port NAT has changed, in ascending order.
    pub mappings: Vec<SocketAddr>,
    ip_weights: BTreeMap<IpAddr, u32>,
    mapping_weights: BTreeMap<SocketAddr, u32>,
}

#[derive(Debug, Clone, Copy)]
struct Report {
    /// Port 0 stands for the control port.
    address: SocketAddr,
    weight: u32,
    /// The report cannot be withdrawn before this time.
    valid_until: Instant,
}

impl ObservedAddresses {
    /// Records a report, in which port 0 stands for the control port. Returns whether the reports
    /// have changed.
    pub fn insert(
        &mut self,
        reporter: NodeId,
        is_manager: bool,
        address: SocketAddr,
        now: Instant,
    ) -> bool {
        let report = Report {
            address,
            weight: if is_manager { 1 << 20 } else { 1 },
            valid_until: now + REPORT_LIFETIME,
        };
        let old = self.reports.insert(reporter, report);
        if old.is_some_and(|it| (it.address, it.weight) == (address, report.weight)) {
            return false;
        }
        self.ips.insert(reporter, address.ip());
        self.recount(old, Some(report));
        true
    }

    /// Removes the report of a peer that now sees this node without NAT, unless it is recent.
    pub fn withdraw(&mut self, reporter: NodeId, now: Instant) -> bool {
        let is_old = (self.reports.get(&reporter)).is_some_and(|it| it.valid_until <= now);
        is_old && self.remove(reporter)
    }

    /// Returns whether the peer had a report.
    pub fn remove(&mut self, reporter: NodeId) -> bool {
        let Some(old) = self.reports.remove(&reporter) else {
            return false;
        };
        self.ips.remove(&reporter);
        self.recount(Some(old), None);
        true
    }

    fn recount(&mut self, old: Option<Report>, new: Option<Report>) {
        let ips = [old, new].map(|it| it.map(|it| (it.address.ip(), it.weight)));
        self.best = vote(&mut self.ip_weights, ips, MAX_OBSERVED);
        let mapping = |it: Report| (it.address.port() != 0).then_some((it.address, it.weight));
        let mappings = [old, new].map(|it| it.and_then(mapping));
        self.mappings = vote(&mut self.mapping_weights, mappings, MAX_MAPPINGS);
    }
}

/// Replaces one weighted vote with another. Returns the `limit` best choices in ascending order.
fn vote<T: Ord + Copy>(
    weights: &mut BTreeMap<T, u32>,
    [old, new]: [Option<(T, u32)>; 2],
    limit: usize,
) -> Vec<T> {
    if let Some((choice, weight)) = old {
        *weights.entry(choice).or_insert(weight) -= weight;
    }
    if let Some((choice, weight)) = new {
        *weights.entry(choice).or_default() += weight;
    }
    weights.retain(|_, weight| *weight > 0);
    let mut best = Vec::from_iter(weights.keys().copied());
    best.sort_by_key(|it| Reverse(weights[it]));
    best.truncate(limit);
    best.sort_unstable();
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn address(host: u8) -> SocketAddr {
        ([203, 0, 113, host], 0).into()
    }

    #[test]
    fn workers_cannot_displace_the_report_of_a_manager() {
        let mut observed = ObservedAddresses::default();
        observed.insert(node(1), true, address(99), Instant::default());
        for host in 1..10 {
            observed.insert(node(2), false, address(host), Instant::default());
        }
        assert_eq!(observed.best, [9, 99].map(|it| address(it).ip()));
        for n in 3..10 {
            observed.insert(node(n), false, address(n), Instant::default());
        }
        assert_eq!(observed.best, [3, 4, 9, 99].map(|it| address(it).ip()));
    }

    #[test]
    fn report_is_withdrawn_only_when_it_is_old() {
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        let mut observed = ObservedAddresses::default();
        observed.insert(node(1), false, address(1), at(0));
        assert!(!observed.withdraw(node(1), at(299)));
        assert!(observed.withdraw(node(1), at(300)));
        assert!(observed.best.is_empty() && observed.ips.is_empty());
    }
}
