//! Finds the host's own routes, which a route to all destinations leaves alone.
//!
//! The firewall needs these destinations as addresses. After a route lookup, it could not distinguish
//! the host's LAN from a default route through the same device.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::routing::{Routing, routers::MIN_SPECIFIC_LENGTH};

use super::routes::{self, RouteError};
use crate::{devices::links::LinkDevice, rtnl::Handle};

/// Maximum number of destinations. The traffic for any further destination goes to the router.
pub(super) const MAX_DESTINATIONS: usize = 1024;

/// Computes [`UnderlayState::host_routes`](overlay_dataplane::underlay::UnderlayState::host_routes).
pub(crate) async fn find(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    routing: &Routing,
) -> Result<BTreeSet<IpNet>, RouteError> {
    if !routing.routers.steers_everything() {
        return Ok(BTreeSet::new());
    }
    let is_specific = |to: &IpNet| to.prefix_len() >= MIN_SPECIFIC_LENGTH;
    let found = routes::list_main_table(handle, devices, is_specific).await?;
    let merged = IpNet::aggregate(&found.into_iter().map(|(to, _)| to).collect());
    Ok(merged.into_iter().take(MAX_DESTINATIONS).collect())
}
