//! The kernel objects that gateways need in addition to their devices: the nftables table
//! `inet overlay_gateway`, and `unreachable` routes.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::Family;
use serde::{Deserialize, Serialize};

use super::{
    Change, Drift, lan_replies::LanReplies, return_paths::UplinkMark, route_rules::RouteRules,
};
use crate::routing::{ClosedIngress, ClusterIpRules, Gateway};

/// The nftables table `inet overlay_gateway`, which filters the traffic through gateways and
/// performs NAT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayTable {
    /// The gateways that the table has rules for. Empty if other software has altered the table.
    pub gateways: Vec<Gateway>,
    /// The subnets of all overlay networks in the cluster.
    #[serde(rename = "inside")]
    pub cluster_subnets: BTreeSet<IpNet>,
    /// The UDP port that the overlay uses for VXLAN.
    pub port: u16,
    /// The owned subnets whose machines get egress through the gateway of the given network.
    #[serde(default)]
    pub owned_egress: BTreeSet<(Vni, IpNet)>,
    /// The LANs of this host whose machines see a sender's overlay address.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lans_without_snat: BTreeSet<IpNet>,
    /// The IP family and name of each host device on which forwarding was enabled only for the
    /// gateways.
    #[serde(default)]
    pub forwarding_devices: BTreeSet<(Family, String)>,
    #[serde(default)]
    #[serde(rename = "passage")]
    pub cluster_ip_rules: Option<ClusterIpRules>,
    /// Whether replies from endpoints are marked for the accept rules of
    /// [`AcceptedTraffic::ReplyFromGateway`](super::AcceptedTraffic::ReplyFromGateway).
    #[serde(default)]
    pub marks_replies: bool,
    /// The marks for [`ReturnPaths`](super::ReturnPaths). The first match applies.
    #[serde(default)]
    pub uplink_marks: Vec<UplinkMark>,
    #[serde(default, skip_serializing_if = "LanReplies::is_empty")]
    pub lan_replies: LanReplies,
    /// Whether the CNI plugin `portmap` may publish ports through a gateway.
    #[serde(default)]
    pub has_portmap: bool,
    /// Whether the DNAT rules of other software, such as kube-proxy, take precedence over published
    /// ports. A table that release 0.6 has recorded has ClusterIP rules, but not this order.
    #[serde(default)]
    pub publishes_last: bool,
    #[serde(default)]
    pub routed_exceptions: RoutedExceptions,
    /// The devices behind which no sender counts as local when it loses packets.
    #[serde(default)]
    pub uplinks: BTreeSet<String>,
    /// The bridges that [`HostForwarding::Bridges`](crate::routing::HostForwarding) excludes in addition
    /// to the uplinks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub external_bridges: BTreeSet<String>,
    /// Whether other software has a NAT chain, so that the host tracks connections anyway.
    #[serde(default)]
    pub has_foreign_nat: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_ingress: Option<ClosedIngress>,
    #[serde(default, skip_serializing_if = "RouteRules::is_empty")]
    pub routes: RouteRules,
}

/// The addresses that the masquerading for [`RoutedRanges`](crate::routing::RoutedRanges) treats
/// differently from the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutedExceptions {
    /// The endpoints that see a routed client's own address. Other nodes reject a source outside
    /// the network, so connections to their endpoints are masqueraded.
    pub local_endpoints: BTreeSet<IpAddr>,
    /// The other nodes in the unmasqueraded ranges. They drop cleartext from an endpoint's address,
    /// so connections to them are still masqueraded.
    pub peers: BTreeSet<IpAddr>,
}

/// An `unreachable` host route with a lower priority than the route through a gateway. If the
/// gateway is removed, this route keeps the traffic from following the default route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreachableRoute(pub IpNet);

/// Whether an [`UnreachableRoute`] exists in the kernel and on disk. A desired route exists in
/// both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnreachableState {
    /// Whether the kernel has the route in the form that this release installs.
    pub is_installed: bool,
    /// Whether the route is in the file from which the next boot restores it.
    pub is_stored: bool,
    /// The subnet of the overlay network through whose gateway the destination was routed. It is
    /// set only for a [fallback route](crate::unreachable).
    pub via_subnet: Option<IpNet>,
}

impl UnreachableState {
    pub const fn installed_and_stored(via_subnet: Option<IpNet>) -> Self {
        Self {
            is_installed: true,
            is_stored: true,
            via_subnet,
        }
    }
}

impl fmt::Display for Change<(), GatewayTable> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "set");
        write!(f, "{verb} table inet overlay_gateway")
    }
}

impl fmt::Display for Change<UnreachableRoute, UnreachableState> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "add");
        write!(f, "{verb} route unreachable {}", self.key().0)
    }
}

pub fn table_alarm((): &(), drift: Drift<'_, GatewayTable>) -> Option<String> {
    Some(format!("the table inet overlay_gateway {drift}"))
}

pub fn route_alarm(route: &UnreachableRoute, drift: Drift<'_, UnreachableState>) -> Option<String> {
    let drift = match drift {
        Drift::Changed(was, now) if was.is_installed && !now.is_installed => Drift::Removed(was),
        // Only the stored file differs. The administrator is allowed to edit that file, so this is
        // not drift.
        Drift::Changed(..) => return None,
        other => other,
    };
    Some(format!("route unreachable {} {drift}", route.0))
}
