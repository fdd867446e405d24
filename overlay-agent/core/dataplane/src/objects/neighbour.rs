//! Neighbour entries, which keep the MAC addresses of next hops resolved.

use std::{fmt, net::IpAddr};

use super::{Change, Drift};
use crate::underlay::UnderlayState;

/// A neighbour entry that the kernel keeps resolved (`NTF_EXT_MANAGED`, Linux 5.16). On
/// [`REENTRY_DEVICE`](super::REENTRY_DEVICE), the entry instead points back to the device itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    pub device: String,
    pub address: IpAddr,
}

impl fmt::Display for Change<Neighbour> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self {
            Self::Set(..) => "keep",
            Self::Remove(_) => "release",
        };
        let Neighbour { device, address } = self.key();
        write!(f, "{verb} neighbour {address} on {device}")
    }
}

/// Returns the drift alarm for a neighbour entry. The removal of an underlay entry that is not a
/// current next hop is ignored, because entries disappear together with their device or route. So
/// is an administrator's replacement of an entry.
pub fn alarm(
    neighbour: &Neighbour,
    drift: Drift<'_, ()>,
    underlay: &UnderlayState,
) -> Option<String> {
    let Neighbour { device, address } = neighbour;
    let is_unused = underlay.devices.contains(device) && !underlay.is_next_hop(neighbour)
        || underlay.static_next_hops.contains(neighbour);
    (!matches!(drift, Drift::Removed(())) || !is_unused)
        .then(|| format!("neighbour {address} on {device} {drift}"))
}
