//! The part of the gateway table that returns packets to the LANs of other hosts on the path that
//! their connection uses.

use std::collections::BTreeSet;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LanReplies {
    /// The LANs that this host routes through a gateway.
    pub routed: BTreeSet<IpNet>,
    /// The `routed` LANs that the guests on the host's bridges reach through the overlay.
    pub bridged: BTreeSet<IpNet>,
    /// The LANs to which only the packets from the host's overlay address go through the router.
    pub unrouted: BTreeSet<IpNet>,
    /// The value and the mask of each packet mark whose routing rule would stop matching after the table
    /// has added its own mark.
    pub foreign_marks: BTreeSet<(u32, u32)>,
    /// Whether the table's own marks would change the outcome of a routing rule for unmarked packets.
    pub has_mark_conflict: bool,
    /// Whether the host tracks connections anyway. The table must not turn that on.
    pub is_tracked: bool,
    /// See [`KernelFeatures::nft_socket`](crate::underlay::KernelFeatures::nft_socket).
    pub finds_sockets: bool,
}

impl LanReplies {
    pub fn is_empty(&self) -> bool {
        self.routed.is_empty() && self.unrouted.is_empty()
    }
}
