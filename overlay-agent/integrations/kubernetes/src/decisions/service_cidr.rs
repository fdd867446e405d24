//! Estimates the Service CIDR from the assigned ClusterIPs. Before Kubernetes 1.33, no read-only
//! API reports it.
//!
//! The API server guarantees two things: the CIDR has at most [`MAX_HOST_BITS`] host bits, and the
//! Service `default/kubernetes` has the first usable address of the primary CIDR. The estimate also
//! assumes that nodes and pods are outside the CIDR. The API server does not check this, but a
//! working cluster requires it.
//!
//! An older API server reveals its Service CIDR only in the error text of a rejected write. The API
//! server's command line is hidden on managed clusters, and a worker can forge the API server's
//! mirror pod.
//!
//! An `unreachable` route cannot protect the Service CIDR, because the host looks up the route
//! before kube-proxy translates the address.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_primitives::address::family::nets_overlap;

/// Maximum number of host bits in a Service CIDR (`maxCIDRBits` in
/// `cmd/kube-apiserver/app/options/validation.go`).
const MAX_HOST_BITS: u8 = 20;

/// The observations from which a node estimates the Service CIDR.
#[derive(Debug, Default)]
pub struct ServiceCidrEvidence {
    pub cluster_ips: Vec<IpAddr>,
    /// The ClusterIP of the Service `default/kubernetes`.
    pub api_service: Option<IpAddr>,
    /// Addresses that are known to be outside the Service CIDR. They must not come from tenants or
    /// other nodes, which could otherwise narrow the estimate.
    pub outside: Vec<IpNet>,
}

impl ServiceCidrEvidence {
    /// Returns the estimated Service CIDRs for each IP family that `configured` does not cover.
    /// Within these subnets, pods may reach only Services.
    ///
    /// An encrypted network fails closed and uses the upper bound. A plain network has nothing to
    /// protect and uses the lower bound. A family whose last Service was deleted keeps its
    /// `earlier` estimate, because clients may still use the address.
    pub fn estimate(
        &self,
        is_encrypted: bool,
        configured: &[IpNet],
        earlier: &[IpNet],
    ) -> Vec<IpNet> {
        let has_family = |all: &[IpNet], of: &IpNet| {
            all.iter()
                .any(|it| it.addr().is_ipv4() == of.addr().is_ipv4())
        };
        let current = match is_encrypted {
            true => self.upper_bound(),
            false => self.lower_bound(),
        };
        let retained = earlier.iter().filter(|it| !has_family(&current, it));
        let all = current.iter().chain(retained).copied();
        all.filter(|it| !has_family(configured, it)).collect()
    }

    /// The smallest subnets that contain all ClusterIPs. They are part of the Service CIDR.
    fn lower_bound(&self) -> Vec<IpNet> {
        // A cluster whose CIDR was changed can have ClusterIPs in several blocks of the maximum
        // size.
        let mut by_block: BTreeMap<IpNet, IpNet> = BTreeMap::new();
        for &address in &self.cluster_ips {
            let host = IpNet::from(address);
            let block = IpNet::new_assert(address, host.prefix_len() - MAX_HOST_BITS).trunc();
            let known = by_block.entry(block).or_insert(host);
            *known = supernets(*known)
                .find(|it| it.contains(&address))
                .unwrap_or(block);
        }
        by_block.into_values().collect()
    }

    /// The largest subnets that are consistent with the evidence. They contain the Service CIDR of
    /// each family that is in use.
    fn upper_bound(&self) -> Vec<IpNet> {
        let widen = |lower: IpNet| {
            // The Service `default/kubernetes` has the second address of the primary CIDR, which
            // determines where that CIDR starts.
            let starts_at_api = |subnet: &IpNet| {
                let second = subnet
                    .subnets(subnet.max_prefix_len())
                    .into_iter()
                    .flatten()
                    .nth(1);
                second.is_some_and(|it| Some(it.addr()) == self.api_service)
            };
            let is_primary = supernets(lower).take(2).any(|it| starts_at_api(&it));
            let is_possible = |subnet: &IpNet| {
                (!is_primary || starts_at_api(subnet))
                    && !self.outside.iter().any(|other| nets_overlap(subnet, other))
            };
            supernets(lower)
                .skip(1)
                .take_while(is_possible)
                .last()
                .unwrap_or(lower)
        };
        self.lower_bound().into_iter().map(widen).collect()
    }
}

/// `subnet` and the subnets that contain it, up to the maximum size of a Service CIDR.
fn supernets(subnet: IpNet) -> impl Iterator<Item = IpNet> {
    std::iter::successors(Some(subnet), IpNet::supernet)
        .take_while(|it| it.max_prefix_len() - it.prefix_len() <= MAX_HOST_BITS)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    /// Returns the lower and the upper bound as text. The first of `cluster_ips` is the address of
    /// the API service.
    fn bounds(cluster_ips: &str, outside: &str) -> [String; 2] {
        let cluster_ips = cluster_ips.split_whitespace().map(|it| it.parse().unwrap());
        let cluster_ips: Vec<IpAddr> = cluster_ips.collect();
        let evidence = ServiceCidrEvidence {
            api_service: cluster_ips.first().copied(),
            cluster_ips,
            outside: outside
                .split_whitespace()
                .map(|it| it.parse().unwrap())
                .collect(),
        };
        [evidence.lower_bound(), evidence.upper_bound()]
            .map(|all| Vec::from_iter(all.iter().map(IpNet::to_string)).join(" "))
    }

    #[test]
    fn widest_service_cidr_estimate_is_exact_for_kubeadm_k3s_and_kubespray_defaults() {
        assert_eq!(bounds("10.96.0.1", "10.244.0.0/16")[1], "10.96.0.0/12");
        assert_eq!(bounds("10.43.0.1 10.43.0.10", "")[1], "10.43.0.0/16");
        assert_eq!(bounds("10.233.0.1", "10.233.64.0/18")[1], "10.233.0.0/18");
    }

    #[test]
    fn widest_service_cidr_estimate_excludes_node_addresses_but_never_a_cluster_ip() {
        let cluster_ips = "10.100.0.1 10.100.77.3";
        assert_eq!(bounds(cluster_ips, ""), ["10.100.0.0/17", "10.100.0.0/14"]);
        assert_eq!(bounds(cluster_ips, "10.101.3.4/32")[1], "10.100.0.0/16");
        assert_eq!(bounds(cluster_ips, "10.100.3.4/32")[1], "10.100.0.0/17");
    }

    #[test]
    fn second_ip_family_and_former_service_cidr_are_estimated_separately() {
        assert_eq!(
            bounds("10.43.0.1 172.20.9.9 fd00:96::7", "")[1],
            "10.43.0.0/16 172.16.0.0/12 fd00:96::/108"
        );
        assert_eq!(bounds("", ""), ["", ""]);
    }

    #[test]
    fn service_cidr_estimate_is_widest_unless_network_is_plain_or_cidr_is_configured() {
        let api = "10.96.0.1".parse().unwrap();
        let evidence = ServiceCidrEvidence {
            cluster_ips: vec![api, "10.96.0.10".parse().unwrap()],
            api_service: Some(api),
            outside: Vec::new(),
        };
        let [wide, narrow, six] = ["10.96.0.0/12", "10.96.0.0/28", "fd00:96::/108"]
            .map(|it| it.parse::<IpNet>().unwrap());
        assert_eq!(evidence.estimate(true, &[], &[]), [wide]);
        assert_eq!(evidence.estimate(false, &[], &[]), [narrow]);
        assert_eq!(evidence.estimate(true, &[], &[narrow, six]), [wide, six]);
        assert_eq!(evidence.estimate(true, &[narrow], &[wide, six]), [six]);
    }

    proptest! {
        #[test]
        fn real_service_cidr_lies_between_lower_and_upper_estimate(
            address: u32,
            prefix in 12_u8..=28,
            offsets: Vec<u32>,
            distances in proptest::collection::vec(0_u32..1 << 21, 0..4),
            is_primary: bool,
        ) {
            let ip = |number: u32| IpAddr::from(Ipv4Addr::from(number));
            let host_mask = u32::MAX >> prefix;
            let start = address & !host_mask;
            let cidr = IpNet::new_assert(ip(start), prefix);
            let offsets = offsets.iter().map(|it| (it & host_mask).max(1)).chain([1]);
            let nearby = distances.iter().map(|it| IpNet::from(ip(address ^ it)));
            let evidence = ServiceCidrEvidence {
                cluster_ips: offsets.map(|it| ip(start + it)).collect(),
                api_service: is_primary.then(|| ip(start + 1)),
                outside: nearby.filter(|it| !cidr.contains(it)).collect(),
            };
            let (lower, upper) = (evidence.lower_bound(), evidence.upper_bound());
            prop_assert!(lower.len() == 1 && cidr.contains(&lower[0]), "{lower:?}");
            prop_assert!(upper.len() == 1 && upper[0].contains(&cidr), "{upper:?}");
            prop_assert!(!evidence.outside.iter().any(|it| upper[0].contains(it)));
        }
    }
}
