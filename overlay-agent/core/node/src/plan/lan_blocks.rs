//! Decides which of the recorded LANs this node keeps off its default route, whether or not
//! they have a router.

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::nets_overlap;

use super::subnets::RoutedSubnets;

impl RoutedSubnets {
    /// Iterates over the LANs to which the gateways must not forward egress traffic.
    pub(super) fn blocked_for_endpoints(&self) -> impl Iterator<Item = IpNet> {
        let lans = self.lan_records.iter().map(|(_, it)| it.subnet);
        lans.filter(|lan| !self.filter.direct.iter().any(|it| it.contains(lan)))
    }

    /// Iterates over the LANs that an attached host may route once they have a router.
    pub(super) fn blocked_for_host(&self) -> impl Iterator<Item = (Vni, IpNet)> {
        let blocked = self.lan_records.iter().filter(|(_, lan)| {
            (lan.is_approved || self.filter.worker_subnets.may_divert_hosts(lan.subnet))
                && !(self.filter.direct.iter()).any(|it| nets_overlap(it, &lan.subnet))
        });
        blocked.map(|(vni, it)| (*vni, it.subnet))
    }

    /// Iterates over the recorded LANs that no endpoint owns.
    pub(crate) fn lans_without_router(&self) -> impl Iterator<Item = (Vni, IpNet)> {
        let lans = self.lan_records.iter().map(|(vni, it)| (*vni, it.subnet));
        lans.filter(|(_, lan)| !self.grants.iter().any(|(_, it)| it.subnet.contains(lan)))
    }
}
