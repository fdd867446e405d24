//! `overlay dataplane show`: prints the data plane's state in the kernel, and how it differs from
//! the most recently applied configuration.

use std::collections::BTreeMap;

use overlay_core::dataplane::{
    desired::{DataPlane, DataPlaneSettings, NetnsRef},
    endpoint_name::lower_device_name,
    key_id::KeyId,
    objects::{EndpointEntry, Objects, StateMode},
    probes,
    reconcile::{self, Kernel as _},
    step::from_mapped_bytes,
};
use overlay_ebpf::abi::{MacAddr, NetworkFlags, SaDirection};
use serde::Serialize;

use super::{
    CliError, Format, FormatArguments, Outcome,
    table::{self, or_dash},
};
use crate::{
    kernel::{
        drops::{self as kernel_drops, KernelDropCounter},
        host::{Directories, Host},
        xfrm::Usage,
    },
    reconciler::map_usage::map_usage,
    state::last_desired::LastDesired,
};

/// The output of `overlay dataplane show`. It contains no secrets: keys appear only as
/// fingerprints.
#[derive(Debug, Serialize)]
struct DataPlaneReport {
    loaded: bool,
    networks: Vec<NetworkInfo>,
    peers: Vec<PeerInfo>,
    security_associations: Vec<SaInfo>,
    endpoints: Vec<EndpointInfo>,
    /// The usage of the BPF maps that hold the network policies.
    policy_maps: Vec<MapInfo>,
    attachments: Vec<AttachmentInfo>,
    /// Packets dropped by the BPF programs.
    drops: Vec<DropInfo>,
    /// Packets dropped by XFRM and the firewall.
    kernel_drops: Vec<KernelDropCounter>,
    /// The steps that would reconcile the kernel with the most recently applied configuration.
    /// `None` if no configuration has been applied.
    differences: Option<Vec<String>>,
    problems: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NetworkInfo {
    vni: u32,
    name: Option<String>,
    encrypted: bool,
    replicate: bool,
    mtu: Option<u32>,
    /// Whether the network has an entry in the BPF map `networks`, and can therefore carry traffic.
    open: bool,
}

#[derive(Debug, Serialize)]
struct PeerInfo {
    index: u32,
    name: Option<String>,
    vtep: String,
    device: Option<String>,
    path_mtu: Option<u32>,
    epoch: u32,
    slot: u8,
    /// Number of outbound SA lanes (parallel IPsec SAs). 0 means that encrypted traffic to the peer
    /// is dropped.
    lanes: u8,
    tx_packets: u64,
    tx_bytes: u64,
    rx_packets: u64,
    rx_bytes: u64,
}

#[derive(Debug, Serialize)]
struct SaInfo {
    spi: String,
    direction: &'static str,
    source: String,
    destination: String,
    peer: Option<u32>,
    epoch: Option<u32>,
    slot: u8,
    lane: u8,
    /// A fingerprint that identifies the key without revealing it.
    key_id: Option<String>,
    packets: u64,
    bytes: u64,
    replayed: u32,
    outside_window: u32,
    integrity_failed: u32,
}

#[derive(Debug, Serialize)]
struct EndpointInfo {
    vni: u32,
    mac: String,
    addresses: Vec<String>,
    /// `local DEVICE`, `gateway DEVICE` or `peer INDEX`.
    location: String,
    altered: Option<String>,
}

#[derive(Debug, Serialize)]
struct MapInfo {
    map: &'static str,
    entries: usize,
    capacity: u32,
}

#[derive(Debug, Serialize)]
struct AttachmentInfo {
    program: String,
    device: String,
}

#[derive(Debug, Serialize)]
struct DropInfo {
    reason: &'static str,
    direction: &'static str,
    text: &'static str,
    packets: u64,
    bytes: u64,
}

pub async fn run(
    directories: Directories,
    arguments: &FormatArguments,
) -> Result<Outcome, CliError> {
    let last = LastDesired::read(&directories.run)?;
    let desired = last.as_ref().map(LastDesired::desired).transpose()?;
    let settings = match &last {
        Some(last) => last.settings(),
        None => vec![DataPlaneSettings::default()],
    };
    let mut host = Host::open(directories, &settings[0], &settings)?;
    let report = build_report(&mut host, desired).await?;
    match arguments.format {
        Format::Json => println!("{}", serde_json::to_string_pretty(&report)?),
        Format::Table => print!("{}", render(&report)),
    }
    let in_sync = report.differences.as_ref().is_none_or(Vec::is_empty);
    Ok(Outcome::success_if(in_sync && report.problems.is_empty()))
}

async fn build_report(
    host: &mut Host,
    mut desired: Option<DataPlane>,
) -> Result<DataPlaneReport, CliError> {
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
            .map(|usage| MapInfo {
                map: usage.map,
                entries: usage.entries,
                capacity: usage.capacity,
            })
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
    usage: &BTreeMap<overlay_core::dataplane::objects::StateKey, Usage>,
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
                    address: overlay_core::dataplane::step::to_mapped_bytes(remote),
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
                    if (observed
                        .endpoints
                        .get(lower_device_name(device).unwrap_or(device)))
                    .is_some_and(|link| link.netns != NetnsRef::Host) =>
                {
                    format!("local {device}")
                }
                EndpointEntry::Gateway { device } => format!("gateway {device}"),
                EndpointEntry::Remote { peer } => format!("peer {peer}"),
            },
            altered: match entry {
                EndpointEntry::Local { device } | EndpointEntry::Gateway { device } => {
                    match observed
                        .endpoints
                        .get(lower_device_name(device).unwrap_or(device))
                    {
                        Some(link) => link.altered.clone(),
                        None => Some("the endpoint's device no longer exists".into()),
                    }
                }
                EndpointEntry::Remote { .. } => None,
            },
        })
        .collect()
}

fn render(report: &DataPlaneReport) -> String {
    let mut text = String::new();
    if !report.loaded {
        text.push_str("The BPF programs are not loaded.\n\n");
    }
    text += &table::render_titled(
        "Networks",
        ["VNI", "NAME", "ENCRYPTED", "REPLICATE", "MTU", "STATE"],
        &rows(&report.networks, |n| {
            [
                n.vni.to_string(),
                or_dash(n.name.clone()),
                yes_no(n.encrypted),
                yes_no(n.replicate),
                or_dash(n.mtu),
                if n.open { "open" } else { "closed" }.into(),
            ]
        }),
    );
    text += &table::render_titled(
        "Peers",
        [
            "INDEX", "NAME", "VTEP", "DEVICE", "PATH MTU", "EPOCH", "SLOT", "LANES", "TX", "RX",
        ],
        &rows(&report.peers, |p| {
            [
                p.index.to_string(),
                or_dash(p.name.clone()),
                p.vtep.clone(),
                or_dash(p.device.clone()),
                or_dash(p.path_mtu),
                p.epoch.to_string(),
                p.slot.to_string(),
                if p.lanes == 0 {
                    "closed".into()
                } else {
                    p.lanes.to_string()
                },
                format!("{} ({} B)", p.tx_packets, p.tx_bytes),
                format!("{} ({} B)", p.rx_packets, p.rx_bytes),
            ]
        }),
    );
    text += &table::render_titled(
        "Security associations",
        [
            "SPI",
            "DIR",
            "PATH",
            "PEER",
            "EPOCH",
            "SLOT",
            "LANE",
            "KEY",
            "PACKETS",
            "BYTES",
            "REPLAYED",
            "WINDOW",
            "INTEGRITY",
        ],
        &rows(&report.security_associations, |sa| {
            [
                sa.spi.clone(),
                sa.direction.into(),
                format!("{} → {}", sa.source, sa.destination),
                or_dash(sa.peer),
                or_dash(sa.epoch),
                sa.slot.to_string(),
                sa.lane.to_string(),
                or_dash(sa.key_id.clone()),
                sa.packets.to_string(),
                sa.bytes.to_string(),
                sa.replayed.to_string(),
                sa.outside_window.to_string(),
                sa.integrity_failed.to_string(),
            ]
        }),
    );
    text += &table::render_titled(
        "Endpoints",
        ["VNI", "MAC", "ADDRESSES", "LOCATION", "ALTERED"],
        &rows(&report.endpoints, |e| {
            [
                e.vni.to_string(),
                e.mac.clone(),
                e.addresses.join(" "),
                e.location.clone(),
                or_dash(e.altered.clone()),
            ]
        }),
    );
    if report.policy_maps.iter().any(|it| it.entries > 0) {
        text += &table::render_titled(
            "Network policies",
            ["MAP", "ENTRIES", "CAPACITY"],
            &rows(&report.policy_maps, |m| {
                [m.map.into(), m.entries.to_string(), m.capacity.to_string()]
            }),
        );
    }
    text += &table::render_titled(
        "Programs",
        ["PROGRAM", "DEVICE"],
        &rows(&report.attachments, |a| {
            [a.program.clone(), a.device.clone()]
        }),
    );
    text += &table::render_titled(
        "Drops",
        ["REASON", "WHERE", "PACKETS", "BYTES", "MEANING"],
        &rows(&report.drops, |d| {
            [
                d.reason.into(),
                d.direction.into(),
                d.packets.to_string(),
                d.bytes.to_string(),
                d.text.into(),
            ]
        }),
    );
    text += &table::render_titled(
        "Drops by XFRM and the firewall",
        ["COUNTER", "PACKETS", "BYTES", "MEANING"],
        &rows(&report.kernel_drops, |d| {
            [
                d.counter.clone(),
                or_dash(d.packets),
                or_dash(d.bytes),
                d.text.into(),
            ]
        }),
    );
    match &report.differences {
        None => text.push_str("No data-plane file has been applied.\n"),
        Some(steps) if steps.is_empty() => {
            text.push_str("The kernel matches the applied state.\n");
        }
        Some(steps) => {
            text.push_str(
                "The kernel differs from the applied state. These steps would reconcile it:\n",
            );
            for step in steps {
                text += &format!("  {step}\n");
            }
        }
    }
    for problem in &report.problems {
        text += &format!("{problem}\n");
    }
    text
}

fn yes_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.into()
}

fn rows<T, const N: usize>(items: &[T], row: impl Fn(&T) -> [String; N]) -> Vec<[String; N]> {
    items.iter().map(row).collect()
}
