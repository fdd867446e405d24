//! The contents of the BPF maps, and their formatting in steps and drift alarms.

use std::{collections::BTreeMap, fmt, sync::Arc};

use overlay_ebpf::abi::{self, SaDirection};
use overlay_primitives::shared_map::SharedMap;

use super::{Change, Drift, PolicyEntries, StaleRevision};
use crate::step::from_mapped_bytes;

/// The entries of the BPF maps. Entries refer to devices by name, and the executor resolves the
/// ifindex when it runs a step. The maps that grow with the cluster are [`SharedMap`]s.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapEntries {
    /// The global configuration: UDP ports, packet mark and flags. The executor adds the ifindexes
    /// and the MAC address of [`REENTRY_DEVICE`](super::REENTRY_DEVICE).
    pub config: Option<ConfigEntry>,
    pub networks: BTreeMap<abi::NetworkKey, abi::Network>,
    /// The VNI and MAC address of each local endpoint, keyed by the name of its host-side device.
    pub local_ports: SharedMap<String, abi::LocalPort>,
    pub endpoints: SharedMap<abi::EndpointKey, EndpointEntry>,
    pub addresses: SharedMap<abi::AddressKey, abi::Address>,
    pub prefixes: BTreeMap<abi::PrefixKey, abi::Address>,
    pub services: SharedMap<abi::ServiceKey, abi::Service>,
    pub backends: SharedMap<abi::BackendKey, abi::Ip>,
    pub service_ranges: BTreeMap<abi::PortRangeKey, abi::Service>,
    pub published_ports: BTreeMap<abi::PortRangeKey, u32>,
    pub peers: SharedMap<abi::PeerKey, PeerEntry>,
    pub vteps: SharedMap<abi::VtepKey, abi::Vtep>,
    pub udp_paths: SharedMap<abi::VtepKey, abi::UdpPath>,
    pub lane_ports: SharedMap<abi::VtepKey, abi::LanePorts>,
    pub relay_links: SharedMap<abi::PeerKey, RelayLinkEntry>,
    pub memberships: SharedMap<abi::MembershipKey, abi::Membership>,
    pub flood_lists: SharedMap<abi::FloodKey, EndpointEntry>,
    pub sas: SharedMap<abi::SecurityAssociationKey, abi::SecurityAssociation>,
    pub policy: PolicyEntries,
    /// The entries of Docker's bridge and its ports, by their observed ifindexes. The executor adds
    /// [`abi::BridgePort::hold_until`].
    pub bridge_ports: BTreeMap<abi::LocalPortKey, abi::BridgePort>,
    pub stale_revision: Option<StaleRevision>,
}

/// [`abi::Config`] without the fields that the executor fills in, such as ifindexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigEntry {
    pub node: u32,
    pub flags: u32,
    pub event_sample: u32,
    pub mark: abi::MarkLayout,
    pub port: u16,
    /// The UDP port for ESP in UDP, or 0 for native ESP.
    pub esp_in_udp_port: u16,
    /// The number of CPUs across which XDP steers received ESP packets. 0 disables steering.
    pub steering_cpus: u16,
    /// The value of the map `queued_devices`, which is written together with `config`.
    pub queued_devices: Arc<abi::QueuedDevices>,
    /// The meaning of the map `split_device`, which is written together with `config` too.
    pub udp_detour: UdpDetour,
}

/// The device that segments GSO packets of ESP in UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UdpDetour {
    /// [`HOP_DEVICE`](super::HOP_DEVICE).
    Veth,
    /// [`SPLIT_DEVICE`](super::SPLIT_DEVICE).
    Netkit,
    /// The map has the ifindex of a deleted device. This variant occurs only in observed state.
    Stale,
}

/// [`abi::Endpoint`] and [`abi::FloodTarget`] with the name of the device instead of its index.
/// The name is behind a thin pointer, which keeps the far more numerous remote entries small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointEntry {
    Local {
        device: Arc<String>,
    },
    /// A local endpoint that gets its frames through the device's transmit path: a gateway, or an
    /// endpoint whose traffic is shaped.
    Gateway {
        device: Arc<String>,
    },
    Remote {
        peer: u32,
    },
}

const _: () = assert!(size_of::<EndpointEntry>() <= 16);

/// [`abi::Peer`] with the name of the device instead of its index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerEntry {
    pub tx: abi::TxState,
    pub vtep: [u8; 16],
    pub local_vtep: [u8; 16],
    pub underlay_device: String,
    pub underlay_mtu: u32,
}

/// [`abi::RelayLink`] with the name of the device. The ifindex in `link` is 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayLinkEntry {
    pub link: abi::RelayLink,
    pub device: String,
}

/// Formatting for a value of a BPF map whose keys have type `K`.
pub trait MapValue<K> {
    /// Formats the map name and the key, for example `peers[2]`.
    fn entry(key: &K) -> String;

    /// Returns extra text for the description of a step that writes this value.
    fn detail(&self) -> String {
        String::new()
    }
}

impl<K, V: MapValue<K>> fmt::Display for Change<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = V::entry(self.key());
        match self.value() {
            Some(value) => write!(f, "write {entry}{}", value.detail()),
            None => write!(f, "delete {entry}"),
        }
    }
}

pub fn alarm<K, V: MapValue<K>>(key: &K, drift: Drift<'_, V>) -> Option<String> {
    Some(format!("map entry {} {drift}", V::entry(key)))
}

macro_rules! entries {
    ($($key:ty => $value:ty: |$it:ident| $entry:expr;)+) => {
        $(impl MapValue<$key> for $value {
            fn entry($it: &$key) -> String {
                $entry
            }
        })+
    };
}

// `local_ports` entries are keyed by device name. An entry whose device was deleted is observed
// under a different name, so drift detection reports one removed and one new entry.
entries! {
    abi::NetworkKey => abi::Network: |it| format!("networks[{}]", it.vni);
    String => abi::LocalPort: |it| format!("local_ports[{it}]");
    abi::LocalPortKey => abi::BridgePort: |it| format!("bridge_ports[{}]", it.ifindex);
    abi::EndpointKey => EndpointEntry: |it| format!("endpoints[{} {}]", it.vni, abi::MacAddr(it.mac));
    abi::AddressKey => abi::Address: |it| format!("addresses[{} {}]", it.vni, from_mapped_bytes(&it.address));
    abi::PrefixKey => abi::Address: |it| format!("prefixes[{} {}]", it.first.vni, from_mapped_bytes(&it.first.address));
    abi::ServiceKey => abi::Service: |it| format!("services[{} {} protocol {} port {}]", it.vni, from_mapped_bytes(&it.address.bytes), it.protocol, it.port);
    abi::BackendKey => abi::Ip: |it| format!("backends[{:#018x} {}]", it.list, it.position);
    abi::PortRangeKey => abi::Service: |it| format!("service_ranges[{}]", format_port_range(it));
    abi::PortRangeKey => u32: |it| format!("published_ports[{}]", format_port_range(it));
    abi::VtepKey => abi::Vtep: |it| format!("vteps[{}]", from_mapped_bytes(&it.address));
    abi::VtepKey => abi::UdpPath: |it| format!("udp_paths[{}]", from_mapped_bytes(&it.address));
    abi::VtepKey => abi::LanePorts: |it| format!("lane_ports[{}]", from_mapped_bytes(&it.address));
    abi::PeerKey => RelayLinkEntry: |it| format!("relay_links[{}]", it.peer);
    abi::MembershipKey => abi::Membership: |it| format!("memberships[{} peer {}]", it.vni, it.peer);
    abi::FloodKey => EndpointEntry: |it| format!("flood_lists[{} {}]", it.vni, it.position);
    abi::SecurityAssociationKey => abi::SecurityAssociation: |it| format!("sas[{:#010x}]", it.spi);
    abi::EndpointKey => abi::PolicyTarget: |it| format!("policy_targets[{} {}]", it.vni, abi::MacAddr(it.mac));
    abi::AddressKey => abi::PolicyPeer: |it| format!("policy_peers[{} {}]", it.vni, from_mapped_bytes(&it.address));
    abi::PrefixKey => u64: |it| format!("policy_blocks[{}]", format_prefix(it));
    abi::PolicyClassKey => u64: |it| format!("policy_classes[{:#018x} {}]", it.class, it.position);
    abi::PolicyRuleKey => abi::PolicyRule: |it| format!("policy_rules[{}]", format_rule_key(it));
}

fn format_prefix(key: &abi::PrefixKey) -> String {
    let address = from_mapped_bytes(&key.first.address);
    let width: u32 = if address.is_ipv4() { 32 } else { 128 };
    let length = width.saturating_sub(abi::PrefixKey::WHOLE.saturating_sub(key.length));
    format!("{} {address}/{length}", key.first.vni)
}

fn format_rule_key(key: &abi::PolicyRuleKey) -> String {
    let id = |[high, low]: [u32; 2]| format!("{high:#010x}{low:08x}");
    let ids = format!("{} selector {}", id(key.rule_set), id(key.selector));
    if key.length < abi::PolicyRuleKey::ALL_PORTS {
        return ids;
    }
    let free_bits = abi::PolicyRuleKey::WHOLE.saturating_sub(key.length);
    let first = u32::from(u16::from_be_bytes(key.port));
    let last = first | ((1 << free_bits) - 1);
    format!("{ids} protocol {} ports {first}-{last}", key.protocol)
}

fn format_port_range(key: &abi::PortRangeKey) -> String {
    let free_bits = abi::PortRangeKey::WHOLE.saturating_sub(key.length).min(16);
    let first = u32::from(u16::from_be_bytes(key.port));
    format!(
        "{} {} protocol {} ports {first}-{}",
        key.address.vni,
        from_mapped_bytes(&key.address.address),
        key.protocol,
        first | ((1 << free_bits) - 1)
    )
}

impl MapValue<()> for ConfigEntry {
    fn entry((): &()) -> String {
        "config".to_owned()
    }
}

impl MapValue<abi::PeerKey> for PeerEntry {
    fn entry(key: &abi::PeerKey) -> String {
        format!("peers[{}]", key.peer)
    }

    fn detail(&self) -> String {
        match self.tx.lanes {
            0 => ": no encrypted transmission".to_owned(),
            lanes => format!(": send in slot {} with {lanes} lanes", self.tx.slot),
        }
    }
}

pub fn config_alarm((): &(), _drift: Drift<'_, ConfigEntry>) -> Option<String> {
    Some("the BPF map `config` was changed, or refers to devices that were removed".to_owned())
}

pub fn sa_alarm(
    key: &abi::SecurityAssociationKey,
    drift: Drift<'_, abi::SecurityAssociation>,
) -> Option<String> {
    let (Drift::Removed(sa) | Drift::Changed(sa, _) | Drift::Appeared(sa)) = drift;
    let direction = match sa.direction {
        SaDirection::Out => "out",
        SaDirection::In => "in",
    };
    Some(format!(
        "map entry sas[{:#010x} {direction}] {drift}",
        key.spi
    ))
}
