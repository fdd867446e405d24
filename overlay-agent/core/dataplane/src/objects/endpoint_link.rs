//! The netkit or veth pairs that connect local endpoints to the host.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use overlay_ebpf::abi::MacAddr;

use super::{Change, Drift, reply_route::ReplyRoute, route_selection::RouteSelection};
use crate::{
    chained::ChainedPlugins,
    desired::{NetnsRef, Route},
    workload::WorkloadChange,
};

/// The netkit or veth pair of a local endpoint. The name of its host-side device is its key in
/// [`Objects`](super::Objects).
///
/// An observed pair describes the inside of a container as the agent [last configured](crate::workload)
/// it, so the workload's changes cause no step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointLink {
    pub netns: NetnsRef,
    pub interface: String,
    pub mac: MacAddr,
    pub addresses: BTreeSet<(IpAddr, u8)>,
    pub routes: BTreeSet<Route>,
    /// Routes that are derived from the network's configuration. Any other route to the same
    /// destination takes precedence.
    pub implied_routes: BTreeSet<Route>,
    /// The routes for replies to external clients, at most one per IP family.
    pub reply_routes: BTreeSet<ReplyRoute>,
    pub route_selection: RouteSelection,
    pub mtu: u32,
    pub chained: ChainedPlugins,
    /// Whether the host side has an [upper device](crate::compile::shaping), on which
    /// `endpoint_tx` runs.
    pub has_upper_device: bool,
    /// Whether the host has overwritten the hardening sysctls of the pair, as udev does on new
    /// devices. The endpoint still works. Always `false` in desired objects.
    pub has_overwritten_sysctls: bool,
    /// A description of how other software has changed the pair, or `None` if it is intact. Always
    /// `None` in desired objects. Setting the pair again repairs it.
    pub altered: Option<String>,
    /// The workload's changes since the attach. Always empty in desired objects.
    pub workload_changes: Vec<WorkloadChange>,
}

impl EndpointLink {
    /// The value of [`Self::altered`] if the container's default route has changed, for example. A
    /// workload may do that, so it raises no alarm.
    pub const OUTDATED_SELECTION: &str =
        "the container's routing rules do not match the routes that select it";

    /// Whether the observed pair `other` equals this pair, apart from the changes that are expected:
    /// [overwritten sysctls](Self::has_overwritten_sysctls) and those of the workload.
    pub fn is_intact_in(&self, other: &Self) -> bool {
        let with_same_sysctls = Self {
            has_overwritten_sysctls: other.has_overwritten_sysctls,
            ..self.clone()
        };
        with_same_sysctls.is_applied_in(other)
    }

    /// Whether the observed pair `found` differs from this pair only by the workload's changes.
    pub fn is_applied_in(&self, found: &Self) -> bool {
        let with_same_changes = Self {
            workload_changes: found.workload_changes.clone(),
            ..self.clone()
        };
        with_same_changes == *found
    }

    /// Whether the observed pair `current` must be deleted before this pair can be set.
    pub fn replaces(&self, current: &Self) -> bool {
        let is_same_interface = current.interface == self.interface;
        match (&current.netns, &self.netns) {
            // A container runtime moves and renames the existing device.
            (NetnsRef::Runtime(_), _) | (_, NetnsRef::Runtime(_)) => false,
            // The namespace has lost its name, path or first process, and the agent has found a
            // process in it.
            (NetnsRef::Name(_) | NetnsRef::Path(_) | NetnsRef::Pid(_), NetnsRef::Pid(_))
                if current.altered.is_some() =>
            {
                !is_same_interface
            }
            (old, new) => old != new || !is_same_interface,
        }
    }

    /// Describes the most important difference of the observed pair `now`.
    fn describe_change(&self, now: &Self) -> String {
        let mut lost_routes = (self.routes.difference(&now.routes))
            .chain(self.implied_routes.difference(&now.implied_routes));
        if self.has_upper_device && !now.has_upper_device {
            "its upper device was deleted".to_owned()
        } else if let Some(reason) = &now.altered {
            reason.clone()
        } else if self.netns != now.netns {
            "it was replaced by a different interface".to_owned()
        } else if self.interface != now.interface {
            format!("it was renamed to {}", now.interface)
        } else if self.mac != now.mac {
            format!("its MAC address was set to {}", now.mac)
        } else if self.mtu != now.mtu {
            format!("its MTU was set to {}", now.mtu)
        } else if let Some((address, length)) = self.addresses.difference(&now.addresses).next() {
            format!("its address {address}/{length} was deleted")
        } else if let Some(route) = lost_routes.next() {
            format!("its route {route} was deleted")
        } else {
            "its addresses or routes were changed".to_owned()
        }
    }
}

impl fmt::Display for Change<String, EndpointLink> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(name, link) => write!(
                f,
                "create endpoint {name} ({} in its namespace)",
                link.interface
            ),
            Self::Remove(name) => write!(f, "remove endpoint {name}"),
        }
    }
}

pub fn alarm(name: &String, drift: Drift<'_, EndpointLink>) -> Option<String> {
    let (link, reason) = match drift {
        // A runtime-managed pair is expected to disappear when the runtime starts or stops its
        // container.
        Drift::Removed(link) if matches!(link.netns, NetnsRef::Runtime(_)) => return None,
        Drift::Removed(link) => (link, String::new()),
        Drift::Changed(link, now) if link.is_intact_in(now) => return None,
        Drift::Changed(_, now)
            if now.altered.as_deref() == Some(EndpointLink::OUTDATED_SELECTION) =>
        {
            return None;
        }
        Drift::Changed(link, now) => (link, format!(": {}", link.describe_change(now))),
        Drift::Appeared(_) => return None,
    };
    Some(format!(
        "endpoint {name} ({}) {drift}{reason}",
        link.interface
    ))
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::PeerIndex;

    use super::*;
    use crate::path::PathKind;

    #[test]
    fn alarm_names_the_part_of_the_endpoint_that_has_changed() {
        let link = PathKind::Plain.link(PeerIndex::new(1).unwrap(), &NetnsRef::Host, 1400);
        let (route, address) = (
            link.routes.first().unwrap(),
            link.addresses.first().unwrap(),
        );
        let reason = |change: &dyn Fn(&mut EndpointLink)| {
            let mut now = link.clone();
            change(&mut now);
            let alarm = alarm(&"ovl1".to_owned(), Drift::Changed(&link, &now)).unwrap();
            alarm.split_once(": ").unwrap().1.to_owned()
        };
        assert_eq!(
            reason(&|it| it.routes.clear()),
            format!("its route {route} was deleted")
        );
        assert_eq!(
            reason(&|it| (it.addresses, it.routes) = Default::default()),
            format!("its address {}/32 was deleted", address.0)
        );
        assert_eq!(
            reason(&|it| it.implied_routes = link.routes.clone()),
            "its addresses or routes were changed"
        );
        assert_eq!(reason(&|it| it.mtu = 1300), "its MTU was set to 1300");
        assert_eq!(
            reason(&|it| it.interface = "eth9".to_owned()),
            "it was renamed to eth9"
        );
        assert_eq!(
            reason(&|it| it.mac = MacAddr([2; 6])),
            "its MAC address was set to 02:02:02:02:02:02"
        );
    }
}
