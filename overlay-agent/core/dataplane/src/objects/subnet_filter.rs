//! The nftables table `inet overlay_subnets`, which keeps packets for containers on the gateways.

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Change, Drift};

/// The destinations whose packets may leave the host's IP stack only through a gateway. The filter
/// runs after routing, so it holds whichever routing rule has selected the route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetFilter {
    /// Empty if the table differs from the file from which the next boot restores it.
    pub subnets: BTreeSet<IpNet>,
    /// The `subnets` to which no gateway of this host leads. The filter counts the packets that their
    /// `unreachable` routes reject.
    pub without_gateway: BTreeSet<IpNet>,
    /// See [`GatewayTable::uplinks`](super::GatewayTable::uplinks). Empty if `without_gateway` is.
    pub uplinks: BTreeSet<String>,
    #[serde(default)]
    pub bypass: LanBypass,
}

/// The packets for the LANs of other hosts that the filter lets leave through an uplink: those from
/// `sources`, and those with the [bypass mark](crate::compile::lan_replies::BYPASS_MARK).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LanBypass {
    /// The IPv4 addresses of the uplinks. None of them is an overlay address.
    pub sources: BTreeSet<IpNet>,
    /// The LANs that the host routes through a gateway.
    pub lans: BTreeSet<IpNet>,
    /// See [`LanReplies::unrouted`](super::lan_replies::LanReplies::unrouted).
    pub unrouted: BTreeSet<IpNet>,
    /// The gateways' subnets. A packet from one of them never reaches a LAN through an uplink.
    pub overlay: BTreeSet<IpNet>,
    /// Whether other software has NAT rules. Otherwise, the filter must not turn connection tracking on.
    pub has_foreign_nat: bool,
}

impl fmt::Display for Change<(), SubnetFilter> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "set");
        write!(f, "{verb} table inet overlay_subnets")
    }
}

pub fn alarm((): &(), drift: Drift<'_, SubnetFilter>) -> Option<String> {
    Some(format!("the table inet overlay_subnets {drift}"))
}
