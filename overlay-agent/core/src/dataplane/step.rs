//! One change to the kernel, and what the kernel's objects are after it.

use std::{fmt, net::IpAddr};

use overlay_ebpf::abi;

use super::{
    desired::MapSizes,
    objects::{
        Attachment, Change, ConfigEntry, DeviceAddress, EndpointEntry, EndpointLink, Firewall,
        FlowTable, GatewayTable, Link, MapEntries, Neighbour, ObjectTable as _, Objects, PeerEntry,
        Policy, PolicyKey, StateKey, UnreachableRoute, UnreachableState, XfrmState,
    },
};

/// Makes [`Step`] of the kinds of objects: each with its change, and where its objects stand in [`Objects`].
macro_rules! kinds {
    ($($(#[$about:meta])* $kind:ident($change:ty) in $($objects:ident).+,)+) => {
        /// One change to the kernel. Each is repeatable: done twice, it leaves what it leaves done once.
        ///
        /// What is large and rare is boxed: there are tens of thousands of the others.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Step {
            $($(#[$about])* $kind($change),)+
        }

        impl fmt::Display for Step {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$kind(change) => fmt::Display::fmt(change, f),)+
                }
            }
        }

        impl Objects {
            fn change(&mut self, step: &Step) {
                match step {
                    $(Step::$kind(change) => self.$($objects).+.apply(change),)+
                }
            }
        }
    };
}

kinds! {
    /// Load the programs, create the maps with these sizes, pin both.
    Programs(Change<(), MapSizes>) in programs,
    Firewall(Box<Change<(), Firewall>>) in firewall,
    FlowTable(Change<(), FlowTable>) in flow_table,
    GatewayTable(Box<Change<(), GatewayTable>>) in gateway_table,
    Unreachable(Change<UnreachableRoute, UnreachableState>) in unreachable,
    /// Create the device, or repair it where others changed it.
    Link(Change<String, Link>) in links,
    DeviceAddress(Change<DeviceAddress>) in addresses,
    /// A removal writes back the value from before the first change.
    Sysctl(Change<String, String>) in sysctls,
    Policy(Change<PolicyKey, Policy>) in policies,
    /// Never sets an SA that exists: an SA is never re-keyed in place.
    State(Change<StateKey, XfrmState>) in states,
    Neighbour(Change<Neighbour>) in neighbours,
    /// Create the pair, or repair it.
    EndpointLink(Box<Change<String, EndpointLink>>) in endpoints,
    Attachment(Change<Attachment>) in attachments,
    Config(Change<(), ConfigEntry>) in maps.config,
    Network(Change<abi::NetworkKey, abi::Network>) in maps.networks,
    LocalPort(Change<String, abi::LocalPort>) in maps.local_ports,
    Endpoint(Change<abi::EndpointKey, EndpointEntry>) in maps.endpoints,
    Address(Change<abi::AddressKey, abi::Address>) in maps.addresses,
    Prefix(Change<abi::PrefixKey, abi::Address>) in maps.prefixes,
    Service(Change<abi::ServiceKey, abi::Service>) in maps.services,
    Backend(Change<abi::BackendKey, abi::Ip>) in maps.backends,
    Peer(Change<abi::PeerKey, PeerEntry>) in maps.peers,
    Vtep(Change<abi::VtepKey, abi::Vtep>) in maps.vteps,
    Membership(Change<abi::MembershipKey, abi::Membership>) in maps.memberships,
    Flood(Change<abi::FloodKey, EndpointEntry>) in maps.flood_lists,
    Sa(Change<abi::SecurityAssociationKey, abi::SecurityAssociation>) in maps.sas,
}

impl Objects {
    /// The objects after `step` has succeeded, with what the kernel does along with it.
    pub fn apply(&mut self, step: &Step) {
        match step {
            Step::Programs(Change::Remove(())) => {
                self.attachments.clear();
                self.maps = MapEntries::default();
            }
            Step::Link(change) => self.apply_link_side_effects(change),
            Step::EndpointLink(change) if change.value().is_none() => {
                self.remove_device_dependents(change.key());
            }
            _ => {}
        }
        self.change(step);
    }
}

impl Step {
    /// Whether everything works without it.
    pub const fn is_optional(&self) -> bool {
        match self {
            Self::FlowTable(change) => change.value().is_some(),
            Self::Attachment(Change::Set(attachment, ())) => attachment.program.is_xdp(),
            _ => false,
        }
    }

    /// The host-side device of the endpoint that it makes, or makes known to the programs.
    pub fn endpoint_device(&self) -> Option<&str> {
        match self {
            Self::EndpointLink(change) if change.value().is_some() => Some(change.key()),
            Self::LocalPort(change) => Some(change.key()),
            Self::Attachment(Change::Set(attachment, ())) => Some(&attachment.device),
            _ => None,
        }
    }
}

/// The address of a 16-byte map field.
pub fn from_mapped_bytes(mapped: &[u8; 16]) -> IpAddr {
    IpAddr::from(*mapped).to_canonical()
}

/// Converts an address to its form in the service maps.
pub fn mapped_ip(address: IpAddr) -> abi::Ip {
    abi::Ip {
        bytes: to_mapped_bytes(address),
    }
}

/// The 16-byte map field of an address.
pub fn to_mapped_bytes(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => abi::ids::mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}
