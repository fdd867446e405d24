//! Translates between BPF map entries, which identify devices by ifindex, and the reconciler's
//! entries, which identify devices by name.

use std::{collections::BTreeMap, convert::identity, sync::Arc, time::Duration};

use bytemuck::{CheckedBitPattern, NoUninit};
use overlay_dataplane::objects::{
    Change, ConfigEntry, EndpointEntry, HOP_DEVICE, MapEntries, PeerEntry, REENTRY_DEVICE,
    RelayLinkEntry, SPLIT_DEVICE, StaleRevision, UdpDetour, XFRM_DEVICE,
};
use overlay_ebpf::abi::{
    self, BackendKey, BridgePort, Config, Endpoint, EndpointKey, FloodKey, FloodTarget, Ip,
    LocalPort, LocalPortKey, Location, Peer, PeerKey, QueuedDevices, RelayLink,
};
use overlay_primitives::shared_map::SharedMap;

use crate::{
    bpf::{BpfError, Maps, Table, monotonic_now},
    devices::links::{self, LinkDevice},
    host::{Host, HostError},
};

/// Reads the map entries. The large maps are taken from `known` unless `read_large` is set.
pub(crate) fn observe(
    host: &Host,
    known: &MapEntries,
    devices: &BTreeMap<String, LinkDevice>,
    read_large: bool,
) -> Result<MapEntries, HostError> {
    let Some(pinned) = host.programs.pinned() else {
        return Ok(MapEntries::default());
    };
    let maps = pinned.maps();
    let own = OwnDevices::from_devices(devices);
    let (queued, split) = (maps.read_queued_devices()?, maps.read_split_device()?);
    let large = LargeMaps::new(maps, &host.devices);
    let ports = maps.local_ports.read()?.into_iter();
    let ports = ports.map(|(key, value)| (large.name(key.ifindex), value));
    let mut entries = MapEntries {
        config: maps
            .config
            .get()?
            .and_then(|config| own.to_entry(&config, &queued, split)),
        networks: maps.networks.read()?,
        local_ports: ports.collect(),
        prefixes: maps.prefixes.read()?,
        service_ranges: maps.service_ranges.read()?,
        published_ports: maps.published_ports.read()?,
        bridge_ports: maps.read_bridge_ports()?,
        ..known.clone()
    };
    for entry in entries.bridge_ports.values_mut() {
        entry.hold_until = 0;
    }
    // If an endpoint's device was deleted, the large maps still hold its ifindex.
    if read_large || entries.local_ports != known.local_ports {
        large.read_all(&mut entries)?;
    }
    if read_large {
        large.read_policies(&mut entries)?;
    }
    if let Some(policy) = &maps.policy {
        entries.policy.targets = policy.targets.read()?;
        entries.stale_revision = policy.has_stale_revision()?.then_some(StaleRevision);
    }
    Ok(entries)
}

/// Reads the maps that grow with the cluster.
pub(crate) struct LargeMaps<'a> {
    maps: &'a Maps,
    devices: &'a BTreeMap<u32, String>,
}

impl<'a> LargeMaps<'a> {
    /// `devices` holds the device names by ifindex.
    pub(crate) const fn new(maps: &'a Maps, devices: &'a BTreeMap<u32, String>) -> Self {
        Self { maps, devices }
    }

    /// Replaces the tables `peers`, `vteps` and `udp_paths` in `entries` with the kernel's.
    pub(crate) fn read_peers(&self, entries: &mut MapEntries) -> Result<(), BpfError> {
        let peers = self.maps.peers.table();
        entries.peers = peers.read_reusing(&entries.peers, |it| self.peer(it))?;
        entries.vteps = self.maps.vteps.read_reusing(&entries.vteps, identity)?;
        entries.udp_paths = read_optional(&self.maps.udp_paths, &entries.udp_paths, identity)?;
        Ok(())
    }

    /// Replaces the large tables of the network policies in `entries` with the kernel's. Two of them
    /// are tries, which take two system calls per entry and are too slow for a poll.
    pub(crate) fn read_policies(&self, entries: &mut MapEntries) -> Result<(), BpfError> {
        match &self.maps.policy {
            Some(maps) => maps.read_large(&mut entries.policy),
            None => Ok(()),
        }
    }

    /// Replaces all large tables in `entries` with the kernel's, except for those of
    /// [`Self::read_policies`].
    pub(crate) fn read_all(&self, entries: &mut MapEntries) -> Result<(), BpfError> {
        self.read_peers(entries)?;
        let maps = self.maps;
        entries.lane_ports = read_optional(&maps.lane_ports, &entries.lane_ports, identity)?;
        entries.relay_links = read_optional(&maps.relay_links, &entries.relay_links, |it| {
            self.relay_link(it)
        })?;
        entries.endpoints =
            (maps.endpoints).read_reusing(&entries.endpoints, |it| self.endpoint(it))?;
        entries.addresses = maps.addresses.read_reusing(&entries.addresses, identity)?;
        entries.memberships = maps
            .memberships
            .read_reusing(&entries.memberships, identity)?;
        entries.flood_lists =
            (maps.flood_lists).read_reusing(&entries.flood_lists, |it| self.target(it))?;
        entries.sas = maps.sas.read_reusing(&entries.sas, identity)?;
        (entries.services, entries.backends) = match &maps.service_maps {
            Some(maps) => (
                maps.services.read_reusing(&entries.services, identity)?,
                maps.backends.read_reusing(&entries.backends, identity)?,
            ),
            None => Default::default(),
        };
        Ok(())
    }

    /// Applies [`Table::differs`] to each map.
    pub(crate) fn differ(&self, all: [&MapEntries; 3]) -> Result<bool, BpfError> {
        let maps = self.maps;
        let services_differ = match &maps.service_maps {
            Some(maps) => {
                maps.services
                    .differs(all.map(|it| &it.services), identity)?
                    || maps
                        .backends
                        .differs(all.map(|it| &it.backends), identity)?
            }
            None => false,
        };
        let policies_differ = match &maps.policy {
            Some(maps) => maps.differ(all.map(|it| &it.policy))?,
            None => false,
        };
        let relay_link = |it| self.relay_link(it);
        Ok(services_differ
            || optional_differs(&maps.relay_links, all.map(|it| &it.relay_links), relay_link)?
            || optional_differs(&maps.udp_paths, all.map(|it| &it.udp_paths), identity)?
            || optional_differs(&maps.lane_ports, all.map(|it| &it.lane_ports), identity)?
            || policies_differ
            || (maps.peers.table()).differs(all.map(|it| &it.peers), |it| self.peer(it))?
            || maps.vteps.differs(all.map(|it| &it.vteps), identity)?
            || (maps.endpoints).differs(all.map(|it| &it.endpoints), |it| self.endpoint(it))?
            || maps
                .addresses
                .differs(all.map(|it| &it.addresses), identity)?
            || (maps.memberships).differs(all.map(|it| &it.memberships), identity)?
            || (maps.flood_lists).differs(all.map(|it| &it.flood_lists), |it| self.target(it))?
            || maps.sas.differs(all.map(|it| &it.sas), identity)?)
    }

    /// A deleted device is named `#IFINDEX`, which cannot collide with the overlay's device names.
    fn name(&self, index: u32) -> String {
        match self.devices.get(&index) {
            Some(name) => name.clone(),
            None => format!("#{index}"),
        }
    }

    fn peer(&self, value: Peer) -> PeerEntry {
        PeerEntry {
            tx: value.tx,
            vtep: value.vtep,
            local_vtep: value.local_vtep,
            underlay_device: self.name(value.underlay_ifindex),
            underlay_mtu: value.underlay_mtu,
        }
    }

    fn relay_link(&self, value: RelayLink) -> RelayLinkEntry {
        RelayLinkEntry {
            link: RelayLink {
                ifindex: 0,
                ..value
            },
            device: self.name(value.ifindex),
        }
    }

    fn endpoint(&self, value: Endpoint) -> EndpointEntry {
        self.entry(value.location, value.ifindex, value.peer)
    }

    fn target(&self, value: FloodTarget) -> EndpointEntry {
        self.entry(value.location, value.ifindex, value.peer)
    }

    fn entry(&self, location: Location, ifindex: u32, peer: u32) -> EndpointEntry {
        match location {
            Location::Local if peer == Endpoint::GATEWAY => EndpointEntry::Gateway {
                device: self.name(ifindex).into(),
            },
            Location::Local => EndpointEntry::Local {
                device: self.name(ifindex).into(),
            },
            Location::Remote => EndpointEntry::Remote { peer },
        }
    }
}

/// Like [`Table::read_reusing`], for a map that the data plane of an earlier release lacks.
fn read_optional<K, V, W, const KS: usize, const VS: usize>(
    table: &Option<Table<K, V, KS, VS>>,
    known: &SharedMap<K, W>,
    convert: impl Fn(V) -> W,
) -> Result<SharedMap<K, W>, BpfError>
where
    K: NoUninit + CheckedBitPattern + Ord,
    V: NoUninit + CheckedBitPattern,
    W: Clone + PartialEq,
{
    (table.as_ref()).map_or(Ok(SharedMap::new()), |it| it.read_reusing(known, convert))
}

/// Like [`Table::differs`], for a map that the data plane of an earlier release lacks.
fn optional_differs<K, V, W: PartialEq, const KS: usize, const VS: usize>(
    table: &Option<Table<K, V, KS, VS>>,
    all: [&SharedMap<K, W>; 3],
    convert: impl Fn(V) -> W,
) -> Result<bool, BpfError>
where
    K: NoUninit + CheckedBitPattern + Ord,
    V: NoUninit + CheckedBitPattern,
{
    (table.as_ref()).map_or(Ok(false), |it| it.differs(all, convert))
}

/// The ifindexes and MAC address of the overlay's own devices, as stored in the `config` map.
struct OwnDevices {
    hop: u32,
    reentry: u32,
    xfrm: u32,
    split: u32,
    reentry_mac: [u8; 6],
}

impl OwnDevices {
    fn from_devices(devices: &BTreeMap<String, LinkDevice>) -> Self {
        let index = |name: &str| devices.get(name).map_or(0, |device| device.index);
        let reentry_mac = devices.get(REENTRY_DEVICE).and_then(|device| device.mac);
        Self {
            hop: index(HOP_DEVICE),
            reentry: index(REENTRY_DEVICE),
            xfrm: index(XFRM_DEVICE),
            split: index(SPLIT_DEVICE),
            reentry_mac: reentry_mac.map_or([0; 6], |mac| mac.0),
        }
    }

    fn to_config(&self, entry: &ConfigEntry) -> Config {
        Config {
            abi_version: abi::ABI_VERSION,
            flags: entry.flags,
            hop_ifindex: self.hop,
            reentry_ifindex: self.reentry,
            xfrm_ifindex: self.xfrm,
            node: entry.node,
            event_sample: entry.event_sample,
            mark: entry.mark,
            port: entry.port,
            reentry_mac: self.reentry_mac,
            esp_in_udp_port: entry.esp_in_udp_port,
            processors: entry.steering_cpus,
        }
    }

    /// Converts the `config` map's value into the reconciler's entry. Returns `None` if the value
    /// does not refer to the current devices.
    fn to_entry(&self, config: &Config, queued: &QueuedDevices, split: u32) -> Option<ConfigEntry> {
        let entry = ConfigEntry {
            node: config.node,
            flags: config.flags,
            event_sample: config.event_sample,
            mark: config.mark,
            port: config.port,
            esp_in_udp_port: config.esp_in_udp_port,
            steering_cpus: config.processors,
            queued_devices: Arc::new(*queued),
            udp_detour: match split {
                0 => UdpDetour::Veth,
                _ if split == self.split => UdpDetour::Netkit,
                _ => UdpDetour::Stale,
            },
        };
        (self.to_config(&entry) == *config).then_some(entry)
    }
}

pub(crate) async fn apply_config(
    host: &mut Host,
    change: &Change<(), ConfigEntry>,
) -> Result<(), HostError> {
    // Removal needs no action: the BPF programs are unloaded next, which also deletes the `config`
    // map.
    let Some(entry) = change.value() else {
        return Ok(());
    };
    let mut devices = BTreeMap::new();
    for name in [HOP_DEVICE, REENTRY_DEVICE, XFRM_DEVICE, SPLIT_DEVICE] {
        let device = links::find(&host.rtnl, name).await?;
        devices.extend(device.map(|device| (name.to_owned(), device)));
    }
    let own = OwnDevices::from_devices(&devices);
    let config = own.to_config(entry);
    host.change_maps(|maps| {
        maps.cpus.enable_cpus(config.processors)?;
        maps.set_queued_devices(&entry.queued_devices)?;
        maps.set_split_device(match entry.udp_detour {
            UdpDetour::Netkit => own.split,
            UdpDetour::Veth | UdpDetour::Stale => 0,
        })?;
        maps.config.put(&config)
    })
}

pub(crate) async fn apply_local_port(
    host: &mut Host,
    change: &Change<String, LocalPort>,
) -> Result<(), HostError> {
    let change = match change {
        Change::Set(device, port) => {
            let ifindex = host.ifindex(device).await?;
            Change::Set(LocalPortKey { ifindex }, *port)
        }
        Change::Remove(device) => match host.last_known_ifindex(device).await? {
            Some(ifindex) => Change::Remove(LocalPortKey { ifindex }),
            None => return Ok(()),
        },
    };
    host.change_maps(|maps| maps.local_ports.apply_change(&change))
}

pub(crate) async fn apply_relay_link(
    host: &mut Host,
    change: &Change<PeerKey, RelayLinkEntry>,
) -> Result<(), HostError> {
    let change = match change {
        Change::Set(key, RelayLinkEntry { link, device }) => {
            let ifindex = host.ifindex(device).await?;
            Change::Set(*key, RelayLink { ifindex, ..*link })
        }
        Change::Remove(key) => Change::Remove(*key),
    };
    host.change_maps(|maps| maps.apply_relay_link(&change))
}

/// Changes an entry of `bridge_ports`. Writing the bridge's own entry starts its hold.
pub(crate) fn apply_bridge_port(
    host: &mut Host,
    change: &Change<LocalPortKey, BridgePort>,
) -> Result<(), HostError> {
    let mut change = change.clone();
    if let Change::Set(_, entry) = &mut change
        && entry.hold_seconds != 0
    {
        let until = monotonic_now() + Duration::from_secs(entry.hold_seconds.into());
        entry.hold_until = until.as_nanos() as u64;
    }
    host.change_maps(|maps| maps.apply_bridge_port(&change))
}

/// Resolves the device name in `change` to an ifindex, and builds the map value by calling `entry`
/// with the location, ifindex and peer.
async fn resolve_location<K: Copy, V>(
    host: &Host,
    change: &Change<K, EndpointEntry>,
    entry: impl FnOnce(Location, u32, u32) -> V,
) -> Result<Change<K, V>, HostError> {
    Ok(match change {
        Change::Set(key, EndpointEntry::Local { device }) => {
            Change::Set(*key, entry(Location::Local, host.ifindex(device).await?, 0))
        }
        Change::Set(key, EndpointEntry::Gateway { device }) => {
            let ifindex = host.ifindex(device).await?;
            Change::Set(*key, entry(Location::Local, ifindex, Endpoint::GATEWAY))
        }
        Change::Set(key, EndpointEntry::Remote { peer }) => {
            Change::Set(*key, entry(Location::Remote, 0, *peer))
        }
        Change::Remove(key) => Change::Remove(*key),
    })
}

pub(crate) async fn apply_endpoint(
    host: &mut Host,
    change: &Change<EndpointKey, EndpointEntry>,
) -> Result<(), HostError> {
    let change = resolve_location(host, change, |location, ifindex, peer| Endpoint {
        location,
        ifindex,
        peer,
    });
    let change = change.await?;
    host.change_maps(|maps| maps.endpoints.apply_change(&change))
}

pub(crate) async fn apply_flood_target(
    host: &mut Host,
    change: &Change<FloodKey, EndpointEntry>,
) -> Result<(), HostError> {
    let change = resolve_location(host, change, |location, ifindex, peer| FloodTarget {
        location,
        ifindex,
        peer,
    });
    let change = change.await?;
    host.change_maps(|maps| maps.flood_lists.apply_change(&change))
}

/// Writes all peers, then invalidates the flow caches once. Returns one result per peer, in order.
pub(crate) async fn put_peers(
    host: &mut Host,
    peers: &[(&PeerKey, &PeerEntry)],
) -> Vec<Result<(), HostError>> {
    let entries = peers.iter().map(|(_, entry)| *entry);
    host.create_conntrack_entries(entries).await;
    let mut devices = BTreeMap::new();
    let mut new = Vec::with_capacity(peers.len());
    for (key, entry) in peers {
        new.push((key, resolve_peer(host, entry, &mut devices).await));
    }
    change_each(host, new, |maps, (key, entry)| {
        Ok(maps.peers.put(key, &entry?)?)
    })
}

/// Applies all changes, then invalidates the flow caches once. Returns one result per change, in
/// order.
pub(crate) fn apply_backends(
    host: &mut Host,
    changes: Vec<&Change<BackendKey, Ip>>,
) -> Vec<Result<(), HostError>> {
    change_each(host, changes, |maps, change| {
        Ok(maps.service_maps_mut()?.backends.apply_change(change)?)
    })
}

/// Calls `change` for each item within one [`Host::change_maps`]. If that call fails, all items fail.
fn change_each<T>(
    host: &mut Host,
    items: Vec<T>,
    change: impl Fn(&mut Maps, T) -> Result<(), HostError>,
) -> Vec<Result<(), HostError>> {
    let count = items.len();
    let mut results = Vec::with_capacity(count);
    let batch_result = host.change_maps(|maps| {
        for item in items {
            results.push(change(maps, item));
        }
        Ok(())
    });
    if let Err(error) = batch_result {
        results.clear();
        results.push(Err(error));
        results.resize_with(count, || Err(HostError::StaleFlowCache));
    }
    results
}

/// Converts a peer entry into its map value. `devices` caches ifindex lookups, because nearly all
/// peers share one underlay device.
async fn resolve_peer<'a>(
    host: &Host,
    entry: &'a PeerEntry,
    devices: &mut BTreeMap<&'a str, Option<u32>>,
) -> Result<Peer, HostError> {
    let device = entry.underlay_device.as_str();
    let index = match devices.get(device) {
        Some(index) => *index,
        None => {
            let index = host.last_known_ifindex(device).await?;
            devices.insert(device, index);
            index
        }
    };
    // An entry without SA lanes stops encrypted traffic to the peer. Writing such an entry must
    // succeed even if the device of the peer's previous route was deleted.
    let underlay_ifindex = match index {
        Some(index) => index,
        None if entry.tx.lanes == 0 => 0,
        None => return Err(HostError::NoDevice(device.to_owned())),
    };
    Ok(Peer {
        tx: entry.tx,
        vtep: entry.vtep,
        local_vtep: entry.local_vtep,
        underlay_ifindex,
        underlay_mtu: entry.underlay_mtu,
    })
}
