//! Checks a desired data plane for internal consistency, independently of the host's state.

mod change;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use overlay_ebpf::abi::{Connection, Lane, MacAddr, PeerIndex, Slot, Vni};

pub(super) use self::change::{Claim, is_valid_change};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};

use super::{
    desired::{
        DataPlane, DataPlaneSettings, Direction, Keying, LocalEndpoint, MapSettings, NetnsRef,
        Peer, RemoteEndpoint, Route, SecurityAssociation,
    },
    key_id::KeyId,
    problem::{Problem, ProblemSubject},
};

/// An inconsistency in a desired data plane. If there is one, no part of the data plane is applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    #[error("settings: {0}")]
    Setting(String),
    #[error(
        "node {node}: {address} cannot be a VTEP{REMEDY}use a unicast address of an underlay device"
    )]
    VtepAddress { node: String, address: IpAddr },
    #[error(
        "node: VTEPs {first} and {second} have the same IP family{REMEDY}specify at most one \
         IPv4 and one IPv6 address"
    )]
    TwoVteps { first: IpAddr, second: IpAddr },
    #[error(
        "peer {peer}: index {index} is already used by this node{REMEDY}give every node a unique \
         index"
    )]
    OwnIndex { peer: String, index: PeerIndex },
    #[error(
        "peer {peer}: VTEP {vtep} is already used by {other}{REMEDY}give every node a unique \
         address"
    )]
    DuplicateVtep {
        peer: String,
        vtep: IpAddr,
        other: String,
    },
    #[error(
        "peer {peer}: VTEP {vtep} is {family}, and this node has no {family} VTEP{REMEDY}add one to node.vteps"
    )]
    VtepFamily {
        peer: String,
        vtep: IpAddr,
        family: &'static str,
    },
    #[error(
        "network {name}: VNI {vni} is listed under the key {key}{REMEDY}use the same number for \
         both"
    )]
    NetworkKey { name: String, vni: Vni, key: Vni },
    #[error(
        "peer {name}: index {index} is listed under the key {key}{REMEDY}use the same number for \
         both"
    )]
    PeerKey {
        name: String,
        index: PeerIndex,
        key: PeerIndex,
    },
    #[error("two networks are named {name} (VNI {first} and {second}){REMEDY}rename one")]
    DuplicateNetworkName {
        name: String,
        first: Vni,
        second: Vni,
    },
    #[error("{what}: there is no network with VNI {vni}{REMEDY}add it to networks")]
    UnknownNetwork { what: String, vni: Vni },
    #[error("remote endpoint {mac} in VNI {vni}: there is no peer {peer}{REMEDY}add it to peers")]
    UnknownPeer {
        vni: Vni,
        mac: MacAddr,
        peer: PeerIndex,
    },
    #[error("network {vni}: MAC {mac} belongs to {first} and to {second}{REMEDY}change one")]
    DuplicateMac {
        vni: Vni,
        mac: MacAddr,
        first: String,
        second: String,
    },
    #[error(
        "network {vni}: address {address} belongs to {first} and to {second}{REMEDY}change one"
    )]
    DuplicateAddress {
        vni: Vni,
        address: IpAddr,
        first: String,
        second: String,
    },
    #[error(
        "{endpoint}: MAC {mac} is {what}{REMEDY}use a unicast MAC, for example 02:42 followed by \
         the four bytes of the IPv4 address"
    )]
    EndpointMac {
        endpoint: String,
        mac: MacAddr,
        what: &'static str,
    },
    #[error(
        "{endpoint}: {address} cannot be an endpoint's address{REMEDY}use a unicast address of the network's subnet"
    )]
    EndpointAddress { endpoint: String, address: IpAddr },
    #[error(
        "{endpoint}: prefix length {length} is too long for {address}{REMEDY}use at most {most}"
    )]
    PrefixLength {
        endpoint: String,
        address: IpAddr,
        length: u8,
        most: u8,
    },
    #[error(
        "{endpoint}: `{interface}` is not a valid interface name{REMEDY}use 1 to 15 characters \
         without `/` or spaces"
    )]
    InterfaceName { endpoint: String, interface: String },
    #[error(
        "endpoints {first} and {second} both use the interface name {interface} in the same \
         namespace{REMEDY}rename one of the interfaces"
    )]
    DuplicateInterface {
        first: String,
        second: String,
        interface: String,
    },
    #[error("{endpoint}: route to {route}: {why}")]
    Route {
        endpoint: String,
        route: Route,
        why: InvalidRoute,
    },
    #[error(
        "{second} and {first} both add a route to {network} in the same namespace{REMEDY}remove \
         one"
    )]
    DuplicateRoute {
        first: String,
        second: String,
        network: String,
    },
    #[error("peer {peer}: lanes = {lanes} is not between 1 and {most}", most = Lane::COUNT)]
    Lanes { peer: String, lanes: u8 },
    #[error(
        "peer {peer}: transmit specifies slot {slot} of epoch {epoch} with {lanes} lanes, but \
         there is no outbound SA for lane {lane}{REMEDY}add the lane's key to the keys file \
         (`overlay dataplane keygen`), or reduce lanes"
    )]
    TransmitWithoutSa {
        peer: String,
        slot: Slot,
        epoch: u32,
        lanes: u8,
        lane: u8,
    },
    #[error(
        "peer {peer}: slot {slot} lane {lane} has two {direction} SAs, which would have the same \
         SPI{REMEDY}use a separate slot for each epoch"
    )]
    DuplicateSa {
        peer: String,
        direction: &'static str,
        slot: Slot,
        lane: Lane,
    },
    #[error(
        "peer {peer}: {direction} slot {slot} is used by epochs {first} and {second}{REMEDY}use \
         a separate slot for each epoch"
    )]
    OverlappingSlots {
        peer: String,
        direction: &'static str,
        slot: Slot,
        first: u32,
        second: u32,
    },
    #[error(
        "key {key_id} is used for two SAs ({first}, {second}), which would reuse \
         nonces{REMEDY}generate new keys with `overlay dataplane keygen`"
    )]
    KeyUsedTwice {
        key_id: KeyId,
        first: String,
        second: String,
    },
}

/// Why a container's route is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRoute {
    #[error("prefix length {length} is greater than {most}")]
    Length { length: u8, most: u8 },
    #[error("the destination has host bits set{REMEDY}write {address}/{length}")]
    HostBits { address: IpAddr, length: u8 },
    #[error(
        "the next hop and the destination have different IP families{REMEDY}use a next hop of \
         the same family as the destination"
    )]
    Family,
    #[error("the endpoint has no {family} address to send from{REMEDY}add one to its addresses")]
    NoAddress { family: &'static str },
    #[error(
        "the next hop is not in any of the endpoint's subnets{REMEDY}use a next hop in one of \
         those subnets, or omit `via` if the destination is on-link"
    )]
    OffLink,
    #[error("the next hop is the endpoint itself{REMEDY}use another endpoint of the network")]
    Itself,
    #[error(
        "a route of this type can have no next hop, and cannot be on the host{REMEDY}omit `via` or \
         `type`"
    )]
    Rejecting,
}

/// Checks a desired data plane. Returns all errors together, so that the operator can fix them in
/// one pass.
pub fn validate(desired: &DataPlane) -> Result<(), Vec<ValidationError>> {
    let mut errors = Vec::new();
    check_settings(&desired.settings, &mut errors);
    check_node(desired, &mut errors);
    check_networks(desired, &mut errors);
    check_peers(desired, desired.peers.iter(), &mut errors);
    check_keys(desired.peers.values(), &mut errors);
    check_endpoints(desired, &mut errors);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

fn check_settings(settings: &DataPlaneSettings, errors: &mut Vec<ValidationError>) {
    let mut reject = |text: String| errors.push(ValidationError::Setting(text));
    let mark = settings.mark;
    if !mark.is_consistent() {
        reject(format!(
            "mark value {:#010x}, mask {:#010x} and shift {} are inconsistent: the mask must \
             cover the value and the twelve bits that start at the shift, the value must be \
             nonzero and must not overlap those bits, and the shift must be at most 20",
            mark.value, mark.mask, mark.shift
        ));
    }
    if settings.port == 0 {
        reject("port = 0 is not a valid port: use 4789 or another free UDP port".into());
    }
    if settings.esp_in_udp_port == Some(settings.port) {
        reject(format!(
            "esp_in_udp_port = {0} conflicts with the VXLAN port (port = {0}): use 4500 or \
             another UDP port",
            settings.port
        ));
    }
    if settings.if_id == 0 {
        reject(
            "if_id = 0 is not valid, because the kernel treats 0 as having no XFRM interface: \
             use any other number"
                .into(),
        );
    }
    if settings.reqid == 0 {
        reject("reqid = 0 would also match the SAs of other software: use any other number".into());
    }
    if settings.policy_priority >= settings.block_priority {
        reject(format!(
            "policy_priority = {} must be less than block_priority = {}, because the kernel \
             matches the lower number first",
            settings.policy_priority, settings.block_priority
        ));
    }
    map_size_faults(&settings.map_sizes, "map_sizes")
        .into_iter()
        .for_each(reject);
}

/// Returns a message for each size that the kernel or the BPF programs cannot use. `table` is the
/// name under which the user's file has the sizes.
pub fn map_size_faults(settings: &MapSettings, table: &str) -> Vec<String> {
    /// Each bucket of a BPF hash map takes 16 bytes, and all buckets must fit in 4 GiB.
    const MAX_ENTRIES: u32 = 1 << 28;
    /// The event buffer needs at least one page.
    const MIN_EVENT_BYTES: u32 = 4096;
    let (sizes, mut faults) = (settings.initial(), Vec::new());
    for (name, size) in [
        ("networks", sizes.networks),
        ("local_ports", sizes.local_ports),
        ("endpoints", sizes.endpoints),
        ("addresses", sizes.addresses),
        ("peers", sizes.peers),
        ("memberships", sizes.memberships),
        ("flood_lists", sizes.flood_lists),
        ("sas", sizes.sas),
        ("connections", sizes.connections),
        ("external_connections", sizes.external_connections),
        ("policy_connections", sizes.policy_connections),
        ("events", sizes.events),
    ] {
        let max = match name.ends_with("connections") {
            true => Connection::MOST,
            false => MAX_ENTRIES,
        };
        if !(1..=max).contains(&size) {
            faults.push(format!(
                "`{table}.{name}` is {size}: use a size from 1 to {max}"
            ));
        }
    }
    if sizes.events < MIN_EVENT_BYTES || !sizes.events.is_power_of_two() {
        faults.push(format!(
            "`{table}.events` is {}: use a power of two that is at least {MIN_EVENT_BYTES}",
            sizes.events
        ));
    }
    faults
}

fn is_unicast_vtep(address: IpAddr) -> bool {
    let special = address.is_unspecified() || address.is_multicast() || address.is_loopback();
    !special
        && match address {
            IpAddr::V4(v4) => !v4.is_broadcast(),
            // IPv4-mapped addresses are reserved, because the BPF maps use them to store IPv4
            // addresses.
            IpAddr::V6(v6) => v6.to_ipv4_mapped().is_none() && !v6.is_unicast_link_local(),
        }
}

/// The node index whose SPIs look like the first word of a VXLAN header. A node with this index
/// cannot use ESP in UDP, because `underlay_audit` could mistake its packets for VXLAN.
const VXLAN_LIKE_INDEX: u32 = overlay_ebpf::packet::vxlan::FLAGS >> 12;

fn check_node(desired: &DataPlane, errors: &mut Vec<ValidationError>) {
    let mut seen: BTreeMap<bool, IpAddr> = BTreeMap::new();
    if desired.settings.esp_in_udp_port.is_some() && desired.node.index.get() == VXLAN_LIKE_INDEX {
        errors.push(ValidationError::Setting(format!(
            "esp_in_udp_port cannot be used with node.index = {VXLAN_LIKE_INDEX}, because the \
             BPF program underlay_audit could mistake this node's SPIs for a VXLAN header: give \
             the node a different index"
        )));
    }
    if let Some(port) = desired.node.udp_port
        && (port == 0 || port == desired.settings.port)
    {
        errors.push(ValidationError::Setting(format!(
            "node.udp_port = {port} cannot receive ESP in UDP: choose a port other than 0 and the \
             VXLAN port"
        )));
    }
    let mut allows_uplink = desired.node.udp_port.is_some();
    for &vtep in &desired.node.vteps {
        if !is_unicast_vtep(vtep) {
            errors.push(ValidationError::VtepAddress {
                node: desired.node.name.clone(),
                address: vtep,
            });
        }
        if let Some(first) = seen.insert(vtep.is_ipv4(), vtep)
            && (first == vtep || !std::mem::take(&mut allows_uplink))
        {
            errors.push(ValidationError::TwoVteps {
                first,
                second: vtep,
            });
        }
    }
}

fn check_networks(desired: &DataPlane, errors: &mut Vec<ValidationError>) {
    let mut names: BTreeMap<&str, Vni> = BTreeMap::new();
    for (&key, network) in &desired.networks {
        if key != network.vni {
            errors.push(ValidationError::NetworkKey {
                name: network.name.clone(),
                vni: network.vni,
                key,
            });
        }
        if let Some(first) = names.insert(&network.name, network.vni) {
            errors.push(ValidationError::DuplicateNetworkName {
                name: network.name.clone(),
                first,
                second: network.vni,
            });
        }
    }
}

fn udp_route_error(desired: &DataPlane, peer: &Peer) -> Option<ValidationError> {
    let address = peer.udp?.address;
    let fault = if desired.node.udp_port.is_none() {
        "set node.udp_port too"
    } else if desired.settings.esp_in_udp_port.is_some() {
        "remove it or esp_in_udp_port, which already sends all ESP in UDP"
    } else if address.is_ipv4() != peer.vtep.is_ipv4() {
        "use an address of the same IP family as the peer's VTEP"
    } else if !is_unicast_vtep(address.ip()) || [0, desired.settings.port].contains(&address.port())
    {
        "use a unicast address, and a port other than 0 and the VXLAN port"
    } else {
        return None;
    };
    Some(ValidationError::Setting(format!(
        "udp_address = {address} of peer {} cannot be used: {fault}",
        peer.name
    )))
}

fn check_peers<'a>(
    desired: &DataPlane,
    peers: impl Iterator<Item = (&'a PeerIndex, &'a Peer)>,
    errors: &mut Vec<ValidationError>,
) {
    let mut vteps: BTreeMap<IpAddr, &str> = desired
        .node
        .vteps
        .iter()
        .map(|&vtep| (vtep, "this node"))
        .collect();
    for (&key, peer) in peers {
        if key != peer.index {
            errors.push(ValidationError::PeerKey {
                name: peer.name.clone(),
                index: peer.index,
                key,
            });
        }
        if peer.index == desired.node.index {
            errors.push(ValidationError::OwnIndex {
                peer: peer.name.clone(),
                index: peer.index,
            });
        }
        if !is_unicast_vtep(peer.vtep) {
            errors.push(ValidationError::VtepAddress {
                node: peer.name.clone(),
                address: peer.vtep,
            });
        }
        errors.extend(udp_route_error(desired, peer));
        if let Some(other) = vteps.insert(peer.vtep, &peer.name) {
            errors.push(ValidationError::DuplicateVtep {
                peer: peer.name.clone(),
                vtep: peer.vtep,
                other: other.to_owned(),
            });
        }
        let same_family = |vtep: &IpAddr| vtep.is_ipv4() == peer.vtep.is_ipv4();
        if !desired.node.vteps.iter().any(same_family) {
            errors.push(ValidationError::VtepFamily {
                peer: peer.name.clone(),
                vtep: peer.vtep,
                family: if peer.vtep.is_ipv4() { "IPv4" } else { "IPv6" },
            });
        }
        for &vni in &peer.networks {
            if !desired.networks.contains_key(&vni) {
                errors.push(ValidationError::UnknownNetwork {
                    what: format!("peer {}", peer.name),
                    vni,
                });
            }
        }
        check_slots(peer, errors);
    }
}

fn direction_name(direction: Direction) -> &'static str {
    match direction {
        Direction::In => "inbound",
        Direction::Out => "outbound",
    }
}

fn check_slots(peer: &Peer, errors: &mut Vec<ValidationError>) {
    let mut epochs: BTreeMap<(Direction, Slot), u32> = BTreeMap::new();
    let mut seen: BTreeSet<(Direction, Slot, Lane)> = BTreeSet::new();
    for sa in &peer.sas {
        let epoch = sa.epoch.get();
        let direction = direction_name(sa.direction);
        if !seen.insert((sa.direction, sa.slot, sa.lane)) {
            errors.push(ValidationError::DuplicateSa {
                peer: peer.name.clone(),
                direction,
                slot: sa.slot,
                lane: sa.lane,
            });
        }
        let first = *epochs.entry((sa.direction, sa.slot)).or_insert(epoch);
        if first != epoch {
            errors.push(ValidationError::OverlappingSlots {
                peer: peer.name.clone(),
                direction,
                slot: sa.slot,
                first,
                second: epoch,
            });
        }
    }
    let Some(transmit) = peer.transmit else {
        return;
    };
    if transmit.lanes == 0 || u32::from(transmit.lanes) > Lane::COUNT {
        errors.push(ValidationError::Lanes {
            peer: peer.name.clone(),
            lanes: transmit.lanes,
        });
        return;
    }
    for lane in 0..transmit.lanes {
        let found = peer.sas.iter().any(|sa| {
            sa.direction == Direction::Out
                && sa.epoch == transmit.epoch
                && sa.slot == transmit.slot
                && sa.lane.get() == lane
        });
        if !found {
            errors.push(ValidationError::TransmitWithoutSa {
                peer: peer.name.clone(),
                slot: transmit.slot,
                epoch: transmit.epoch.get(),
                lanes: transmit.lanes,
                lane,
            });
        }
    }
}

fn check_keys<'a>(peers: impl Iterator<Item = &'a Peer>, errors: &mut Vec<ValidationError>) {
    let describe = |(peer, sa): (&Peer, &SecurityAssociation)| {
        let direction = direction_name(sa.direction);
        format!(
            "{direction} slot {} lane {} with {}",
            sa.slot, sa.lane, peer.name
        )
    };
    let mut seen = BTreeMap::new();
    for peer in peers {
        for sa in &peer.sas {
            let Keying::Keyed(material) = &sa.keying else {
                continue;
            };
            let key_id = KeyId::from_material(material);
            if let Some(first) = seen.insert(key_id, (peer, sa)) {
                errors.push(ValidationError::KeyUsedTwice {
                    key_id,
                    first: describe(first),
                    second: describe((peer, sa)),
                });
            }
        }
    }
}

/// A reference to a local or remote endpoint. It is formatted only when an error occurs, because
/// there can be tens of thousands of endpoints.
#[derive(Clone, Copy)]
enum AnyEndpoint<'a> {
    Local(&'a LocalEndpoint),
    Remote(&'a RemoteEndpoint),
}

impl fmt::Display for AnyEndpoint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(local) => write!(f, "endpoint {}", local.name),
            Self::Remote(remote) => {
                write!(f, "remote endpoint {} on peer {}", remote.mac, remote.peer)
            }
        }
    }
}

/// Iterates over the local endpoints and then the remote endpoints.
fn all_endpoints(desired: &DataPlane) -> impl Iterator<Item = AnyEndpoint<'_>> {
    let local = desired.local_endpoints.iter().map(AnyEndpoint::Local);
    local.chain(desired.remote_endpoints.iter().map(AnyEndpoint::Remote))
}

impl AnyEndpoint<'_> {
    fn mac(self) -> (Vni, MacAddr) {
        match self {
            Self::Local(local) => (local.vni, local.mac),
            Self::Remote(remote) => (remote.vni, remote.mac),
        }
    }

    fn addresses(self) -> impl Iterator<Item = (Vni, IpAddr)> {
        let (vni, local, remote) = match self {
            Self::Local(local) => (local.vni, Some(&local.addresses), None),
            Self::Remote(remote) => (remote.vni, None, Some(&remote.addresses)),
        };
        let local = local.into_iter().flatten().map(|&(address, _)| address);
        let remote = remote.into_iter().flat_map(|all| all.iter().copied());
        local.chain(remote).map(move |address| (vni, address))
    }
}

/// Finds the keys, such as MAC addresses, that several endpoints claim. Each result holds the key,
/// the previous claimant and the next claimant. Results are sorted by key and then by endpoint
/// position.
///
/// There can be tens of thousands of claims, so they are collected in a flat list and sorted in
/// place.
fn find_duplicates<'a, K: Ord + Copy>(
    desired: &'a DataPlane,
    claims: impl Fn(AnyEndpoint<'a>, &mut dyn FnMut(K)),
) -> Vec<(K, AnyEndpoint<'a>, AnyEndpoint<'a>)> {
    let size_hint = desired.local_endpoints.len() + desired.remote_endpoints.len();
    let mut all: Vec<(K, u32)> = Vec::with_capacity(size_hint);
    for (position, endpoint) in (0..).zip(all_endpoints(desired)) {
        claims(endpoint, &mut |key| all.push((key, position)));
    }
    all.sort_unstable();
    let pairs = all.windows(2).filter_map(|pair| match *pair {
        [(key, first), (other, second)] if key == other => Some((key, first, second)),
        _ => None,
    });
    let endpoints = LazyCell::new(|| all_endpoints(desired).collect::<Vec<_>>());
    let endpoint = |position: u32| endpoints[position as usize];
    pairs
        .map(|(key, first, second)| (key, endpoint(first), endpoint(second)))
        .collect()
}

/// Checks that the endpoint's MAC and IP addresses are valid unicast addresses.
fn check_mac_and_addresses(endpoint: AnyEndpoint<'_>, errors: &mut Vec<ValidationError>) {
    let (_, mac) = endpoint.mac();
    let kind = if mac.is_multicast() {
        Some("a multicast address")
    } else if mac.0 == [0; 6] {
        Some("all zeros")
    } else {
        None
    };
    if let Some(kind) = kind {
        errors.push(ValidationError::EndpointMac {
            endpoint: endpoint.to_string(),
            mac,
            what: kind,
        });
    }
    for (_, address) in endpoint.addresses() {
        let unicast = match address {
            IpAddr::V4(v4) => !v4.is_broadcast(),
            IpAddr::V6(v6) => v6.to_ipv4_mapped().is_none(),
        };
        if !unicast || address.is_unspecified() || address.is_multicast() || address.is_loopback() {
            errors.push(ValidationError::EndpointAddress {
                endpoint: endpoint.to_string(),
                address,
            });
        }
    }
}

/// Returns the error for a remote endpoint that is listed twice.
pub(super) fn repeated_endpoint_error(endpoint: &RemoteEndpoint) -> ValidationError {
    let name = AnyEndpoint::Remote(endpoint).to_string();
    ValidationError::DuplicateMac {
        vni: endpoint.vni,
        mac: endpoint.mac,
        first: name.clone(),
        second: name,
    }
}

fn check_duplicates(desired: &DataPlane, errors: &mut Vec<ValidationError>) {
    let macs = find_duplicates(desired, |endpoint, claim| claim(endpoint.mac()));
    errors.extend(macs.into_iter().map(|((vni, mac), first, second)| {
        ValidationError::DuplicateMac {
            vni,
            mac,
            first: first.to_string(),
            second: second.to_string(),
        }
    }));
    let addresses = find_duplicates(desired, |endpoint, claim| {
        endpoint.addresses().for_each(claim)
    });
    errors.extend(
        addresses
            .into_iter()
            .map(
                |((vni, address), first, second)| ValidationError::DuplicateAddress {
                    vni,
                    address,
                    first: first.to_string(),
                    second: second.to_string(),
                },
            ),
    );
}

/// Validates a node's local endpoints on their own, without checking networks or remote endpoints.
pub fn validate_local_endpoints(local_endpoints: &[LocalEndpoint]) -> Vec<ValidationError> {
    let mut errors = Vec::new();
    check_local_endpoints(local_endpoints, &mut errors);
    errors
}

fn check_local_endpoints(endpoints: &[LocalEndpoint], errors: &mut Vec<ValidationError>) {
    let mut interfaces = BTreeMap::new();
    let mut destinations = connected_routes(endpoints);
    for local in endpoints {
        let endpoint = AnyEndpoint::Local(local);
        check_mac_and_addresses(endpoint, errors);
        for &(address, length) in &local.addresses {
            let max = if address.is_ipv4() { 32 } else { 128 };
            if length > max {
                errors.push(ValidationError::PrefixLength {
                    endpoint: endpoint.to_string(),
                    address,
                    length,
                    most: max,
                });
            }
        }
        if !is_interface_name(&local.interface) {
            errors.push(ValidationError::InterfaceName {
                endpoint: endpoint.to_string(),
                interface: local.interface.clone(),
            });
        }
        if let Some(first) = interfaces.insert((&local.netns, &local.interface), &local.name) {
            errors.push(ValidationError::DuplicateInterface {
                first: first.clone(),
                second: local.name.clone(),
                interface: local.interface.clone(),
            });
        }
        check_routes(local, &mut destinations, errors);
    }
}

fn check_endpoints(desired: &DataPlane, errors: &mut Vec<ValidationError>) {
    check_local_networks(desired, errors);
    check_local_endpoints(&desired.local_endpoints, errors);
    for remote in &desired.remote_endpoints {
        check_remote_endpoint(desired, remote, errors);
    }
    check_duplicates(desired, errors);
}

fn check_local_networks(desired: &DataPlane, errors: &mut Vec<ValidationError>) {
    for local in &desired.local_endpoints {
        check_network_exists(desired, local.vni, AnyEndpoint::Local(local), errors);
    }
}

fn check_remote_endpoint(
    desired: &DataPlane,
    remote: &RemoteEndpoint,
    errors: &mut Vec<ValidationError>,
) {
    let endpoint = AnyEndpoint::Remote(remote);
    check_network_exists(desired, remote.vni, endpoint, errors);
    if !desired.peers.contains_key(&remote.peer) {
        errors.push(ValidationError::UnknownPeer {
            vni: remote.vni,
            mac: remote.mac,
            peer: remote.peer,
        });
    }
    check_mac_and_addresses(endpoint, errors);
}

/// The route destinations in each network namespace, each with a description of the route or
/// address that added it.
type Destinations<'a> = BTreeMap<(&'a NetnsRef, (IpAddr, u8)), String>;

/// Returns the connected routes that the kernel creates for the endpoints' addresses.
fn connected_routes(endpoints: &[LocalEndpoint]) -> Destinations<'_> {
    let mut destinations = BTreeMap::new();
    for local in endpoints {
        for &(address, length) in &local.addresses {
            destinations
                .entry((&local.netns, (network_of(address, length), length)))
                .or_insert_with(|| {
                    format!("address {address}/{length} of endpoint {}", local.name)
                });
        }
    }
    destinations
}

fn check_routes<'a>(
    local: &'a LocalEndpoint,
    destinations: &mut Destinations<'a>,
    errors: &mut Vec<ValidationError>,
) {
    for &route in &local.routes {
        let endpoint = format!("endpoint {}", local.name);
        if let Some(reason) = route_error(local, route) {
            errors.push(ValidationError::Route {
                endpoint,
                route,
                why: reason,
            });
            continue;
        }
        // Each endpoint's rejecting routes have their own metric, so two endpoints can have the same.
        let is_only = || local.routes.iter().filter(|it| it.to == route.to).count() == 1;
        if !route.kind.is_unicast() && is_only() {
            continue;
        }
        let second = format!("a route of {endpoint}");
        if let Some(first) = destinations.insert((&local.netns, route.to), second.clone()) {
            let (address, length) = route.to;
            errors.push(ValidationError::DuplicateRoute {
                first,
                second,
                network: format!("{address}/{length}"),
            });
        }
    }
}

fn route_error(local: &LocalEndpoint, Route { to, via, kind }: Route) -> Option<InvalidRoute> {
    let (address, length) = to;
    let (family, max) = if address.is_ipv4() {
        ("IPv4", 32)
    } else {
        ("IPv6", 128)
    };
    if length > max {
        return Some(InvalidRoute::Length { length, most: max });
    }
    let network = network_of(address, length);
    if network != address {
        return Some(InvalidRoute::HostBits {
            address: network,
            length,
        });
    }
    if !kind.is_unicast() {
        return (via.is_some() || local.is_gateway()).then_some(InvalidRoute::Rejecting);
    }
    if via.is_some_and(|via| via.is_ipv4() != address.is_ipv4()) {
        return Some(InvalidRoute::Family);
    }
    let mut own = local.addresses.iter();
    if !own.any(|(own, _)| own.is_ipv4() == address.is_ipv4()) {
        return Some(InvalidRoute::NoAddress { family });
    }
    let via = via?;
    let mut own = local.addresses.iter();
    if own.any(|&(own, _)| own == via) {
        return Some(InvalidRoute::Itself);
    }
    let on_link = local
        .addresses
        .iter()
        .any(|&(own, length)| network_of(own, length) == network_of(via, length));
    let has_route = local.routes.contains(&Route::unicast((via, max), None));
    (!on_link && !has_route).then_some(InvalidRoute::OffLink)
}

/// Clears the host bits of `address`. If `length` exceeds the address size, no bits are cleared.
fn network_of(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(v4) => {
            let host_mask = u32::MAX.checked_shr(length.into()).unwrap_or(0);
            Ipv4Addr::from_bits(v4.to_bits() & !host_mask).into()
        }
        IpAddr::V6(v6) => {
            let host_mask = u128::MAX.checked_shr(length.into()).unwrap_or(0);
            Ipv6Addr::from_bits(v6.to_bits() & !host_mask).into()
        }
    }
}

fn check_network_exists(
    desired: &DataPlane,
    vni: Vni,
    endpoint: AnyEndpoint<'_>,
    errors: &mut Vec<ValidationError>,
) {
    if !desired.networks.contains_key(&vni) {
        errors.push(ValidationError::UnknownNetwork {
            what: endpoint.to_string(),
            vni,
        });
    }
}

/// Whether the kernel accepts `name` as a device name (`dev_valid_name`, net/core/dev.c).
fn is_interface_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 15
        && name != "."
        && name != ".."
        && !name
            .chars()
            .any(|c| c == '/' || c == ':' || c.is_whitespace() || c.is_control())
}

/// Returns a warning for each well-known program whose packet marks could collide with the
/// overlay's. These are only warnings, because the other program may not be installed.
pub fn mark_warnings(settings: &DataPlaneSettings) -> Vec<Problem> {
    const DOCKER_MARK: u32 = 0x00d0_c4e3;
    let layout = settings.mark;
    let field = overlay_ebpf::abi::MarkLayout::SLOT_LANE_MASK << (layout.shift & 31);
    let mut conflicts = Vec::new();
    if DOCKER_MARK & layout.mask & !field == layout.value {
        conflicts.push("Docker's encrypted overlay (0xD0C4E3)");
    }
    if layout.mask & 0xc000 != 0 {
        conflicts.push("kube-proxy (0x4000, 0x8000)");
    }
    if layout.mask & 0x0f00 != 0 {
        conflicts.push("Cilium (0x0F00)");
    }
    conflicts
        .into_iter()
        .map(|other| {
            Problem::warning(
                ProblemCode::MARK_SHARED,
                ProblemSubject::Node,
                format!(
                    "mark mask {:#010x} shares bits with {other}, which may change the overlay's \
                     packet marks",
                    layout.mask
                ),
            )
        })
        .collect()
}
