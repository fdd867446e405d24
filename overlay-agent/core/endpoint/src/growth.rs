//! Decides whether the cluster has room for the [subnets that are added](overlay_cluster::network::growth)
//! to a network, and when a network needs them.

use std::{cell::LazyCell, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    names::NodeName,
    network::{
        edit::NetworkEdit,
        floating::floating_addresses,
        growth::{GrowthError, MIN_RELEASE, is_assigned_by_engine},
        networks::{ClusterNetwork, NetworkError},
        subnets::FamilySubnets,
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

/// Returns the members whose release does not know the subnets that were added to `network`.
pub fn outdated_nodes<'a>(view: &'a ClusterView, network: &ClusterNetwork) -> Vec<&'a NodeName> {
    if network.added_subnets().next().is_none() {
        return Vec::new();
    }
    let members = view.peers.values();
    let outdated = members.filter(|it| it.contact.software.release() < Some(MIN_RELEASE));
    outdated.map(|it| &it.name).collect()
}

/// How many of a network's allocatable addresses of one IP family are in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressUsage {
    pub family: Family,
    pub used: u128,
    pub capacity: u128,
}

/// Returns the usage of an IP family in which `network` is nearly full. If a container engine and the
/// cluster each allocate from one half of a subnet, either half can be nearly full.
///
/// `endpoints` lists the addresses of the network's endpoints on all nodes. Its cost grows with the
/// cluster, so it is called only if most addresses are leased, or if an engine needs no leases.
pub fn nearly_full(
    view: &ClusterView,
    services: &ServiceIndex,
    network: &ClusterNetwork,
    endpoints: impl Fn() -> Vec<IpAddr>,
) -> Option<AddressUsage> {
    let (vni, has_engine) = (network.vni, is_assigned_by_engine(network));
    let endpoints = LazyCell::new(endpoints);
    let usage = |subnets: &FamilySubnets, ranges: &[(u128, u128)]| {
        let family = subnets.family();
        let capacity: u128 = (ranges.iter().map(|it| subnets.usable_count(it.0, it.1))).sum();
        let count = |(first, last): (u128, u128)| -> u128 {
            let common = ranges.iter().map(|it| (it.0.max(first), it.1.min(last)));
            let common = common.filter(|it| it.0 <= it.1);
            common.map(|it| it.1 - it.0 + 1).sum()
        };
        let count_addresses = |addresses: &[IpAddr]| -> u128 {
            let own = addresses.iter().copied();
            let own = own.filter(|it| Family::from_address(*it) == family);
            own.map(address_to_u128).map(|it| count((it, it))).sum()
        };
        let of_services = services.address_runs(vni, family).into_iter().map(count);
        let floating = floating_addresses(&view.rows, vni).map(|(address, _)| address);
        let virtual_addresses =
            of_services.sum::<u128>() + count_addresses(&Vec::from_iter(floating));
        let blocks = view.leases.values().filter_map(|it| it.get(&vni)).flatten();
        let blocks = blocks.filter(|it| Family::from_address(it.addr()) == family);
        let leased: u128 = blocks.map(|it| count(bounds(it))).sum();
        let is_high = |used: u128| {
            used > 0 && used.saturating_mul(100) >= capacity.saturating_mul(NEARLY_FULL_PERCENT)
        };
        let used = (has_engine || is_high(virtual_addresses + leased))
            .then(|| virtual_addresses + count_addresses(&endpoints))?;
        is_high(used).then_some(AddressUsage {
            family,
            used,
            capacity,
        })
    };
    network.families().find_map(|subnets| {
        let of_engine = || {
            let half = other_half(subnets.initial()).filter(|_| has_engine)?;
            usage(&subnets, &[bounds(&half)])
        };
        usage(&subnets, &Vec::from_iter(subnets.ranges())).or_else(of_engine)
    })
}

/// Returns the prefix next to the range of `subnet`, unless that range is the whole subnet.
fn other_half(subnet: &Subnet) -> Option<IpNet> {
    let range = subnet.range();
    let both = range.supernet().filter(|it| subnet.net().contains(it))?;
    let mut halves = both.subnets(range.prefix_len()).ok()?;
    halves.find(|it| *it != range)
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        names::{Labels, SoftwareVersion},
        network::origin::SWARM_LABEL,
        testing::{self, BLUE},
    };
    use overlay_primitives::address::subnet::SubnetRequest;

    use super::*;

    #[test]
    fn release_before_growth_is_outdated_only_beside_a_grown_network() {
        let peers = [(1, "0.8.0"), (2, "0.7.3")].map(|(number, release)| {
            let mut peer = testing::peer(number);
            peer.contact.software = SoftwareVersion::new(release.to_owned()).unwrap();
            (testing::id(number), peer)
        });
        let view = ClusterView {
            peers: peers.into_iter().collect(),
            ..testing::view()
        };
        let network = testing::network(BLUE, true);
        let added = SubnetRequest {
            net: "10.9.0.0/24".parse().unwrap(),
            gateway: None,
            range: None,
            block_prefix: None,
        };
        let grown = network.with_subnets(&[added]).unwrap();
        assert!(outdated_nodes(&view, &network).is_empty());
        assert_eq!(outdated_nodes(&view, &grown), [&testing::peer(2).name]);
    }

    #[test]
    fn each_half_of_a_split_subnet_can_be_nearly_full() {
        let view = ClusterView {
            leases: Default::default(),
            ..testing::view()
        };
        for (range, hosts, expected) in [
            (Some("10.0.9.128/25"), 2..=101_u8, None),
            (Some("10.0.9.128/25"), 2..=102, Some((101, 126))),
            (Some("10.0.9.128/25"), 128..=229, Some((102, 127))),
            (Some("10.0.9.128/25"), 40..=220, None),
            (None, 2..=150, None),
            (None, 2..=204, Some((203, 253))),
        ] {
            let request = SubnetRequest {
                net: "10.0.9.0/24".parse().unwrap(),
                gateway: None,
                range: range.map(|it| it.parse().unwrap()),
                block_prefix: None,
            };
            let network = ClusterNetwork {
                subnets: [(Family::V4, Subnet::new(&request).unwrap())].into(),
                labels: Labels::new([(SWARM_LABEL.to_owned(), "true".to_owned())].into()).unwrap(),
                ..testing::network(BLUE, false)
            };
            let addresses = || Vec::from_iter(hosts.clone().map(|it| IpAddr::from([10, 0, 9, it])));
            let usage = nearly_full(&view, &ServiceIndex::default(), &network, addresses);
            assert_eq!(
                usage.map(|it| (it.used, it.capacity)),
                expected,
                "{hosts:?}"
            );
        }
    }
}
