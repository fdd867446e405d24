//! Decides whether the cluster has room for the [subnets that are added](overlay_cluster::network::growth)
//! to a network, and when a network needs them.

use std::net::IpAddr;

use overlay_cluster::{
    network::{
        edit::NetworkEdit,
        floating::floating_addresses,
        growth::{GrowthError, MIN_RELEASE},
        networks::{ClusterNetwork, NetworkError},
    },
    replicated::{error::LogCommandError, state::ClusterState, view::ClusterView},
};
use overlay_primitives::address::{
    family::{Family, address_to_u128, bounds, nets_overlap},
    subnet::Subnet,
};
use overlay_service::index::ServiceIndex;

use crate::owned;

/// The share of a network's addresses, in percent, from which the network counts as nearly full.
const NEARLY_FULL_PERCENT: u128 = 80;

/// Checks the subnets that `edit` adds to `network` against the current cluster state.
pub fn check_edit(
    log: &ClusterState,
    network: &ClusterNetwork,
    edit: &NetworkEdit,
) -> Result<(), LogCommandError> {
    let added = edit.added_subnets();
    let added = Vec::from_iter(added.filter(|new| network.added_subnets().all(|it| it != *new)));
    if added.is_empty() {
        return Ok(());
    }
    log.check_min_release(MIN_RELEASE)?;
    for subnet in &added {
        network.check_addition(subnet).map_err(NetworkError::from)?;
    }
    Ok(check_free(log, network, &added)?)
}

/// Checks that nothing outside `network` uses the addresses of `added`.
pub fn check_free(
    log: &ClusterState,
    network: &ClusterNetwork,
    added: &[Subnet],
) -> Result<(), NetworkError> {
    let subnets = Vec::from_iter(added.iter().map(Subnet::net));
    let members = log.member_list().iter().map(|(_, it)| it);
    let nodes = (members.filter(|it| it.is_present()))
        .flat_map(|it| it.contact.addresses().map(move |ip| (ip, &it.name)));
    (log.networks()).check_free(&subnets, Some(network.vni), nodes)?;
    for (_, grant) in owned::grants(log.rows()) {
        let owned = grant.subnet;
        if let Some(&subnet) = subnets.iter().find(|it| nets_overlap(it, &owned)) {
            return Err(GrowthError::Owned { subnet, owned }.into());
        }
    }
    Ok(())
}

/// How many of a network's allocatable addresses of one IP family are in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressUsage {
    pub family: Family,
    pub used: u128,
    pub capacity: u128,
}

/// Returns the usage of an IP family in which `network` is nearly full.
///
/// `endpoints` lists the addresses of the network's endpoints on all nodes. It is called only if most
/// addresses are leased, because its cost grows with the cluster.
pub fn nearly_full(
    view: &ClusterView,
    services: &ServiceIndex,
    network: &ClusterNetwork,
    endpoints: impl Fn() -> Vec<IpAddr>,
) -> Option<AddressUsage> {
    let vni = network.vni;
    network.families().find_map(|subnets| {
        let (family, capacity) = (subnets.family(), subnets.capacity());
        let ranges = Vec::from_iter(subnets.ranges());
        let count = |(first, last): (u128, u128)| -> u128 {
            let common = ranges.iter().map(|it| (it.0.max(first), it.1.min(last)));
            let common = common.filter(|it| it.0 <= it.1);
            common.map(|it| it.1 - it.0 + 1).sum()
        };
        let count_addresses = |addresses: Vec<IpAddr>| -> u128 {
            let own = addresses.into_iter();
            let own = own.filter(|it| Family::from_address(*it) == family);
            own.map(address_to_u128).map(|it| count((it, it))).sum()
        };
        let of_services = services.address_runs(vni, family).into_iter().map(count);
        let floating = floating_addresses(&view.rows, vni).map(|(address, _)| address);
        let virtual_addresses = of_services.sum::<u128>() + count_addresses(floating.collect());
        let blocks = view.leases.values().filter_map(|it| it.get(&vni)).flatten();
        let blocks = blocks.filter(|it| Family::from_address(it.addr()) == family);
        let leased: u128 = blocks.map(|it| count(bounds(it))).sum();
        let is_high = |used: u128| used * 100 >= capacity * NEARLY_FULL_PERCENT;
        let used = is_high(virtual_addresses + leased)
            .then(|| virtual_addresses + count_addresses(endpoints()))?;
        is_high(used).then_some(AddressUsage {
            family,
            used,
            capacity,
        })
    })
}
