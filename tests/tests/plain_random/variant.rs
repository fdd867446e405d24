//! The kind of cluster that a seed runs on.

use std::ops::RangeInclusive;

use overlay_tests::lab::{Nat, NodeSpec, SiteSpec, Spec};

use super::schedule::draw;

/// The lab's hosts. The last one starts as the spare host, which is not a member.
pub const HOSTS: RangeInclusive<u32> = 1..=6;
/// The hosts that start as managers.
pub const FIRST_MANAGERS: RangeInclusive<u32> = 1..=3;
/// The hosts that start with the previous release in a mixed cluster. Host 1 is the first leader.
pub const OUTDATED_HOSTS: [u32; 3] = [1, 3, 4];
/// The hosts behind NAT, each in a site of its own.
const SITES: [(u32, Nat); 2] = [(4, Nat::PortPreserving), (5, Nat::OneToOne)];

/// The network between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Underlay {
    Ipv4,
    Ipv6,
    DualStack,
    Nat,
}

#[derive(Debug, Clone, Copy)]
pub struct Variant {
    pub seed: u64,
    pub encrypted: bool,
    pub underlay: Underlay,
    /// Whether the overlay networks have an IPv6 subnet besides their IPv4 subnet.
    pub ipv6_networks: bool,
    /// Whether the cluster starts with its state in etcd.
    pub etcd: bool,
    /// Whether [`OUTDATED_HOSTS`] start with the previous release.
    pub mixed_releases: bool,
    /// Whether the bystanders' traffic depends on the selector of a policy.
    pub bystander_policy: bool,
}

impl Variant {
    pub fn from_seed(seed: u64, encrypted: bool) -> Self {
        let one_in = |count: u64, purpose: &str| draw(seed, purpose).is_multiple_of(count);
        let underlay = match draw(seed, "underlay") % 5 {
            // Only encrypted networks cross NAT.
            0 | 1 if encrypted => Underlay::Nat,
            2 => Underlay::Ipv6,
            3 => Underlay::DualStack,
            _ => Underlay::Ipv4,
        };
        Self {
            seed,
            encrypted,
            underlay,
            // A published port is open only in the families of its network.
            ipv6_networks: underlay == Underlay::Ipv6 || one_in(2, "networks"),
            // The lab's etcd has only an IPv4 address.
            etcd: underlay != Underlay::Ipv6 && one_in(3, "store"),
            mixed_releases: one_in(4, "releases"),
            bystander_policy: one_in(2, "policy"),
        }
    }

    /// Routers need the current release on all hosts, and their servers have only IPv4 addresses.
    pub fn supports_routers(&self) -> bool {
        !self.mixed_releases && self.underlay != Underlay::Ipv6
    }

    /// Returns the number of the site that contains `host`, if the host is behind NAT.
    pub fn site_of(&self, host: u32) -> Option<u8> {
        let mut sites = (1..).zip(SITES).filter(|_| self.underlay == Underlay::Nat);
        sites.find_map(|(number, (member, _))| (member == host).then_some(number))
    }

    pub fn spec(&self) -> Spec {
        let mut spec = Spec::new().routed();
        for (_, nat) in SITES.iter().filter(|_| self.underlay == Underlay::Nat) {
            spec = spec.site(SiteSpec::new(*nat));
        }
        HOSTS.fold(spec, |spec, host| {
            spec.node(match (self.site_of(host), self.underlay) {
                (Some(site), _) => NodeSpec::new().in_site(site, 10),
                (None, Underlay::Ipv6) => NodeSpec::new().v6(),
                (None, Underlay::DualStack) => NodeSpec::new().dual(),
                (None, Underlay::Ipv4 | Underlay::Nat) => NodeSpec::new(),
            })
        })
    }
}
