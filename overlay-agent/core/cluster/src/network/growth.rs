//! Adds subnets to a network, whose endpoints keep their addresses.
//!
//! The format of a stored network has room for one subnet of each IP family. Each further subnet is
//! therefore stored as a label, which an ordinary [edit](super::edit) sets.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_primitives::{
    address::{
        family::Family,
        subnet::{Subnet, SubnetRequest},
    },
    diagnostic::REMEDY,
};
use serde::{Deserialize, Serialize};

use super::{
    networks::{ClusterNetwork, NetworkError},
    origin::{ENGINE_ADDRESSES_LABEL, is_orchestrated},
};
use crate::names::{Labels, NetworkName};

/// The first release that knows added subnets. An earlier release would send their traffic to its
/// default route, unencrypted.
pub const MIN_RELEASE: (u32, u32) = (0, 8);
/// Maximum number of subnets that can be added to one network.
pub const MAX_ADDED: usize = 16;

/// A label's key is this prefix and the subnet. Its value is the gateway and the prefix length of the
/// address blocks, as in `10.0.9.1,28`.
const LABEL_PREFIX: &str = "overlay.subnet.";

/// Why a subnet cannot be added to a network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum GrowthError {
    #[error(
        "network {0} cannot grow, because Docker assigns its addresses{REMEDY}create a Docker \
         network with a larger subnet, and move the containers or services to it"
    )]
    AssignedByEngine(NetworkName),
    #[error(
        "subnet {subnet} is within the network's subnet {own}, and a network cannot \
         shrink{REMEDY}specify a separate subnet, or one that contains {own}"
    )]
    Shrinks { subnet: IpNet, own: IpNet },
    #[error(
        "cannot add subnet {subnet}, because the network's endpoints have no {family} \
         addresses{REMEDY}create another network for that IP family"
    )]
    NewFamily { subnet: IpNet, family: Family },
    #[error(
        "cannot add subnet {0}, because it would have or contain an ip-range{REMEDY}add a separate \
         subnet without an ip-range"
    )]
    Range(IpNet),
    #[error(
        "gateway {gateway} is within the network's subnet {own}, which has another \
         gateway{REMEDY}omit the gateway"
    )]
    Gateway { gateway: IpAddr, own: IpNet },
    #[error(
        "subnet {subnet} overlaps {owned}, which an endpoint or a host owns{REMEDY}choose another \
         subnet, or detach the owner"
    )]
    Owned { subnet: IpNet, owned: IpNet },
    #[error("at most {MAX_ADDED} subnets can be added to a network{REMEDY}create another network")]
    TooMany,
}

pub fn is_subnet_label(key: &str) -> bool {
    key.starts_with(LABEL_PREFIX)
}

pub(super) fn parse_label(key: &str, value: &str) -> Option<Subnet> {
    let net = key.strip_prefix(LABEL_PREFIX)?.parse().ok()?;
    let (gateway, block_prefix) = value.split_once(',')?;
    let request = SubnetRequest {
        net,
        gateway: Some(gateway.parse().ok()?),
        range: None,
        block_prefix: Some(block_prefix.parse().ok()?),
    };
    Subnet::new(&request).ok()
}

/// Returns `labels` without those that store subnets.
pub fn without_subnet_labels(labels: &Labels) -> Labels {
    let mut others = BTreeMap::from(labels.clone());
    others.retain(|key, _| !is_subnet_label(key));
    // A subset of valid labels is valid.
    Labels::new(others).unwrap_or_default()
}

/// Whether Docker allocates addresses of the network. Docker cannot change a network's subnets.
pub fn is_assigned_by_engine(network: &ClusterNetwork) -> bool {
    is_orchestrated(network) || network.labels.get(ENGINE_ADDRESSES_LABEL).is_some()
}

/// Returns the subnets to add, so that a network with the `current` subnets has the `desired` ones.
/// Returns `None` if the network would have to lose addresses or gain an IP family.
pub fn additions(current: &[IpNet], desired: &[IpNet]) -> Option<Vec<IpNet>> {
    let covers = |all: &[IpNet], part: &IpNet| all.iter().any(|it| it.contains(part));
    let family = |it: &IpNet| Family::from_address(it.addr());
    let has_family = |new: &IpNet| current.iter().any(|it| family(it) == family(new));
    let can_grow = current.iter().all(|it| covers(desired, it)) && desired.iter().all(has_family);
    let added = desired.iter().filter(|it| !covers(current, it));
    can_grow.then(|| added.copied().collect())
}

impl ClusterNetwork {
    /// Returns the network with these further subnets. A subnet that it already has is skipped. The
    /// caller must check the new subnets against the rest of the cluster.
    pub fn with_subnets(&self, requests: &[SubnetRequest]) -> Result<Self, NetworkError> {
        let (mut grown, mut requests) = (self.clone(), requests.to_vec());
        // A subnet must exist before the one that contains it.
        requests.sort_by_key(|it| std::cmp::Reverse(it.net.prefix_len()));
        for mut request in requests {
            if (grown.outer_subnets().iter()).any(|it| it.net() == request.net) {
                continue;
            }
            let widened = (grown.all_subnets()).find(|it| request.net.contains(&it.net()));
            request.gateway = request.gateway.or(widened.map(|it| it.gateway()));
            let subnet = Subnet::new(&request)?;
            grown.check_addition(&subnet)?;
            let mut labels = BTreeMap::from(grown.labels);
            labels.insert(
                format!("{LABEL_PREFIX}{}", subnet.net()),
                format!("{},{}", subnet.gateway(), subnet.block_prefix()),
            );
            grown.labels =
                Labels::new(labels).map_err(|it| NetworkError::Labels(it.to_string()))?;
        }
        Ok(grown)
    }

    /// Checks that adding `subnet` changes nothing for the network's existing addresses.
    pub fn check_addition(&self, subnet: &Subnet) -> Result<(), GrowthError> {
        let (net, family, gateway) = (subnet.net(), subnet.family(), subnet.gateway());
        if is_assigned_by_engine(self) {
            return Err(GrowthError::AssignedByEngine(self.name.clone()));
        }
        if !self.subnets.contains_key(&family) {
            return Err(GrowthError::NewFamily {
                subnet: net,
                family,
            });
        }
        let mut outer = self.outer_subnets().into_iter().map(|it| it.net());
        if let Some(own) = outer.find(|it| it.contains(&net)) {
            return Err(GrowthError::Shrinks { subnet: net, own });
        }
        let has_range = |it: &Subnet| net.contains(&it.net()) && it.range() != it.net();
        if has_range(subnet) || self.subnets.values().any(has_range) {
            return Err(GrowthError::Range(net));
        }
        if let Some(own) = self.subnet_of(gateway).filter(|it| it.gateway() != gateway) {
            let own = own.net();
            return Err(GrowthError::Gateway { gateway, own });
        }
        match self.added_subnets().count() < MAX_ADDED {
            true => Ok(()),
            false => Err(GrowthError::TooMany),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        network::origin::SWARM_LABEL,
        testing::{self, BLUE},
    };

    fn nets(text: &str) -> Vec<IpNet> {
        let nets = text.split_whitespace();
        nets.map(|it| it.parse().unwrap()).collect()
    }

    fn request(net: IpNet) -> SubnetRequest {
        SubnetRequest {
            net,
            gateway: None,
            range: None,
            block_prefix: None,
        }
    }

    fn network(initial: &SubnetRequest) -> ClusterNetwork {
        ClusterNetwork {
            subnets: [(Family::V4, Subnet::new(initial).unwrap())].into(),
            ..testing::network(BLUE, false)
        }
    }

    fn grow(network: &ClusterNetwork, text: &str) -> Result<ClusterNetwork, String> {
        let requests = Vec::from_iter(nets(text).into_iter().map(request));
        network.with_subnets(&requests).map_err(|it| it.to_string())
    }

    #[test]
    fn addresses_of_a_widened_subnet_keep_their_meaning() {
        let small = network(&request(nets("10.0.9.32/27")[0]));
        let grown = grow(&small, "10.0.9.0/24 10.0.2.0/29").unwrap();
        let outer = Vec::from_iter(grown.outer_subnets().iter().map(Subnet::net));
        assert_eq!(outer, nets("10.0.9.0/24 10.0.2.0/29"));
        for address in nets("10.0.9.31/32 10.0.9.64/32 10.0.9.1/32") {
            let subnet = grown.subnet_of(address).unwrap();
            assert_eq!(subnet.gateway().to_string(), "10.0.9.33");
            assert!(subnet.net().prefix_len() == 24 && grown.is_usable(address.addr()));
        }
        for address in nets("10.0.9.32/27")[0].subnets(32).unwrap() {
            assert_eq!(grown.subnet_of(address), small.subnet_of(address));
        }
        let subnets = grown.family_subnets(Family::V4).unwrap();
        assert_eq!(subnets.capacity(), (256 - 5) + (8 - 3));
        assert_eq!(grow(&grown, "10.0.2.0/29 10.0.9.0/24"), Ok(grown));
    }

    #[test]
    fn additions_that_would_affect_existing_addresses_are_refused() {
        let initial = request(nets("10.0.9.0/27")[0]);
        let plain = network(&initial);
        let widened = grow(&plain, "10.0.9.0/24").unwrap();
        let with_range = network(&SubnetRequest {
            range: nets("10.0.9.16/28").pop(),
            ..initial
        });
        let labelled = |key: &str| ClusterNetwork {
            labels: Labels::new([(key.to_owned(), "true".to_owned())].into()).unwrap(),
            ..plain.clone()
        };
        let many = Vec::from_iter((0..=MAX_ADDED).map(|it| format!("10.1.{it}.0/24"))).join(" ");
        for (network, added, expected) in [
            (&plain, "10.0.9.0/28", "cannot shrink"),
            (&widened, "10.0.9.0/27", "cannot shrink"),
            (&plain, "fd00::/64", "no IPv6 addresses"),
            (&plain, "10.0.8.1/24", "host bits"),
            (&plain, "127.0.0.0/24", "loopback"),
            (&plain, many.as_str(), "at most 16"),
            (&with_range, "10.0.9.0/24", "ip-range"),
            (&labelled(SWARM_LABEL), "10.0.8.0/24", "Docker assigns"),
            (&labelled(ENGINE_ADDRESSES_LABEL), "10.0.8.0/24", "Docker"),
        ] {
            let error = grow(network, added).unwrap_err();
            assert!(error.contains(expected), "{added}: {error}");
        }
        let other_gateway = SubnetRequest {
            gateway: "10.0.9.2".parse().ok(),
            ..request(nets("10.0.9.0/24")[0])
        };
        assert!(plain.with_subnets(&[other_gateway]).is_err());
        assert!(grow(&with_range, "10.0.8.0/24").is_ok());
    }

    proptest::proptest! {
        #[test]
        fn growth_keeps_existing_addresses_and_counts_the_new_ones(
            parts in proptest::collection::vec((0..=255_u8, 24..=30_u8), 1..8),
        ) {
            let net = |&(last, length): &(u8, u8)| {
                request(IpNet::new([10, 0, 9, last].into(), length).unwrap().trunc())
            };
            let addresses = || (0..=255_u8).map(|last| IpAddr::from([10, 0, 9, last]));
            let mut old = network(&net(&parts[0]));
            for part in &parts[1..] {
                let Ok(new) = old.with_subnets(&[net(part)]) else {
                    continue;
                };
                assert!(new.prefixes().any(|it| it == net(part).net));
                for address in addresses().filter(|it| old.subnet_of(*it).is_some()) {
                    assert_eq!(new.subnet_of(address), old.subnet_of(address));
                }
                let usable = addresses().filter(|it| new.is_usable(*it)).count();
                assert_eq!(new.family_subnets(Family::V4).unwrap().capacity(), usable as u128);
                old = new;
            }
        }
    }

    #[test]
    fn desired_subnets_are_reachable_only_by_growth() {
        let current = nets("10.0.9.0/24 10.0.2.0/24");
        for (desired, expected) in [
            ("10.0.2.0/24 10.0.9.0/24 10.0.9.0/27", Some("")),
            ("10.0.2.0/24 10.0.9.0/24 10.1.0.0/16", Some("10.1.0.0/16")),
            ("10.0.0.0/16", Some("10.0.0.0/16")),
            ("10.0.9.0/24", None),
            ("10.0.9.0/25 10.0.2.0/24", None),
            ("10.0.0.0/16 fd00::/64", None),
        ] {
            assert_eq!(additions(&current, &nets(desired)), expected.map(nets));
        }
    }
}
