//! Checks a change to a valid data plane without visiting the parts that are unchanged.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::{MacAddr, PeerIndex, Vni};

use super::{
    AnyEndpoint, check_keys, check_local_endpoints, check_local_networks, check_peers,
    check_remote_endpoint,
};
use crate::desired::{DataPlane, LocalEndpoint, RemoteEndpoint};

/// An address that at most one node or endpoint may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    Vtep(IpAddr),
    Mac(Vni, MacAddr),
    Address(Vni, IpAddr),
}

impl Claim {
    pub fn of_local(endpoints: &[LocalEndpoint]) -> impl Iterator<Item = Self> {
        endpoints.iter().map(AnyEndpoint::Local).flat_map(Self::of)
    }

    pub fn of_remote(endpoint: &RemoteEndpoint) -> impl Iterator<Item = Self> {
        Self::of(AnyEndpoint::Remote(endpoint))
    }

    fn of(endpoint: AnyEndpoint<'_>) -> impl Iterator<Item = Self> {
        let (vni, mac) = endpoint.mac();
        let addresses = endpoint.addresses().map(|(vni, ip)| Self::Address(vni, ip));
        addresses.chain([Self::Mac(vni, mac)])
    }
}

/// Whether [`validate`](super::validate) would accept `new`.
///
/// `old` must be valid, and have the same node, settings and networks. `peers` must contain every
/// peer that differs or has keys. `was_claimed` returns whether an address is in use in `old`.
pub fn is_valid_change(
    old: &DataPlane,
    new: &DataPlane,
    peers: &BTreeSet<PeerIndex>,
    was_claimed: impl Fn(Claim) -> bool,
) -> bool {
    let (mut errors, mut released, mut claimed) = (Vec::new(), Vec::new(), Vec::new());
    let changed = (peers.iter()).filter_map(|index| Some((index, new.peers.get(index)?)));
    check_peers(new, changed.clone(), &mut errors);
    check_keys(changed.map(|(_, peer)| peer), &mut errors);
    for index in peers {
        let [before, after] = [old, new].map(|it| Some(Claim::Vtep(it.peers.get(index)?.vtep)));
        let has_endpoints = |vni: &Vni| new.endpoints_on(*vni, *index).next().is_some();
        if after.is_none() && new.networks.keys().any(has_endpoints) {
            return false;
        }
        released.extend(before);
        claimed.extend(after);
    }
    if old.local_endpoints != new.local_endpoints {
        check_local_networks(new, &mut errors);
        check_local_endpoints(&new.local_endpoints, &mut errors);
        released.extend(Claim::of_local(&old.local_endpoints));
        claimed.extend(Claim::of_local(&new.local_endpoints));
    }
    for (endpoint, is_added) in old.remote_endpoints.diff(&new.remote_endpoints) {
        if is_added {
            check_remote_endpoint(new, endpoint, &mut errors);
            claimed.extend(Claim::of_remote(endpoint));
        } else {
            released.extend(Claim::of_remote(endpoint));
        }
    }
    released.sort_unstable();
    claimed.sort_unstable();
    let is_free = |claim: &Claim| released.binary_search(claim).is_ok() || !was_claimed(*claim);
    errors.is_empty() && claimed.is_sorted_by(|a, b| a < b) && claimed.iter().all(is_free)
}
