//! Steps, which are single changes to the kernel, and their effect on the modelled kernel objects.

use std::{fmt, net::IpAddr};

use overlay_ebpf::abi;

use super::{
    desired::{Keying, MapSizes, NetnsRef},
    endpoint_name::{lower_device_name, upper_device_name},
    objects::{
        Attachment, Change, ClosedTable, ConfigEntry, DeviceAddress, EndpointEntry, EndpointLink,
        ExitRouting, Firewall, FlowTable, GatewayTable, Link, MapEntries, MarkRule, Neighbour,
        ObjectTable as _, Objects, PeerEntry, Policy, PolicyKey, RelayLinkEntry, ReturnPaths,
        StaleRevision, StateKey, SubnetFilter, TableNextHop, TableRoute, UnreachableRoute,
        UnreachableState, XfrmState,
    },
};

/// Defines the [`Step`] enum. Each line gives a variant, its change type, and the field of
/// [`Objects`] that it modifies.
macro_rules! kinds {
    ($($(#[$about:meta])* $kind:ident($change:ty) in $($objects:ident).+,)+) => {
        /// A single change to the kernel. Every step is idempotent.
        ///
        /// Large and rare variants are boxed, because a plan can hold tens of thousands of steps.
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
            /// Updates only the object that `step` changes, without any side effects.
            pub(super) fn change(&mut self, step: &Step) {
                match step {
                    $(Step::$kind(change) => self.$($objects).+.apply(change),)+
                }
            }
        }
    };
}

kinds! {
    /// Loads the BPF programs, creates the maps with these sizes, and pins both.
    Programs(Change<(), MapSizes>) in programs,
    Firewall(Box<Change<(), Firewall>>) in firewall,
    FlowTable(Change<(), FlowTable>) in flow_table,
    GatewayTable(Box<Change<(), GatewayTable>>) in gateway_table,
    Unreachable(Change<UnreachableRoute, UnreachableState>) in unreachable,
    SubnetFilter(Change<(), SubnetFilter>) in subnet_filter,
    MarkRule(Change<MarkRule>) in mark_rules,
    ClosedTable(Change<ClosedTable>) in closed_tables,
    TableRoute(Box<Change<TableRoute, TableNextHop>>) in table_routes,
    ReturnPaths(Change<(), ReturnPaths>) in return_paths,
    ExitRouting(Box<Change<(), ExitRouting>>) in exit_routing,
    /// Creates a device, repairs it after other software has changed it, or deletes it.
    Link(Change<String, Link>) in links,
    DeviceAddress(Change<DeviceAddress>) in addresses,
    /// Sets a sysctl. Removal restores the value from before the agent's first change.
    Sysctl(Change<String, String>) in sysctls,
    Policy(Change<PolicyKey, Policy>) in policies,
    /// Installs or deletes an SA. An existing SA is never set again, so its key never changes.
    State(Change<StateKey, XfrmState>) in states,
    Neighbour(Change<Neighbour>) in neighbours,
    /// Creates, repairs or deletes an endpoint's device pair.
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
    ServiceRange(Change<abi::PortRangeKey, abi::Service>) in maps.service_ranges,
    PublishedPort(Change<abi::PortRangeKey, u32>) in maps.published_ports,
    Peer(Change<abi::PeerKey, PeerEntry>) in maps.peers,
    Vtep(Change<abi::VtepKey, abi::Vtep>) in maps.vteps,
    UdpPath(Change<abi::VtepKey, abi::UdpPath>) in maps.udp_paths,
    LanePorts(Change<abi::VtepKey, abi::LanePorts>) in maps.lane_ports,
    RelayLink(Box<Change<abi::PeerKey, RelayLinkEntry>>) in maps.relay_links,
    Membership(Change<abi::MembershipKey, abi::Membership>) in maps.memberships,
    Flood(Change<abi::FloodKey, EndpointEntry>) in maps.flood_lists,
    Sa(Change<abi::SecurityAssociationKey, abi::SecurityAssociation>) in maps.sas,
    PolicyTarget(Change<abi::EndpointKey, abi::PolicyTarget>) in maps.policy.targets,
    PolicyPeer(Change<abi::AddressKey, abi::PolicyPeer>) in maps.policy.peers,
    PolicyBlock(Change<abi::PrefixKey, u64>) in maps.policy.blocks,
    PolicyClass(Change<abi::PolicyClassKey, u64>) in maps.policy.classes,
    PolicyRule(Change<abi::PolicyRuleKey, abi::PolicyRule>) in maps.policy.rules,
    BridgePort(Box<Change<abi::LocalPortKey, abi::BridgePort>>) in maps.bridge_ports,
    /// Advances the revision of the network policies, so that open connections are evaluated again.
    PolicyRevision(Change<(), StaleRevision>) in maps.stale_revision,
}

impl Objects {
    /// Updates the objects to reflect a successful `step`, including its side effects in the
    /// kernel.
    pub fn apply(&mut self, step: &Step) {
        if let Step::EndpointLink(change) = step
            && (self.endpoints.get(change.key())).is_some_and(|link| link.has_upper_device)
            && !change.value().is_some_and(|link| link.has_upper_device)
        {
            self.remove_device_dependents(&upper_device_name(change.key()));
        }
        match step {
            Step::Programs(Change::Remove(())) => {
                self.attachments.clear();
                self.maps = MapEntries::default();
            }
            Step::Link(change) => self.apply_link_side_effects(change),
            Step::EndpointLink(change) if change.value().is_none() => {
                if let Some(link) = self.endpoints.get(change.key())
                    && link.netns == NetnsRef::Host
                {
                    self.table_routes
                        .retain(|_, hop| hop.device != link.interface);
                }
                self.remove_device_dependents(change.key());
            }
            _ => {}
        }
        let workload_changes = match step {
            Step::EndpointLink(change) => (self.endpoints.get(change.key()))
                .filter(|link| !link.workload_changes.is_empty())
                .map(|link| (change.key(), link.workload_changes.clone())),
            _ => None,
        };
        self.update_revision(step);
        self.change(step);
        // Setting a pair does not undo the workload's changes.
        if let Some((device, changes)) = workload_changes
            && let Some(mut link) = self.endpoints.get(device).cloned()
        {
            link.workload_changes = changes;
            self.endpoints.insert(device.clone(), link);
        }
    }

    /// Marks the revision as stale if `step` changes a map of the network policies.
    pub(super) fn update_revision(&mut self, step: &Step) {
        if step.changes_network_policies() {
            self.maps.stale_revision = Some(StaleRevision);
        }
    }

    /// Takes the tables that [forwarding steps](Step::is_forwarding_entry) change from `other`.
    pub(super) fn adopt_forwarding_entries(&mut self, other: &Self) {
        let (own, other) = (&mut self.maps, &other.maps);
        own.endpoints = other.endpoints.clone();
        own.addresses = other.addresses.clone();
        own.memberships = other.memberships.clone();
        own.services = other.services.clone();
        own.backends = other.backends.clone();
        own.policy.peers = other.policy.peers.clone();
        own.policy.blocks = other.policy.blocks.clone();
        own.policy.classes = other.policy.classes.clone();
        own.policy.rules = other.policy.rules.clone();
    }

    /// Drops the key material of the SA that `step` installs. It is not needed afterwards.
    pub fn erase_key(&mut self, step: &Step) {
        if let Step::State(Change::Set(key, _)) = step
            && let Some(state) = self.states.get_mut(key)
        {
            state.keying = Keying::Adopted;
        }
    }
}

impl Step {
    /// Whether the step changes an entry of a large map that no [safety rule](super::guard) and no
    /// other step depends on. The modelled objects need not reflect it until the end of a pass.
    pub(super) const fn is_forwarding_entry(&self) -> bool {
        matches!(
            self,
            Self::Endpoint(_)
                | Self::Address(_)
                | Self::Membership(_)
                | Self::Service(_)
                | Self::Backend(_)
                | Self::PolicyPeer(_)
                | Self::PolicyBlock(_)
                | Self::PolicyClass(_)
                | Self::PolicyRule(_)
        )
    }

    /// Whether the step changes an entry of the [`PolicyEntries`](super::objects::PolicyEntries).
    pub const fn changes_network_policies(&self) -> bool {
        matches!(
            self,
            Self::PolicyTarget(_)
                | Self::PolicyPeer(_)
                | Self::PolicyBlock(_)
                | Self::PolicyClass(_)
                | Self::PolicyRule(_)
        )
    }

    /// Whether the step concerns the network policies on Docker's bridge.
    pub const fn concerns_engine_bridge(&self) -> bool {
        match self {
            Self::Attachment(change) => change.key().program.is_bridge(),
            Self::BridgePort(_) => true,
            _ => false,
        }
    }

    /// Whether the step could be part of putting the flowtable on the loopback device, or of removing it.
    pub fn may_concern_loopback(&self) -> bool {
        match self {
            Self::Attachment(change) => *change.key() == Attachment::loopback_guard(),
            Self::Sysctl(change) => {
                crate::loopback::LOOPBACK_SYSCTLS.contains(&change.key().as_str())
            }
            Self::FlowTable(_) | Self::Firewall(_) | Self::Config(_) => true,
            _ => false,
        }
    }

    /// Whether the step is only an optimization, so that traffic still flows if it fails.
    pub fn is_optional(&self) -> bool {
        match self {
            Self::FlowTable(change) => change.value().is_some(),
            Self::Attachment(Change::Set(attachment, ())) if attachment.program.is_xdp() => true,
            Self::Attachment(Change::Set(..)) | Self::Sysctl(Change::Set(..)) => {
                self.may_concern_loopback()
            }
            _ => false,
        }
    }

    /// Returns the device that this step creates for an endpoint, attaches a BPF program to, or
    /// updates in the `local_ports` map. For an upper device, it returns the device below.
    pub fn endpoint_device(&self) -> Option<&str> {
        let device: &str = match self {
            Self::EndpointLink(change) if change.value().is_some() => change.key(),
            Self::LocalPort(change) => change.key(),
            Self::Attachment(Change::Set(attachment, ())) => &attachment.device,
            _ => return None,
        };
        Some(lower_device_name(device).unwrap_or(device))
    }
}

/// Decodes a 16-byte address field of a BPF map, in which IPv4 addresses are IPv4-mapped.
pub fn from_mapped_bytes(mapped: &[u8; 16]) -> IpAddr {
    IpAddr::from(*mapped).to_canonical()
}

/// Converts an address to its form in the service maps.
pub fn mapped_ip(address: IpAddr) -> abi::Ip {
    abi::Ip {
        bytes: to_mapped_bytes(address),
    }
}

/// Encodes an address as a 16-byte BPF map field. IPv4 addresses become IPv4-mapped.
pub fn to_mapped_bytes(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => abi::ids::mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}
