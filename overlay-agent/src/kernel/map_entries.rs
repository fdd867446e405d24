//! Translates between BPF map entries, which identify devices by ifindex, and the reconciler's
//! entries, which identify devices by name.

use std::collections::BTreeMap;

use overlay_core::dataplane::objects::{
    Change, ConfigEntry, EndpointEntry, HOP_DEVICE, MapEntries, PeerEntry, REENTRY_DEVICE,
    XFRM_DEVICE,
};
use overlay_ebpf::abi::{
    self, Config, Endpoint, EndpointKey, FloodKey, FloodTarget, LocalPort, LocalPortKey, Location,
    Peer, PeerKey,
};

use super::{
    host::{Host, HostError},
    links::{self, LinkDevice},
};

/// Reads all map entries. Large maps that are unchanged share their memory with `known`.
pub(super) fn observe(
    host: &Host,
    known: &MapEntries,
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<MapEntries, HostError> {
    let Some(pinned) = host.programs.pinned() else {
        return Ok(MapEntries::default());
    };
    let maps = pinned.maps();
    let own = OwnDevices::from_devices(devices);
    // A deleted device is named `#IFINDEX`, which cannot collide with the overlay's device names.
    let name = |index: u32| match host.devices.get(&index) {
        Some(name) => name.clone(),
        None => format!("#{index}"),
    };
    let peer = |value: Peer| PeerEntry {
        tx: value.tx,
        vtep: value.vtep,
        local_vtep: value.local_vtep,
        underlay_device: name(value.underlay_ifindex),
        underlay_mtu: value.underlay_mtu,
    };
    let entry = |location, ifindex, peer| match location {
        Location::Local if peer == Endpoint::GATEWAY => EndpointEntry::Gateway {
            device: name(ifindex),
        },
        Location::Local => EndpointEntry::Local {
            device: name(ifindex),
        },
        Location::Remote => EndpointEntry::Remote { peer },
    };
    let endpoint = |value: Endpoint| entry(value.location, value.ifindex, value.peer);
    let flooded = |value: FloodTarget| entry(value.location, value.ifindex, value.peer);
    let (services, backends) = match &maps.service_maps {
        Some(maps) => (
            maps.services.read_reusing(&known.services, |value| value)?,
            maps.backends.read_reusing(&known.backends, |value| value)?,
        ),
        None => Default::default(),
    };
    Ok(MapEntries {
        config: maps.config.get()?.and_then(|config| own.to_entry(&config)),
        networks: maps.networks.read()?,
        local_ports: maps
            .local_ports
            .read()?
            .into_iter()
            .map(|(key, value)| (name(key.ifindex), value))
            .collect(),
        endpoints: maps.endpoints.read_reusing(&known.endpoints, endpoint)?,
        addresses: maps
            .addresses
            .read_reusing(&known.addresses, |value| value)?,
        prefixes: maps.prefixes.read()?,
        services,
        backends,
        service_ranges: maps.service_ranges.read()?,
        published_ports: maps.published_ports.read()?,
        peers: maps.peers.read_reusing(&known.peers, peer)?,
        vteps: maps.vteps.read_reusing(&known.vteps, |value| value)?,
        memberships: maps
            .memberships
            .read_reusing(&known.memberships, |value| value)?,
        flood_lists: maps.flood_lists.read_reusing(&known.flood_lists, flooded)?,
        sas: maps.sas.read_reusing(&known.sas, |value| value)?,
    })
}

/// The ifindexes and MAC address of the overlay's own devices, as stored in the `config` map.
struct OwnDevices {
    hop: u32,
    reentry: u32,
    xfrm: u32,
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
    fn to_entry(&self, config: &Config) -> Option<ConfigEntry> {
        let entry = ConfigEntry {
            node: config.node,
            flags: config.flags,
            event_sample: config.event_sample,
            mark: config.mark,
            port: config.port,
            esp_in_udp_port: config.esp_in_udp_port,
            steering_cpus: config.processors,
        };
        (self.to_config(&entry) == *config).then_some(entry)
    }
}

pub(super) async fn apply_config(
    host: &mut Host,
    change: &Change<(), ConfigEntry>,
) -> Result<(), HostError> {
    // Removal needs no action: the BPF programs are unloaded next, which also deletes the `config`
    // map.
    let Some(entry) = change.value() else {
        return Ok(());
    };
    let mut devices = BTreeMap::new();
    for name in [HOP_DEVICE, REENTRY_DEVICE, XFRM_DEVICE] {
        let device = links::find(&host.rtnl, name).await?;
        devices.extend(device.map(|device| (name.to_owned(), device)));
    }
    let config = OwnDevices::from_devices(&devices).to_config(entry);
    host.change_maps(|maps| {
        maps.cpus.enable_cpus(config.processors)?;
        maps.config.put(&config)
    })
}

pub(super) async fn apply_local_port(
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

pub(super) async fn apply_endpoint(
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

pub(super) async fn apply_flood_target(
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
pub(super) async fn put_peers(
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
    let mut results = Vec::with_capacity(peers.len());
    let batch_result = host.change_maps(|maps| {
        for (key, entry) in new {
            results.push(entry.and_then(|entry| Ok(maps.peers.put(key, &entry)?)));
        }
        Ok(())
    });
    if let Err(error) = batch_result {
        results.clear();
        results.push(Err(error));
        results.resize_with(peers.len(), || Err(HostError::StalePeerCache));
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
