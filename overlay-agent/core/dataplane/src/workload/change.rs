//! Finds the differences between a container's interface and what the agent has configured.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::MacAddr;

use super::InterfaceRecord;
use crate::{desired::Route, objects::reply_route::ReplyRoute};

/// The current state of an endpoint's interface in its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundInterface {
    pub name: String,
    pub is_up: bool,
    /// Whether the interface is a port of a bridge, bond or VRF.
    pub is_enslaved: bool,
    pub mac: MacAddr,
    pub mtu: u32,
    /// Whether GRO and the GSO size limit are as the agent sets them.
    pub has_own_offloads: bool,
    /// All addresses of the interface, including those that the agent did not add.
    pub addresses: BTreeSet<IpAddr>,
    /// The destinations of the routes that the kernel added for those addresses.
    pub connected: BTreeSet<(IpAddr, u8)>,
    /// The requested and the implied routes that carry the agent's mark.
    pub routes: BTreeSet<Route>,
    /// `None` if the rules of a reply route are incomplete.
    pub reply_routes: Option<BTreeSet<ReplyRoute>>,
    /// Whether a sandbox runtime such as gVisor has moved the addresses into its own network stack.
    pub is_sandboxed: bool,
}

/// A change that a container has made to its overlay interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkloadChange {
    Moved,
    Renamed(String),
    Enslaved,
    Down,
    Mac(MacAddr),
    Mtu(u32),
    Offloads,
    AddressDeleted(IpAddr),
    SubnetRouteDeleted(IpNet),
    RouteDeleted(Route),
    ReplyRouting,
}

impl fmt::Display for WorkloadChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Moved => f.write_str("was moved to another network namespace"),
            Self::Renamed(name) => write!(f, "was renamed to {}", name.escape_debug()),
            Self::Enslaved => f.write_str("was added to a bridge, bond or VRF"),
            Self::Down => f.write_str("is down"),
            Self::Mac(mac) => write!(f, "has the MAC address {mac}, whose frames are dropped"),
            Self::Mtu(mtu) => write!(f, "has the MTU {mtu}"),
            Self::Offloads => f.write_str("has slower GRO or GSO settings"),
            Self::AddressDeleted(address) => write!(f, "lacks the address {address}"),
            Self::SubnetRouteDeleted(subnet) => write!(f, "lacks the route {subnet}"),
            Self::RouteDeleted(route) => write!(f, "lacks the route {route}"),
            Self::ReplyRouting => f.write_str("lacks routing rules for its published ports"),
        }
    }
}

impl InterfaceRecord {
    /// Returns the changes of the interface, the most important first. `found` is `None` if the
    /// interface has left its namespace.
    pub fn changes(&self, found: Option<&FoundInterface>) -> Vec<WorkloadChange> {
        let Some(found) = found else {
            return vec![WorkloadChange::Moved];
        };
        let (applied, mut changes) = (&self.applied, Vec::new());
        if found.name != applied.interface {
            changes.push(WorkloadChange::Renamed(found.name.clone()));
        }
        // A port needs no addresses, and forwards frames with any MAC address.
        if found.is_enslaved {
            changes.push(WorkloadChange::Enslaved);
        }
        changes.extend((!found.is_up).then_some(WorkloadChange::Down));
        if found.is_enslaved || found.is_sandboxed {
            return changes;
        }
        changes.extend((found.mac != applied.mac).then_some(WorkloadChange::Mac(found.mac)));
        changes.extend((!self.expects_mtu(found.mtu)).then_some(WorkloadChange::Mtu(found.mtu)));
        let addresses = self.missing_addresses(found);
        changes.extend(addresses.map(WorkloadChange::AddressDeleted));
        let has_address = |it: &IpNet| found.addresses.iter().any(|address| it.contains(address));
        let subnets = self.unconnected_subnets(Some(found)).filter(has_address);
        changes.extend(subnets.map(WorkloadChange::SubnetRouteDeleted));
        changes.extend(self.missing_routes(found).map(WorkloadChange::RouteDeleted));
        if found.reply_routes.as_ref() != Some(&applied.reply_routes) {
            changes.push(WorkloadChange::ReplyRouting);
        }
        changes.extend((!found.has_own_offloads).then_some(WorkloadChange::Offloads));
        changes
    }
}
