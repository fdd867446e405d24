//! The addresses at which a node may be reachable, besides the one in the member list.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    address::subnet::special_use,
    cluster::rows::{NodeRowValue, RowValue},
    time::Instant,
};

/// Maximum number of public addresses that a node announces, and that its peers try.
pub const MAX_PUBLIC_ADDRESSES: usize = 8;
const MAX_OBSERVED: usize = 4;
/// An observed address is replaced only after this time without a confirmation. A NAT with a large
/// address pool would otherwise change the node's row with every reply.
const OBSERVED_LIFETIME: Duration = Duration::from_secs(60);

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

/// The IP addresses at which peers have seen this node, each with the time of the latest report.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses(BTreeMap<IpAddr, Instant>);

impl ObservedAddresses {
    /// Records a report. Returns whether the set of addresses has changed.
    pub fn insert(&mut self, address: IpAddr, now: Instant) -> bool {
        if !self.0.contains_key(&address) && self.0.len() == MAX_OBSERVED {
            let oldest = self.0.iter().min_by_key(|(_, at)| **at);
            let Some((&oldest, _)) = oldest.filter(|(_, at)| now.since(**at) >= OBSERVED_LIFETIME)
            else {
                return false;
            };
            self.0.remove(&oldest);
        }
        self.0.insert(address, now).is_none()
    }

    pub fn iter(&self) -> impl Iterator<Item = IpAddr> {
        self.0.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_nat_pool_replaces_only_addresses_that_are_no_longer_seen() {
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        let address = |host| IpAddr::from([203, 0, 113, host]);
        let mut observed = ObservedAddresses::default();
        assert!((1..=4).all(|host| observed.insert(address(host), at(host.into()))));
        assert!(!observed.insert(address(5), at(30)));
        assert!(!observed.insert(address(1), at(30)));
        assert!(observed.insert(address(5), at(62)));
        assert!(observed.iter().eq([1, 3, 4, 5].map(address)));
    }
}
