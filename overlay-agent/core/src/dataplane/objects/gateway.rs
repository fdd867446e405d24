//! What a host has for its gateways beside their devices: the nftables table `inet overlay_gateway`, and routes that lead
//! nowhere.

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Change, Drift};
use crate::{
    address::family::Family,
    dataplane::routing::{ClusterIpRules, Gateway},
};

/// It says what passes gateways, and translates addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayTable {
    /// None in a table that others have changed.
    pub gateways: Vec<Gateway>,
    /// Subnets of all networks.
    #[serde(rename = "inside")]
    pub cluster_subnets: BTreeSet<IpNet>,
    /// UDP port of the underlay.
    pub port: u16,
    /// Indices of the devices that forward for gateways alone.
    #[serde(rename = "opened")]
    pub forwarding_devices: BTreeSet<(Family, u32)>,
    #[serde(default)]
    #[serde(rename = "passage")]
    pub cluster_ip_rules: Option<ClusterIpRules>,
    /// Whether replies from endpoints are marked for the accept rules of
    /// [`AcceptedTraffic::ReplyFromGateway`](super::AcceptedTraffic::ReplyFromGateway).
    #[serde(default)]
    pub marks_replies: bool,
}

/// A route of the host, behind that of a gateway: without the gateway nothing takes the default route instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreachableRoute(pub IpNet);

/// Where an [`UnreachableRoute`] route exists. A desired route is both installed and stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnreachableState {
    /// Whether the kernel has the route in the form that this release installs.
    pub is_installed: bool,
    /// Whether the route is in the file from which the next boot restores it.
    pub is_stored: bool,
    /// For a [fallback](crate::dataplane::unreachable), a subnet of the network through whose gateway the destination was routed.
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
        // Only the file differs, and the administrator may edit it.
        Drift::Changed(..) => return None,
        other => other,
    };
    Some(format!("route unreachable {} {drift}", route.0))
}
