//! Describes the data plane's state in the kernel, and how it differs from the most recently applied
//! configuration.

use std::collections::BTreeMap;

use overlay_dataplane::{
    desired::{DataPlane, DataPlaneSettings, NetnsRef},
    endpoint_name::lower_device_name,
    key_id::KeyId,
    objects::{EndpointEntry, Objects, StateMode},
    probes,
    reconcile::{self, Kernel as _},
    step::from_mapped_bytes,
    workload,
};
use overlay_ebpf::abi::{MacAddr, NetworkFlags, SaDirection};
use overlay_kernel::{
    counters::drops::{self as kernel_drops, KernelDropCounter},
    host::Host,
    xfrm::Usage,
};
use overlay_storage::{Directories, last_desired::LastDesired};
use serde::Serialize;

use super::map_usage::{MapUsage, map_usage};

/// The output of `overlay dataplane show`. It contains no secrets: keys appear only as
/// fingerprints.
#[derive(Debug, Serialize)]
pub struct DataPlaneReport {
    pub loaded: bool,
    pub networks: Vec<NetworkInfo>,
    pub peers: Vec<PeerInfo>,
    pub security_associations: Vec<SaInfo>,
    pub endpoints: Vec<EndpointInfo>,
    /// The usage of the BPF maps that hold the network policies.
    pub policy_maps: Vec<MapUsage>,
    pub attachments: Vec<AttachmentInfo>,
    /// Packets dropped by the BPF programs.
    pub drops: Vec<DropInfo>,
    /// Packets dropped by XFRM and the firewall.
    pub kernel_drops: Vec<KernelDropCounter>,
    /// The steps that would reconcile the kernel with the most recently applied configuration.
    /// `None` if no configuration has been applied.
    pub differences: Option<Vec<String>>,
    pub problems: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct NetworkInfo {
    pub vni: u32,
    pub name: Option<String>,
    pub encrypted: bool,
    pub replicate: bool,
    pub mtu: Option<u32>,
    /// Whether the network has an entry in the BPF map `networks`, and can therefore carry traffic.
    pub open: bool,
}

#[derive(Debug, Serialize)]
pub struct PeerInfo {
    pub index: u32,
    pub name: Option<String>,
    pub vtep: String,
    pub device: Option<String>,
    pub path_mtu: Option<u32>,
    pub epoch: u32,
    pub slot: u8,
    /// Number of outbound SA lanes (parallel IPsec SAs). 0 means that encrypted traffic to the peer
    /// is dropped.
    pub lanes: u8,
    pub tx_packets: u64,
    pub tx_bytes: u64,
    pub rx_packets: u64,
    pub rx_bytes: u64,
}

#[derive(Debug, Serialize)]
pub struct SaInfo {
    pub spi: String,
    pub direction: &'static str,
    pub source: String,
    pub destination: String,
    pub peer: Option<u32>,
    pub epoch: Option<u32>,
    pub slot: u8,
    pub lane: u8,
    /// A fingerprint that identifies the key without revealing it.
    pub key_id: Option<String>,
    pub packets: u64,
    pub bytes: u64,
    pub replayed: u32,
    pub outside_window: u32,
    pub integrity_failed: u32,
}

#[derive(Debug, Serialize)]
pub struct EndpointInfo {
    pub vni: u32,
    pub mac: String,
    pub addresses: Vec<String>,
    /// `local DEVICE`, `gateway DEVICE` or `peer INDEX`.
    pub location: String,
    pub altered: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct AttachmentInfo {
    pub program: String,
    pub device: String,
}

#[derive(Debug, Serialize)]
pub struct DropInfo {
    pub reason: &'static str,
    pub direction: &'static str,
    pub text: &'static str,
    pub packets: u64,
    pub bytes: u64,
}

/// Reads the state of the calling thread's network namespace. It changes nothing.
pub async fn read(directories: Directories) -> anyhow::Result<DataPlaneReport> {
    let last = LastDesired::read(&directories.run)?;
    let desired = last.as_ref().map(LastDesired::desired).transpose()?;
    let settings = match &last {
        Some(last) => last.settings(),
        None => vec![DataPlaneSettings::default()],
    };
    let mut host = Host::open(directories, &settings[0], &settings)?;
    build_report(&mut host, desired).await
}

async fn build_report(
    host: &mut Host,
    mut desired: Option<DataPlane>,
) -> anyhow::Result<DataPlaneReport> {
    let mut observed = host.observe().await?;
    if let Some(desired) = &mut desired {
        probes::remove_probe_objects(&mut observed, desired.node.index);
        // Path MTUs discovered by probing are stored only in the kernel, so copy them into the
        // desired state.
        desired.path_mtus = probes::installed_path_mtus(&observed);
    }
    let desired = desired.as_ref();
    let usage = host.xfrm().state_usage().await?;
    let (mut differences, mut problems) = (None, Vec::new());
    if let Some(desired) = desired {
        let host_state = host.underlay_state(desired).await?;
        let used = host.used_keys()?;
        match reconcile::plan(desired, &host_state, &observed, &used) {
            Ok(plan) => {
                differences = Some(plan.steps.iter().map(ToString::to_string).collect());
                problems = plan.problems.iter().map(ToString::to_string).collect();
            }
            Err(errors) => problems = errors.iter().map(ToString::to_string).collect(),
        }
    }
    let (stats, drops) = match host.pinned() {
        Some(pinned) => (pinned.peer_stats()?, pinned.drops()?),
        None => Default::default(),
    };
    let peers = observed
        .maps
        .peers
        .iter()
        .map(|(key, entry)| {
            let stats = stats.get(key).copied().unwrap_or_default();
            PeerInfo {
                index: key.peer,
                name: desired
                    .and_then(|desired| desired.peers.values().find(|p| p.index.get() == key.peer))
                    .map(|peer| peer.name.clone()),
                vtep: from_mapped_bytes(&entry.vtep).to_string(),
                device: Some(entry.underlay_device.clone()),
                path_mtu: Some(entry.underlay_mtu),
                epoch: entry.tx.epoch,
                slot: entry.tx.slot,
                lanes: entry.tx.lanes,
                tx_packets: stats.tx_packets,
                tx_bytes: stats.tx_bytes,
                rx_packets: stats.rx_packets,
                rx_bytes: stats.rx_bytes,
            }
        })
        .collect();
    Ok(DataPlaneReport {
        loaded: observed.programs.is_some(),
        networks: collect_networks(&observed, desired),
        peers,
        security_associations: collect_sas(&observed, &usage),
        endpoints: collect_endpoints(&observed),
        policy_maps: map_usage(&observed)
            .into_iter()
            .filter(|usage| usage.map.starts_with("policy_"))
            .collect(),
        attachments: observed
            .attachments
            .iter()
            .map(|attachment| AttachmentInfo {
                program: attachment.program.to_string(),
                device: attachment.device.clone(),
            })
            .collect(),
        drops: drops
            .into_iter()
            .filter(|(_, count)| count.packets > 0)
            .map(|((reason, direction), count)| DropInfo {
                reason: reason.name(),
                direction: direction.name(),
                text: reason.text(),
                packets: count.packets,
                bytes: count.bytes,
            })
            .collect(),
        kernel_drops: kernel_drops::read().await?,
        differences,
        problems,
    })
}

fn collect_networks(observed: &Objects, desired: Option<&DataPlane>) -> Vec<NetworkInfo> {
    let mut networks: BTreeMap<u32, NetworkInfo> = observed
        .maps
        .networks
        .iter()
        .map(|(key, value)| {
            let network = NetworkInfo {
                vni: key.vni,
                name: None,
                encrypted: value.flags & NetworkFlags::ENCRYPTED != 0,
                replicate: value.flags & NetworkFlags::REPLICATE != 0,
                mtu: Some(value.mtu),
                open: true,
            };
            (key.vni, network)
        })
        .collect();
    for desired_network in desired.into_iter().flat_map(|d| d.networks.values()) {
        networks
            .entry(desired_network.vni.get())
            .or_insert_with(|| NetworkInfo {
                vni: desired_network.vni.get(),
                name: None,
                encrypted: desired_network.encrypted,
                replicate: desired_network.replicate,
                mtu: None,
                open: false,
            })
            .name = Some(desired_network.name.clone());
    }
    networks.into_values().collect()
}

fn collect_sas(
    observed: &Objects,
    usage: &BTreeMap<overlay_dataplane::objects::StateKey, Usage>,
) -> Vec<SaInfo> {
    observed
        .states
        .iter()
        .map(|(key, state)| {
            let direction = match state.mode {
                StateMode::Transport => SaDirection::Out,
                StateMode::Beet { .. } | StateMode::Other => SaDirection::In,
            };
            // A sender uses the same SPI for all of its peers, so also match on the remote address.
            let entry = observed.maps.sas.iter().find(|(map_key, value)| {
                let remote = match direction {
                    SaDirection::Out => key.destination,
                    SaDirection::In => key.source,
                };
                let vtep = overlay_ebpf::abi::VtepKey {
                    address: overlay_dataplane::step::to_mapped_bytes(remote),
                };
                map_key.spi == key.spi.get()
                    && value.direction == direction
                    && observed
                        .maps
                        .vteps
                        .get(&vtep)
                        .is_some_and(|vtep| vtep.peer == value.peer)
            });
            let value = entry.map(|(_, value)| value);
            let used = usage.get(key);
            SaInfo {
                spi: key.spi.to_string(),
                direction: match direction {
                    SaDirection::Out => "out",
                    SaDirection::In => "in",
                },
                source: key.source.to_string(),
                destination: key.destination.to_string(),
                peer: value.map(|value| value.peer),
                epoch: value.map(|value| value.epoch),
                slot: key.spi.slot().get(),
                lane: key.spi.lane().get(),
                key_id: value.map(|value| KeyId(value.key_id).to_string()),
                packets: used.map_or(0, |used| used.packets),
                bytes: used.map_or(0, |used| used.bytes),
                replayed: used.map_or(0, |used| used.replayed),
                outside_window: used.map_or(0, |used| used.outside_window),
                integrity_failed: used.map_or(0, |used| used.integrity_failed),
            }
        })
        .collect()
}

fn collect_endpoints(observed: &Objects) -> Vec<EndpointInfo> {
    let link = |device: &str| {
        let lower = lower_device_name(device).unwrap_or(device);
        observed.endpoints.get(lower)
    };
    observed
        .maps
        .endpoints
        .iter()
        .map(|(key, entry)| EndpointInfo {
            vni: key.vni,
            mac: MacAddr(key.mac).to_string(),
            addresses: observed
                .maps
                .addresses
                .iter()
                .filter(|(address, value)| address.vni == key.vni && value.mac == key.mac)
                .map(|(address, _)| from_mapped_bytes(&address.address).to_string())
                .collect(),
            location: match entry {
                EndpointEntry::Local { device } => format!("local {device}"),
                // A shaped endpoint has the same kind of entry as a gateway.
                EndpointEntry::Gateway { device }
                    if link(device).is_some_and(|link| link.netns != NetnsRef::Host) =>
                {
                    format!("local {device}")
                }
                EndpointEntry::Gateway { device } => format!("gateway {device}"),
                EndpointEntry::Remote { peer } => format!("peer {peer}"),
            },
            altered: match entry {
                EndpointEntry::Local { device } | EndpointEntry::Gateway { device } => {
                    match link(device) {
                        Some(link) => (link.altered.clone()).or_else(|| {
                            workload::describe(&link.interface, &link.workload_changes)
                        }),
                        None => Some("the endpoint's device no longer exists".into()),
                    }
                }
                EndpointEntry::Remote { .. } => None,
            },
        })
        .collect()
}
